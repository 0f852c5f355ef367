"""Finds the CRLs whose expiry would leave certificates with an unknown revocation status.

Each CA and each issuing distribution point is tracked separately. These CRLs cause no warning:

- One that another outlasts without a gap.
- That of a CA that has expired or is no longer trusted, or of an intermediate that was never seen.
- One that can never show a certificate to be good, such as a delta CRL or one without `nextUpdate`.
"""

import datetime
from collections.abc import Iterable, Sequence
from itertools import pairwise

from cryptography import x509

from plumtree_quic.security.pki.credentials import Credentials
from plumtree_quic.security.pki.crl import Crl
from plumtree_quic.security.pki.identity import NOT_BEFORE_GRACE
from plumtree_quic.security.pki.issuers import CaId, IssuerIndex, ca_id


def crls_to_renew(credentials: Credentials, now: datetime.datetime) -> list[Crl]:
    """Return the last CRL of each trusted CA and scope, even if it is stale.

    A CRL that can never show a certificate to be good, such as a delta CRL, does not count.
    """
    crls = credentials.revocation.crls
    if not credentials.revocation.is_configured:
        return []
    versions = _trusted_cas(credentials, now)
    by_ca: dict[CaId, dict[object, list[Crl]]] = {}
    for crl in crls:
        if crl.signer is None or crl.next_update is None:
            continue
        signer = ca_id(crl.signer)
        if any(not crl.unusable_reason(ca) for ca in versions.get(signer, ())):
            scope = crl.series if crl.scope is not None else None
            by_ca.setdefault(signer, {}).setdefault(scope, []).append(crl)
    # A CRL without a scope covers all of its CA's certificates.
    last_crls = (
        _last_crl((*scopes.get(None, ()), *series), now)
        for scopes in by_ca.values()
        for series in scopes.values()
    )
    return list(dict.fromkeys(last_crls))


def is_needed_by(path: Sequence[x509.Certificate], crl: Crl) -> bool:
    """Whether `crl` covers a certificate in `path`."""
    return any(
        crl.matches_issuer(ca) and crl.is_signed_by(ca) and crl.covers(certificate)
        for certificate, ca in pairwise(path)
    )


def _last_crl(crls: Iterable[Crl], now: datetime.datetime) -> Crl:
    """Return the CRL that lasts longest. A postdated one counts only if it leaves no gap."""
    last, *newer = sorted(crls, key=lambda crl: crl.issue_order)
    for crl in newer:
        takes_over = crl.last_update - max(now, last.stale_at) <= NOT_BEFORE_GRACE
        if takes_over and crl.stale_at > last.stale_at:
            last = crl
    return last


def _trusted_cas(
    credentials: Credentials, now: datetime.datetime
) -> dict[CaId, list[x509.Certificate]]:
    """Return the versions of this node's CAs, and of the peers' CAs that still chain to them."""
    revocation = credentials.revocation
    anchors = (ca for ca in credentials.anchors if ca.not_valid_after_utc >= now)
    own_cas = (*anchors, *credentials.path[1:])
    # A CRL that was removed from the files stays in memory only for its revocations.
    signers = {crl.signer for crl in revocation.crls if crl not in revocation.retained}
    other_cas = [ca for ca in signers.difference(own_cas) if ca and ca.not_valid_after_utc >= now]
    index = IssuerIndex(own_cas, other_cas)
    versions: dict[CaId, list[x509.Certificate]] = {}
    for ca in (*own_cas, *filter(index.issuers_of, other_cas)):
        versions.setdefault(ca_id(ca), []).append(ca)
    return versions
