"""Decrypts messages on private topics, for the node's subscriptions.

At a given node, each private topic of a sealed bundle is one of:

- hidden: the node's policy does not allow it to read the topic. Its messages are skipped.
- readable: the node holds the key.
- foreign: the key was never meant for this node (`KeyClient.is_foreign`). Its messages are skipped.
- unreadable: the key did not arrive, or the node's policy does not list the topic as private, so
  the node never asked for it. Its messages are reported as lost.
"""

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import reduce

import attrs

from plumtree_quic import wire
from plumtree_quic.api.message import Message, attach_traces_and_headers, decode_messages
from plumtree_quic.config.patterns import Topic
from plumtree_quic.driver.driver import Driver
from plumtree_quic.driver.private.key_client import KeyClient
from plumtree_quic.errors import NotAllowed
from plumtree_quic.ids import NodeId
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.keys import PUBLIC
from plumtree_quic.messages.signed import Bundle, Range
from plumtree_quic.proto.effects import Missed
from plumtree_quic.pubsub.provenance import ProvenanceLog
from plumtree_quic.security.policy import Policy
from plumtree_quic.security.private.audiences import intersect
from plumtree_quic.security.private.decryption import DecryptionKey
from plumtree_quic.security.private.keyring import TopicKey
from plumtree_quic.store.contract import StoredBundle

Matches = Callable[[str], bool]
"""Returns whether a subscription wants a topic."""


def check_may_read(policy: Policy, node_id: NodeId, topics: str | Iterable[str] | None) -> None:
    """Raise NotAllowed if a subscription names a hidden topic. Wildcards just skip such topics."""
    if not policy.private_topics or topics is None:
        return
    for topic in (topics,) if isinstance(topics, str) else topics:
        if ("*" not in topic or isinstance(topic, Topic)) and not policy.may_read(node_id, topic):
            raise NotAllowed(
                f"{policy.name} does not allow {node_id} to read the private topic "
                f'{str(topic)!r}; add an [[allow]] rule with may = ["read"]'
            )


def _unlock(keys: dict[str, TopicKey]) -> dict[str, DecryptionKey]:
    return {topic: DecryptionKey(key) for topic, key in keys.items()}


class Decrypter:
    """Opens sealed bundles. `validate` is the delegate's check, if it has one.

    Attributes:
        counted_offsets: the stored messages that a subscription has counted as unreadable, so that
            the other open ones do not count them again.
    """

    def __init__(
        self,
        driver: Driver,
        key_client: KeyClient,
        validate: Callable[[Message], bool] | None = None,
        on_missed: Callable[[Missed], None] = lambda _: None,
    ) -> None:
        self._on_missed = on_missed
        self._driver = driver
        self._key_client = key_client
        self._validate = validate
        self.provenance = ProvenanceLog(driver, key_client)
        self.counted_offsets = Intervals()
        self._unreadable_count = 0
        self._rejected_count = 0

    def is_hidden(self, topic: str) -> bool:
        """Whether this node may not read the topic."""
        return not self._driver.policy.may_read(self._driver.node_id, topic)

    def _visible(self, bundle: Bundle) -> Iterator[tuple[int, str, TopicKey | None]]:
        """Yield the index, name and key (if held) of each private topic that is not hidden."""
        for index, key_id in enumerate(bundle.topic_key_ids):
            if key_id and not self.is_hidden(topic := bundle.topics[index]):
                yield index, topic, self._key_client.get((bundle.origin, key_id))

    def keys(self, bundle: Bundle) -> dict[str, TopicKey]:
        """Return the keys of a bundle's readable topics."""
        return {topic: key for _, topic, key in self._visible(bundle) if key is not None}

    def decode(self, stored: StoredBundle, now: float) -> list[Message]:
        """Return a bundle's public and readable messages. Raises WireError."""
        bundle = stored.bundle
        keys = self.keys(bundle) if bundle.extras.topic_key_ids else {}
        messages = decode_messages(bundle, stored.origin, stored.hop, now, _unlock(keys))
        if keys or self._key_client.has_keys:
            audiences = {topic: key.audience for topic, key in keys.items()}
            self.provenance.record(bundle, messages, audiences)
        return messages

    def decode_large(self, chunks: Sequence[StoredBundle], now: float) -> Message:
        """Return the message that consists of these chunks. Raises WireError."""
        return self._assemble(chunks, [self.keys(each.bundle) for each in chunks], now)

    def open_own(self, bundles: Sequence[StoredBundle]) -> list[Message]:
        """Decode a bundle or large message from the outbox. Raises WireError.

        What this node's identity has published is decrypted even if the topic is hidden, so that it
        can be published again. Do not show such a message.
        """
        stored = bundles[0]
        now = time.monotonic()
        is_own = stored.origin.identity == self._driver.node_id.identity
        keys = [(self._held_keys if is_own else self.keys)(each.bundle) for each in bundles]
        if stored.bundle.is_chunk:
            return [self._assemble(bundles, keys, now)]
        messages = decode_messages(stored.bundle, stored.origin, 0, now, _unlock(keys[0]))
        audiences = {topic: key.audience for topic, key in keys[0].items()}
        self.provenance.record(stored.bundle, messages, audiences)
        return messages

    def headers_of(self, bundle: Bundle, *, is_own: bool) -> dict[int, bytes]:
        """Return the packed headers by sequence number. See `open_own`. Raises WireError."""
        keys = (self._held_keys if is_own else self.keys)(bundle)
        private = wire.open_sealed(bundle, _unlock(keys))[2] if keys else {}
        return wire.headers_of(bundle) | private

    def _held_keys(self, bundle: Bundle) -> dict[str, TopicKey]:
        return {
            topic: key
            for topic, key_id in zip(bundle.topics, bundle.topic_key_ids, strict=False)
            if key_id and (key := self._key_client.get((bundle.origin, key_id))) is not None
        }

    def _assemble(
        self, chunks: Sequence[StoredBundle], keys: Sequence[dict[str, TopicKey]], now: float
    ) -> Message:
        bundle = chunks[0].bundle
        origin = chunks[0].origin
        payload = b"".join(
            wire.open_chunk(chunk.bundle, _unlock(each))
            for chunk, each in zip(chunks, keys, strict=True)
        )
        headers = wire.open_sealed(bundle, _unlock(keys[0]))[2] if bundle.topic_key_ids else {}
        hops = max(chunk.hop for chunk in chunks)
        message = Message(origin, bundle.epoch, bundle.first, bundle.topics[0], payload, hops, now)
        attach_traces_and_headers([message], bundle, headers)
        # A policy change can give the chunks different audiences.
        audiences = [key.audience for each in keys for key in each.values()]
        audience = reduce(intersect, audiences, PUBLIC)
        self.provenance.record(bundle, [message], {message.topic: audience})
        return message

    def validate(self, stored: StoredBundle, messages: list[Message]) -> list[Message]:
        """Drop the private messages that the delegate rejects. Public ones were checked earlier."""
        if self._validate is None or stored.origin == self._driver.node_id:
            return messages
        private = self.keys(stored.bundle)
        valid = [each for each in messages if each.topic not in private or self._validate(each)]
        self._rejected_count += len(messages) - len(valid)
        return valid

    def _is_foreign(self, bundle: Bundle, index: int) -> bool:
        return self._key_client.is_foreign((bundle.origin, bundle.topic_key_ids[index]))

    def unreadable(
        self, bundle: Bundle, matches: Matches, *, include_foreign: bool = False
    ) -> list[Range]:
        """Return the sequence numbers of a bundle's unreadable messages on the given topics."""
        indexes = [
            index
            for index, topic, key in self._visible(bundle)
            if key is None
            and matches(topic)
            and (include_foreign or not self._is_foreign(bundle, index))
        ]
        if not indexes:
            return []
        seqs = sorted(seq for index in indexes for seq in wire.seqs_on_topic(bundle, index))
        return Intervals.of((seq, seq) for seq in seqs).ranges()

    def on_arrival(self, stored: StoredBundle) -> int:
        """Count a new bundle's losses. Return how many of its messages cannot be delivered."""
        bundle = stored.bundle
        withheld = 0
        layout = bundle.extras.layout
        readable = self.keys(bundle)
        for index, topic in enumerate(bundle.topics):
            if bundle.topic_key_ids[index] and topic not in readable:
                count = layout.count(index) if layout else bundle.count
                withheld += count
                is_skipped = self.is_hidden(topic) or self._is_foreign(bundle, index)
                # History is counted when it is read, and a large message when it is complete.
                if not (stored.history or bundle.is_chunk or is_skipped):
                    self.count_lost(bundle, count, (topic,))
        return withheld

    def skips_chunk(self, bundle: Bundle) -> bool:
        """Whether this chunk of a large message is hidden, and so need not be buffered."""
        return bool(bundle.topic_key_ids) and self.is_hidden(bundle.topics[0])

    def lacks_key(self, chunks: Sequence[StoredBundle]) -> bool:
        """Whether a large message is unreadable. A rotation gives its chunks different keys."""
        return any(chunk.bundle.topic_key_ids and not self.keys(chunk.bundle) for chunk in chunks)

    def is_foreign(self, chunks: Sequence[StoredBundle]) -> bool:
        """Whether a large message lacks a key that was never meant for this node."""
        return any(self.lacks_key([each]) and self._is_foreign(each.bundle, 0) for each in chunks)

    def count_lost(self, bundle: Bundle, count: int, topics: tuple[str, ...]) -> None:
        """Count unreadable messages. The periodic loss report then calls `on_loss` and `on_gap`."""
        if count:
            self._unreadable_count += count
            missed = Missed.of("sealed_unreadable", bundle)
            self._on_missed(attrs.evolve(missed, count=count, topics=topics))

    def stats(self) -> dict[str, int]:
        """Return how many private messages lacked their key, and how many the delegate rejected."""
        return {"sealed_unreadable": self._unreadable_count, "sealed_refused": self._rejected_count}
