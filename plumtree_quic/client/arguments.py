"""Checks the arguments of clients without loading much in the usual case."""

from collections.abc import Iterable, Mapping
from typing import Any

from plumtree_quic.errors import ConfigError, quote

Payload = bytes | bytearray | memoryview
_FOREVER_S = 1e9


def seconds(timeout: object) -> float:
    """Check a timeout. Raises ConfigError."""
    if isinstance(timeout, int | float) and 0 <= timeout < _FOREVER_S and timeout is not True:
        return timeout
    # This takes time to load, and most programs do without.
    from plumtree_quic.config.arguments import check_timeout

    checked = check_timeout(timeout)
    return _FOREVER_S if checked is None else min(checked, _FOREVER_S)


def payload_of(payload: object) -> bytes:
    """Check a payload. Raises ConfigError."""
    if type(payload) is bytes:
        return payload
    from plumtree_quic.config.arguments import check_bytes

    return check_bytes("payload", payload)


def topic_of(topic: object) -> str:
    """Check a topic. Raises ConfigError."""
    if type(topic) is str:
        return topic  # the node checks the rest
    from plumtree_quic.config.arguments import check_topic

    return check_topic(topic)


def headers_of(headers: Mapping[str, str] | None) -> dict[str, str] | None:
    """Return headers as JSON takes them. Raises ConfigError."""
    if headers is None:
        return None
    from plumtree_quic import wire

    wire.pack_headers(headers)
    return dict(headers)


def ids_of(among: Any) -> list[str] | None:
    """Return the ids of members. Raises ConfigError."""
    if among is None:
        return None
    if isinstance(among, str | bytes) or not isinstance(among, Iterable):
        raise ConfigError(
            f"among is {quote(among)}: must be a list of members, like client.members(identity=...)"
        )
    members: Iterable[Any] = among
    return [getattr(each, "node_id", each) for each in members]


def check_on_gap(on_gap: object, *, in_thread: bool) -> None:
    """Check a function that is told of gaps. Raises ConfigError.

    in_thread: whether it is called in a thread, which can await nothing.
    """
    if on_gap is None:
        return
    from plumtree_quic.concurrency.user_code import check_function

    if check_function("on_gap", on_gap) and in_thread:
        raise ConfigError("on_gap is an `async def`: a thread needs a `def`")
