"""Keys: what a node signs with, and what it checks the signatures of others with."""

import datetime
from collections.abc import Callable, Collection, Sequence
from typing import Protocol

import attrs
from cryptography import x509

from plumtree_quic.driver.clocks import wall_ms
from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.messages import Bundle, SignatureAlgorithm
from plumtree_quic.security.cert_cache import KeyRing
from plumtree_quic.security.credentials import QuicConfig
from plumtree_quic.security.identity import CheckFailed, parse_certificates
from plumtree_quic.security.issuers import complete_path
from plumtree_quic.security.policy import Policy
from plumtree_quic.security.revocation import Result, Status
from plumtree_quic.security.signatures import Kind, Signer, key_id_of
from plumtree_quic.security.verifier import Unsigned, Verifier

# Bounds on what is remembered until the CRLs, the CAs or the policy change.
UNKNOWN_MAX = 256
STORED_MAX = 4_096
_GOOD = Result(Status.GOOD)


class SignerFace(Protocol):
    """Signs in the name of one certificate, as `Signer` does."""

    @property
    def algorithm(self) -> SignatureAlgorithm:
        """How it signs."""

    @property
    def key_id(self) -> bytes:
        """Names the certificate in everything signed."""

    @property
    def chain(self) -> tuple[bytes, ...]:
        """The certificate and its intermediates: what verifies a signature."""

    def sign(self, kind: Kind) -> Callable[[bytes, bytes], bytes]:
        """Return what wire.build_* takes as `sign`."""


class Keys:
    """Keys that never change, for nodes without certificate files: those of the simulator.

    Attributes:
        node_id: the node's name. The signer proves its identity.
        key: the short form of the name.
        signer: None in a cluster that does not sign.
        verifier: judges the signatures of others.
        retired_chains: the certificates in the store that no trusted CA vouches for, by key_id.
        unknown: why the revocation status of certificates that the node has met is unknown.
    """

    def __init__(self, node_id: NodeId, signer: SignerFace | None, verifier: Verifier) -> None:
        self.node_id = node_id
        self.key = member_key(node_id)
        self.signer = signer
        self.verifier = verifier
        self.retired_chains: dict[bytes, tuple[bytes, ...]] = {}
        self.unknown: dict[str, None] = {}

    def take_instance(self, instance: str) -> None:
        """Speak as this process of the identity from now on. Call it before anything is signed."""
        self.node_id = self.node_id.with_instance(instance)
        self.key = member_key(self.node_id)

    def use_policy(self, policy: Policy) -> None:
        """Take `policy` as the one that denies certificates."""

    def use_credentials(self) -> bool:
        """Read certificate, key and CA again. Return whether the node signs with a new key."""
        return False

    def judge_again(self) -> None:
        """Forget earlier verdicts on certificates: anchors, revocations or the date changed."""

    def expire(self, now: float, kept: Collection[bytes]) -> None:
        """Forget certificates that signed nothing lately, except those with a key_id in `kept`."""

    def is_revoked(self, path: Sequence[x509.Certificate], node_id: NodeId) -> bool:  # noqa: ARG002
        """Return whether a certificate of `path` is revoked, or denied to `node_id`."""
        return False

    def check_stored(self, bundle: Bundle, origin: NodeId) -> Result:  # noqa: ARG002
        """Return whether the signer of a bundle that was accepted earlier is rejected by now."""
        return _GOOD

    def why_own_refused(self) -> str:
        """Return why this node's own certificate counts as revoked or denied, and the remedy; ""
        if it is good.
        """
        return ""

    def counters(self) -> dict[str, int]:
        """Return what was verified since the start, by name."""
        return {}


class CertifiedKeys(Keys):
    """The keys of a real node: those of its certificate files, as they are now.

    Args:
        quic: the node's identity and trust.
        signs: whether the cluster signs.
        retention_s: how long the node keeps messages, and so needs the certificates of their
            origins.
    """

    def __init__(self, quic: QuicConfig, *, signs: bool, retention_s: float) -> None:
        self._quic = quic
        self._policy = Policy.default(quic.node_id)
        self._ring: KeyRing | None = None
        self._stored: dict[tuple[bytes, NodeId], Result] = {}
        if signs:
            self._ring = KeyRing(
                quic.credentials,
                wall_ms=wall_ms,
                retention_s=retention_s,
                is_revoked=self.is_revoked,
            )
        super().__init__(
            quic.node_id,
            Signer(quic.credentials) if signs else None,
            self._ring if self._ring is not None else Unsigned(),
        )

    def use_policy(self, policy: Policy) -> None:
        """As Keys."""
        self._policy = policy

    def use_credentials(self) -> bool:
        """As Keys."""
        credentials = self._quic.credentials
        if self._ring is not None:
            self._ring.use(credentials)
        self.judge_again()
        if self.signer is None or self.signer.key_id == key_id_of(credentials.leaf_der):
            return False
        self.signer = Signer(credentials)
        return True

    def judge_again(self) -> None:
        """As Keys."""
        self.unknown.clear()
        self._stored.clear()
        if self._ring is not None:
            self._ring.judge_again()

    def expire(self, now: float, kept: Collection[bytes]) -> None:
        """As Keys."""
        if self._ring is not None:
            self._ring.expire(now, kept)

    def is_revoked(self, path: Sequence[x509.Certificate], node_id: NodeId) -> bool:
        """As Keys."""
        return self._check(path, node_id).is_rejected

    def check_stored(self, bundle: Bundle, origin: NodeId) -> Result:
        """As Keys."""
        result = self._stored.get((bundle.key_id, origin))
        if result is None:
            if len(self._stored) >= STORED_MAX:
                self._stored.clear()
            result = self._stored[bundle.key_id, origin] = self._check_stored(bundle.key_id, origin)
        return result

    def _check_stored(self, key_id: bytes, origin: NodeId) -> Result:
        path = self._ring.path_of(key_id) if self._ring is not None else ()
        if path:
            result = self._check(path, origin)
        else:
            # Its CA was replaced. That alone does not invalidate what it signed.
            chain = self.verifier.chain(key_id) or self.retired_chains.get(key_id, ())
            result = self._check_retired(chain, origin)
        policy = self._policy
        if result.status is Status.REVOKED or policy.may_join(origin):
            return result
        # A missing allow rule may be a typo, so unlike a deny it is not final.
        is_final = any(rule.concerns(origin, "join", None) for rule in policy.deny)
        status = Status.REVOKED if is_final else Status.GOOD
        return Result(status, f"{policy.name} does not let it join", is_rejected=True)

    def _check_retired(self, chain: Sequence[bytes], origin: NodeId) -> Result:
        try:
            certificates = parse_certificates(chain)
        except CheckFailed:
            certificates = []
        if self._policy.denies(certificates, origin):
            return self._denied()
        if not certificates:
            return _GOOD
        now = datetime.datetime.now(datetime.UTC)
        result = self._quic.credentials.revocation.check(certificates, now)
        return result if result.status is Status.REVOKED else _GOOD

    def _denied(self) -> Result:
        return Result(Status.REVOKED, f"{self._policy.name} denies it; issue another", True)

    def why_own_refused(self) -> str:
        """As Keys."""
        result = self._check(self._quic.credentials.path, self.node_id)
        if result.is_rejected and result.status is Status.UNKNOWN:
            return f"crl_on_stale is 'closed', and its status is unknown: {result.reason}"
        return result.reason if result.is_rejected else ""

    def _check(self, path: Sequence[x509.Certificate], node_id: NodeId) -> Result:
        """Check a chain against the policy's deny lists and the CRLs."""
        own = self._quic.credentials
        if self._policy.denies(complete_path(path, own.anchors), node_id):
            return self._denied()
        result = own.revocation.check(path, datetime.datetime.now(datetime.UTC))
        if result.status is Status.UNKNOWN and len(self.unknown) < UNKNOWN_MAX:
            self.unknown[result.reason] = None
        return result

    def counters(self) -> dict[str, int]:
        """As Keys."""
        return attrs.asdict(self._ring.counters) if self._ring is not None else {}
