"""Simulated signatures: unforgeable by simulated nodes, and 100 times cheaper than real ones.

An authority issues each node a secret and a "certificate" that contains only its name. A signature
is a keyed hash, and verifiers get the secret from the authority. This provides no security outside
a simulation.
"""

import hashlib
from collections.abc import Callable, Mapping, Sequence

import attrs

from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.messages import Bundle, Fact, Record, SignatureAlgorithm
from plumtree_quic.security.cert_cache import Verdict
from plumtree_quic.security.signatures import Kind, fact_kind, key_id_of

# The size of a P-256 leaf certificate, so that records have a realistic size.
CERTIFICATE_BYTES = 480
AHEAD_MS = 60_000


@attrs.frozen
class SimKey:
    """The key of one node."""

    node_id: NodeId
    secret: bytes = attrs.field(repr=False)
    chain: tuple[bytes, ...] = attrs.field(repr=False)
    key_id: bytes
    algorithm: SignatureAlgorithm = SignatureAlgorithm.ED25519

    def sign(self, kind: Kind) -> Callable[[bytes, bytes], bytes]:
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
        name = f"{self._seed} {self._serial} {node_id}".encode()
        leaf = name.ljust(CERTIFICATE_BYTES, b".")
        secret = hashlib.blake2b(name, digest_size=32, key=b"simulated secrets").digest()
        key = SimKey(node_id, secret, (leaf,), key_id_of(leaf))
        self._issued[key.key_id] = key
        return key

    def issued(self) -> dict[bytes, SimKey]:
        """Return all keys, by key_id."""
        return dict(self._issued)

    def find(self, key_id: bytes) -> SimKey | None:
        """Return the key with this ID, or None."""
        return self._issued.get(key_id)


class SimRing:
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
        self._accepted_age_ms = int(accepted_age_s * 1000) + AHEAD_MS
        self._known: dict[bytes, None] = {own_key.key_id: None}
        # The keys of all members, if preloaded. The mapping is shared between nodes.
        self._met: Mapping[bytes, SimKey] = {}
        self.revoked: set[bytes] = set()

    def meet(self, keys: Mapping[bytes, SimKey]) -> None:
        """Treat all these keys as already known."""
        self._met = keys

    def _knows(self, key_id: bytes) -> bool:
        return key_id in self._known or key_id in self._met

    def check_bundle(self, bundle: Bundle, now: float) -> Verdict:  # noqa: ARG002
        """Verify a bundle's signature and age."""
        oldest_ms = self._wall_ms() - self._accepted_age_ms
        return self._check(bundle, Kind.BUNDLE, bundle.origin, oldest_ms)

    def check_fact(self, update: Fact, now: float) -> Verdict:  # noqa: ARG002
        """Verify a state update's signature."""
        return self._check(update, fact_kind(update.state), update.signer)

    def check_record(self, record: Record, now: float) -> Verdict:
        """Verify a record's certificate, expiry and signature."""
        if not record.chain or key_id_of(record.chain[0]) != record.key_id:
            return Verdict.UNTRUSTED
        if not self._knows(record.key_id) and not self.offer(record.chain, now):
            return Verdict.UNTRUSTED
        if record.valid_until < self._wall_ms():
            return Verdict.TOO_OLD
        return self._check(record, Kind.RECORD, member_key(record.node_id))

    def offer(self, chain: Sequence[bytes], now: float) -> bool:  # noqa: ARG002
        """Cache `chain` if the authority issued it, and return whether it did."""
        key = self._authority.find(key_id_of(chain[0]))
        if key is None or key.chain != tuple(chain):
            return False
        self._known[key.key_id] = None
        return True

    def chain(self, key_id: bytes) -> tuple[bytes, ...] | None:
        """Return the certificate chain of a known key, or None."""
        key = self._authority.find(key_id) if self._knows(key_id) else None
        return key.chain if key is not None else None

    def name_of(self, key_id: bytes) -> NodeId | None:
        """Return the node ID of a known key, or None."""
        key = self._authority.find(key_id) if self._knows(key_id) else None
        return key.node_id if key is not None else None

    def _check(
        self, signed: Bundle | Fact | Record, kind: Kind, signer: bytes, oldest_ms: int = 0
    ) -> Verdict:
        if signed.algorithm is SignatureAlgorithm.NONE:
            return Verdict.UNSIGNED
        if signed.signed_at < oldest_ms:
            return Verdict.TOO_OLD
        key = self._authority.find(signed.key_id) if self._knows(signed.key_id) else None
        if key is None:
            return Verdict.UNKNOWN_KEY
        if signed.key_id in self.revoked:
            return Verdict.REVOKED
        if member_key(key.node_id.with_instance(signed.instance)) != signer:
            return Verdict.UNTRUSTED
        if signed.signed_at > self._wall_ms() + AHEAD_MS:
            return Verdict.TOO_NEW
        header, body = signed.signed_parts
        is_valid = _mac(key.secret, kind, header, body) == signed.signature
        return Verdict.GOOD if is_valid else Verdict.BAD_SIGNATURE


def _mac(secret: bytes, kind: Kind, header: bytes, body: bytes) -> bytes:
    state = hashlib.blake2b(digest_size=64, key=secret)
    state.update(kind.value)
    state.update(len(header).to_bytes(4, "big"))
    state.update(header)
    state.update(body)
    return state.digest()
