"""Applies the rule in ca_versions.py to a chain's expiry and renewal."""

import datetime
from collections.abc import Iterator, Sequence
from operator import attrgetter

from cryptography import x509

from plumtree_quic.security.pki.ca_versions import choose_path, last_version
from plumtree_quic.security.pki.identity import choose_chain, paths_of
from plumtree_quic.security.pki.revocation import Revocation

_not_after = attrgetter("not_valid_after_utc")


def first_to_expire(
    leaf: x509.Certificate,
    chain: Sequence[x509.Certificate],
    anchors: Sequence[x509.Certificate],
    revocation: Revocation,
    now: datetime.datetime,
) -> x509.Certificate:
    """Return the certificate whose expiry ends the chain. Raises CheckFailed if it has ended.

    A CA does not count if `chain` or `anchors` has an unrevoked renewal that takes over from it.
    """
    severity = revocation.severity_at(now)
    cert = min(choose_chain(leaf, chain, anchors, now, severity).path.to_anchor, key=_not_after)
    while cert != leaf:
        expired_at = cert.not_valid_after_utc + datetime.timedelta(seconds=1)
        successor = choose_path(paths_of(leaf, chain, anchors), expired_at, severity)
        if successor is None or successor.is_rejected:
            break
        cert = min(successor.path.to_anchor, key=_not_after)
    return cert


def cas_to_renew(
    path: Sequence[x509.Certificate],
    chain_der: Sequence[bytes],
    anchors: Sequence[x509.Certificate],
) -> Iterator[x509.Certificate]:
    """Yield the last known version of each CA in `path`, up to its first trust anchor."""
    known = (*anchors, *map(x509.load_der_x509_certificate, chain_der))
    for ca in path[1:]:
        yield last_version(ca, known)
        if ca in anchors:
            return
