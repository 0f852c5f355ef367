"""Chooses among the paths of a leaf whose CAs have been renewed or cross-signed."""

import datetime
from collections.abc import Sequence
from contextlib import suppress
from operator import attrgetter

from cryptography import x509

from plumtree_quic.security.cert_path import combinations_by_subject
from plumtree_quic.security.identity import MAX_CHAIN_CERTIFICATES, CheckFailed, check_chain
from plumtree_quic.security.revocation import Revocation

_not_after = attrgetter("not_valid_after_utc")


def path_expiry(path: Sequence[x509.Certificate]) -> datetime.datetime:
    """Return the earliest expiry on a path."""
    return min(cert.not_valid_after_utc for cert in path)


def valid_paths(
    leaf: x509.Certificate,
    intermediates: Sequence[x509.Certificate],
    anchors: Sequence[x509.Certificate],
    when: datetime.datetime,
) -> list[tuple[x509.Certificate, ...]]:
    """Return the paths that a handshake finds for some of `intermediates`, longest-lived first.

    Only the intermediates vary. Leaving out an anchor would bypass a revoked CA in the CA file.
    """
    paths: dict[tuple[x509.Certificate, ...], None] = {}
    for chain in dict.fromkeys((tuple(intermediates), *combinations_by_subject(intermediates))):
        with suppress(CheckFailed):
            path = tuple(check_chain(leaf, chain, anchors, when))
            # The intermediates of two chains can form a path that is longer than either may be.
            if len(path[:-1]) <= MAX_CHAIN_CERTIFICATES:
                paths[path] = None
    return sorted(paths, key=path_expiry, reverse=True)


def best_path_first(
    leaf: x509.Certificate,
    chain: Sequence[x509.Certificate],
    anchors: Sequence[x509.Certificate],
    revocation: Revocation,
    now: datetime.datetime,
) -> list[x509.Certificate]:
    """Order a chain for sending. Of two versions of a CA, a handshake uses the first."""
    paths = valid_paths(leaf, chain, anchors, now)
    best = next((path for path in paths if not revocation.check(path, now).is_rejected), ())
    return sorted(chain, key=lambda cert: cert not in best)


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
    chain = best_path_first(leaf, chain, anchors, revocation, now)
    cert = min(check_chain(leaf, chain, anchors, now), key=_not_after)
    while cert != leaf:
        expired_at = cert.not_valid_after_utc + datetime.timedelta(seconds=1)
        paths = valid_paths(leaf, chain, anchors, expired_at)
        successors = [path for path in paths if not revocation.check(path, now).is_rejected]
        if not successors:
            break
        cert = min(successors[0], key=_not_after)
    return cert
