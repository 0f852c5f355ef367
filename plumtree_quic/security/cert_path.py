"""Finds the path from a certificate to a trusted CA, with OpenSSL's verifier (RFC 5280, section 6).

OpenSSL checks signatures, dates, CA flags, path lengths, name constraints, policies and critical
extensions. identity.py checks the strength of keys and hashes, and the purpose of CAs.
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

# A trusted CA need not be a root. X509_STRICT is not set, because it rejects CAs without keyUsage
# and certificates without authorityKeyIdentifier, which RFC 5280 allows a verifier to accept.
_FLAGS = X509StoreFlags.PARTIAL_CHAIN | X509StoreFlags.POLICY_CHECK
# A stranger chooses the names in its certificates, and so the number of possible attempts.
ATTEMPTS_MAX = 16


class NoPath(Exception):
    """There is no path. The text is OpenSSL's reason."""


def find_paths(
    leaf: x509.Certificate,
    sent: Sequence[x509.Certificate],
    anchors: Sequence[x509.Certificate],
    when: datetime.datetime,
) -> Iterator[list[x509.Certificate]]:
    """Yield the paths that are valid at `when`, leaf first, trusted CA last. Usually there is one.

    OpenSSL follows one certificate of each name. If several have the same name, as after the
    renewal of a CA, the others are tried after it.

    Raises:
        NoPath: there is none; with the reason of the first attempt.
    """
    issuers = {each.issuer for each in (leaf, *sent)}
    ends = [each for each in anchors if each.subject in issuers]
    # Most strangers end here: comparing names takes a tenth of an attempt.
    reason = "" if ends else "no trusted CA has issued it"
    found = False
    for some_sent, some_anchors in itertools.islice(_choices(sent, ends), ATTEMPTS_MAX):
        try:
            path = _verify(leaf, some_sent, some_anchors, when)
        except X509StoreContextError as error:
            reason = reason or str(error)
        except (Error, ValueError, OverflowError) as error:
            # OpenSSL cannot read each certificate and each year that cryptography reads.
            reason = reason or f"OpenSSL cannot read it: {error}"
        else:
            found = True
            yield path
    if not found:
        raise NoPath(reason)


def _choices(
    sent: Sequence[x509.Certificate], anchors: Sequence[x509.Certificate]
) -> Iterator[tuple[Sequence[x509.Certificate], Sequence[x509.Certificate]]]:
    if not anchors:
        return
    yield sent, anchors
    ways = _one_of_each_name(sent)
    if len(anchors) > 1 or len(ways) > 1:
        for way, anchor in itertools.product(ways, anchors):
            yield way, [anchor]


def _one_of_each_name(
    certificates: Sequence[x509.Certificate],
) -> list[tuple[x509.Certificate, ...]]:
    by_name: dict[x509.Name, list[x509.Certificate]] = {}
    for each in certificates:
        by_name.setdefault(each.subject, []).append(each)
    return list(itertools.product(*by_name.values()))


def _verify(
    leaf: x509.Certificate,
    sent: Sequence[x509.Certificate],
    anchors: Sequence[x509.Certificate],
    when: datetime.datetime,
) -> list[x509.Certificate]:
    store = X509Store()
    for each in anchors:
        store.add_cert(_converted_anchor(each))
    store.set_time(when)
    store.set_flags(_FLAGS)
    context = X509StoreContext(
        store, X509.from_cryptography(leaf), [X509.from_cryptography(each) for each in sent]
    )
    # Return the same objects, so that their parsed parts can be used again.
    known = {each.public_bytes(Encoding.DER): each for each in (*anchors, *sent, leaf)}
    return [
        known.get(dump_certificate(FILETYPE_ASN1, each)) or each.to_cryptography()
        for each in context.get_verified_chain()
    ]


@functools.lru_cache(maxsize=64)
def _converted_anchor(anchor: x509.Certificate) -> X509:
    return X509.from_cryptography(anchor)
