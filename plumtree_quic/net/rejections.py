"""Refusals: counts failed handshakes by reason, and tells the log and the application why.

Strangers can cause refusals at will. So the security log gets at most ten lines a minute of each
kind, and the counters have the rest.
"""

from collections.abc import Callable

import attrs
from cryptography import x509
from cryptography.hazmat.primitives import hashes

from plumtree_quic.config.addresses import Address, join_address
from plumtree_quic.errors import IdentityError, LinkError, PlumtreeError
from plumtree_quic.ids import NodeId
from plumtree_quic.net.interface import Counters, DialFailed, Event, SecurityEvent
from plumtree_quic.net.link import CloseCode, Link
from plumtree_quic.security.credentials import Credentials
from plumtree_quic.security.identity import CHECKS, OWN_IDENTITY, UNREADABLE_KEY, Alert

LINES_PER_MINUTE = 10
SIGN_DIFFERS = "one side signs, the other not"
"""The close reason when one node signs its messages and the other does not."""
TOO_MANY_INSTANCES = "too many instances"
"""The close reason when the peer's identity has more instances than a node accepts."""

# TLS alerts with which a peer rejects our certificate. Dialling again soon does not help.
_ALERTS_ABOUT_US = frozenset((*range(42, 50), 116))
# Close codes of nodes that can never have a link with each other as they are configured.
_MISFITS = frozenset(
    (
        CloseCode.CERT_EXPIRED,
        CloseCode.CERT_REVOKED,
        CloseCode.IDENTITY_MISMATCH,
        CloseCode.WRONG_CLUSTER,
        CloseCode.VERSION,
    )
)
# Close codes after which a dial at once would end in the same way.
_REFUSALS = _MISFITS | {
    CloseCode.PROTOCOL_ERROR,
    CloseCode.LIMIT_EXCEEDED,
    CloseCode.OVERLOADED,
}
# The steps of the identity check.
_REFUSED_AT = {
    1: "malformed",
    2: "protocol",
    3: "not_asked",
    4: "no_certificate",
    5: "weak_key",
    6: "signature_scheme",
    7: "key_not_held",
    8: "dates",
    9: "untrusted",
    10: "identity",
    11: "revoked",
    12: "not_admitted",
    13: "unfinished",
}
_REFUSED_BY_HELLO = {
    CloseCode.WRONG_CLUSTER: "wrong_cluster",
    CloseCode.VERSION: "version",
    CloseCode.IDENTITY_MISMATCH: "identity_mismatch",
    CloseCode.OVERLOADED: "overloaded",
}
REFUSAL_REASONS = (*_REFUSED_AT.values(), *_REFUSED_BY_HELLO.values(), "by_peer")
"""Why a handshake fails. "by_peer": the other end refused it; all others: this node did.
`Endpoint.stats` counts each as refused_REASON.
"""
# The names of alerts, by number.
_ALERTS = {number: name.lower() for name, number in vars(Alert).items() if name.isupper()}


@attrs.define(eq=False)
class Refusals:
    """Counts and explains handshakes that failed.

    Args:
        me: this node's name.
        credentials: returns this node's credentials.
        handshake_s: how long a dial waits for an answer.
        counters: `rejected` counts the handshakes that this node's own check refused.
        tell: takes events for the driver.

    Attributes:
        counts: failed handshakes, by reason.
    """

    _me: NodeId
    _credentials: Callable[[], Credentials]
    _handshake_s: float
    _counters: Counters
    _tell: Callable[[Event], None]
    # When the log got its last lines, by kind.
    _told: dict[str, list[float]] = attrs.field(factory=dict)
    counts: dict[str, int] = attrs.field(factory=lambda: dict.fromkeys(REFUSAL_REASONS, 0))

    def note(self, link: Link, now: float) -> None:
        """Count `link`, which ended before both sides had greeted, and tell the security log."""
        failure = link.engine.failure
        if failure is not None:
            self._counters.rejected += 1
            self.counts[_REFUSED_AT[failure.step]] += 1
            # Limited by itself, so that refusals of strangers never hide a copied key.
            if failure.reason == OWN_IDENTITY:
                self._tell_conflict(link, now)
            if self._may_tell("handshake.rejected", now):
                told = {"step": failure.step, "alert": failure.alert, "reason": failure.reason}
                self._tell_rejection(link, told | {"detail": _escape(failure.detail)})
        elif link.close_code in _REFUSED_BY_HELLO and not link.closed_by_peer:
            self.counts[_REFUSED_BY_HELLO[link.close_code]] += 1
            if self._may_tell("handshake.rejected", now):
                self._tell_rejection(link, {"reason": link.close_reason})
        elif link.alert is not None or link.close_code in _REFUSED_BY_HELLO:
            self.counts["by_peer"] += 1
            if link.alert is not None and link.engine.peer_id == self._me:
                # An older version, which accepts no link with its own identity.
                self._tell_conflict(link, now)

    def note_limit(self, address: Address, limit: str, now: float) -> None:
        """Tell the security log that `address` gets no connection because of `limit`."""
        if self._may_tell("limit.hit", now):
            self._tell(
                SecurityEvent("limit.hit", {"address": join_address(*address), "what": limit})
            )

    def _tell_conflict(self, link: Link, now: float) -> None:
        if self._may_tell("identity.conflict", now):
            address = join_address(*link.address)
            self._tell(SecurityEvent("identity.conflict", {"address": address}))

    def _tell_rejection(self, link: Link, told: dict[str, object]) -> None:
        fields = {
            **told,
            "address": join_address(*link.address),
            "dialled": link.dialled,
            **_describe(link.engine.peer_certificates),
        }
        self._tell(SecurityEvent("handshake.rejected", fields))

    def _may_tell(self, kind: str, now: float) -> bool:
        """Whether the log gets another line of this kind; counts it."""
        told = self._told[kind] = [at for at in self._told.get(kind, ()) if at > now - 60.0]
        if len(told) >= LINES_PER_MINUTE:
            return False
        told.append(now)
        return True

    def dial_failed(self, link: Link) -> DialFailed:
        """Return the event for a dial that failed."""
        expected, error = link.policy.expected, self._explain(link)
        return DialFailed(link.address, expected, error, rejects_us(link), _never_fits(link))

    def _explain(self, link: Link) -> PlumtreeError:
        """Say why a dial failed, and what to do about it."""
        where = join_address(*link.address)
        failure = link.engine.failure
        if failure is not None:
            fix = next((each.fix for each in CHECKS if each.step == failure.step), "")
            if failure.reason == OWN_IDENTITY:
                fix = "give every node a certificate of its own"
            elif failure.reason == UNREADABLE_KEY:
                fix = "upgrade it, or use a P-256 key"
            return IdentityError(
                f"we refused {where} at step {failure.step} of the check: {failure.reason} ({fix})"
            )
        if link.alert is not None and link.engine.peer_id == self._me:
            return IdentityError(
                f"{where} runs under our own identity, and refused us: give every node a "
                "certificate of its own"
            )
        if link.alert is not None and self._me.instance and not link.engine.reads_names:
            return IdentityError(
                f"{where} refused us with TLS alert {link.alert}: it cannot read the names of "
                "instances; upgrade the older node"
            )
        if link.alert is not None:
            return IdentityError(
                f"{where} refused us with TLS alert {link.alert} "
                f"({_ALERTS.get(link.alert, 'unknown')}); "
                "compare the two certificates with `plumtree-quic certs inspect`"
            )
        match link.close_code:
            case CloseCode.WRONG_CLUSTER:
                return IdentityError(
                    f"{where} belongs to another cluster than {self._credentials().cluster!r}; "
                    "give both the same cluster name"
                )
            case CloseCode.VERSION:
                if link.close_reason == SIGN_DIFFERS:
                    return LinkError(f"{where}: {SIGN_DIFFERS}; give all nodes the same `sign`")
                return LinkError(f"{where}: {link.close_reason}; upgrade the older node")
            case CloseCode.OVERLOADED if link.close_reason == TOO_MANY_INSTANCES:
                return LinkError(
                    f"{where} accepts no more instances of our identity; raise max_instances on "
                    "all nodes, or start fewer"
                )
            case CloseCode.IDENTITY_MISMATCH if link.closed_by_peer:
                # Only the beginning of a long reason arrives.
                return IdentityError(
                    f"{where} refused us ({link.close_reason}...); look at its policy, its "
                    "revocation lists and its clock"
                )
            case CloseCode.IDENTITY_MISMATCH:
                return IdentityError(
                    f"we refused the greeting of {where}: {link.close_reason}; look at our policy "
                    "and revocation lists, and at the clocks of both machines"
                )
            case 0:
                return LinkError(
                    f"no answer from {where} within {self._handshake_s:g} s: nothing "
                    "listens there, or UDP does not pass"
                )
        return LinkError(f"{where} closed the link: code {link.close_code:#x} {link.close_reason}")


def rejects_us(link: Link) -> bool:
    """Whether the peer's alert rejected our certificate."""
    return link.alert in _ALERTS_ABOUT_US


def is_refusal(code: int) -> bool:
    """Whether a link that ended with this close code would end so again if dialled at once."""
    return code in _REFUSALS


def _never_fits(link: Link) -> bool:
    """Whether a node answered, and one end rejects the other until an operator acts."""
    failure = link.engine.failure
    if failure is not None:
        # A node that dialled its own address has met nobody.
        return failure.reason != OWN_IDENTITY
    is_surplus = link.close_reason == TOO_MANY_INSTANCES
    return link.alert is not None or link.close_code in _MISFITS or is_surplus


def _describe(certificates: tuple[x509.Certificate, ...]) -> dict[str, object]:
    """What a certificate that nobody has verified says of its holder, for the log."""
    if not certificates:
        return {}
    leaf = certificates[0]
    described: dict[str, object] = {
        "leaf_sha256": leaf.fingerprint(hashes.SHA256()).hex(),
        "not_after": leaf.not_valid_after_utc.isoformat(),
    }
    try:
        described["subject"] = _escape(leaf.subject.rfc4514_string())
        described["issuer"] = _escape(leaf.issuer.rfc4514_string())
        names = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        uris = names.get_values_for_type(x509.UniformResourceIdentifier)
        described["identities"] = _escape(" ".join(uris))
    except (ValueError, x509.ExtensionNotFound, x509.DuplicateExtension):
        # Fields that do not parse are left out; the fingerprint identifies the certificate.
        pass
    return described


def _escape(text: str) -> str:
    return ascii(text)[1:-1][:200]
