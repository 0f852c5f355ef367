"""Certification path building and validation with OpenSSL (RFC 5280, section 6).

OpenSSL checks signatures, dates, CA flags, path lengths, name constraints, policies and critical
extensions. identity.py adds checks of key and hash strength and of each CA's extended key usage.
"""

import datetime
import functools
import itertools
from collections.abc import Iterator, Sequence

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from OpenSSL.crypto import (
    FILETYPE_ASN1,
    X509,
    Error,
    X509Store,
    X509StoreContext,
    X509StoreContextError,
    X509StoreFlags,
    dump_certificate,
)

# A trust anchor need not be a root. X509_STRICT is not set because it rejects CAs without keyUsage
# and certificates without authorityKeyIdentifier, both of which RFC 5280 lets a verifier accept.
_FLAGS = X509StoreFlags.PARTIAL_CHAIN | X509StoreFlags.POLICY_CHECK
# Limits the work per chain: an unauthenticated peer chooses the names in its chain, and thus the
# number of candidate paths.
MAX_ATTEMPTS = 16
# A node validates its own chain every second, and a neighbor's both in the handshake and in the
# member record that follows. The cache need only cover the handshakes in progress.
MAX_CACHED_PATHS = 32
_SECOND = datetime.timedelta(seconds=1)


class NoPath(Exception):
    """No valid certification path exists. The message is OpenSSL's reason."""


def find_paths(
    leaf: x509.Certificate,
    chain: Sequence[x509.Certificate],
    anchors: Sequence[x509.Certificate],
    when: datetime.datetime,
) -> Iterator[list[x509.Certificate]]:
    """Yield the paths from `leaf` to a trust anchor that are valid at `when`, usually just one.

    OpenSSL tries only one certificate per subject name. If several share a name, as they do after a
    CA renewal, the alternatives are tried in turn.

    Raises:
        NoPath: No path is valid. The message comes from the first attempt.
    """
    issuer_names = {cert.issuer for cert in (leaf, *chain)}
    candidates = [cert for cert in anchors if cert.subject in issuer_names]
    # Comparing names first rejects most chains from other CAs at a tenth of validation's cost.
    reason = "" if candidates else "not issued by a trusted CA"
    found = False
    for certs, trusted in itertools.islice(_candidate_sets(chain, candidates), MAX_ATTEMPTS):
        try:
            since = _last_validity_change((leaf, *certs, *trusted), when)
            path = list(_validate(leaf, tuple(certs), tuple(trusted), since))
        except X509StoreContextError as error:
            reason = reason or str(error)
        except (Error, ValueError, OverflowError) as error:
            # OpenSSL rejects some certificates and dates that `cryptography` accepts.
            reason = reason or f"OpenSSL cannot parse it: {error}"
        else:
            found = True
            yield path
    if not found:
        raise NoPath(reason)


def _candidate_sets(
    chain: Sequence[x509.Certificate], anchors: Sequence[x509.Certificate]
) -> Iterator[tuple[Sequence[x509.Certificate], Sequence[x509.Certificate]]]:
    """Yield (intermediates, anchors) to try: everything at once, then one certificate per name."""
    if not anchors:
        return
    yield chain, anchors
    combinations = combinations_by_subject(chain)
    if len(anchors) > 1 or len(combinations) > 1:
        for combination, anchor in itertools.product(combinations, anchors):
            yield combination, [anchor]


def combinations_by_subject(
    certificates: Sequence[x509.Certificate],
) -> list[tuple[x509.Certificate, ...]]:
    """Return each way to choose one of `certificates` per subject name."""
    by_name: dict[x509.Name, list[x509.Certificate]] = {}
    for cert in certificates:
        by_name.setdefault(cert.subject, []).append(cert)
    return list(itertools.product(*by_name.values()))


def _last_validity_change(
    certificates: Sequence[x509.Certificate], when: datetime.datetime
) -> datetime.datetime:
    """Return the last time, up to `when`, at which one of `certificates` became valid or expired.

    Validation has the same result at both times, which makes the earlier one a cache key.
    """
    changes = []
    for cert in certificates:
        not_after = cert.not_valid_after_utc
        changes += [cert.not_valid_before_utc, not_after]
        # OpenSSL versions disagree on whether a certificate is still valid in its last second.
        if when - not_after >= _SECOND:
            changes.append(not_after + _SECOND)
    return max((change for change in changes if change <= when), default=when)


@functools.lru_cache(maxsize=MAX_CACHED_PATHS)
def _validate(
    leaf: x509.Certificate,
    chain: tuple[x509.Certificate, ...],
    anchors: tuple[x509.Certificate, ...],
    when: datetime.datetime,
) -> tuple[x509.Certificate, ...]:
    """Return the validated path. Failures raise, so they are never cached."""
    store = X509Store()
    for cert in anchors:
        store.add_cert(_anchor_to_openssl(cert))
    store.set_time(when)
    store.set_flags(_FLAGS)
    context = X509StoreContext(
        store, X509.from_cryptography(leaf), [X509.from_cryptography(cert) for cert in chain]
    )
    # Return the caller's objects, which have already cached their parsed fields.
    by_der = {cert.public_bytes(Encoding.DER): cert for cert in (*anchors, *chain, leaf)}
    return tuple(
        by_der.get(dump_certificate(FILETYPE_ASN1, cert)) or cert.to_cryptography()
        for cert in context.get_verified_chain()
    )


@functools.lru_cache(maxsize=64)
def _anchor_to_openssl(anchor: x509.Certificate) -> X509:
    return X509.from_cryptography(anchor)
