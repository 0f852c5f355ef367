"""Validation of one certification path with OpenSSL (RFC 5280, section 6).

OpenSSL checks signatures, CA flags, path lengths, name constraints, policies and critical
extensions. identity.py adds checks of key and hash strength and of each CA's extended key usage.
ca_versions.py builds the paths and checks their dates.
"""

import functools

from cryptography import x509
from OpenSSL.crypto import (
    X509,
    Error,
    X509Store,
    X509StoreContext,
    X509StoreContextError,
    X509StoreFlags,
)

MAX_PATH_INTERMEDIATES = 3
# X509_V_FLAG_NO_CHECK_TIME, which pyOpenSSL does not name. OpenSSL needs one moment at which all
# certificates are valid, but a leaf can expire before the renewed version of its CA begins.
_NO_CHECK_TIME = 0x200000
# A trust anchor need not be a root. X509_STRICT is not set because it rejects CAs without keyUsage
# and certificates without authorityKeyIdentifier, both of which RFC 5280 lets a verifier accept.
_FLAGS = X509StoreFlags.PARTIAL_CHAIN | X509StoreFlags.POLICY_CHECK | _NO_CHECK_TIME
# A node validates its own chain every second, and a neighbor's both in the handshake and in the
# member record that follows. The cache need only cover the handshakes in progress.
MAX_CACHED_PATHS = 32


def openssl_problem(path: tuple[x509.Certificate, ...]) -> str:
    """Return why OpenSSL rejects `path` (leaf first, trust anchor last), or ""."""
    try:
        length = _validate(path)
    except X509StoreContextError as error:
        return str(error) or "rejected by OpenSSL"
    except (Error, ValueError, OverflowError) as error:
        # OpenSSL rejects some certificates that `cryptography` accepts.
        return f"OpenSSL cannot parse it: {error}"
    return "" if length == len(path) else "the path has a redundant certificate"


@functools.lru_cache(maxsize=MAX_CACHED_PATHS)
def _validate(path: tuple[x509.Certificate, ...]) -> int:
    """Return how many certificates OpenSSL validated. Failures raise, so they are never cached."""
    leaf, *intermediates, anchor = path
    store = X509Store()
    store.add_cert(_ca_to_openssl(anchor))
    store.set_flags(_FLAGS)
    untrusted = [_ca_to_openssl(cert) for cert in intermediates]
    context = X509StoreContext(store, X509.from_cryptography(leaf), untrusted)
    return len(context.get_verified_chain())


@functools.lru_cache(maxsize=64)
def _ca_to_openssl(ca: x509.Certificate) -> X509:
    """Parse a CA once for all of its leaves. OpenSSL still validates it on every path."""
    return X509.from_cryptography(ca)
