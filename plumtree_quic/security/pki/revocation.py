"""CRL-based revocation checking: is a chain good, revoked or of unknown status?

`Revocation.check` makes this decision for handshakes, signatures, stored messages, the node's own
chain and the CLI. crl.py parses CRLs, security/policy.py implements the deny lists, and
ca_versions.py decides which versions of a CA count.

With crl_on_stale="closed", the check is stricter than ``openssl verify -crl_check_all`` in that:

- OpenSSL picks one CRL per CA. Here, any CRL signed with the CA's key revokes the certificates that
  it lists, even if it is older or has another scope or issuer name.
- A damaged or forged file causes a rejection, unless an earlier version of it is still in use.
- A delta CRL, a CRL signed with SHA-1 and one without nextUpdate can revoke a certificate, but
  never show that it is good. A removeFromCRL entry therefore lifts no hold that another CRL lists.

It is more lenient in two ways: the topmost CA needs no CRL, and thisUpdate may be up to a minute
ahead of the clock. tests/security/pki/test_revocation_openssl.py compares the two.
"""

import datetime
from collections.abc import Iterable, Iterator, Sequence
from enum import Enum
from itertools import chain, pairwise, zip_longest

import attrs
from cryptography import x509

from plumtree_quic import structs
from plumtree_quic.security.pki.ca_versions import Certificates, Severity, complete_path
from plumtree_quic.security.pki.crl import CaIndex, Crl, CrlFile, format_name
from plumtree_quic.security.pki.identity import path_problem
from plumtree_quic.security.pki.issuers import CaId, IssuerIndex, ca_id, normalize_name

ON_STALE_CHOICES = ("open", "closed")
"""The values of `crl_on_stale`: "open" accepts a chain of unknown status, "closed" rejects it."""

# A serial has 40 hex digits, and the security log truncates a reason at 1,000 characters.
_MAX_SERIALS_SHOWN = 10


class RevocationStatus(Enum):
    """The revocation status of a certificate. A chain has the worst status of its certificates."""

    GOOD = "good"
    """A current CRL from its issuer covers it, and no CRL lists it."""
    UNKNOWN = "unknown"
    """No current CRL from its issuer covers it."""
    REVOKED = "revoked"
    """A CRL signed by its issuer lists it, even if that CRL is stale."""


@structs.frozen
class RevocationResult:
    """The revocation status of a chain. Unless it is GOOD, `reason` reads "problem; how to fix"."""

    status: RevocationStatus
    reason: str = ""
    is_rejected: bool = False

    @property
    def severity(self) -> int:
        """0 if the chain is accepted, 2 if it is revoked, and 1 if it is otherwise rejected."""
        return 2 if self.status is RevocationStatus.REVOKED else int(self.is_rejected)


@structs.frozen
class Revocation:
    """The CRLs in use.

    Attributes:
        crls: The CRLs in the files, plus earlier ones that have not been superseded.
        problems: Warnings for the operator.
        unusable: The subset of `problems` that would cause a restarted node to miss revocations.
        unread: Error messages by file name, for damaged files that have never been parsed
            successfully. Such a file might revoke any certificate, so no chain counts as good, and
            no node starts with it.
        retained: The subset of `crls` that is no longer in the files.
        notices: Warnings about the latest change. Unlike new `problems`, they do not delay it.
        is_configured: Whether the CRLs come from `crl_path`. The default CRL only revokes: nobody
            has promised to renew it or to supply one per CA, so no status is unknown.
    """

    crls: tuple[Crl, ...] = ()
    anchors: tuple[x509.Certificate, ...] = ()
    on_stale: str = "open"
    problems: tuple[str, ...] = ()
    unusable: tuple[str, ...] = ()
    unread: dict[str, str] = attrs.field(factory=dict)
    retained: frozenset[Crl] = frozenset()
    notices: tuple[str, ...] = ()
    is_configured: bool = False
    # CAs that were removed from ca_path at run time. Their CRLs may then be dropped as well.
    _retired: frozenset[CaId] = frozenset()

    def check(self, path: Sequence[x509.Certificate], now: datetime.datetime) -> RevocationResult:
        """Return the status of a chain, given leaf first.

        The chain is extended to the topmost trust anchor, which does not need a CRL itself.
        """
        certs = complete_path(path, self.anchors, now, self.severity_at(now), path_problem)
        return self._check_complete(certs, now)

    def severity_at(self, now: datetime.datetime) -> Severity:
        """Return the function by which `choose_path` compares complete paths."""
        return lambda certs: self._check_complete(certs, now).severity

    def _check_complete(self, certs: Certificates, now: datetime.datetime) -> RevocationResult:
        for certificate, ca in zip_longest(certs, certs[1:]):
            for crl in self.crls:
                if certificate.serial_number in crl.serials and self._is_from_issuer(
                    crl, certificate, ca
                ):
                    description = "the certificate"
                    if certificate is not certs[0]:
                        description = f"the CA {format_name(certificate.subject)}"
                    reason = f"{crl.source} revokes {description}; issue a new one"
                    return RevocationResult(RevocationStatus.REVOKED, reason, is_rejected=True)
        fail_closed = self.on_stale == "closed"
        if not self.is_configured and not fail_closed:
            return RevocationResult(RevocationStatus.GOOD)
        topmost = certs[-1]
        reasons = list(self.unread.values())
        reasons += (self._unknown_reason(cert, ca, now) for cert, ca in pairwise(certs))
        if topmost not in self.anchors:
            reasons.append(f"{format_name(topmost.issuer)} is not a trusted CA; add it to ca_path")
        if reason := next(filter(None, reasons), ""):
            return RevocationResult(RevocationStatus.UNKNOWN, reason, is_rejected=fail_closed)
        return RevocationResult(RevocationStatus.GOOD)

    def _is_from_issuer(
        self, crl: Crl, certificate: x509.Certificate, ca: x509.Certificate | None
    ) -> bool:
        """Whether `crl` is from the issuer of `certificate`. `ca` is that issuer, if known."""
        if ca is not None:
            return crl.is_signed_by(ca)
        if crl.name != normalize_name(certificate.issuer):
            return False
        if certificate in self.anchors:
            # A root can revoke itself.
            return crl.is_signed_by(certificate)
        # The issuer was removed from ca_path (stored messages outlive CAs), so accept a match by
        # name, unless the CRL was signed by a CA that is still trusted.
        return _signer_id(crl) not in set(map(ca_id, self.anchors))

    def _unknown_reason(
        self, certificate: x509.Certificate, ca: x509.Certificate, now: datetime.datetime
    ) -> str:
        """Return why no current CRL from `ca` covers `certificate`, or "" if one does."""
        usable = [crl for crl in self.crls if _is_usable(crl, ca)]
        if not usable:
            return _missing_crl_message(ca)
        reasons = [crl.stale_reason(now) for crl in usable if crl.covers(certificate)]
        if not reasons:
            return (
                f"{usable[0].source}: its issuing distribution point excludes a certificate from "
                f"{format_name(ca.subject)}; add the CRL that covers it"
            )
        return min(reasons)  # "" if any CRL is current

    def stale_warnings(self, now: datetime.datetime) -> tuple[str, ...]:
        """Return a warning for each series (successive versions of a CRL) with no current CRL."""
        if not self.is_configured:
            return ()
        reasons_by_series: dict[object, list[str]] = {}
        for crl in self.crls:
            series = crl.name, crl.key_id, _signer_id(crl), crl.series
            reasons_by_series.setdefault(series, []).append(crl.stale_reason(now))
        return tuple(filter(None, map(min, reasons_by_series.values())))

    def digests(self) -> list[bytes]:
        """Return the sorted hashes of the CRLs that every node is expected to have."""
        crls: Iterable[Crl] = self.crls
        if not self.is_configured:
            # A default CRL that revokes nothing here is as good as none.
            trusted = set(map(ca_id, self.anchors)) if crls else set()
            crls = (crl for crl in crls if crl.serials and _signer_id(crl) in trusted)
        return sorted({crl.digest for crl in crls})

    @classmethod
    def load(
        cls,
        files: Sequence[CrlFile],
        anchors: Sequence[x509.Certificate],
        *,
        intermediates: Sequence[x509.Certificate] = (),
        on_stale: str = "open",
        previous: "Revocation | None" = None,
        is_default: bool = False,
    ) -> "Revocation":
        """Build the revocation state from CRL files and the known CAs.

        Args:
            files: The result of `read_crls`, or empty if there are no CRLs.
            intermediates: The node's own intermediates. A CRL from any other CA is verified when a
                peer presents that CA's certificate.
            on_stale: See `ON_STALE_CHOICES`.
            previous: The state before this reload. Its CRLs stay in use until they are superseded,
                so a damaged, deleted or rolled-back file never lifts a revocation.
            is_default: Whether `crl_path` is not set. Only damage and lost revocations are then
                reported.
        """
        previous = previous or cls()
        if not files and not previous.crls:
            return cls(anchors=tuple(anchors), on_stale=on_stale)
        issuers = tuple(dict.fromkeys((*anchors, *intermediates)))
        previous.verify(files, issuers)
        index = CaIndex(issuers)
        trusted = set(map(ca_id, anchors))
        file_names = {file.name for file in files}
        retired = (previous._retired | set(map(ca_id, previous.anchors))) - trusted
        previously_read = {crl.source for crl in previous.crls} - previous.unread.keys()
        damaged = {}
        for file in files:
            had_crls = file.name in previously_read
            if damage := _describe_damage(file, index, had_crls=had_crls, is_default=is_default):
                damaged[file.name] = f"{file.name}: {damage}"
        crls = [crl for file in files for crl in file.crls]
        unusable = list(damaged.values())
        intact = [file for file in files if file.name not in damaged]
        warnings = [warning for file in intact for warning in _file_warnings(file, issuers)]
        watched = [crl for crl in crls if crl.signer is not None or not is_default]
        notices = tuple(_fallen_number_warnings(previous.crls, watched))
        for old, replacements in _unsuperseded_crls(previous.crls, crls):
            is_trusted = _signer_id(old) in trusted
            if not old.serials and (is_default or not is_trusted):
                continue
            if not is_trusted and _is_retired(old, retired, anchors):
                continue
            crls.append(old)
            if old.source not in damaged and (old.signer is not None or not is_default):
                # When an intermediate CA is retired, its CRL is expected to disappear from a file
                # that holds several CRLs, so that is only a warning.
                is_error = is_trusted or bool(replacements) or old.source not in file_names
                (unusable if is_error else warnings).append(_describe_loss(old, replacements))
        cas_with_crl = {
            ca_id(ca) for crl in crls for ca in index.candidates(crl) if _is_usable(crl, ca)
        }
        warnings += [_missing_crl_message(ca) for ca in issuers if ca_id(ca) not in cas_with_crl]
        return cls(
            tuple(crls),
            tuple(anchors),
            on_stale,
            problems=tuple(dict.fromkeys(unusable if is_default else unusable + warnings)),
            unusable=tuple(unusable),
            unread={name: damaged[name] for name in damaged if name not in previously_read},
            retained=frozenset(crls).difference(*(file.crls for file in files)),
            notices=notices,
            is_configured=not is_default,
            retired=retired,
        )

    def verify(self, files: Iterable[CrlFile], cas: Iterable[x509.Certificate] = ()) -> None:
        """Verify the CRLs in `files` against `cas` and the known CAs, and cache the results.

        Call this in a worker thread before `load`, so that `load` has nothing left to verify.
        """
        signers = (crl.signer for crl in self.crls if crl.signer is not None)
        index = CaIndex((*cas, *self.anchors, *signers))
        for crl in (crl for file in files for crl in file.crls):
            for ca in index.candidates(crl):
                crl.is_signed_by(ca)


def _signer_id(crl: Crl) -> CaId | None:
    """Return the CA that signed `crl`, if known. `crl.signer` is any one of its versions."""
    return ca_id(crl.signer) if crl.signer is not None else None


def _is_usable(crl: Crl, ca: x509.Certificate) -> bool:
    """Whether `crl` can establish that a certificate issued by `ca` is not revoked."""
    return crl.matches_issuer(ca) and crl.is_signed_by(ca) and not crl.unusable_reason(ca)


def _missing_crl_message(ca: x509.Certificate) -> str:
    return (
        f"no usable CRL from {format_name(ca.subject)}, so the status of its certificates is "
        "unknown; add its CRL to crl_path"
    )


def _describe_damage(file: CrlFile, issuers: CaIndex, *, had_crls: bool, is_default: bool) -> str:
    """Return why `file` may be missing revocations, or ""."""
    if file.is_damaged or (had_crls and not file.crls):
        problem = "is not a valid CRL (PEM or DER)" if file.content.strip() else "is empty"
        return f"{problem}; copy it again"
    for crl in file.crls:
        if crl.signer is None and (cas := issuers.candidates(crl)):
            # Without a key identifier, damage looks the same as another CA of the same name.
            # `certs revoke` always writes one.
            if is_default and not crl.key_id:
                continue
            hint = "" if crl.key_id else ", or remove it if it is from another CA of that name"
            name = format_name(cas[0].subject)
            return f"is not signed by the trusted CA {name}; copy it again{hint}"
    return ""


def _file_warnings(file: CrlFile, cas: Sequence[x509.Certificate]) -> Iterator[str]:
    if not file.crls:
        yield f"{file.name}: contains no CRLs; move it out of crl_path"
    for crl in file.crls:
        if crl.signer is None:
            yield (
                f"{file.name}: its CA {format_name(crl.issuer)} is not in ca_path; it applies only "
                "to peers that present that CA's certificate"
            )
            continue
        versions = [ca for ca in cas if ca_id(ca) == _signer_id(crl)] or [crl.signer]
        if reason := min(map(crl.unusable_reason, versions)):  # "" if it suits any version
            yield f"{file.name}: {reason}"


def _format_serials(serials: frozenset[int]) -> str:
    text = ", ".join(f"{serial:x}" for serial in sorted(serials)[:_MAX_SERIALS_SHOWN])
    omitted_count = len(serials) - _MAX_SERIALS_SHOWN
    return f"{text} and {omitted_count:,} more" if omitted_count > 0 else text


def _fallen_number_warnings(previous: Sequence[Crl], loaded: Sequence[Crl]) -> Iterator[str]:
    """Warn of revocations that were made in an old copy of a CA, judging by the CRL number."""
    by_series: dict[object, list[Crl]] = {}
    for old in previous:
        by_series.setdefault((old.name, old.key_id, old.series), []).append(old)
    for new in loaded:
        if new.number is None:
            continue
        series = by_series.get((new.name, new.key_id, new.series), ())
        ahead = [
            old.number
            for old in series
            if old.number is not None and old.number > new.number and _can_supersede(new, old)
        ]
        if ahead and (added := new.serials.difference(*(old.serials for old in series))):
            yield (
                f"{new.source}: revokes serial {_format_serials(added)}, but its CRL number fell "
                f"from {max(ahead)} to {new.number}, so it comes from an old copy of the CA; if "
                "another copy renews the CRL, revoke there too, or its next CRL will undo this"
            )


def _describe_loss(old: Crl, replacements: Sequence[Crl]) -> str:
    """Return the warning for a CRL that disappeared, or was rolled back to `replacements`."""
    dropped = old.serials.difference(*(crl.serials for crl in replacements))
    if dropped and replacements:
        serials = _format_serials(dropped)
        is_by_number = any(_is_rollback(crl, old) for crl in replacements)
        successor = f"a CRL number above {old.number}" if is_by_number else "a later CRL"
        return (
            f"{old.source}: was rolled back, and no longer lists serial {serials}; restore it, or "
            "if the CA was restored or copied, revoke again at once (the dropped revocations apply "
            f"only until a restart or {successor})"
        )
    problem = "was rolled back" if replacements else "a CRL has disappeared"
    return f"{old.source}: {problem}; restore it (its revocations apply until a restart)"


def _unsuperseded_crls(
    previous: Sequence[Crl], loaded: Sequence[Crl]
) -> list[tuple[Crl, list[Crl]]]:
    """Return each previous CRL that is not superseded, and any that it was rolled back to."""
    by_issuer: dict[object, list[Crl]] = {}
    by_series: dict[object, list[Crl]] = {}
    for crl in (*loaded, *previous):
        by_issuer.setdefault(crl.name, []).append(crl)
        by_series.setdefault((crl.name, crl.key_id, crl.series), []).append(crl)
    current = set(loaded)

    def supersedes(new: Crl, old: Crl) -> bool:
        if new in current:
            # Restoring the right CRL ends a rollback, although the wrong one has a later date.
            is_restored = _is_rollback(old, new) and new.serials >= old.serials
            is_newer = is_restored or new.issue_order >= old.issue_order
        else:
            # An earlier CRL may supersede an even older one, so rollbacks do not pile up CRLs.
            is_newer = new.issue_order > old.issue_order
        return is_newer and _can_supersede(new, old) and not _is_rollback(new, old)

    still_in_use = []
    for old in previous:
        series = by_series[old.name, old.key_id, old.series]
        if not any(supersedes(crl, old) for crl in chain(series, by_issuer[old.name])):
            replacements = [crl for crl in series if crl in current and _can_supersede(crl, old)]
            still_in_use.append((old, replacements))
    return still_in_use


def _is_rollback(new: Crl, old: Crl) -> bool:
    """Whether `new` drops a serial of `old` without a higher CRL number (RFC 5280, section 5.2.3).

    Dates cannot show this: a CA that was restored from a backup signs with the current date.
    A CRL without a number has no higher one, so this also covers a CA that stops writing them.
    The numbers of a CA with a new key are independent of the old one's, even under the same name.
    """
    if old.number is None or new.series != old.series:
        return False
    if (new.number is not None and new.number > old.number) or new.serials >= old.serials:
        return False
    # The serials and number of a damaged or forged CRL prove nothing against a verified one.
    return new.signer is None or old.is_signed_by(new.signer)


def _can_supersede(new: Crl, old: Crl) -> bool:
    """Whether `new` is from the same CA as `old` and covers everything that `old` does."""
    if new.key_id != old.key_id and None not in (new.key_id, old.key_id):
        return False
    if new.series != old.series and (new.defect or not new.serials >= old.serials):
        return False
    return old.signer is None or new.is_signed_by(old.signer)


def _is_retired(crl: Crl, retired: frozenset[CaId], anchors: Sequence[x509.Certificate]) -> bool:
    """Whether the issuer of `crl` was removed from ca_path and no longer chains to an anchor."""
    if crl.signer is None or ca_id(crl.signer) not in retired:
        return False
    return not IssuerIndex(anchors).issuers_of(crl.signer)
