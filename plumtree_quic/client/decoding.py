"""Makes the messages that a program gets from the frames of its node."""

import time
from collections.abc import Awaitable, Callable
from typing import Any

from plumtree_quic import wire
from plumtree_quic.api.message import Message
from plumtree_quic.frozen import Draft
from plumtree_quic.ids import NodeId


class _Draft(Draft, Message):
    __slots__ = ()


def read_message(
    about: dict[str, Any], payload: bytes, acknowledge: Callable[[], Awaitable[None]] | None
) -> Message:
    """Return a message.

    about: its fields. acknowledge: what its `ack` calls, if it can be acknowledged.
    """
    made: Any = _Draft()
    made.origin = NodeId(about["origin"])
    made.epoch = about["epoch"]
    made.seq = about["seq"]
    made.topic = about["topic"]
    made.payload = payload
    made.hops = about["hops"]
    made.received_at = time.monotonic()
    made.redelivered = about.get("redelivered", False)
    made.trace = about.get("trace")
    headers = about.get("headers")
    made._headers = wire.pack_headers(headers) if headers else b""
    made._acknowledge = acknowledge
    made.__class__ = Message
    message: Message = made
    return message
