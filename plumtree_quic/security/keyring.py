"""The symmetric keys of private topics. docs/wire.md specifies their derivation.

A publisher (the origin) creates a key for each audience, and signs the key's ID into its bundles.
The ID commits to the secret, the origin and the audience, which AES-GCM alone would not. A reader
can therefore accept a key from any member, and all readers get the same plaintext.
"""

import contextlib
import hashlib
import os
from collections.abc import Callable, Iterable

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from plumtree_quic.errors import WireError
from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.messages.keys import Audience, Grant, KeyRef, StoredKey
from plumtree_quic.security.cert_cache import CLOCK_SKEW_MS
from plumtree_quic.security.fair_map import FairMap
from plumtree_quic.wire.keys import SECRET_BYTES, TOPIC_KEY_ID_BYTES, pack_grant, read_grant

# An origin stops encrypting with a key after this long.
KEY_LIFETIME_S = 600.0
SWEEP_INTERVAL_S = 60.0
MAX_KEYRING_BYTES = 64 << 20
# The memory that a key takes besides its grant, including OpenSSL's cipher context.
KEY_OVERHEAD_BYTES = 2_048
_LABEL = b"plumtree-quic/1 topic key"
_KEY_BYTES, _NONCE_BYTES = 32, 12


class TopicKey:
    """An AES-256-GCM key, derived from an encoded grant. Raises WireError if that is invalid.

    Attributes:
        used_until_ms: as in `StoredKey`.
    """

    def __init__(self, origin: NodeId, grant: bytes) -> None:
        origin_key, secret = member_key(origin), read_grant(grant).secret
        info = _LABEL + origin_key + hashlib.sha256(grant).digest()
        derived = HKDF(SHA256(), _KEY_BYTES + TOPIC_KEY_ID_BYTES, None, info).derive(secret)
        self._cipher = AESGCM(derived[:_KEY_BYTES])
        self.id = derived[_KEY_BYTES:]
        self.ref: KeyRef = (origin_key, self.id)
        self.origin = origin
        self.grant = grant
        self.used_until_ms = 0

    @classmethod
    def generate(cls, origin: NodeId, topic: str, audience: Audience) -> "TopicKey":
        """Return a new random key."""
        return cls(origin, pack_grant(Grant(os.urandom(SECRET_BYTES), topic, audience)))

    def encrypt(self, plaintext: bytes, context: bytes) -> bytes:
        """Return a random nonce, then the ciphertext and a tag that also covers `context`."""
        nonce = os.urandom(_NONCE_BYTES)
        return nonce + self._cipher.encrypt(nonce, plaintext, context)

    def decrypt(self, data: bytes, context: bytes) -> bytes:
        """Reverse `encrypt`. Raises WireError."""
        if len(data) > _NONCE_BYTES:
            with contextlib.suppress(InvalidTag):
                ciphertext = memoryview(data)[_NONCE_BYTES:]
                return self._cipher.decrypt(data[:_NONCE_BYTES], ciphertext, context)
        raise WireError("a private message failed authentication")


class Keyring:
    """The keys that a node holds, until their bundles are older than `max_age_s`.

    Args:
        recovered: the keys that were stored before a restart.
        save, delete: write a key to the store, and delete one by its ID.
    """

    def __init__(
        self,
        max_age_s: float,
        recovered: Iterable[StoredKey],
        save: Callable[[StoredKey], object],
        delete: Callable[[bytes], object],
    ) -> None:
        self._max_age_ms = int(1000 * max_age_s) + CLOCK_SKEW_MS
        self._save, self._delete = save, delete
        self._keys: FairMap[KeyRef, TopicKey] = FairMap(MAX_KEYRING_BYTES)
        self.get = self._keys.get
        self.next_sweep_at = 0.0
        for stored in recovered:
            with contextlib.suppress(WireError):
                key = TopicKey(stored.origin, stored.grant)
                key.used_until_ms = stored.used_until_ms
                self.add(key)

    def __len__(self) -> int:
        return len(self._keys)

    def add(self, key: TopicKey) -> None:
        """Add a key unless it is already held. It is saved by the first call to `use`."""
        if self.get(key.ref) is None:
            size = len(key.grant) + KEY_OVERHEAD_BYTES
            for evicted in self._keys.add(key.ref, key, key.origin.identity, size):
                self._delete(evicted.id)

    def use(self, key: TopicKey, signed_at_ms: int) -> None:
        """Retain a key for a bundle with this timestamp. Call before the bundle is stored."""
        if signed_at_ms > key.used_until_ms:
            # Cover the key's later bundles too, so that it is normally written only once.
            key.used_until_ms = signed_at_ms + int(1000 * KEY_LIFETIME_S)
            self._save(StoredKey(key.origin, key.id, key.grant, key.used_until_ms))

    def expire(self, now: float, now_ms: int) -> None:
        """Delete the keys whose bundles have all expired. Call this at `next_sweep_at`."""
        self.next_sweep_at = now + SWEEP_INTERVAL_S
        for key in list(self._keys.values()):
            if key.used_until_ms + self._max_age_ms < now_ms:
                self._keys.pop(key.ref)
                self._delete(key.id)
