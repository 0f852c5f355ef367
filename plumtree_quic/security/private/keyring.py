"""The symmetric keys of private topics. docs/internals/protocol.md specifies their derivation.

A publisher (the origin) creates a key for each topic, and signs the key's ID into its bundles.
The ID commits to the secret, the origin and the audience, which AES-GCM alone would not. A reader
can therefore accept a key from any member, and all readers get the same plaintext.
"""

import contextlib
import hashlib
import os
import weakref
from collections.abc import Callable, Container, Iterable, Iterator
from itertools import islice

from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from plumtree_quic.errors import WireError
from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.messages.keys import Audience, Grant, KeyRef, StoredKey
from plumtree_quic.messages.signed import Bundle
from plumtree_quic.security.cert_cache import CLOCK_SKEW_MS
from plumtree_quic.security.policy import Policy
from plumtree_quic.security.private.fair_map import FairMap
from plumtree_quic.wire.keys import SECRET_BYTES, TOPIC_KEY_ID_BYTES, pack_grant, read_grant

# An origin stops encrypting with a key after this long.
KEY_LIFETIME_S = 600.0
# A dead letter is read long after it was written, from a store whose retention its readers do not
# know. They keep its key for at least this long.
MIN_DEAD_LETTER_AGE_MS = 86_400_000
SWEEP_INTERVAL_S = 60.0
# A store expires bundles in arrival order, and only periodically. It can thus take this many more
# retention periods to find that one is unacknowledged.
EXPIRY_DELAY_FACTOR = 1.1
MAX_KEYRING_BYTES = 64 << 20
# An upper bound on the memory that a key takes besides its grant.
KEY_OVERHEAD_BYTES = 2_048
# How many topics of a shared key are remembered, and the memory that each takes besides its name.
MAX_TOPICS_PER_KEY = 4_096
TOPIC_OVERHEAD_BYTES = 128
# Topic lists have their own budget, because evicting a key would lose its messages. Beyond it, the
# oldest keys keep only their first two topics, which for a dead letter are its source and target.
MAX_TOPIC_LIST_BYTES = 32 << 20
_KEPT_TOPICS = 2
# How many of a key's topics survive a restart. Each new one rewrites the list in the store.
MAX_STORED_TOPICS = 256
_LABEL = b"plumtree-quic/1 topic key"
_KEY_BYTES = 32
NONCE_BYTES = 12


class TopicKey:
    """An AES-256-GCM key, derived from an encoded grant. Raises WireError if that is invalid.

    It cannot decrypt: see decryption.py.

    Attributes:
        material: the AES key.
        topics: the topics that are known to use the key, as an ordered set.
        used_until_ms: as in `StoredKey`.
        has_unsaved_topics: whether the store lacks a topic that it should have.
        size, topic_bytes: estimates of its memory, and of what further topics add to that.
    """

    def __init__(self, origin: NodeId, grant: bytes) -> None:
        origin_key = member_key(origin)
        fields = read_grant(grant)
        info = _LABEL + origin_key + hashlib.sha256(grant).digest()
        derived = HKDF(SHA256(), _KEY_BYTES + TOPIC_KEY_ID_BYTES, None, info).derive(fields.secret)
        self.material = derived[:_KEY_BYTES]
        self.id = derived[_KEY_BYTES:]
        self.ref: KeyRef = (origin_key, self.id)
        self.origin = origin
        self.grant = grant
        self.audience = fields.audience
        self.is_for_dead_letters = fields.is_for_dead_letters
        self.topics = {fields.topic: None}
        self.used_until_ms = 0
        self.has_unsaved_topics = False
        self.size = len(grant) + KEY_OVERHEAD_BYTES
        self.topic_bytes = 0
        # The result of `distinct_topics` under `_policy`, for the first `_grouped_count` topics.
        self._policy: weakref.ref[Policy] | None = None
        self._topic_by_readers: dict[Audience | None, str] = {}
        self._grouped_count = 0

    @classmethod
    def generate(
        cls, origin: NodeId, topic: str, audience: Audience, *, is_for_dead_letters: bool = False
    ) -> "TopicKey":
        """Return a new random key."""
        grant = Grant(os.urandom(SECRET_BYTES), topic, audience, is_for_dead_letters)
        return cls(origin, pack_grant(grant))

    def distinct_topics(self, policy: Policy) -> list[str]:
        """Return one topic for each set of read rules. Checking all of them could take 100 ms."""
        if self._policy is None or self._policy() is not policy:
            self._policy = weakref.ref(policy)
            self._topic_by_readers = {}
            self._grouped_count = 0
        for topic in islice(self.topics, self._grouped_count, None):
            readers = policy.audience(topic) if policy.is_private_topic(topic) else None
            self._topic_by_readers.setdefault(readers, topic)
        self._grouped_count = len(self.topics)
        return list(self._topic_by_readers.values())

    def trim_topics(self) -> None:
        """Forget all but the first topics."""
        self.topics = dict.fromkeys(islice(self.topics, _KEPT_TOPICS))
        self.topic_bytes = 0
        self._policy = None
        self._topic_by_readers = {}

    def encrypt(self, plaintext: bytes, context: bytes) -> bytes:
        """Return a random nonce, then the ciphertext and a tag that also covers `context`."""
        nonce = os.urandom(NONCE_BYTES)
        return nonce + AESGCM(self.material).encrypt(nonce, plaintext, context)


class Keyring:
    """The keys that a node holds, until their bundles are older than `max_age_s`.

    A key stays available after that, in memory only, for as long as a group's backlog refers to it.

    Args:
        recovered: the keys that were stored before a restart.
        save, delete: write a key to the store, and delete one by its ID.
        overdue_keys: returns the keys of the bundles that the store keeps beyond `max_age_s`, or
            None if it has no durable subscription for which it would.
    """

    def __init__(
        self,
        max_age_s: float,
        recovered: Iterable[StoredKey],
        save: Callable[[StoredKey], object],
        delete: Callable[[bytes], object],
        overdue_keys: Callable[[], Container[KeyRef] | None] = lambda: None,
    ) -> None:
        self._overdue_keys = overdue_keys
        self._max_age_ms = int(1000 * max_age_s) + CLOCK_SKEW_MS
        self._save = save
        self._delete = delete
        self._keys: FairMap[KeyRef, TopicKey] = FairMap(MAX_KEYRING_BYTES)
        self._topic_lists: FairMap[KeyRef, TopicKey] = FairMap(MAX_TOPIC_LIST_BYTES)
        self._expired: weakref.WeakValueDictionary[KeyRef, TopicKey] = weakref.WeakValueDictionary()
        self.next_sweep_at = 0.0
        for stored in recovered:
            with contextlib.suppress(WireError):
                key = TopicKey(stored.origin, stored.grant)
                key.used_until_ms = stored.used_until_ms
                self.add(key)
                for topic in stored.topics:
                    self.add_topic(key, topic)
                key.has_unsaved_topics = False

    def __len__(self) -> int:
        return len(self._keys)

    def __iter__(self) -> Iterator[TopicKey]:
        return self._keys.values()

    def get(self, ref: KeyRef) -> TopicKey | None:
        """Return a key, if it is held."""
        return self._keys.get(ref) or self._expired.get(ref)

    def is_retained(self, ref: KeyRef) -> bool:
        """Whether a key is held, and has neither expired nor been evicted."""
        return self._keys.get(ref) is not None

    def has_key_for(self, topic: str) -> bool:
        """Whether a held key is known to encrypt this topic."""
        return any(topic in key.topics for key in self._keys.values())

    def add(self, key: TopicKey) -> None:
        """Add a key unless it is already held. It is saved by the first call to `use`."""
        if self._keys.get(key.ref) is None:
            for evicted in self._keys.add(key.ref, key, key.origin.identity, key.size):
                self._retire(evicted)

    def borrow(self, key: TopicKey) -> None:
        """Make a key available for as long as the caller refers to it, without saving it."""
        self._expired[key.ref] = key

    def add_topics(self, bundle: Bundle) -> None:
        """Record the topics that a sealed bundle encrypts with each of the held keys."""
        for topic, key_id in zip(bundle.topics, bundle.topic_key_ids, strict=True):
            if (key := self.get((bundle.origin, key_id))) is not None:
                self.add_topic(key, topic)

    def add_topic(self, key: TopicKey, topic: str) -> None:
        """Record that a key also exposes `topic`."""
        if topic not in key.topics and len(key.topics) < MAX_TOPICS_PER_KEY:
            key.topics[topic] = None
            key.topic_bytes += len(topic) + TOPIC_OVERHEAD_BYTES
            key.has_unsaved_topics |= len(key.topics) <= MAX_STORED_TOPICS
            if self._keys.get(key.ref) is key:
                self._topic_lists.discard(key.ref)
                owner = key.origin.identity
                for evicted in self._topic_lists.add(key.ref, key, owner, key.topic_bytes):
                    evicted.trim_topics()
                    self._store(evicted)  # so that the budget also bounds the store

    def use(self, key: TopicKey, signed_at_ms: int) -> None:
        """Retain a key for a bundle with this timestamp. Call before the bundle is stored."""
        if signed_at_ms > key.used_until_ms:
            self.add(key)  # it may have expired
            # Cover the key's later bundles too, so that it is normally written only once.
            key.used_until_ms = signed_at_ms + int(1000 * KEY_LIFETIME_S)
            self._store(key)
        elif key.has_unsaved_topics and self.is_retained(key.ref):
            self._store(key)

    def _store(self, key: TopicKey) -> None:
        key.has_unsaved_topics = False
        topics = tuple(islice(key.topics, 1, MAX_STORED_TOPICS))
        self._save(StoredKey(key.origin, key.id, key.grant, key.used_until_ms, topics))

    def expire(self, now: float, now_ms: int) -> None:
        """Delete the keys whose bundles have all expired. Call this at `next_sweep_at`."""
        self.next_sweep_at = now + SWEEP_INTERVAL_S
        overdue = self._overdue_keys()
        grace_ms = 0 if overdue is None else EXPIRY_DELAY_FACTOR * self._max_age_ms
        for key in list(self._keys.values()):
            has_expired = key.used_until_ms + self.max_age_ms(key) + grace_ms < now_ms
            if has_expired and key.ref not in (overdue or ()):
                self._retire(self._keys.pop(key.ref))

    def max_age_ms(self, key: TopicKey) -> int:
        """Return for how long a key is retained after its last use."""
        return max(self._max_age_ms, MIN_DEAD_LETTER_AGE_MS if key.is_for_dead_letters else 0)

    def _retire(self, key: TopicKey) -> None:
        self._topic_lists.discard(key.ref)
        self._expired[key.ref] = key
        self._delete(key.id)
