"""Names a node's subscriptions, so that each can be recognized in the node's next process."""

import weakref
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import count

import attrs

from plumtree_quic import structs
from plumtree_quic.api.message import Message
from plumtree_quic.api.subscribe import SubscribeOptions
from plumtree_quic.config.patterns import Topic
from plumtree_quic.ids import member_key
from plumtree_quic.intervals import Intervals, to_ranges
from plumtree_quic.messages.absences import (
    MAX_ABSENCE_TOPICS,
    MAX_ABSENCE_TOPICS_BYTES,
    Backlog,
    SubscriberName,
    Unread,
    digest_of,
)
from plumtree_quic.pubsub.subscription import AnySubscription
from plumtree_quic.store.contract import StoredBundle, StreamKey

Ranges = Mapping[StreamKey, Intervals]
"""Sequence numbers by stream."""

DELEGATE = SubscriberName(digest_of("on_deliver"), digest_of(""))
"""The name of the backlog that only lists what `Delegate.on_deliver` has received."""


@structs.define(eq=False)
class Reader:
    """What a restart needs to know about one subscription.

    Attributes:
        is_registered: whether it belongs to a subscriber that was registered before the start.
        backlog: what it has inherited from the previous process.
    """

    options: SubscribeOptions
    name: SubscriberName
    is_registered: bool
    backlog: Backlog | None = None

    @property
    def is_group(self) -> bool:
        """Whether it feeds a queue group."""
        return self.options.factory is not None

    @property
    def is_builtin(self) -> bool:
        """Whether it feeds a shared map."""
        return self.options.subscriber is not None and self.options.subscriber.is_builtin

    @property
    def has_own_position(self) -> bool:
        """Whether a durable name or `since` decides where it starts."""
        return bool(self.options.name) or self.options.since_ms is not None

    @property
    def can_resume(self) -> bool:
        """Whether its unread messages are left to the next process."""
        options = self.options
        is_anonymous = options.is_command or (options.is_client and not options.resume_id)
        is_lossy = options.when_full in ("drop_oldest", "drop_newest")
        return not (
            self.is_group or self.is_builtin or self.has_own_position or is_anonymous or is_lossy
        )

    @property
    def is_owed_outage(self) -> bool:
        """Whether it relies on getting what is published while its service is down."""
        return self.is_registered and self.can_resume and not self.reloads_after_gaps

    @property
    def reloads_after_gaps(self) -> bool:
        """Whether the application recovers from a loss by itself, with `on_gap`."""
        if (subscriber := self.options.subscriber) is not None:
            return subscriber.has_on_gap
        # The node cannot tell whether a client acts on the gaps that it forwards.
        return self.options.on_gap is not None and not self.options.is_client


def stream_of(message: Message) -> StreamKey:
    """Return the stream that a message belongs to."""
    return member_key(message.origin), message.epoch


def entries_of(ranges: Ranges) -> Iterator[Unread]:
    """Undo `to_ranges`."""
    return (Unread(key, *span) for key, seqs in ranges.items() for span in seqs.ranges())


def topics_of(readers: Iterable[Reader]) -> list[str]:
    """Return patterns that fit in an Absence, and match all that these readers get."""
    patterns = {each for reader in readers for each in reader.options.patterns}
    has_literal = any(isinstance(each, Topic) and "*" in each for each in patterns)
    size = len("".join(patterns).encode())
    is_short = len(patterns) <= MAX_ABSENCE_TOPICS and size <= MAX_ABSENCE_TOPICS_BYTES
    return sorted(patterns) if is_short and not has_literal else ["**"]


def _topics_digest(options: SubscribeOptions) -> bytes:
    if options.resume_id:
        return digest_of(f"client {options.uid} {options.resume_id}")
    names = sorted(
        (str(each), isinstance(each, Topic) and "*" in each) for each in options.patterns
    )
    return digest_of(repr(names))


@attrs.define(eq=False, repr=False)
class Readers:
    """A node's subscriptions, for as long as anything else references them."""

    _readers: weakref.WeakKeyDictionary[AnySubscription, Reader] = attrs.field(
        factory=weakref.WeakKeyDictionary
    )
    # The names of the subscriptions that are open, or whose subscriber is.
    _names: weakref.WeakValueDictionary[SubscriberName, AnySubscription] = attrs.field(
        factory=weakref.WeakValueDictionary
    )
    # The number of subscribers that were registered before the start, by their topics.
    _registered: Counter[bytes] = attrs.field(factory=Counter)

    def __iter__(self) -> Iterator[tuple[AnySubscription, Reader]]:
        return iter(list(self._readers.items()))

    def get(self, subscription: AnySubscription) -> Reader | None:
        """Return a subscription's reader."""
        return self._readers.get(subscription)

    def expect(self, registered: Iterable[SubscribeOptions]) -> None:
        """Note the subscribers that are about to be opened at the start."""
        readers = (self.describe(each, is_registered=True) for each in registered)
        self._registered.update(each.name.topics for each in readers if each.can_resume)

    def describe(self, options: SubscribeOptions, *, is_registered: bool) -> Reader:
        """Name a subscription that is about to open. Equal ones are numbered in that order."""
        topics = _topics_digest(options)
        function = "" if options.subscriber is None else options.subscriber.name
        names = (SubscriberName(topics, digest_of(f"{function} {index}")) for index in count())
        name = next(
            each for each in names if (other := self._names.get(each)) is None or not other.is_open
        )
        return Reader(options, name, is_registered)

    def add(self, subscription: AnySubscription, reader: Reader) -> None:
        """Record a subscription that has opened."""
        self._readers[subscription] = reader
        if reader.can_resume:
            self._names[reader.name] = subscription

    def is_heir(self, reader: Reader, backlog: Backlog) -> bool:
        """Whether a backlog is a reader's. The function counts only if the topics are shared."""
        if not reader.can_resume or reader.name.topics != backlog.name.topics:
            return False
        is_shared = backlog.is_shared or self._registered[reader.name.topics] > reader.is_registered
        return reader.name == backlog.name or not is_shared


@structs.frozen
class _Restriction:
    """Keeps the reserved messages from a subscription, unless they are `claimed` for it."""

    claimed: Ranges
    redelivered: Ranges

    def _is_reserved(self, stored: StoredBundle) -> bool:
        raise NotImplementedError

    def excludes(self, stored: StoredBundle) -> bool:
        """Whether none of a bundle's messages are for this subscription."""
        return self._is_reserved(stored) and not _overlaps(self.claimed, stored)

    def select(self, stored: StoredBundle, messages: Sequence[Message]) -> Sequence[Message]:
        """Return those of a bundle's messages that are for this subscription."""
        stream = (stored.bundle.origin, stored.bundle.epoch)
        if self._is_reserved(stored):
            seqs = self.claimed.get(stream) or Intervals()
            messages = [each for each in messages if seqs.covers(each.seq, each.seq)]
        if self.redelivered and _overlaps(self.redelivered, stored):
            seqs = self.redelivered[stream]
            messages = [
                attrs.evolve(each, redelivered=True) if seqs.covers(each.seq, each.seq) else each
                for each in messages
            ]
        return messages


@structs.frozen
class Refetched(_Restriction):
    """For a node that fetches the `reserved` messages from its peers.

    The subscription's previous process has `received` some that peers may send again.
    """

    reserved: Ranges
    received: Ranges = attrs.Factory(dict)

    def _is_reserved(self, stored: StoredBundle) -> bool:
        return _overlaps(self.reserved, stored)

    def select(self, stored: StoredBundle, messages: Sequence[Message]) -> Sequence[Message]:
        """See `_Restriction`."""
        if self.received and _overlaps(self.received, stored):
            seqs = self.received[stored.bundle.origin, stored.bundle.epoch]
            messages = [each for each in messages if not seqs.covers(each.seq, each.seq)]
        return super().select(stored, messages)


@structs.frozen
class Reread(_Restriction):
    """For a subscription that reads the store again up to the offset `end`.

    Attributes:
        remaining: the part of `claimed` that it has yet to get.
    """

    end: int
    remaining: Ranges = attrs.Factory(
        lambda self: to_ranges(entries_of(self.claimed)), takes_self=True
    )

    def select(self, stored: StoredBundle, messages: Sequence[Message]) -> Sequence[Message]:
        """See `_Restriction`."""
        bundle = stored.bundle
        if seqs := self.remaining.get((bundle.origin, bundle.epoch)):
            for each in messages:
                seqs.remove(each.seq, bundle.chunk_range[1] if bundle.is_chunk else each.seq)
        return super().select(stored, messages)

    def _is_reserved(self, stored: StoredBundle) -> bool:
        # A large message counts at its first chunk, which can precede the start of the reading.
        return stored.next_at <= self.end


def _overlaps(ranges: Ranges, stored: StoredBundle) -> bool:
    bundle = stored.bundle
    seqs = ranges.get((bundle.origin, bundle.epoch))
    return seqs is not None and seqs.overlaps(bundle.first, bundle.last)
