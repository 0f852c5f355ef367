"""Turns bundles into the parcels of a group's backlog, and verifies those from other replicas.

Replicas trust each other's reports of what is done, but not each other's messages.
"""

from collections.abc import Callable, Sequence

import attrs

from plumtree_quic import wire
from plumtree_quic.api.message import Message
from plumtree_quic.driver.driver import Driver
from plumtree_quic.ids import member_key
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.groups import ForwardedBundle
from plumtree_quic.messages.signed import Bundle, Range
from plumtree_quic.node.callbacks import Callbacks
from plumtree_quic.node.pubsub.chunks import ChunkBuffer
from plumtree_quic.node.pubsub.delivery import Delivery
from plumtree_quic.node.pubsub.encryption import Decrypter, Matches
from plumtree_quic.proto.groups.backlog import Entry, Parcel
from plumtree_quic.proto.groups.replica import MAX_BACKLOG_AGE_S, Replica
from plumtree_quic.store.contract import StoredBundle


def _span_of(bundle: Bundle) -> Range:
    """Return the sequence numbers of the parcel that a bundle belongs to."""
    return bundle.chunk_range if bundle.is_chunk else (bundle.first, bundle.last)


@attrs.define(eq=False, repr=False)
class Parcels:
    """Builds the parcels for `replica`. `matches` tells the group's topics from others."""

    _driver: Driver
    _delivery: Delivery
    _callbacks: Callbacks
    _replica: Replica
    _matches: Matches
    _key_of: Callable[[Message], bytes]
    _chunks: ChunkBuffer[StoredBundle] = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self._chunks = self._delivery.new_chunk_buffer()

    def make(
        self, bundles: Sequence[StoredBundle], messages: Sequence[Message], now: float
    ) -> Parcel | None:
        """Return the parcel for a bundle or a large message, unless it has only other topics."""
        bundle, chain_of = bundles[0].bundle, self._driver.keys.verifier.chain
        stream, span = (bundle.origin, bundle.epoch), _span_of(bundle)
        if not any(map(self._matches, bundle.topics)):
            self._replica.skip(stream, *span, now)
            return None
        entries = {
            each.seq: Entry(
                stream, each.seq, each.topic, self._key_of(each), len(each.payload), each, now
            )
            for each in messages
            if self._matches(each.topic)
        }
        forwarded = tuple(
            ForwardedBundle(each.origin, chain_of(each.bundle.key_id) or (), each.bundle.raw)
            for each in bundles
        )
        return Parcel(stream, *span, forwarded, entries, now, *self._undecrypted(bundles))

    def _undecrypted(self, bundles: Sequence[StoredBundle]) -> tuple[list[Range], list[Range]]:
        """Return the hidden and the unreadable messages. Other replicas may still handle them."""
        bundle, decrypter = bundles[0].bundle, Decrypter(self._driver)
        if not bundle.topic_key_ids:
            return [], []
        if bundle.is_chunk:
            if decrypter.skips_chunk(bundle):
                return [bundle.chunk_range], []
            return [], [bundle.chunk_range] if decrypter.lacks_key(bundles) else []
        hidden = Intervals()
        for index, topic in enumerate(bundle.topics):
            if self._matches(topic) and decrypter.is_hidden(topic):
                for seq in wire.seqs_on_topic(bundle, index):
                    hidden.add(seq, seq)
        return hidden.ranges(), decrypter.unreadable(bundle, self._matches)

    def receive(self, forwarded: Sequence[ForwardedBundle], now: float) -> bool:
        """Add the authentic bundles to the backlog. Return False if a key is still being fetched.

        Raises WireError if a bundle is malformed.
        """
        verified = [stored for each in forwarded if (stored := self._verify(each, now))]
        decrypter = Decrypter(self._driver)
        sealed = [stored for stored in verified if stored.bundle.topic_key_ids]
        if sum(decrypter.is_fetching(stored, self._matches) for stored in sealed):
            return False
        self._chunks.expire(now)
        for stored in verified:
            bundles: Sequence[StoredBundle] = [stored]
            if not stored.bundle.is_chunk:
                messages = self._delivery.decode_stored(stored)
            elif complete := self._chunks.put(stored.bundle, stored, now):
                bundles = complete.chunks
                messages = [] if decrypter.lacks_key(bundles) else self._delivery.assemble(bundles)
            else:
                continue
            if (parcel := self.make(bundles, messages, now)) is not None:
                self._replica.receive(parcel, now, is_forwarded=True)
        self._chunks.pop_dropped()
        return True

    def _verify(self, forwarded: ForwardedBundle, now: float) -> StoredBundle | None:
        """Apply the checks of a repair. Return None if the bundle fails one, or is not new."""
        bundle, origin, driver = wire.parse_bundle(forwarded.raw), forwarded.origin, self._driver
        if forwarded.chain:
            driver.keys.verifier.add_chain(forwarded.chain, now)
        known = self._replica.backlog.streams.get((bundle.origin, bundle.epoch))
        is_valid = (
            not (known and known.received.covers(*_span_of(bundle)))
            and member_key(origin) == bundle.origin
            and bundle.chunk_bytes <= self._chunks.max_message_bytes
            and driver.keys.is_authentic(bundle, now, MAX_BACKLOG_AGE_S)
            and not driver.admission.policy.denies((), origin)
            and driver.admission.is_authorized(bundle, origin)
        )
        # The delegate sees a large message once it is complete.
        if is_valid and self._callbacks.has_validate and not bundle.is_chunk:
            is_valid = self._callbacks.accepts_all(bundle, origin)
        return StoredBundle(0, bundle, 0, origin) if is_valid else None
