"""The reader's side of private topics: fetches keys, and delays bundles until they arrive.

A bundle (a batch of messages) is relayed at once. It waits here, ahead of the store and the
subscriptions, and counts as pending, so FIFO order and flow control treat it as not yet stored. If
a key does not arrive, the bundle moves on without it, and its delivery reports the loss.
"""

from collections.abc import Iterable, Iterator, Sequence
from math import inf
from random import Random

import attrs

from plumtree_quic.driver.auth.admission import Admission
from plumtree_quic.driver.context import DriverContext
from plumtree_quic.driver.persistence import Persistence
from plumtree_quic.driver.private.key_server import KeyServer
from plumtree_quic.driver.private.waiting import WaitingBundle, WaitingBundles
from plumtree_quic.errors import WireError
from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.messages.keys import KeyRef, KeyReply
from plumtree_quic.messages.signed import Bundle
from plumtree_quic.proto.effects import Deliver
from plumtree_quic.proto.keys.fetcher import KeyFetcher
from plumtree_quic.security.keyring import Keyring, TopicKey


@attrs.frozen
class _Members:
    """The fetcher's view of the cluster; see `fetcher.Members`."""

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


@attrs.define(eq=False, repr=False)
class KeyClient:
    """Fetches the keys of the topics that this node may read. Call `advance` at `deadline`.

    Args:
        timeout_s: how long a bundle waits for its keys.
        can_hold_keys: if false, nothing is fetched.
    """

    _driver: DriverContext
    _admission: Admission
    _persistence: Persistence
    _keyring: Keyring
    _server: KeyServer
    _rng: Random
    _timeout_s: float
    _can_hold_keys: bool
    deadline: float = inf
    waiting: WaitingBundles = attrs.field(factory=WaitingBundles)
    _fetcher: KeyFetcher = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        members = _Members(self._driver, self._admission)
        self._fetcher = KeyFetcher(members, self._rng, self._timeout_s)

    def receive(self, delivery: Deliver, origin: NodeId, now: float) -> None:
        """Store and deliver a sealed bundle, now or once its keys have arrived."""
        missing = {
            ref
            for ref, topic in self._missing_keys(delivery.bundle)
            if self._fetcher.want(ref, origin, topic, now, is_replay=False)
        }
        if not missing:
            self._store(delivery, origin)
            return
        self._persistence.mark_pending(delivery.bundle)
        waiting = WaitingBundle(delivery, origin, missing, now + self._timeout_s)
        self._release(self.waiting.add(waiting))

    def fetch_for_replay(self, bundle: Bundle, origin: NodeId) -> list[str]:
        """Fetch the keys that a stored bundle lacks. Return the topics that are worth a wait."""
        now = self._driver.loop.time()
        topics = [
            topic
            for ref, topic in self._missing_keys(bundle)
            if self._fetcher.want(ref, origin, topic, now, is_replay=True)
        ]
        if self._fetcher.deadline < self.deadline:
            self.deadline = self._fetcher.deadline
            self._driver.schedule_turn()
        return topics

    def _missing_keys(self, bundle: Bundle) -> Iterator[tuple[KeyRef, str]]:
        policy, local_id = self._admission.policy, self._driver.core.local_id
        for topic, key_id in zip(bundle.topics, bundle.topic_key_ids, strict=True):
            if (
                key_id
                and self._keyring.get((bundle.origin, key_id)) is None
                and self._can_hold_keys
                and policy.is_private_topic(topic)
                and policy.may_read(local_id, topic)
            ):
                yield (bundle.origin, key_id), topic

    def on_reply(self, peer: NodeId, reply: KeyReply, now: float, now_ms: int) -> None:
        """Accept a grant if it derives a wanted key ID. Ignore any other."""
        ref = (reply.origin, reply.key_id)
        origin = self._fetcher.origin_of(ref)
        if origin is None:
            return
        if reply.grant:
            try:
                key = TopicKey(origin, reply.grant)
            except WireError:
                return
            if key.ref != ref:
                return
            self._driver.counters.topic_keys_fetched += 1
            self._keyring.add(key)
            self._keyring.use(key, now_ms)
            self._fetcher.on_fetched(ref, now)
            self._server.on_fetched(key)
        elif peer == origin:
            self._fetcher.on_refused(ref, now)
        else:
            return
        self._release(self.waiting.resolve(ref))

    def link_up(self, peer: NodeId, now: float) -> None:
        """Ask a new peer for the missing keys that it may hold."""
        self._driver.perform(self._fetcher.link_up(peer), now)

    def on_policy_changed(self) -> None:
        """Retry refused keys, since their origins may have received the same change."""
        self._fetcher.forget_failures()

    def advance(self, now: float) -> None:
        """Send the requests that are due, and release the bundles that have waited too long."""
        self._driver.perform(self._fetcher.advance(now), now)
        self._release(self.waiting.expire(now))

    def _release(self, bundles: Iterable[WaitingBundle]) -> None:
        self.deadline = min(self._fetcher.deadline, self.waiting.deadline)
        for waiting in bundles:
            self._persistence.clear_pending(waiting.delivery.bundle)
            try:
                self._store(waiting.delivery, waiting.origin)
            except Exception:
                self._driver.report_error("failed to deliver a private bundle; continuing")

    def _store(self, delivery: Deliver, origin: NodeId) -> None:
        bundle = delivery.bundle
        for key_id in bundle.topic_key_ids:
            if (key := self._keyring.get((bundle.origin, key_id))) is not None:
                self._keyring.use(key, bundle.signed_at)
        self._persistence.store_received(delivery, origin)
