"""Adds the losses and stuck calls that local clients report to the node's counters and health."""

from typing import Any

from plumtree_quic.api.failures import LOSS_REASONS
from plumtree_quic.client.protocol.frames import ClientFrame
from plumtree_quic.client.protocol.reports import MAX_STUCK_BYTES, MAX_STUCK_SUBSCRIBERS
from plumtree_quic.errors import ConfigError
from plumtree_quic.ids import check_text
from plumtree_quic.node.node import Node, runtime_of
from plumtree_quic.observe.callback_health import HealthIssue

# Far above any real count, and low enough that the counters stay within a float's range.
_MAX_COUNT = 2**32


class ClientReports:
    """The reports of one connected client."""

    def __init__(self, node: Node) -> None:
        self._runtime = runtime_of(node)

    async def receive(self, _number: int, fields: dict[str, Any], _payload: bytes) -> ClientFrame:
        """Serve the `report` call."""
        lost = fields.get("lost", {})
        stuck = fields.get("stuck", [])
        if not isinstance(lost, dict) or not all(
            type(count) is int and 0 <= count <= _MAX_COUNT for count in lost.values()
        ):
            raise ConfigError(f"lost must map reasons to integers from 0 to {_MAX_COUNT}")
        if not isinstance(stuck, list) or not all(isinstance(each, str) for each in stuck):
            raise ConfigError("stuck must be a list of strings")
        self._runtime.state.driver()  # raises once the node has reported its last losses
        subscribers = self._runtime.subscribers
        subscribers.client_issues[self] = [
            HealthIssue("a local client's subscriber", problem=_displayable(text))
            for text in stuck[:MAX_STUCK_SUBSCRIBERS]
        ]
        subscribers.failures.add_losses({reason: lost.get(reason, 0) for reason in LOSS_REASONS})
        assert self._runtime.parts is not None
        self._runtime.parts.delivery.subscriptions.count_client_losses(
            dropped=lost.get("subscription_dropped", 0),
            overflows=lost.get("subscription_overflows", 0),
        )
        return {}, b""

    def close(self) -> None:
        """Forget the client's stuck calls."""
        self._runtime.subscribers.client_issues.pop(self, None)


def _displayable(text: str) -> str:
    """Replace a text instead of rejecting it, which would discard the report's losses too."""
    try:
        return check_text(text, MAX_STUCK_BYTES)
    except ConfigError:
        return "is stuck"
