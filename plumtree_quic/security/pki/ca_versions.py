"""The rule for the versions of a CA. Every check of a certificate chain goes through this module.

Certificates with the same subject and key are versions of one CA, whether they come from the CA
file, a peer's chain or a store. `find_paths` links a leaf to the CA file through every combination
of versions, and `choose_path` decides which path counts. The order of their inputs never matters.

Validity
    A path must be valid up to its first certificate from the CA file, the trust anchor. Any valid
    version of each CA suffices. A version from outside the file needs a path of its own, so a CA
    cannot vouch for itself, and the constraints of the versions on the path apply.
Past signatures
    A version covers what was signed before it expires, once it has begun. It may begin after the
    signature, because a renewal vouches for the same key.
Revocation
    It applies to the whole path, including the CAs in the file above the anchor, and regardless of
    the signing time. Any valid, unrevoked version suffices, with one exception: while the CA file
    has a valid version, no version from elsewhere overrides its revocation. An unusable version
    never hides a revocation. If all versions have expired, the last one to expire counts.
    Any CA can cross-sign another, so a version from outside the file does not pass on the
    revocation of its issuer to the other versions. In a stored chain whose anchor was removed, no
    version is valid, so every revocation counts.
"""

import datetime
import functools
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from plumtree_quic import structs
from plumtree_quic.security.pki.cert_path import MAX_PATH_INTERMEDIATES
from plumtree_quic.security.pki.issuers import IssuerIndex, ca_id

Certificates = tuple[x509.Certificate, ...]
Validator = Callable[[Certificates], str]
"""Returns why a path (leaf first) is invalid regardless of its dates, or ""."""
Severity = Callable[[Certificates], int]
"""Returns 0 or False if revocation accepts a path. The higher, the more final the rejection."""


@structs.define(eq=False)
class CertPath:
    """Certificates that are linked by their signatures, from a leaf to the topmost trusted CA.

    Attributes:
        to_anchor: The part that must be valid. It ends at the first trust anchor.
        offered: The CAs that are not from the CA file.
        file_versions: The CA file's versions of those CAs.
    """

    certificates: Certificates
    to_anchor: Certificates
    offered: Certificates
    file_versions: Certificates
    _validate: Validator

    @functools.cached_property
    def problem(self) -> str:
        """Why the path to the anchor is invalid regardless of its dates, or ""."""
        if len(self.to_anchor[1:-1]) > MAX_PATH_INTERMEDIATES:
            return "certificate chain too long"  # It combines the intermediates of several chains.
        return self._validate(self.to_anchor)

    @functools.cached_property
    def is_valid_to_top(self) -> bool:
        """Whether the CAs above the anchor are valid too, apart from their dates."""
        return not self._validate(self.certificates)

    def date_problem(self, now: datetime.datetime, signed_at: datetime.datetime) -> str:
        """Return why the CAs up to the anchor do not cover a signature, or ""."""
        cas = self.to_anchor[1:]
        if not all(_has_begun(ca, max(now, signed_at)) for ca in cas):
            return "certificate is not yet valid"
        if any(_has_expired(ca, signed_at) for ca in cas):
            return "certificate has expired"
        return ""

    def rank(self, now: datetime.datetime) -> "_Rank":
        """Return a sort key. Valid paths rank highest, then expired ones, then future ones."""
        cas = self.certificates[1:]
        expiries = sorted(ca.not_valid_after_utc for ca in cas if _has_expired(ca, now))
        return _Rank(
            has_begun=all(_has_begun(ca, now) for ca in cas),
            expiries=(*expiries, now),
            follows_file=not any(_is_current(ca, now) for ca in self.file_versions),
        )


class _Rank(NamedTuple):
    """The standing of a path at one time.

    Attributes:
        has_begun: Whether all of its CAs have begun.
        expiries: When its expired CAs expired, earliest first, followed by the current time.
        follows_file: Whether it takes from the CA file each CA that has a valid version there.
    """

    has_begun: bool
    expiries: tuple[datetime.datetime, ...]
    follows_file: bool

    def overrides(self, other: "_Rank") -> bool:
        """Whether a path of this rank may be used although one of rank `other` is revoked."""
        if other.follows_file and not self.follows_file:
            return False
        is_current = self.has_begun and len(self.expiries) == 1
        return self >= other and (is_current or other.has_begun)


@structs.frozen
class Choice:
    """The result of `choose_path`.

    Attributes:
        path: The best valid path.
        decisive: The certificates whose revocation status counts: those of `path`, or of a revoked
            path that it does not override.
        is_rejected: Whether revocation rejects `decisive`.
    """

    path: CertPath
    decisive: Certificates
    is_rejected: bool


def find_paths(
    leaf: x509.Certificate,
    intermediates: Sequence[x509.Certificate],
    anchors: Sequence[x509.Certificate],
    validate: Validator,
) -> list[CertPath]:
    """Return every path from `leaf` to the CA file, valid or not, longest-lived first.

    Invalid paths are included because a CA's key can issue a leaf that is valid only under the
    CA's unrevoked version, for example by violating a name constraint of the revoked one.
    """
    index = IssuerIndex(anchors, intermediates)
    paths = []
    for certificates in _extend((leaf,), index):
        length = next(n for n, ca in enumerate(certificates[1:], 2) if ca in index.anchors)
        offered = tuple(ca for ca in certificates[1:] if ca not in index.anchors)
        file_versions = tuple(version for ca in offered for version in index.versions_in_file(ca))
        to_anchor = certificates[:length]
        paths.append(CertPath(certificates, to_anchor, offered, file_versions, validate))
    return sorted(paths, key=_lifetime_order, reverse=True)


def choose_path(
    paths: Sequence[CertPath],
    now: datetime.datetime,
    severity: Severity = lambda _path: 0,
    signed_at: datetime.datetime | None = None,
) -> Choice | None:
    """Return the path that counts for a signature, by default one made now, or None if none does.

    The caller checks the dates of the leaf.
    """
    covering = (path for path in paths if not path.date_problem(now, signed_at or now))
    valid = (path for path in _best_first(covering, now) if not path.problem)
    return _least_rejected(valid, paths, now, severity)


def complete_path(
    path: Sequence[x509.Certificate],
    anchors: Sequence[x509.Certificate],
    now: datetime.datetime,
    severity: Severity,
    validate: Validator,
) -> Certificates:
    """Extend `path` (leaf first) to the topmost trusted CA, through the versions that count."""
    start = tuple(path)
    completions = list(_extend(start, IssuerIndex(anchors))) if start else []
    if len(completions) <= 1:
        return completions[0] if completions else start
    paths = [CertPath(each, each, (), (), validate) for each in completions]
    paths.sort(key=_lifetime_order, reverse=True)
    choice = _least_rejected(_best_first(paths, now), paths, now, severity)
    assert choice is not None
    return choice.decisive


def retired_path(
    chain: Sequence[x509.Certificate], anchors: Sequence[x509.Certificate], severity: Severity
) -> Certificates:
    """Return the path that counts for a stored chain (leaf first) that is no longer trusted.

    Without their anchor, a forged version or issuer cannot be told from a genuine one. The worst
    path therefore counts, and it may end at any CA.
    """
    leaf, *cas = chain
    paths = _extend((leaf,), IssuerIndex((*anchors, *cas)))
    prefixes = (path[:length] for path in paths for length in range(len(path), 1, -1))
    return max(prefixes, key=severity, default=(leaf,))


def last_version(ca: x509.Certificate, cas: Iterable[x509.Certificate]) -> x509.Certificate:
    """Return the last of the versions in `cas` that take over from `ca` without a gap."""
    versions = [each for each in cas if ca_id(each) == ca_id(ca)]
    for version in sorted(versions, key=lambda each: each.not_valid_before_utc):
        gap = version.not_valid_before_utc - ca.not_valid_after_utc
        if gap.total_seconds() <= 1 and version.not_valid_after_utc > ca.not_valid_after_utc:
            ca = version
    return ca


def _best_first(paths: Iterable[CertPath], now: datetime.datetime) -> list[CertPath]:
    return sorted(paths, key=lambda path: path.rank(now), reverse=True)


def _least_rejected(
    candidates: Iterable[CertPath],
    paths: Sequence[CertPath],
    now: datetime.datetime,
    severity: Severity,
) -> Choice | None:
    severity = functools.cache(severity)
    ranks = {path: path.rank(now) for path in paths}
    choices = []
    for path in candidates:
        rivals = [other for other in paths if other is not path]
        if rivals and path.is_valid_to_top:
            rivals = [other for other in rivals if not ranks[path].overrides(ranks[other])]
        rivals = [other for other in rivals if not _inherits_rejection(other, path, severity)]
        decisive = max((each.certificates for each in (path, *rivals)), key=severity)
        if not severity(decisive):
            return Choice(path, decisive, is_rejected=False)
        choices.append(Choice(path, decisive, is_rejected=True))
    return min(choices, key=lambda choice: severity(choice.decisive), default=None)


def _inherits_rejection(rival: CertPath, path: CertPath, severity: Severity) -> bool:
    """Whether `rival` takes from a rejected issuer a certificate that `path` does without."""
    certificates = rival.certificates
    return any(
        severity(certificates[certificates.index(ca) + 1 :]) >= severity(certificates)
        for ca in rival.offered
        if ca not in path.certificates
    )


def _extend(path: Certificates, index: IssuerIndex) -> Iterator[Certificates]:
    """Yield each way to continue `path` until it ends at a CA with no issuer in the CA file."""
    top = path[-1]
    is_anchor = len(path) > 1 and top in index.anchors
    issuers = index.issuers_of(top)
    is_topmost = is_anchor
    if not (is_anchor and top in issuers):
        for ca in issuers:
            if _may_follow(path, ca, index):
                for longer in _extend((*path, ca), index):
                    is_topmost = False
                    yield longer
    if is_topmost:
        yield path


def _may_follow(path: Certificates, ca: x509.Certificate, index: IssuerIndex) -> bool:
    if ca in path:
        return False
    if ca in index.anchors and path[-1] in index.anchors:
        return True
    if ca_id(ca) in map(ca_id, path[1:]):
        return False  # A CA cannot issue its own version, not even through a subordinate.
    if ca in index.anchors:
        return True
    if index.anchors.isdisjoint(path[1:]):
        # Too long a path is invalid, but can still reveal that a CA on it is revoked.
        return len(path) <= 2 * MAX_PATH_INTERMEDIATES
    # Above an anchor, only the CAs in the file matter. A peer could simply omit any other.
    return bool(index.versions_in_file(ca))


def _lifetime_order(path: CertPath) -> tuple[object, ...]:
    """Return a sort key that rises with the lifetime. The encoding breaks ties."""
    cas = path.certificates[1:]
    expiries = sorted(ca.not_valid_after_utc for ca in path.to_anchor[1:])
    return expiries[0], -len(cas), expiries, [ca.public_bytes(Encoding.DER) for ca in cas]


def _has_begun(ca: x509.Certificate, when: datetime.datetime) -> bool:
    return ca.not_valid_before_utc <= when


def _has_expired(ca: x509.Certificate, when: datetime.datetime) -> bool:
    # The last second is included (RFC 5280, section 4.1.2.5).
    return ca.not_valid_after_utc < when.replace(microsecond=0)


def _is_current(ca: x509.Certificate, when: datetime.datetime) -> bool:
    return _has_begun(ca, when) and not _has_expired(ca, when)
