"""Checks the arguments of `Node.subscribe`.

Logs that a subscription drops messages: one of a node, or of a program that uses it.
"""

import datetime
import logging
import time
from collections.abc import Callable, Collection
from typing import Literal, cast, get_args

import attrs

from plumtree_quic.concurrency.user_code import check_function
from plumtree_quic.config.arguments import (
    check_choice,
    check_count,
    check_flag,
    check_number,
    check_text_type,
    check_topic,
    refuse,
)
from plumtree_quic.config.pattern_lint import lint_subscription
from plumtree_quic.config.patterns import SUBSCRIPTION_PATTERNS_MAX, Topic
from plumtree_quic.errors import ConfigError

logger = logging.getLogger("plumtree_quic")

# How far a subscription may be behind by default. Guesses.
SUBSCRIPTION_MESSAGES_MAX = 262_144
SUBSCRIPTION_BYTES_MAX = 256 << 20

WhenFull = Literal["wait", "disconnect", "drop_oldest", "drop_newest"]
"""What happens when a message comes and the buffer is full; see `Node.subscribe`."""

Topics = str | Collection[str]
"""A topic, a pattern, or several of both; see `Node.subscribe`."""

OnGap = Callable[[], object]
"""What is called when messages may be missing; see `Node.subscribe` and `Node.subscriber`."""


@attrs.frozen(kw_only=True)
class Wanted:
    """The arguments of `Node.subscribe` after the check.

    topic: one topic or pattern, or several; None for all topics. gap_timeout_s: None for the
    default. since_ms: milliseconds since 1970; None without `since`.
    name: "" unless ack="manual". is_stored: whether the subscription reads from the store.
    uid: the local user whose `name` it is; None for the node's owner.
    """

    topic: str | tuple[str, ...] | None
    own: bool
    buffer: int
    buffer_bytes: int
    is_ordered: bool
    gap_timeout_s: float | None
    when_full: WhenFull
    since_ms: int | None
    name: str
    is_stored: bool
    on_gap: OnGap | None = None
    uid: int | None = None

    @classmethod
    def read(
        cls,
        *,
        topic: object,
        own: object,
        order: object,
        since: object,
        ack: object,
        name: object,
        buffer: object = SUBSCRIPTION_MESSAGES_MAX,
        buffer_bytes: object = SUBSCRIPTION_BYTES_MAX,
        gap_timeout: object = None,
        when_full: object = None,
        on_gap: object = None,
        uid: int | None = None,
    ) -> "Wanted":
        """Check the arguments. Raises ConfigError."""
        is_manual = check_choice("ack", ack, ("auto", "manual")) == "manual"
        if name is not None or is_manual:
            name = check_text_type("name", name)
        if is_manual and not name:
            raise ConfigError(f'name={name!r}: ack="manual" needs a name to remember its place by')
        since_ms = _since_ms(since)
        is_stored = since_ms is not None or is_manual or when_full == "wait"
        if when_full is None:
            when_full = "wait" if is_stored else "disconnect"
        when_full = check_choice("when_full", when_full, get_args(WhenFull))
        if is_stored and when_full != "wait":
            raise ConfigError(
                f'when_full={when_full!r}: since and ack="manual" lose nothing; "wait"'
            )
        is_ordered = check_choice("order", order, ("unordered", "fifo")) == "fifo"
        if is_ordered and when_full not in ("wait", "disconnect"):
            raise ConfigError(
                f'when_full={when_full!r}: order="fifo" has no place for silent holes'
            )
        if on_gap is not None:
            check_function("on_gap", on_gap)
            if is_ordered:
                raise ConfigError('on_gap: order="fifo" has a Gap in the place of what is missing')
        if gap_timeout is not None:
            if not is_ordered:
                raise ConfigError('gap_timeout is for order="fifo": nothing else waits for a gap')
            right = "seconds, 0 or more"
            gap_timeout = check_number("gap_timeout", gap_timeout, right)
            if gap_timeout == float("inf"):
                raise refuse("gap_timeout", gap_timeout, right)
        return cls(
            topic=_topics(topic),
            own=check_flag("own", own),
            buffer=check_count("buffer", buffer, 1, "message"),
            buffer_bytes=check_count("buffer_bytes", buffer_bytes, 1, "byte"),
            is_ordered=is_ordered,
            gap_timeout_s=gap_timeout,
            when_full=cast(WhenFull, when_full),
            since_ms=since_ms,
            name=str(name) if is_manual else "",
            is_stored=is_stored,
            on_gap=cast("OnGap | None", on_gap),
            uid=uid,
        )


def check_store(wanted: Wanted, *, has_store: bool) -> None:
    """Raise ConfigError for a subscription that reads from a store that does not exist."""
    if wanted.is_stored and not has_store:
        raise ConfigError(
            'since, ack="manual" and when_full="wait" read from the store, and this node has '
            "none: pass store= (MemoryStore, SqliteStore) or set storage.enabled"
        )


def _topics(given: object) -> str | tuple[str, ...] | None:
    """Check topics and patterns. Each pattern that is a valid topic matches at least itself."""
    if given is None:
        return None
    if isinstance(given, str | bytes | bytearray) or not isinstance(given, Collection):
        topic = _topic(given)
        _warn_of_foreign_syntax([topic])
        return topic
    if not given:
        raise ConfigError(f"topic={given!r} matches no topic; None stands for all of them")
    if len(given) > SUBSCRIPTION_PATTERNS_MAX:
        raise ConfigError(
            f"topic has {len(given):,} entries: the limit is {SUBSCRIPTION_PATTERNS_MAX:,} topics "
            "and patterns per subscription; use wildcards"
        )
    # A pattern replaces the literal topic of the same text, because it matches that, too.
    found = sorted(map(_topic, given), key=lambda each: isinstance(each, Topic))
    topics = tuple(dict.fromkeys(found))
    _warn_of_foreign_syntax(topics)
    return topics


def _warn_of_foreign_syntax(topics: Collection[str]) -> None:
    for warning in lint_subscription(topics):
        logger.warning(
            "%s. If it is meant literally, wrap it in Topic()",
            warning,
            extra={"event": "subscription.pattern"},
        )


def _topic(given: object) -> str:
    topic = check_topic(given)
    return Topic(topic) if isinstance(given, Topic) else topic


def _since_ms(since: object) -> int | None:
    if since is None:
        return None
    if isinstance(since, datetime.datetime):
        if since.tzinfo is None:
            raise ConfigError(
                f"since={since}: a time without a zone means another moment elsewhere; use "
                "datetime.datetime.now(datetime.UTC), or seconds since 1970"
            )
        since = since.timestamp()
    right = "seconds since 1970, 0 or more, and no time to come; or a datetime with a time zone"
    seconds = check_number("since", since, right)
    # Clocks may differ, but not by a day. The value may be in milliseconds, for example.
    if seconds >= time.time() + 86_400:
        raise refuse("since", since, right)
    return int(seconds * 1000)


# The log names such a subscription at once, and then at most this often.
TOLD_EVERY_S = 60.0


class DropLog:
    """The log of one subscription."""

    def __init__(self, topic: object) -> None:
        self._topic = topic
        self._told_at = float("-inf")

    def tell(self, behind: int, dropped: int) -> None:
        """It is `behind` messages behind, and has dropped so many since it began."""
        now = time.monotonic()
        if now - self._told_at < TOLD_EVERY_S:
            return
        self._told_at = now
        logger.warning(
            "a subscription is %d messages behind: %d dropped so far",
            behind,
            dropped,
            extra={"event": "subscription.dropped", "topic": self._topic, "dropped": dropped},
        )
