"""A node's signing key, signature verifier, and revocation checks."""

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

# Size limits of caches that are cleared when the CRLs, CAs or policy change.
UNKNOWN_MAX = 256
STORED_MAX = 4_096
_GOOD = Result(Status.GOOD)


class SignerFace(Protocol):
    """The interface of `Signer`: signs with the key of one certificate."""

    @property
    def algorithm(self) -> SignatureAlgorithm:
        """The signature algorithm."""

    @property
    def key_id(self) -> bytes:
        """The certificate's ID, as it appears in signed messages."""

    @property
    def chain(self) -> tuple[bytes, ...]:
        """The certificate and its intermediates."""

    def sign(self, kind: Kind) -> Callable[[bytes, bytes], bytes]:
        """Return the `sign` callback for `wire.build_*`."""


class Keys:
    """Static keys for a node without certificate files, as in the simulator.

    Attributes:
        node_id: the node's ID, whose identity the signer proves.
        key: the member key, a short form of the ID.
        signer: None if the cluster does not sign messages.
        retired_chains: stored certificate chains that no longer lead to a trusted CA, by key ID.
        unknown_reasons: why the revocation status of some certificates could not be determined.
    """

    def __init__(self, node_id: NodeId, signer: SignerFace | None, verifier: Verifier) -> None:
        self.node_id = node_id
        self.key = member_key(node_id)
        self.signer = signer
        self.verifier = verifier
        self.retired_chains: dict[bytes, tuple[bytes, ...]] = {}
        self.unknown: dict[str, None] = {}

    def take_instance(self, instance: str) -> None:
        """Add an instance name to the node's ID. Call this before anything is signed."""
        self.node_id = self.node_id.with_instance(instance)
        self.key = member_key(self.node_id)

    def use_policy(self, policy: Policy) -> None:
        """Set the policy whose deny rules apply to certificates."""

    def use_credentials(self) -> bool:
        """Switch to the reloaded credentials. Return whether the signing key changed."""
        return False

    def judge_again(self) -> None:
        """Discard cached results after the trust anchors, CRLs or clock changed."""

    def expire(self, now: float, in_use: Collection[bytes]) -> None:
        """Evict certificates that have not been used recently, except the key IDs in `in_use`."""

    def is_revoked(self, path: Sequence[x509.Certificate], node_id: NodeId) -> bool:  # noqa: ARG002
        """Return whether a certificate in `path` is revoked, or denied for `node_id`."""
        return False

    def check_stored(self, bundle: Bundle, origin: NodeId) -> Result:  # noqa: ARG002
        """Check whether the signer of a previously accepted bundle is still trusted."""
        return _GOOD

    def why_own_refused(self) -> str:
        """Return why this node's own certificate is rejected and how to fix it, or "" if valid."""
        return ""

    def counters(self) -> dict[str, int]:
        """Return the verification counters."""
        return {}


class CertifiedKeys(Keys):
    """The keys of a real node, backed by its current certificate files.

    Args:
        quic: the node's credentials and trust settings.
        signs: whether the cluster signs messages.
        retention_s: how long messages are retained, and with them their origins' certificates.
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
        """Set the policy whose deny rules apply to certificates."""
        self._policy = policy

    def use_credentials(self) -> bool:
        """Switch to the reloaded credentials. Return whether the signing key changed."""
        credentials = self._quic.credentials
        if self._ring is not None:
            self._ring.use(credentials)
        self.judge_again()
        if self.signer is None or self.signer.key_id == key_id_of(credentials.leaf_der):
            return False
        self.signer = Signer(credentials)
        return True

    def judge_again(self) -> None:
        """Discard cached revocation and verification results."""
        self.unknown.clear()
        self._stored.clear()
        if self._ring is not None:
            self._ring.judge_again()

    def expire(self, now: float, in_use: Collection[bytes]) -> None:
        """Evict unused certificates from the cache."""
        if self._ring is not None:
            self._ring.expire(now, in_use)

    def is_revoked(self, path: Sequence[x509.Certificate], node_id: NodeId) -> bool:
        """Check `path` against the CRLs and the policy's deny rules."""
        return self._check(path, node_id).is_rejected

    def check_stored(self, bundle: Bundle, origin: NodeId) -> Result:
        """Check whether a stored bundle's signer is still trusted. The result is cached."""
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
            # The signer's CA was replaced, which alone does not invalidate its signatures.
            chain = self.verifier.chain(key_id) or self.retired_chains.get(key_id, ())
            result = self._check_retired(chain, origin)
        policy = self._policy
        if result.status is Status.REVOKED or policy.may_join(origin):
            return result
        # A missing allow rule may be a typo, so unlike a deny rule it is not final.
        is_final = any(rule.concerns(origin, "join", None) for rule in policy.deny)
        status = Status.REVOKED if is_final else Status.GOOD
        return Result(status, f"{policy.name} does not allow it to join", is_rejected=True)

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
        return Result(
            Status.REVOKED, f"{self._policy.name} denies it; issue a new certificate", True
        )

    def why_own_refused(self) -> str:
        """Return why this node's own certificate is rejected, or "" if it is valid."""
        result = self._check(self._quic.credentials.path, self.node_id)
        if result.is_rejected and result.status is Status.UNKNOWN:
            return f"crl_on_stale is 'closed', and its status is unknown: {result.reason}"
        return result.reason if result.is_rejected else ""

    def _check(self, path: Sequence[x509.Certificate], node_id: NodeId) -> Result:
        credentials = self._quic.credentials
        if self._policy.denies(complete_path(path, credentials.anchors), node_id):
            return self._denied()
        result = credentials.revocation.check(path, datetime.datetime.now(datetime.UTC))
        if result.status is Status.UNKNOWN and len(self.unknown) < UNKNOWN_MAX:
            self.unknown[result.reason] = None
        return result

    def counters(self) -> dict[str, int]:
        """Return the certificate cache's counters."""
        return attrs.asdict(self._ring.counters) if self._ring is not None else {}
