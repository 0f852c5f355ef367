"""Converts between `Message` objects and the frames of a client's socket."""

import time
from collections.abc import Awaitable, Callable
from typing import Any

from plumtree_quic import wire
from plumtree_quic.api.message import Message
from plumtree_quic.frozen import Draft
from plumtree_quic.ids import NodeId


class _DraftMessage(Draft, Message):
    __slots__ = ()  # a mutable `Message`, which is faster to fill in than a frozen one


def message_fields(message: Message) -> dict[str, Any]:
    """Return the header fields that describe a message."""
    fields: dict[str, Any] = {
        "origin": message.origin,
        "epoch": message.epoch,
        "seq": message.seq,
        "topic": message.topic,
        "hops": message.hops,
    }
    if message._headers:
        fields["headers"] = dict(message.headers)
    if message.trace is not None:
        fields["trace"] = message.trace
    if message.redelivered:
        fields["redelivered"] = True
    return fields


def decode_message(
    fields: dict[str, Any], payload: bytes, acknowledge: Callable[[], Awaitable[None]] | None
) -> Message:
    """Build a message from a frame. `acknowledge` implements `Message.ack`, or is None."""
    draft: Any = _DraftMessage()
    draft.origin = NodeId(fields["origin"])
    draft.epoch = fields["epoch"]
    draft.seq = fields["seq"]
    draft.topic = fields["topic"]
    draft.payload = payload
    draft.hops = fields["hops"]
    draft.received_at = time.monotonic()
    draft.redelivered = fields.get("redelivered", False)
    draft.trace = fields.get("trace")
    headers = fields.get("headers")
    draft._headers = wire.pack_headers(headers) if headers else b""
    draft._acknowledge = acknowledge
    draft.attempt = 1
    draft._audience = None
    draft.__class__ = Message
    message: Message = draft
    return message
