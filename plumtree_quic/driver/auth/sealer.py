"""The publisher's side of private topics: chooses the key for each topic, and rotates keys."""

from collections import deque
from collections.abc import Iterable
from math import inf

import attrs

from plumtree_quic.driver.auth.admission import Admission
from plumtree_quic.driver.auth.keys import Keys
from plumtree_quic.driver.context import DriverContext
from plumtree_quic.messages.keys import Audience, KeyRef
from plumtree_quic.messages.link import Lane
from plumtree_quic.net.interface import LinkProtocol
from plumtree_quic.security.keyring import KEY_LIFETIME_S, Keyring, TopicKey

# Far below the limit of 2**32 encryptions with random nonces (NIST SP 800-38D, section 8.3).
MAX_ENCRYPTIONS = 1 << 22
# How many of a key's grants are watched for their acknowledgment.
MAX_WATCHED_GRANTS = 8

Position = tuple[float, float]
"""A message's (epoch, sequence number)."""


@attrs.define(eq=False)
class _OwnKey:
    """A key that this node created, for its messages from `first` to `last`.

    `grants` holds the links on which it was sent, each with the control lane's offset at the time.
    """

    key: TopicKey
    topic: str
    created_at: float
    used_at: float
    first: Position
    last: Position
    encryptions: int = 0
    grants: deque[tuple[LinkProtocol, int]] = attrs.field(
        factory=lambda: deque(maxlen=MAX_WATCHED_GRANTS)
    )

    @property
    def is_fetched(self) -> bool:
        return any(link.acknowledged(Lane.CONTROL) >= offset for link, offset in self.grants)


@attrs.define(eq=False, repr=False)
class Sealer:
    """Holds this node's current key for each audience. Messages expire after `max_age_s`."""

    _driver: DriverContext
    _keys: Keys
    _admission: Admission
    _keyring: Keyring
    _max_age_s: float
    _current: dict[Audience, _OwnKey] = attrs.field(factory=dict)
    # The keys that no reader is known to have. Their messages are lost if this node exits.
    _unfetched: dict[KeyRef, _OwnKey] = attrs.field(factory=dict)

    @property
    def has_private_topics(self) -> bool:
        """Whether the policy lists any private topic."""
        return bool(self._admission.policy.private_topics)

    def is_private(self, topic: str) -> bool:
        """Whether messages on this topic are encrypted."""
        return self._admission.policy.is_private_topic(topic)

    def may_mix(self) -> bool:
        """Whether every member could read the public messages of a sealed bundle."""
        core = self._driver.core
        return core.is_synced and not core.older_members.exist(self._driver.loop.time())

    def rotate(self) -> None:
        """Stop encrypting with the current keys."""
        self._current.clear()

    def keys_for(
        self, topics: Iterable[str], first: Position, last: Position, signed_at_ms: int
    ) -> dict[str, TopicKey]:
        """Return the key of each private topic in a new bundle with messages `first` to `last`."""
        policy, now, keys = self._admission.policy, self._driver.loop.time(), {}
        for topic in filter(policy.is_private_topic, topics):
            audience = policy.audience(topic)
            own = self._current.get(audience)
            if own is None or self._is_spent(own, now):
                key = TopicKey.generate(self._keys.node_id, topic, audience)
                self._prune(now)
                own = _OwnKey(key, topic, now, now, first, last)
                self._current[audience] = self._unfetched[key.ref] = own
                self._keyring.add(key)
                self._driver.counters.topic_keys_created += 1
            if now - own.used_at > self._max_age_s and not own.is_fetched:
                self._unfetched[own.key.ref] = own  # it may have been pruned
            # Chunks of a large message are sent after small messages with higher numbers.
            own.first, own.last, own.used_at = min(own.first, first), max(own.last, last), now
            own.encryptions += 1
            self._keyring.use(own.key, signed_at_ms)
            keys[topic] = own.key
        return keys

    def _is_spent(self, own: _OwnKey, now: float) -> bool:
        return (
            now - own.created_at >= KEY_LIFETIME_S
            or own.encryptions >= MAX_ENCRYPTIONS
            or self._keyring.get(own.key.ref) is None  # expired by a clock step, or evicted
        )

    def on_granted(self, ref: KeyRef, link: LinkProtocol) -> None:
        """Note that a key was just sent to a reader."""
        if (own := self._unfetched.get(ref)) is not None:
            own.grants.append((link, link.written(Lane.CONTROL)))

    def unfetched_topics(self, first: Position = (0, 0), last: Position = (inf, inf)) -> list[str]:
        """Return a topic for each key of these messages (default: all) that no reader has."""
        self._prune(self._driver.loop.time())
        if self._driver.core.table.alive_count() == 1:
            return []  # as with public messages, a lone node has nobody to wait for
        return [
            own.topic for own in self._unfetched.values() if own.first <= last and first <= own.last
        ]

    def _prune(self, now: float) -> None:
        self._unfetched = {
            ref: own
            for ref, own in self._unfetched.items()
            if now - own.used_at <= self._max_age_s and not own.is_fetched
        }
