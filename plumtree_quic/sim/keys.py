"""Simulated signatures: unforgeable within a simulation, at 1% of the CPU cost of real ones.

A simulated certificate authority issues each node a secret and a "certificate" that only names the
node. A signature is a keyed hash, and verifiers get the secret from the authority. This provides no
security outside a simulation.
"""

import hashlib
from collections.abc import Callable, Mapping, Sequence

import attrs

from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.messages.signed import Bundle, Record, SignatureAlgorithm, StateUpdate
from plumtree_quic.security.cert_cache import SignatureVerdict
from plumtree_quic.security.signatures import SignatureKind, key_id_of, update_kind

# The size of a P-256 leaf certificate, so that records have a realistic size.
CERTIFICATE_BYTES = 480
CLOCK_SKEW_MS = 60_000


@attrs.frozen
class SimKey:
    """One node's signing key and certificate chain."""

    node_id: NodeId
    secret: bytes = attrs.field(repr=False)
    chain: tuple[bytes, ...] = attrs.field(repr=False)
    key_id: bytes
    algorithm: SignatureAlgorithm = SignatureAlgorithm.ED25519

    def signing_function(self, kind: SignatureKind) -> Callable[[bytes, bytes], bytes]:
        """Return the `sign` callback for `wire.build_*`."""
        return lambda header, body: _mac(self.secret, kind, header, body)


class Authority:
    """Issues the keys of one simulated cluster."""

    def __init__(self, seed: int) -> None:
        self._seed = seed
        self._issued: dict[bytes, SimKey] = {}
        self._serial = 0

    def issue(self, node_id: NodeId) -> SimKey:
        """Return a new key for `node_id`. Its earlier keys stay valid until they are revoked."""
        self._serial += 1
        subject = f"{self._seed} {self._serial} {node_id}".encode()
        certificate = subject.ljust(CERTIFICATE_BYTES, b".")
        secret = hashlib.blake2b(subject, digest_size=32, key=b"simulated secrets").digest()
        key = SimKey(node_id, secret, (certificate,), key_id_of(certificate))
        self._issued[key.key_id] = key
        return key

    def issued(self) -> dict[bytes, SimKey]:
        """Return all issued keys, by key ID."""
        return dict(self._issued)

    def find(self, key_id: bytes) -> SimKey | None:
        """Return the key with this ID, or None."""
        return self._issued.get(key_id)


class SimCertificateCache:
    """A simulated node's signature verifier, with the same results as `CertificateCache`."""

    def __init__(
        self,
        authority: Authority,
        own_key: SimKey,
        wall_ms: Callable[[], int],
        accepted_age_s: float,
    ) -> None:
        self._authority = authority
        self._wall_ms = wall_ms
        self._max_age_ms = int(accepted_age_s * 1000) + CLOCK_SKEW_MS
        self._known_key_ids: dict[bytes, None] = {own_key.key_id: None}
        # The keys of all members, if `preload` was called. All nodes share this mapping.
        self._preloaded_keys: Mapping[bytes, SimKey] = {}
        self.revoked: set[bytes] = set()

    def preload(self, keys: Mapping[bytes, SimKey]) -> None:
        """Treat all these keys as already known."""
        self._preloaded_keys = keys

    def _known_key(self, key_id: bytes) -> SimKey | None:
        is_known = key_id in self._known_key_ids or key_id in self._preloaded_keys
        return self._authority.find(key_id) if is_known else None

    def check_bundle(self, bundle: Bundle, now: float) -> SignatureVerdict:  # noqa: ARG002
        """Verify the signature and age of a bundle (a batch of messages)."""
        min_signed_at_ms = self._wall_ms() - self._max_age_ms
        return self._check(bundle, SignatureKind.BUNDLE, bundle.origin, min_signed_at_ms)

    def check_update(self, update: StateUpdate, now: float) -> SignatureVerdict:  # noqa: ARG002
        """Verify a state update's signature."""
        return self._check(update, update_kind(update.state), update.signer)

    def check_record(self, record: Record, now: float) -> SignatureVerdict:
        """Verify a member record's certificate, expiry and signature."""
        if not record.chain or key_id_of(record.chain[0]) != record.key_id:
            return SignatureVerdict.UNTRUSTED
        if self._known_key(record.key_id) is None and not self.add_chain(record.chain, now):
            return SignatureVerdict.UNTRUSTED
        if record.valid_until < self._wall_ms():
            return SignatureVerdict.TOO_OLD
        return self._check(record, SignatureKind.RECORD, member_key(record.node_id))

    def add_chain(self, chain: Sequence[bytes], now: float) -> bool:  # noqa: ARG002
        """Cache `chain` and return True, or return False if the authority did not issue it."""
        key = self._authority.find(key_id_of(chain[0]))
        if key is None or key.chain != tuple(chain):
            return False
        self._known_key_ids[key.key_id] = None
        return True

    def chain(self, key_id: bytes) -> tuple[bytes, ...] | None:
        """Return the certificate chain of a known key, or None."""
        key = self._known_key(key_id)
        return key.chain if key is not None else None

    def identity_of(self, key_id: bytes) -> NodeId | None:
        """Return the node ID of a known key, or None."""
        key = self._known_key(key_id)
        return key.node_id if key is not None else None

    def _check(
        self,
        signed: Bundle | StateUpdate | Record,
        kind: SignatureKind,
        signer: bytes,
        min_signed_at_ms: int = 0,
    ) -> SignatureVerdict:
        if signed.algorithm is SignatureAlgorithm.NONE:
            return SignatureVerdict.UNSIGNED
        if signed.signed_at < min_signed_at_ms:
            return SignatureVerdict.TOO_OLD
        key = self._known_key(signed.key_id)
        if key is None:
            return SignatureVerdict.UNKNOWN_KEY
        if signed.key_id in self.revoked:
            return SignatureVerdict.REVOKED
        if member_key(key.node_id.with_instance(signed.instance)) != signer:
            return SignatureVerdict.UNTRUSTED
        if signed.signed_at > self._wall_ms() + CLOCK_SKEW_MS:
            return SignatureVerdict.TOO_NEW
        header, body = signed.signed_parts
        is_valid = _mac(key.secret, kind, header, body) == signed.signature
        return SignatureVerdict.GOOD if is_valid else SignatureVerdict.BAD_SIGNATURE


def _mac(secret: bytes, kind: SignatureKind, header: bytes, body: bytes | memoryview) -> bytes:
    data = b"".join((kind.value, len(header).to_bytes(4, "big"), header, body))
    return hashlib.blake2b(data, digest_size=64, key=secret).digest()
