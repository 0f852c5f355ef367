"""Watches for messages that a policy or a missing key keeps from the node, for `Node.health`."""

import time
from collections.abc import Callable, Iterable
from itertools import islice
from weakref import WeakKeyDictionary

import attrs

from plumtree_quic.config.pattern_intersection import is_literal
from plumtree_quic.driver.driver import Driver
from plumtree_quic.driver.private.key_client import KeyClient
from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.messages.signed import Bundle
from plumtree_quic.observe.access import AccessProblem, RecurringProblems
from plumtree_quic.observe.windows import WINDOW_S
from plumtree_quic.pubsub.subscription import AnySubscription
from plumtree_quic.runtime.reload import Reloader
from plumtree_quic.security.policy import Policy
from plumtree_quic.security.private import key_wrap
from plumtree_quic.security.private.readable import ReadRules
from plumtree_quic.store.contract import StoredBundle

# Long enough to notice an hourly job.
MAX_PUBLISH_GAP_S = 7_200.0
MAX_RECENT_TOPICS = 1_024
# For each subscription. Health names only one, and counts the others.
MAX_UNREADABLE_PATTERNS = 16


@attrs.define(eq=False, repr=False)
class AccessMonitor:
    """Collects a node's access problems. Other threads may read only the public attributes."""

    _driver: Driver
    _key_client: KeyClient
    _reloader: Reloader
    _subscriptions: Iterable[AnySubscription]
    _needs_key: Callable[[NodeId, str, Iterable[Bundle]], bool]
    problems: tuple[AccessProblem, ...] = ()
    recent_rejections: tuple[str, ...] = ()
    _publishers: RecurringProblems = attrs.Factory(lambda: RecurringProblems(MAX_PUBLISH_GAP_S))
    _denied_reads: RecurringProblems = attrs.Factory(lambda: RecurringProblems(WINDOW_S))
    # The topics that each wildcard subscription has lost.
    _lost: WeakKeyDictionary[AnySubscription, set[str]] = attrs.Factory(WeakKeyDictionary)
    # The patterns of each subscription that the current policy leaves without a readable topic.
    _unreadable: WeakKeyDictionary[AnySubscription, list[str]] = attrs.Factory(WeakKeyDictionary)
    _read_rules: ReadRules | None = None
    # Private topics that the node has read, since two patterns can overlap in part.
    _recent_topics: dict[str, None] = attrs.Factory(dict)
    _member_digests: frozenset[bytes] = frozenset()

    def on_rejected(self, kind: str, topic: str, origin: NodeId) -> None:
        """Record that a publisher's bundle or a reader's request for a key has failed."""
        self._publishers.add(self._problem(kind, topic, origin), time.monotonic())

    def on_sealed(self, stored: StoredBundle) -> None:
        """Check whether the node can decrypt the topics of a bundle that it may read."""
        bundle = stored.bundle
        for topic, key_id in zip(bundle.topics, bundle.topic_key_ids, strict=True):
            if not key_id or not self._may_read(topic):
                continue
            if self._key_client.get((bundle.origin, key_id)) is None:
                # Every new key is missing at first, and history may predate this node's `read`.
                if stored.history or self._key_client.is_waiting(bundle):
                    continue
                is_listed = self._driver.policy.is_private_topic(topic)
                kind = _missing_key_kind() if is_listed else "unlisted"
                if self._needs_key(stored.origin, topic, [bundle]):
                    self.on_rejected(kind, topic, stored.origin)
            elif topic not in self._recent_topics:
                self._recent_topics[topic] = None
                if len(self._recent_topics) > MAX_RECENT_TOPICS:
                    del self._recent_topics[next(iter(self._recent_topics))]

    def on_subscribe_denied(self, topics: str | Iterable[str] | None) -> None:
        """Record a denied subscription. A subscriber, local or a client's, keeps retrying it."""
        for topic in (topics,) if isinstance(topics, str) else topics or ():
            if is_literal(topic) and not self._may_read(topic):
                self._denied_reads.add(self._problem("read", topic), time.monotonic())

    def on_policy_changed(self, old: Policy) -> None:
        """Find the topics that the subscriptions have lost. Call this before they are failed."""
        new = self._driver.policy
        local_id = self._driver.node_id
        self._read_rules = None
        self._unreadable.clear()

        def is_lost(topic: str) -> bool:
            return old.may_read(local_id, topic) and not self._may_read(topic)

        # A pattern stands for the topics that it matches, so a quiet topic is noticed too.
        rules = (*old.allow, *new.deny)
        patterns = (pattern for rule in rules for pattern in rule.topics or ())
        candidates = {*old.private_topics, *patterns, *self._recent_topics}
        lost = [topic for topic in candidates if old.is_private_topic(topic) and is_lost(topic)]
        newly_private = [each for each in new.private_topics if not old.is_private_topic(each)]
        for subscription in self._subscriptions:
            topics = set(filter(subscription.matches, lost))
            # Otherwise, adding any private topic would degrade every node that subscribes to "**".
            if "**" not in subscription.patterns:
                topics.update(filter(is_lost, filter(subscription.matches, newly_private)))
            for topic in filter(is_lost, subscription.patterns):
                topics.add(topic)
                if is_literal(topic):
                    problem = self._problem("read", topic)
                    self._denied_reads.add(problem, time.monotonic(), is_certain=True)
            if topics:
                self._lost.setdefault(subscription, set()).update(topics)

    @property
    def is_active(self) -> bool:
        """Whether `update` may have anything to do."""
        return bool(
            self._driver.policy.private_topics
            or self._publishers
            or self._denied_reads
            or self._lost
            or self.problems
            or any(self._key_client.failing(time.monotonic()))
        )

    def update(self) -> None:
        """Refresh `problems`. Call once a second."""
        now = time.monotonic()
        unreadable = self._unreadable_patterns()
        # Restarting a subscriber, the advice for a lost topic, cannot fix an unreadable pattern.
        lost = {
            topic
            for each, topics in self._lost.items()
            if each.is_open and not self._unreadable.get(each)
            for topic in topics
        }
        denied = self._denied_reads.poll(now, lambda problem: self._may_read(problem.topic))
        failing = self._key_client.failing(now)
        if denied or lost or unreadable:
            own_key = member_key(self._driver.node_id)
            others = (each for each in self._driver.members if each.is_live and each.key != own_key)
            self._member_digests = frozenset(each.record.policy_digest for each in others)
        self.problems = (
            *(self._problem("read", problem.topic) for problem in denied),
            *(self._problem("pattern", each) for each in sorted(unreadable)),
            *(self._problem("wildcard", each) for each in sorted(lost) if not self._may_read(each)),
            *self._publishers.poll(now, self._has_policy_changed),
            *(
                self._problem(_missing_key_kind(), topic, origin)
                for origin, topic in sorted(failing)
                if self._may_read(topic)
                if self._needs_key(origin, topic, self._key_client.waiting.bundles())
            ),
        )
        self.recent_rejections = self._publishers.describe_recent_rejections(now)

    def _unreadable_patterns(self) -> set[str]:
        """Return the subscribed patterns under which this node may read nothing."""
        found: set[str] = set()
        if not self._driver.policy.private_topics:
            return found
        if self._read_rules is None:
            self._read_rules = ReadRules(self._driver.policy, self._driver.node_id)
        for each in self._subscriptions:
            if each not in self._unreadable:
                patterns = filter(self._read_rules.allow_nothing_under, each.patterns)
                self._unreadable[each] = list(islice(patterns, MAX_UNREADABLE_PATTERNS))
            found.update(self._unreadable[each])
        return found

    def _may_read(self, topic: str) -> bool:
        return self._driver.policy.may_read(self._driver.node_id, topic)

    def _problem(self, kind: str, topic: str, origin: NodeId | None = None) -> AccessProblem:
        digests = self._member_digests
        if origin is not None:
            member = self._driver.members.get(member_key(origin))
            digests = frozenset(() if member is None else (member.record.policy_digest,))
        return AccessProblem(kind, str(topic), origin, self._reloader.digest, digests)

    def _has_policy_changed(self, problem: AccessProblem) -> bool:
        """Whether either side has a new policy, which counts as a fix until the problem recurs."""
        current = self._problem(problem.kind, problem.topic, problem.origin)
        is_comparable = bool(current.other_digests and problem.other_digests)
        return current.own_digest != problem.own_digest or (is_comparable and current != problem)


def _missing_key_kind() -> str:
    return "key" if key_wrap.is_supported() else "direct key"
