"""Turns bundles into the parcels of a group's backlog, and verifies those from other replicas.

Replicas trust each other's reports of what is done, but not each other's messages.
"""

import contextlib
from collections.abc import Callable, Sequence
from typing import NamedTuple

import attrs

from plumtree_quic import wire
from plumtree_quic.api.dead_letters import REPLAY_GROUP_HEADER, is_for_other_group
from plumtree_quic.api.message import Message
from plumtree_quic.driver.auth.trust import Trust
from plumtree_quic.errors import WireError
from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.delays import DUE_HEADER, due_ms_of
from plumtree_quic.messages.groups import ForwardedBundle, Positions, Process
from plumtree_quic.messages.keys import PUBLIC
from plumtree_quic.messages.signed import Bundle, Range
from plumtree_quic.pubsub.chunks import ChunkBuffer, ChunkCounters
from plumtree_quic.pubsub.delivery import Delivery
from plumtree_quic.pubsub.encryption import Matches
from plumtree_quic.queues.protocol.replica.backlog import Declined, Entry, Parcel
from plumtree_quic.queues.protocol.replica.forwarder import MAX_BACKLOG_AGE_S
from plumtree_quic.queues.protocol.replica.replica import Replica
from plumtree_quic.runtime.callbacks import Callbacks
from plumtree_quic.store.contract import StoredBundle

# Publishers choose the topics, so only this many hidden ones are remembered.
MAX_HIDDEN_TOPICS = 256
# How long a replica's reports are refused for lack of a key. No work starts without them.
# After that, the bundles wait here, and only their publishers' later messages wait behind them.
MAX_KEY_WAIT_S = 5.0
# Beyond this, reports are refused until the keys arrive or their fetch fails.
MAX_KEYLESS_BYTES = 8 << 20
_REPLAY_GROUP = REPLAY_GROUP_HEADER.encode()
_DUE = DUE_HEADER.encode()


class _Forwarded(NamedTuple):
    """An authentic bundle, who sent it, and the topics whose keys that sender can supply."""

    stored: StoredBundle
    sender: NodeId
    sender_epoch: int
    offered_topics: tuple[str, ...] | None

    @property
    def position(self) -> tuple[Process, int]:
        bundle = self.stored.bundle
        return (bundle.origin, bundle.epoch), bundle.first


@attrs.define(eq=False, repr=False)
class Parcels:
    """Builds the parcels for `replica`. `matches` tells the group's topics from others.

    Attributes:
        keyless_from: for each stream, the first forwarded message that still waits for its key.
            While there are any, call `retry_keyless` periodically.
    """

    _trust: Trust
    _delivery: Delivery
    _callbacks: Callbacks
    _replica: Replica
    _matches: Matches
    _key_of: Callable[[Message], bytes]
    _group: str
    _is_durable: bool
    _is_declared: Callable[[Bundle], bool]
    _chunks: ChunkBuffer[StoredBundle] = attrs.field(init=False)
    _hidden_topics: set[str] = attrs.field(factory=set)
    _fetching_since: dict[NodeId, float] = attrs.field(factory=dict)  # by forwarding replica
    _keyless: dict[tuple[Process, int], _Forwarded] = attrs.field(factory=dict)
    _keyless_bytes: int = 0
    keyless_from: Positions = ()

    def __attrs_post_init__(self) -> None:
        # A forwarded message that stays incomplete is declined, not lost, so it is not counted.
        self._chunks = attrs.evolve(self._delivery.new_chunk_buffer(), counters=ChunkCounters())

    def make(
        self, bundles: Sequence[StoredBundle], messages: Sequence[Message], now: float
    ) -> Parcel | None:
        """Return the parcel for a bundle or a large message, unless it has only other topics."""
        bundle = bundles[0].bundle
        chain_of = self._trust.chain_of
        stream = (bundle.origin, bundle.epoch)
        first, last = bundle.whole_range
        if not (topics := set(filter(self._matches, bundle.topics))):
            self._replica.skip(stream, first, last, now)
            return None
        sealed = [each.bundle for each in bundles if each.bundle.topic_key_ids]
        keys = [self._delivery.decrypter.keys(each) for each in sealed]
        entries = {
            each.seq: Entry(
                stream=stream,
                seq=each.seq,
                topic=each.topic,
                key=self._key_of(each),
                size=len(each.payload),
                message=each,
                arrived_at=now,
                sent_at=bundle.signed_at,
                audience=None if each._audience is PUBLIC else each._audience,
            )
            for each in messages
            if each.topic in topics and not (each._headers and self._is_for_another(each))
        }
        delayed = [each for each in messages if _DUE in each._headers and each.seq in entries]
        for each in delayed:
            entries[each.seq].due_ms = due_ms_of(each.headers)
        hidden, missing = self._undelivered(bundle, messages)
        if hidden and len(self._hidden_topics) < MAX_HIDDEN_TOPICS:
            self._hidden_topics.update(filter(self._delivery.decrypter.is_hidden, bundle.topics))
        forwardable = [
            ForwardedBundle(each.origin, chain_of(each.bundle.key_id) or (), each.bundle.raw)
            for each in bundles
        ]
        return Parcel(
            stream=stream,
            first=first,
            last=last,
            bundles=tuple(forwardable),
            entries=entries,
            arrived_at=now,
            sent_at=bundle.signed_at,
            hidden=hidden,
            missing=missing,
            keys=tuple({key for each in keys for key in each.values()}),
            is_declared=self._is_durable and self._is_declared(bundle),
            has_delays=bool(delayed),
        )

    def _is_for_another(self, message: Message) -> bool:
        """Whether a message is a retry of another group. The backlog counts it as done."""
        return _REPLAY_GROUP in message._headers and is_for_other_group(message, self._group)

    def pop_revealed_topics(self) -> tuple[str, ...]:
        """Return the topics whose messages this node has skipped, but may read from now on."""
        topics = self._hidden_topics
        self._hidden_topics = set(filter(self._delivery.decrypter.is_hidden, topics))
        return tuple(filter(self._matches, sorted(topics - self._hidden_topics)))

    def _undelivered(
        self, bundle: Bundle, messages: Sequence[Message]
    ) -> tuple[Sequence[Range], Sequence[Range]]:
        """Return the hidden and the missing messages. Other replicas may still handle them."""
        if len(messages) == bundle.count:
            return (), ()
        decrypter = self._delivery.decrypter
        if bundle.is_chunk:
            whole = [bundle.chunk_range]
            return (whole, ()) if decrypter.skips_chunk(bundle) else ((), whole)
        hidden = Intervals()
        missing = Intervals.of([(bundle.first, bundle.last)])
        for message in messages:
            missing.remove(message.seq, message.seq)
        if not bundle.topic_key_ids:
            with contextlib.suppress(WireError):  # its delivery reports this
                for seq, topic in enumerate(wire.topics_of(bundle), bundle.first):
                    if not self._matches(topic):
                        missing.remove(seq, seq)
        for index, topic in enumerate(bundle.topics if bundle.topic_key_ids else ()):
            is_wanted = self._matches(topic)
            if not is_wanted or decrypter.is_hidden(topic):
                for seq in wire.seqs_on_topic(bundle, index):
                    missing.remove(seq, seq)
                    if is_wanted:
                        hidden.add(seq, seq)
        return hidden.ranges(), missing.ranges()

    def receive(
        self,
        sender: NodeId,
        forwarded: Sequence[ForwardedBundle],
        now: float,
        *,
        sender_epoch: int = 0,
        before_adding: Callable[[list[Bundle]], None] | None = None,
    ) -> list[Declined] | None:
        """Add the authentic bundles to the backlog, or return None if they must be sent again.

        Returns the ranges in which the replica must decline whatever it still lacks. Raises
        WireError if a bundle is malformed. A job store's bundles come with `before_adding`, which
        is called with those that are about to be added.
        """
        is_from_job_store = before_adding is not None
        verified = []
        rejected = []
        for each in forwarded:
            bundle = wire.parse_bundle(each.raw)
            if self._verify(sender, each, bundle, now):
                stored = StoredBundle(0, bundle, 0, each.origin)
                verified.append(_Forwarded(stored, sender, sender_epoch, each.offered_topics))
            else:
                rejected.append(self._as_declined(bundle))
        settled, keyless = self._fetch_keys(verified)
        if keyless and is_from_job_store:
            return None
        if not (new := [each for each in keyless if each.position not in self._keyless]):
            self._fetching_since.pop(sender, None)
        elif now < self._fetching_since.setdefault(sender, now) + MAX_KEY_WAIT_S:
            return None
        elif self._keyless_bytes < MAX_KEYLESS_BYTES:
            self._keep(new)
        else:
            return None
        if before_adding is not None:
            before_adding([each.stored.bundle for each in settled])
        # A job store's barriers keep the order, without reassigning the whole backlog.
        return rejected + self._add(settled, now, is_forwarded=not is_from_job_store)

    def keep_spares(
        self, sender: NodeId, sender_epoch: int, spares: Sequence[ForwardedBundle], now: float
    ) -> None:
        """Keep the authentic spares, and begin to fetch their keys. Raises WireError."""
        holder = (member_key(sender), sender_epoch)
        for spare in spares:
            for each in self._authentic(sender, [spare], now):
                self._replica.spares.add(holder, *each.position, spare)
                self._fetch_keys([each])

    def add_spares(self, sender: NodeId, spares: Sequence[ForwardedBundle], now: float) -> None:
        """Add the spares whose keys have arrived to the backlog."""
        settled, _ = self._fetch_keys(self._authentic(sender, spares, now))
        self._add(settled, now, is_forwarded=True)

    def _authentic(
        self, sender: NodeId, spares: Sequence[ForwardedBundle], now: float
    ) -> list[_Forwarded]:
        bundles = ((each, wire.parse_bundle(each.raw)) for each in spares)
        return [
            _Forwarded(StoredBundle(0, bundle, 0, each.origin), sender, 0, each.offered_topics)
            for each, bundle in bundles
            if self._verify(sender, each, bundle, now)
        ]

    def retry_keyless(self, now: float) -> None:
        """Add the waiting bundles whose keys have arrived. Decline those whose fetch has failed."""
        waiting = self._keyless.values()
        needed = [each for each in waiting if not self._is_received(each.stored.bundle)]
        settled, keyless = self._fetch_keys(needed)
        self._keyless = {}
        self._keyless_bytes = 0
        self.keyless_from = ()
        self._keep(keyless)
        for each in settled:
            for declined in self._add([each], now, is_forwarded=True):
                self._replica.decline_from((member_key(each.sender), each.sender_epoch), declined)

    def _keep(self, keyless: Sequence[_Forwarded]) -> None:
        firsts = dict(self.keyless_from)
        for each in keyless:
            stream, _ = each.position
            first, _ = each.stored.bundle.whole_range
            firsts[stream] = min(first, firsts.get(stream, first))
            self._keyless[each.position] = each
            self._keyless_bytes += len(each.stored.bundle.raw)
        self.keyless_from = tuple(firsts.items())

    def _fetch_keys(
        self, forwarded: Sequence[_Forwarded]
    ) -> tuple[list[_Forwarded], list[_Forwarded]]:
        """Return the bundles that need not wait, and those with a key that may still arrive."""
        key_client = self._delivery.key_client
        settled = []
        keyless = []
        asked = set()
        for each in forwarded:
            bundle = each.stored.bundle
            topics = key_client.fetch_for_replay(each.stored) if bundle.topic_key_ids else []
            offered = topics if each.offered_topics is None else each.offered_topics
            if not any(self._matches(topic) and topic in offered for topic in topics):
                settled.append(each)
                continue
            keyless.append(each)
            if (request := (each.sender, bundle.origin, *bundle.topic_key_ids)) not in asked:
                asked.add(request)
                key_client.ask(each.sender, bundle)
        return settled, keyless

    def _add(
        self, forwarded: Sequence[_Forwarded], now: float, *, is_forwarded: bool
    ) -> list[Declined]:
        decrypter = self._delivery.decrypter
        processed = []
        self._chunks.expire(now)
        for stored in (each.stored for each in forwarded):
            bundles: Sequence[StoredBundle] = [stored]
            if not stored.bundle.is_chunk:
                messages = self._decode(stored)
            elif complete := self._chunks.put(stored.bundle, stored, now):
                bundles = complete.chunks
                messages = [] if decrypter.lacks_key(bundles) else self._delivery.assemble(bundles)
            else:
                continue
            if (parcel := self.make(bundles, messages, now)) is not None:
                if is_forwarded and self._replica.defer_if_full(parcel, now):
                    continue  # it must not be declined
                self._replica.receive(parcel, now, is_forwarded=is_forwarded)
            processed.append(bundles[0].bundle)
        processed += [each.chunks[0].bundle for each in self._chunks.pop_dropped() if each.chunks]
        return list(map(self._as_declined, processed))

    def _decode(self, stored: StoredBundle) -> list[Message]:
        """Return the messages of a forwarded bundle that the delegate accepts."""
        messages = self._delivery.decode_stored(stored)
        if not self._callbacks.has_validate:
            return messages
        private = self._delivery.decrypter.keys(stored.bundle)  # these are validated already
        return [each for each in messages if each.topic in private or self._callbacks.accepts(each)]

    def _as_declined(self, bundle: Bundle) -> Declined:
        is_hidden = self._delivery.decrypter.is_hidden
        topics = tuple(each for each in filter(self._matches, bundle.topics) if not is_hidden(each))
        return Declined(
            bundle.signed_at, *bundle.whole_range, (bundle.origin, bundle.epoch), topics
        )

    def _is_received(self, bundle: Bundle) -> bool:
        known = self._replica.backlog.streams.get((bundle.origin, bundle.epoch))
        return known is not None and known.received.covers(*bundle.whole_range)

    def _verify(
        self, sender: NodeId, forwarded: ForwardedBundle, bundle: Bundle, now: float
    ) -> bool:
        """Whether a bundle is new, and passes the checks of a repair."""
        origin = forwarded.origin
        max_age_s = None if self._is_durable else MAX_BACKLOG_AGE_S
        if forwarded.chain:
            self._trust.add_chain(forwarded.chain, now)
        return (
            not self._is_received(bundle)
            and bundle.chunk_bytes <= self._chunks.max_message_bytes
            and self._trust.verify(sender, bundle, origin, now, max_age_s)
        )
