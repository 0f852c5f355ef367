"""RPC authorization: enforces the policy's "call" and "serve" permissions.

Each side applies its own policy. A caller never sends a request to a member that may not serve the
handler, and a server never runs a handler for a member that may not call that handler.
"""

from collections.abc import Callable, Iterable

from plumtree_quic import structs
from plumtree_quic.errors import NotAllowed
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.builtin_names import is_builtin_name
from plumtree_quic.messages.direct import RejectReason
from plumtree_quic.rpc.transport import RpcTransport
from plumtree_quic.runtime.reload import Reloader

DELEGATE = ""
"""The handler name that the policy uses for `Node.send` and for `Delegate.on_request`."""


@structs.frozen
class Authorization:
    """A node's RPC authorization checks, under the policy that `reloader` currently holds."""

    _reloader: Reloader
    _transport: RpcTransport
    _report: Callable[[str, dict[str, object]], None]  # emits a security event

    def may_serve(self, member: NodeId, handler: str) -> bool:
        """Return whether this node may send requests for `handler` to `member`."""
        return self._reloader.policy.may_serve(member, handler)

    def may_answer(self, caller: NodeId, handler: str) -> bool:
        """Return whether `reject_reason` would allow a request, without reporting anything."""
        may_call = self._reloader.policy.may_call(caller, handler)
        return may_call and self.may_serve(self._transport.local_id, handler)

    def check_may_serve(self, member: NodeId, handler: str) -> None:
        """Raise NotAllowed unless the policy allows `member` to serve `handler`."""
        policy = self._reloader.policy
        if policy.private_handlers and not (
            is_builtin_name(handler) or policy.may_serve(member, handler)
        ):
            service = (
                f"handler {handler!r}" if handler else "direct messages (the empty handler name)"
            )
            raise NotAllowed(
                f"{policy.name} does not allow {member} to serve {service}; nothing was sent"
            )

    def no_handler_hint(self, handler: str, members: Iterable[NodeId]) -> str:
        """Return text for a NoHandler error if the policy excludes any of `members`, or ""."""
        policy = self._reloader.policy
        for member in members:
            if not policy.may_serve(member, handler):
                return f" that {policy.name} allows it to serve: {member} lacks that permission"
        return ""

    def reject_reason(self, caller: NodeId, handler: str) -> RejectReason | None:
        """Return why this node rejects a request from `caller`, or None if it is authorized."""
        policy = self._reloader.policy
        if not policy.private_handlers:
            return None
        if not policy.may_call(caller, handler):
            reason = "the caller may not call it"
        elif not policy.may_serve(self._transport.local_id, handler):
            reason = "this node may not serve it"
        else:
            return None
        self.report_denied(caller, handler, reason)
        return RejectReason.NOT_ALLOWED

    def report_denied(self, caller: NodeId, handler: str, reason: str) -> None:
        """Write a rejected request to the security log."""
        self._report("call.refused", {"peer": caller, "handler": handler, "reason": reason})
