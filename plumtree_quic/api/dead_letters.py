"""The headers of a dead letter: a message that a subscriber gave up on, and published again.

A replay publishes a dead letter to its original topic.
"""

import re
from collections.abc import Collection

from plumtree_quic import wire
from plumtree_quic.api.message import Message
from plumtree_quic.config.arguments import invalid_argument
from plumtree_quic.config.patterns import PatternTree
from plumtree_quic.errors import ConfigError, PlumtreeError
from plumtree_quic.ids import NodeId
from plumtree_quic.wire.headers import MAX_HEADERS_BYTES

SOURCE_TOPIC_HEADER = "dead-letter.topic"
"""Marks a dead letter. The node checks that publishing it reveals no private message."""
ORIGIN_HEADER = "dead-letter.origin"
ID_HEADER = "dead-letter.id"
SUBSCRIBER_HEADER = "dead-letter.subscriber"
"""Lets a subscriber whose topics include its `dead_letter` recognize its own dead letters."""
REPLAY_PREFIX = "replay."
"""Begins the headers that tie a retry or replay to its original message."""
REPLAY_GROUP_HEADER = "replay.group"
"""Names the only group that handles a message. Other groups finish it without a call."""
LETTER_GROUP_HEADER = "dead-letter.replay.group"
"""The same for a dead letter, whose REPLAY_GROUP_HEADER belongs to the original message."""
# These limits keep the headers below 1,024 bytes.
MAX_ID_BYTES = 255
_MAX_ERROR_CHARACTERS = 64
# The names of the `replay.` headers, their separators, an epoch, a sequence number and a count.
_RETRY_HEADER_BYTES = 90
_REPLAY_COUNT = re.compile(r"[0-9]{1,9}")


def dead_letter_headers(
    message: Message, error_type: str, subscriber_id: str | None = None
) -> dict[str, str]:
    """Return where a message came from and why it failed, with its own headers if they all fit."""
    headers = {
        SOURCE_TOPIC_HEADER: message.topic,
        ORIGIN_HEADER: message.origin[:MAX_ID_BYTES],
        ID_HEADER: str(message.id)[-MAX_ID_BYTES:],
        "dead-letter.error": re.sub(r"[^A-Za-z0-9]", "_", error_type)[:_MAX_ERROR_CHARACTERS],
        "dead-letter.attempts": str(message.attempt),
    }
    if subscriber_id is not None:
        headers[SUBSCRIBER_HEADER] = subscriber_id
    try:
        wire.pack_headers(merged := {**message.headers, **headers})
    except PlumtreeError:
        return headers | {"dead-letter.headers": "omitted"}
    return merged


def replay_headers(letter: Message) -> dict[str, str]:
    """Return the headers with which a dead letter is published again. Raises ConfigError."""
    headers = letter.headers
    if SOURCE_TOPIC_HEADER not in headers or ID_HEADER not in headers:
        raise ConfigError(f"message {letter.id} is not a dead letter")
    if "dead-letter.headers" in headers:
        raise ConfigError(
            f"dead letter {letter.id} cannot be replayed: its original headers did not fit"
        )
    count = headers.get("replay.count", "0")
    if not _REPLAY_COUNT.fullmatch(count):
        raise ConfigError(f"dead letter {letter.id} has an invalid replay.count")
    # Without the dead-letter headers, a second failure is dead-lettered again. REPLAY_GROUP_HEADER
    # stays, because the other groups have had the original message.
    original = {
        name: value for name, value in headers.items() if not name.startswith("dead-letter.")
    }
    return original | {
        "replay.id": headers.get("replay.id", headers[ID_HEADER]),
        "replay.count": str(int(count) + 1),
    }


def retry_headers(job: Message, group: str) -> dict[str, str]:
    """Return the headers with which a group's failed job is published again."""
    headers = job.headers
    if SOURCE_TOPIC_HEADER in headers:
        # A dead letter's `replay.` headers describe the original message.
        try:
            wire.pack_headers(merged := {**headers, LETTER_GROUP_HEADER: group})
        except PlumtreeError:
            return dict(headers)  # no room for the header, so other groups handle the job again
        return merged
    count = headers.get("replay.count", "0")
    return {
        **headers,
        "replay.id": headers.get("replay.id", str(job.id)[-MAX_ID_BYTES:]),
        "replay.count": str(int(count) + 1 if _REPLAY_COUNT.fullmatch(count) else 1),
        REPLAY_GROUP_HEADER: group,
    }


def is_for_other_group(message: Message, group: str) -> bool:
    """Whether a message is the retry of another group's job."""
    headers = message.headers
    return headers.get(_group_header(headers), group) != group


def without_retry_group(packed: bytes) -> bytes:
    """Remove what limits a message to one group, so that a handler can pass its headers on."""
    if REPLAY_GROUP_HEADER.encode() not in packed:
        return packed
    headers = wire.read_headers(packed)
    headers.pop(_group_header(headers), None)
    return wire.pack_headers(headers)


def _group_header(headers: Collection[str]) -> str:
    return LETTER_GROUP_HEADER if SOURCE_TOPIC_HEADER in headers else REPLAY_GROUP_HEADER


def check_room_for_retry(packed: bytes, origin: NodeId, group: str) -> None:
    """Raise ConfigError if `retry_headers` might not fit beside a job's packed headers."""
    if reason := retry_obstacle(packed, origin, group):
        raise ConfigError(f"{reason}; nothing was sent")


def retry_obstacle(packed: bytes, origin: NodeId, group: str) -> str:
    """Return why a job with these packed headers could not be retried, or ""."""
    limit = MAX_HEADERS_BYTES - _RETRY_HEADER_BYTES - len(origin.name) - len(group)
    if len(packed) <= limit or SOURCE_TOPIC_HEADER in wire.read_headers(packed):
        return ""
    return (
        f"headers are {len(packed)} bytes long, but the limit is {limit} for the work of group "
        f"{group!r}, because a retry adds its own"
    )


def replay_filter(topics: str | Collection[str]) -> PatternTree[bool]:
    """Compile the topics to which dead letters may be replayed. Raises ConfigError."""
    entries = [topics] if isinstance(topics, str) else topics
    is_list = isinstance(entries, Collection) and all(isinstance(each, str) for each in entries)
    if not (is_list and entries):
        raise invalid_argument("topics", topics, 'topics or patterns, such as "orders.*"')
    return _compile(entries)


def includes_topic(topics: str | Collection[str] | None, topic: str) -> bool:
    """Return whether a subscriber's topics and patterns match `topic`. None means all topics."""
    if topics is None:
        return True
    return bool(_compile([topics] if isinstance(topics, str) else topics).find(topic))


def _compile(entries: Collection[str]) -> PatternTree[bool]:
    patterns: PatternTree[bool] = PatternTree()
    for entry in entries:
        patterns.add(entry, item=True)
    return patterns
