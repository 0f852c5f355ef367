"""Stores the certificate chains and topic keys that the bundles in an outbox need.

The store's own copies are deleted along with its messages.
"""

import logging
import time
from collections import Counter
from collections.abc import Mapping, Sequence

import attrs

from plumtree_quic.driver.auth.trust import Trust
from plumtree_quic.errors import WireError
from plumtree_quic.messages.groups import Process
from plumtree_quic.messages.keys import KeyRef
from plumtree_quic.security.private.keyring import Keyring, TopicKey
from plumtree_quic.store.contract import MessageStore
from plumtree_quic.store.outbox import OutboxRow
from plumtree_quic.wire.outbox import pack_chain, pack_key, read_chain, read_key

logger = logging.getLogger("plumtree_quic")

_CHAIN = "chain "
_KEY = "key "
# How often a signer's certificate is checked again.
RECHECK_INTERVAL_S = 1.0


@attrs.define(eq=False, repr=False)
class OutboxKeys:
    """Counts the rows that need each chain and key. Call `restore` first."""

    _store: MessageStore
    _trust: Trust
    _keyring: Keyring
    _chain_counts: Counter[bytes] = attrs.field(factory=Counter)
    _key_counts: Counter[KeyRef] = attrs.field(factory=Counter)
    _chains: dict[bytes, tuple[bytes, ...]] = attrs.field(factory=dict)
    # Each key, and how many of its topics are stored. These references keep it in the keyring.
    _keys: dict[KeyRef, tuple[TopicKey, int]] = attrs.field(factory=dict)
    _max_ages_s: dict[bytes, float] = attrs.field(factory=dict)
    _corrupt_names: set[str] = attrs.field(factory=set)
    _recheck_at: float = 0.0
    last_ticket: int = 0  # of the last key

    def restore(self, values: Mapping[str, bytes]) -> None:
        """Load the values of a store. `delete_unused` deletes those that no row needs."""
        for name, data in values.items():
            try:
                self._load(name, data)
            except WireError, ValueError:
                self._store.forget_outbox_value(name)
                self._corrupt_names.add(name)
                _log_corrupt(name)

    def _load(self, name: str, data: bytes) -> None:
        if name.startswith(_CHAIN):
            self._chains[bytes.fromhex(name.removeprefix(_CHAIN))] = read_chain(data)
        elif name.startswith(_KEY):
            origin, grant, topics = read_key(data)
            key = TopicKey(origin, grant)
            key = self._keyring.get(key.ref) or key
            self._keyring.borrow(key)
            for topic in topics:
                self._keyring.add_topic(key, topic)
            self._keys[key.ref] = key, len(topics)

    def adopt(
        self, stream: Process, rows: Sequence[OutboxRow], values: Mapping[str, bytes]
    ) -> None:
        """Store what some rows need, from the values of another store. Call `add` next."""
        signers = {row.key_id for row in rows if not self._chains.get(row.key_id)}
        refs = {ref for row in rows for ref in _refs_of(stream, row)}
        names = [_CHAIN + key_id.hex() for key_id in signers] + [
            _KEY + ref[1].hex() for ref in refs
        ]
        for name in sorted(filter(values.__contains__, names)):
            try:
                self._load(name, values[name])
            except WireError:
                _log_corrupt(name)
            else:
                self._store.put_outbox_value(name, values[name])

    def add(self, stream: Process, row: OutboxRow) -> None:
        """Note a new row, and store what it needs. Call this before the row is stored."""
        self._chain_counts[row.key_id] += 1
        if row.key_id not in self._chains:
            self._save_chain(row.key_id)
        for ref in _refs_of(stream, row):
            self._key_counts[ref] += 1
            if ref not in self._keys:
                self._save_key(ref)

    def remove(self, stream: Process, row: OutboxRow) -> None:
        """Undo `add`."""
        self._chain_counts[row.key_id] -= 1
        for ref in _refs_of(stream, row):
            self._key_counts[ref] -= 1

    def refresh(self) -> None:
        """Store renewed CAs, late keys, and the further topics that `release_refusal` checks."""
        for key_id in +self._chain_counts:
            self._save_chain(key_id)
        for ref in +self._key_counts:
            self._save_key(ref)

    def _save_chain(self, key_id: bytes) -> None:
        chain = self._trust.chain_of(key_id) or self._chains.get(key_id, ())
        if chain != self._chains.get(key_id):
            self._chains[key_id] = chain
            self._store.put_outbox_value(_CHAIN + key_id.hex(), pack_chain(chain))

    def _save_key(self, ref: KeyRef) -> None:
        key = self._keyring.get(ref)
        if key is not None and self._keys.get(ref) != (key, len(key.topics)):
            self._keys[ref] = key, len(key.topics)
            data = pack_key(key.origin, key.grant, tuple(key.topics))
            self.last_ticket = self._store.put_outbox_value(_KEY + key.id.hex(), data)

    def delete_unused(self) -> None:
        """Delete what no row needs. Call this after the rows were deleted."""
        self._chain_counts = +self._chain_counts
        self._key_counts = +self._key_counts
        for key_id in [each for each in self._chains if each not in self._chain_counts]:
            del self._chains[key_id]
            self._store.forget_outbox_value(_CHAIN + key_id.hex())
        for ref in [each for each in self._keys if each not in self._key_counts]:
            del self._keys[ref]
            self._store.forget_outbox_value(_KEY + ref[1].hex())

    def chain_of(self, key_id: bytes) -> tuple[bytes, ...]:
        """Return a signer's chain, or () if it is unknown."""
        return self._chains.get(key_id, ())

    def is_acceptable(self, key_id: bytes, signed_at: int) -> bool:
        """Whether replicas would still accept a signature from the outbox."""
        if key_id not in self._chains:
            return True
        now = time.monotonic()
        if now >= self._recheck_at:
            self._recheck_at = now + RECHECK_INTERVAL_S
            self._max_ages_s.clear()
        if key_id not in self._max_ages_s:
            self._max_ages_s[key_id] = self._trust.max_bundle_age_s(self._chains[key_id], now)
        max_age_s = self._max_ages_s[key_id]
        return max_age_s > max(0.0, time.time() - signed_at / 1000)

    def is_trusted(self, key_id: bytes) -> bool:
        """Whether a signer's chain is known, trusted and not revoked now. It may have expired."""
        return self._trust.max_bundle_age_s(self.chain_of(key_id), time.monotonic()) > 0

    def has_keys(self, stream: Process, row: OutboxRow) -> bool:
        """Whether the keys of a row's private topics are stored."""
        return all(ref in self._keys for ref in _refs_of(stream, row))

    def has_lost(self, stream: Process, row: OutboxRow) -> bool:
        """Whether a row has lost a key. It never had those of the topics that it may not read."""
        missing = [each for each in row.topic_key_ids if not self.has_key(stream, each)]
        is_corrupt = any(_KEY + each.hex() in self._corrupt_names for each in missing)
        return is_corrupt or 0 < len(missing) == len(row.topic_key_ids)

    def has_key(self, stream: Process, key_id: bytes) -> bool:
        """Whether one of a row's keys is stored. A public topic has an empty ID."""
        ref = (stream[0], key_id)
        if key_id and ref not in self._keys:
            self._save_key(ref)  # it may have arrived since the last `refresh`
        return not key_id or ref in self._keys


def is_key_or_chain(name: str) -> bool:
    """Whether a value of an outbox is needed only by its rows."""
    return name.startswith((_CHAIN, _KEY))


def _log_corrupt(name: str) -> None:
    logger.error(
        "the outbox's %s is corrupt, so the jobs that need it may fail; check the disk",
        name,
        extra={"event": "store.corrupt"},
    )


def _refs_of(stream: Process, row: OutboxRow) -> list[KeyRef]:
    return [(stream[0], key_id) for key_id in row.topic_key_ids if key_id]
