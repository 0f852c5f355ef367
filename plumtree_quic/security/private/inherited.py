"""The keys of dead letters that a node has inherited from readers that left.

No signature vouches for such a key, so a malicious reader could invent any number of them, under
any origin. They therefore have a budget of their own, never evict a key, and are not saved. The
budget is divided by read rules, because a reader cannot claim rules that exclude it. A key moves
into the keyring once a signed bundle uses it.
"""

from collections import Counter
from collections.abc import Iterator

import attrs

from plumtree_quic import structs
from plumtree_quic.messages.keys import Audience, KeyRef
from plumtree_quic.security.private.keyring import Keyring, TopicKey

# About 7,000 keys: a day's worth from 48 replicas that never stop failing.
MAX_BYTES_PER_AUDIENCE = 16 << 20
MAX_BYTES = 64 << 20


@structs.define
class _Entry:
    key: TopicKey
    used_until_ms: int
    readers: Audience
    size: int


@attrs.define(eq=False, repr=False)
class InheritedKeys:
    """Lends inherited keys to the keyring, for as long as that would retain them itself."""

    _keyring: Keyring
    _entries: dict[KeyRef, _Entry] = attrs.field(factory=dict)
    _sizes: Counter[Audience] = attrs.field(factory=Counter)

    def __len__(self) -> int:
        """Return how many of the keys have not moved into the keyring."""
        return sum(not self._keyring.is_retained(ref) for ref in self._entries)

    def __iter__(self) -> Iterator[tuple[TopicKey, int]]:
        """Yield each key, with the Unix time in milliseconds until which it was used."""
        return ((each.key, each.used_until_ms) for each in self._entries.values())

    def add(self, key: TopicKey, used_until_ms: int, readers: Audience, now_ms: int) -> bool:
        """Keep a key, and return whether that was possible. `readers` are charged for it."""
        if used_until_ms + self._keyring.max_age_ms(key) < now_ms:
            return False
        if self._keyring.is_retained(key.ref) and used_until_ms <= key.used_until_ms:
            return True
        if (entry := self._entries.get(key.ref)) is not None:
            entry.used_until_ms = max(entry.used_until_ms, used_until_ms)
            return True
        size = key.size + key.topic_bytes
        if self._sizes[readers] + size > MAX_BYTES_PER_AUDIENCE:
            return False
        if self._sizes.total() + size > MAX_BYTES:
            return False
        self._entries[key.ref] = _Entry(key, used_until_ms, readers, size)
        self._sizes[readers] += size
        self._keyring.borrow(key)
        return True

    def expire(self, now_ms: int) -> None:
        """Drop the keys whose dead letters have expired."""
        for entry in list(self._entries.values()):
            if entry.used_until_ms + self._keyring.max_age_ms(entry.key) < now_ms:
                del self._entries[entry.key.ref]
                self._sizes[entry.readers] -= entry.size
        self._sizes = +self._sizes
