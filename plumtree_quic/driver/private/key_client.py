"""The reader's side of private topics: fetches keys, and tells the application when they settle.

A bundle is relayed, stored and passed to the application at once. Only its messages that lack a key
wait: the bundle is passed on again whenever one of its keys arrives, and once more if the wait ends
without them, so that its delivery reports the loss.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from math import inf
from random import Random

import attrs

from plumtree_quic import structs
from plumtree_quic.driver.auth.admission import Admission
from plumtree_quic.driver.context import DriverContext
from plumtree_quic.driver.persistence import Persistence
from plumtree_quic.driver.private.key_server import KeyServer
from plumtree_quic.driver.private.waiting import WaitingBundle, WaitingBundles
from plumtree_quic.errors import WireError
from plumtree_quic.ids import MemberKey, NodeId, member_key
from plumtree_quic.messages.keys import KeyRef, KeyReply, KeyRequest
from plumtree_quic.messages.signed import Bundle
from plumtree_quic.proto.effects import Deliver, Effect, Send
from plumtree_quic.proto.keys.fetcher import FAILING_AFTER_S, MIN_REPLAY_RETENTION_S, KeyFetcher
from plumtree_quic.proto.keys.pacing import KeyPacer
from plumtree_quic.security.private.fair_map import FairMap
from plumtree_quic.security.private.keyring import Keyring, TopicKey
from plumtree_quic.store.contract import StoredBundle

# A new key normally arrives within this time, even through relays. Until then, its publisher is
# subject to backpressure, or a fast one would overflow the subscriptions when the key arrives.
KEY_GRACE_S = 1.0
# Memory for the IDs of the keys that were never meant for this node, and what each takes.
MAX_FOREIGN_KEYS_BYTES = 4 << 20
FOREIGN_KEY_BYTES = 256


@structs.frozen
class _Members:
    """The fetcher's view of the cluster; see `fetcher.FetcherContext`."""

    _driver: DriverContext
    _admission: Admission

    def is_live(self, member: NodeId) -> bool:
        return self._driver.core.table.is_live(member_key(member))

    def linked(self) -> Sequence[NodeId]:
        return [link.peer for link in self._driver.endpoint.links()]

    def may_read(self, member: NodeId, topic: str) -> bool:
        return self._admission.policy.may_read(member, topic)

    def live_readers(self, topic: str) -> Sequence[NodeId]:
        core = self._driver.core
        live = (each.node_id for each in core.table if each.is_live and each.key != core.key)
        return [member for member in live if self.may_read(member, topic)]

    def policy_digest(self, member: NodeId) -> bytes:
        record = self._driver.core.table.record_of(member_key(member))
        return b"" if record is None else record.policy_digest


@attrs.define(eq=False, repr=False)
class KeyClient:
    """Fetches the keys of the topics that this node may read. Call `advance` at `deadline`.

    Args:
        timeout_s: how long a bundle waits for its keys.
        can_hold_keys: if false, nothing is fetched.
        retention_s: how long the store retains a bundle, or 0 without a store.

    Attributes:
        on_settled: called when a key arrives or fails to, with whether it is now held, and whether
            it is still wanted.
        is_needed: returns whether a subscription would go back to stored messages with this key.
    """

    _driver: DriverContext
    _admission: Admission
    _persistence: Persistence
    _keyring: Keyring
    _server: KeyServer
    _pacer: KeyPacer
    _rng: Random
    _timeout_s: float
    _can_hold_keys: bool
    _retention_s: float
    _wall_ms: Callable[[], int]
    on_settled: Callable[[KeyRef, bool, bool], None] = lambda *_: None
    is_needed: Callable[[KeyRef], bool] = lambda _: False
    deadline: float = inf
    waiting: WaitingBundles = attrs.field(factory=WaitingBundles)
    _fetcher: KeyFetcher = attrs.field(init=False)
    # See `is_foreign`. The value is whether the key's origin has said so.
    _foreign_keys: FairMap[KeyRef, bool] = attrs.field(
        factory=lambda: FairMap(MAX_FOREIGN_KEYS_BYTES)
    )

    def __attrs_post_init__(self) -> None:
        members = _Members(self._driver, self._admission)
        self._fetcher = KeyFetcher(members, self._rng, self._timeout_s)

    @property
    def has_keys(self) -> bool:
        """Whether this node holds any key."""
        return len(self._keyring) > 0

    def get(self, ref: KeyRef) -> TopicKey | None:
        """Return a key, if it is held."""
        return self._keyring.get(ref)

    def has_key_for(self, topic: str) -> bool:
        """Whether a held key is known to encrypt this topic."""
        return self._keyring.has_key_for(topic)

    def receive(self, delivery: Deliver, origin: NodeId, now: float) -> None:
        """Store and deliver a sealed bundle, and fetch its missing keys."""
        bundle = delivery.bundle
        self._keyring.add_topics(bundle)
        self._retain_keys(bundle)
        if self._retention_s:
            self._note_foreign_keys(bundle, origin)
        missing = {
            ref
            for ref, topic in self._missing_keys(bundle)
            if self._want(bundle, ref, origin, topic, is_history=delivery.history)
        }
        if missing:
            self._persistence.mark_keyless(bundle)
            waiting = WaitingBundle(bundle, origin, missing, now + self._timeout_s)
            self._release(self.waiting.add(waiting))
        self._persistence.store_received(delivery, origin)

    def is_foreign(self, ref: KeyRef) -> bool:
        """Whether a key's messages were never meant for this node.

        A new `read` rule is not retroactive. So that is the case if the messages arrived while this
        node could not read their topic, or if their origin says that only the audience of the key
        excludes this node.
        """
        return self._foreign_keys.get(ref) is not None

    def _note_foreign_keys(self, bundle: Bundle, origin: NodeId) -> None:
        local_id = self._driver.core.local_id
        for topic, key_id in zip(bundle.topics, bundle.topic_key_ids, strict=True):
            ref = (bundle.origin, key_id)
            if not key_id or self._foreign_keys.get(ref):
                continue
            if self._admission.policy.may_read(local_id, topic):
                self._foreign_keys.discard(ref)
            else:
                self._mark_foreign(ref, origin, is_confirmed=False)

    def _mark_foreign(self, ref: KeyRef, origin: NodeId, *, is_confirmed: bool) -> None:
        self._foreign_keys.discard(ref)
        self._foreign_keys.add(ref, is_confirmed, origin.identity, FOREIGN_KEY_BYTES)
        self._fetcher.on_foreign(ref)

    def defer(self, stored: StoredBundle) -> set[str]:
        """Return the topics that a new bundle waits for. If it has any, it is delivered again."""
        waiting = self.waiting.get(stored.bundle)
        if waiting is None:
            return set()
        topics = {topic for _, topic in self._missing_keys(stored.bundle)}
        waiting.stored = stored if topics else None
        return topics

    def may_confirm(
        self, origin: MemberKey, epoch: int, first: int, last: int, is_flow_control: bool
    ) -> bool:
        """Whether received messages are stored and, unless only flow control asks, readable."""
        stream = (origin, epoch)
        seqs = (first, last)
        if not self._persistence.is_pending(stream, seqs):
            return True
        if not is_flow_control or self._persistence.is_uncommitted(stream, seqs):
            return False
        node_id = self._driver.core.node_id_of(origin)
        return node_id is None or not self._is_in_grace(node_id)

    def is_waiting(self, bundle: Bundle) -> bool:
        """Whether this bundle waits for a key."""
        return self.waiting.get(bundle) is not None

    def oldest_wait_started_at(self) -> float:
        """Return when the oldest bundle that waits for a key arrived, or inf if none waits."""
        return self.waiting.deadline - self._timeout_s

    def keyless(self) -> list[tuple[MemberKey, int, int]]:
        """Return the origin, epoch and first sequence number of each message that waits."""
        bundles = self.waiting.bundles()
        return [(each.origin, each.epoch, each.first - each.chunk_index) for each in bundles]

    def expects_key(self) -> bool:
        """Whether a bundle waits for a key that is likely to arrive in a moment."""
        return any(map(self._is_in_grace, self.waiting.origins()))

    def _is_in_grace(self, origin: NodeId) -> bool:
        return self._driver.loop.time() < self._fetcher.oldest_start(origin) + KEY_GRACE_S

    def fetch_for_replay(self, stored: StoredBundle) -> list[str]:
        """Fetch the keys that a stored bundle lacks. Return the topics that are worth a wait."""
        bundle = stored.bundle
        self._keyring.add_topics(bundle)
        self._retain_keys(bundle)
        return [
            topic
            for ref, topic in self._missing_keys(bundle)
            if self._want(
                bundle, ref, stored.origin, topic, is_replay=True, is_history=stored.history
            )
        ]

    def is_wanted(self, ref: KeyRef) -> bool:
        """Whether a key is being fetched, or will be asked for again."""
        return self._fetcher.wanted(ref) is not None

    def _want(
        self,
        bundle: Bundle,
        ref: KeyRef,
        origin: NodeId,
        topic: str,
        *,
        is_replay: bool = False,
        is_history: bool = False,
    ) -> bool:
        age_s = max(0.0, (self._wall_ms() - bundle.signed_at) / 1000)
        retain_s = max(self._timeout_s, self._retention_s - age_s)
        if is_replay:
            retain_s = max(retain_s, MIN_REPLAY_RETENTION_S)
        now = self._driver.loop.time()
        must_wait = self._fetcher.want(
            ref, origin, topic, now, is_replay=is_replay, is_history=is_history, retain_s=retain_s
        )
        if self.is_foreign(ref):
            self._fetcher.on_foreign(ref)
        self._wake()
        return must_wait

    def _wake(self) -> None:
        if (deadline := min(self._fetcher.deadline, self._pacer.deadline)) < self.deadline:
            self.deadline = deadline
            self._driver.schedule_turn()

    def _perform(self, effects: Iterable[Effect], now: float) -> None:
        self._driver.perform(self._pacer.pace(effects, self.is_wanted, now), now)

    def ask(self, holder: NodeId, bundle: Bundle) -> None:
        """Ask a peer that holds a bundle for its missing keys. The origin's may have expired."""
        refs = dict.fromkeys(ref for ref, _ in self._missing_keys(bundle))
        self._perform((Send(holder, KeyRequest(*ref)) for ref in refs), self._driver.loop.time())
        self._wake()

    def _missing_keys(self, bundle: Bundle) -> Iterator[tuple[KeyRef, str]]:
        policy = self._admission.policy
        local_id = self._driver.core.local_id
        for topic, key_id in zip(bundle.topics, bundle.topic_key_ids, strict=True):
            if (
                key_id
                and self._keyring.get((bundle.origin, key_id)) is None
                and self._can_hold_keys
                and policy.is_private_topic(topic)
                and policy.may_read(local_id, topic)
            ):
                yield (bundle.origin, key_id), topic

    def on_reply(self, peer: NodeId | None, reply: KeyReply, now: float, now_ms: int) -> None:
        """Accept a grant if it derives a wanted key ID. `peer` is None if it was relayed."""
        ref = (reply.origin, reply.key_id)
        if (wanted := self._fetcher.wanted(ref)) is None:
            return
        origin, _ = wanted
        if reply.grant:
            try:
                key = TopicKey(origin, reply.grant)
            except WireError:
                return
            if key.ref != ref:
                return
            self._driver.counters.topic_keys_fetched += 1
            self.on_key(key, now, now_ms, is_relayed=peer is None)
        elif peer == origin:
            if reply.is_outside_audience:
                self._mark_foreign(ref, origin, is_confirmed=True)
            self._fetcher.on_refused(ref, now)
            self._release(self.waiting.resolve(ref))

    def on_key(self, key: TopicKey, now: float, now_ms: int, *, is_relayed: bool = False) -> None:
        """Pass a key that has just arrived to the bundles and the peers that wait for it."""
        if (wanted := self._fetcher.wanted(key.ref)) is not None:
            _, topic = wanted
            self._keyring.add(key)
            self._keyring.add_topic(key, topic)
            self._keyring.use(key, now_ms)
            self._fetcher.on_fetched(key.ref, now, is_relayed=is_relayed)
            # This shows which topics use the key, so it must precede passing the key on.
            self._release(self.waiting.resolve(key.ref))
        self._server.on_fetched(key)

    def failing(self, now: float) -> Iterable[tuple[NodeId, str]]:
        """Return the origins and topics whose keys this node keeps failing to get."""
        return self._fetcher.failing(now, self.is_needed)

    def link_up(self, peer: NodeId, now: float) -> None:
        """Ask a new peer for the missing keys that it may hold."""
        self._perform(self._fetcher.link_up(peer), now)
        self._wake()

    def retry(self, member: NodeId | None = None) -> None:
        """Ask again for the keys that a returning member may hold, or for all missing keys."""
        self._fetcher.retry(self._driver.loop.time(), member)
        self._wake()

    def advance(self, now: float) -> None:
        """Send the requests that are due, and release the bundles that have waited too long."""
        self._perform(self._fetcher.advance(now), now)
        self._release(self.waiting.expire(now))

    def stop_waiting(self) -> None:
        """End every wait now, so that a node that shuts down reports the messages it misses."""
        self._fetcher.abandon_all(self._driver.loop.time())
        self._release(self.waiting.expire(inf))

    def stop_waiting_if_failing(self) -> None:
        """Like `stop_waiting`, but only for the keys that have been missing for a long time."""
        for ref in self._fetcher.abandon_all(self._driver.loop.time(), FAILING_AFTER_S):
            self._release(self.waiting.resolve(ref))

    def discard_waiting(self) -> None:
        """End every wait without a report, because the node's next process gets the messages."""
        self.on_settled = lambda *_: None
        self.waiting.expire(inf)

    def _release(self, bundles: Iterable[WaitingBundle]) -> None:
        self.deadline = min(self._fetcher.deadline, self._pacer.deadline, self.waiting.deadline)
        for waiting in bundles:
            self._keyring.add_topics(waiting.bundle)
            self._retain_keys(waiting.bundle)
            if self.waiting.get(waiting.bundle) is None:
                self._persistence.clear_keyless(waiting.bundle)
            stored = waiting.stored
            waiting.stored = None
            try:
                if stored is not None:
                    self._persistence.deliver_now(stored)
            except Exception:
                self._driver.report_error("failed to deliver a private bundle; continuing")
        while self._fetcher.settled:
            ref = self._fetcher.settled.pop()
            self.on_settled(ref, self._keyring.get(ref) is not None, self.is_wanted(ref))

    def _retain_keys(self, bundle: Bundle) -> None:
        for key_id in bundle.topic_key_ids:
            if (key := self._keyring.get((bundle.origin, key_id))) is not None:
                self._keyring.use(key, bundle.signed_at)
