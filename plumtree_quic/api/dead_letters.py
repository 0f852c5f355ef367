"""The headers of a dead letter: a message that a subscriber gave up on, and published again."""

import re

from plumtree_quic import wire
from plumtree_quic.api.message import Message
from plumtree_quic.errors import PlumtreeError

SOURCE_TOPIC_HEADER = "dead-letter.topic"
"""Marks a dead letter. The node checks that publishing it reveals no private message."""
# These limits keep the headers below 1,024 bytes.
_MAX_ID_BYTES = 255
_MAX_ERROR_CHARACTERS = 64


def dead_letter_headers(message: Message, error_type: str) -> dict[str, str]:
    """Return where a message came from and why it failed, with its own headers if they all fit."""
    headers = {
        SOURCE_TOPIC_HEADER: message.topic,
        "dead-letter.origin": message.origin[:_MAX_ID_BYTES],
        "dead-letter.id": str(message.id)[-_MAX_ID_BYTES:],
        "dead-letter.error": re.sub(r"[^A-Za-z0-9]", "_", error_type)[:_MAX_ERROR_CHARACTERS],
        "dead-letter.attempts": str(message.attempt),
    }
    try:
        wire.pack_headers(merged := {**message.headers, **headers})
    except PlumtreeError:
        return headers | {"dead-letter.headers": "omitted"}
    return merged
