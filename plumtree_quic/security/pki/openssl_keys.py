"""Loads PEM and DER private keys with OpenSSL, without ever prompting for a password.

The parser in `cryptography` is stricter than the programs that write keys. For example, it rejects
the zero byte that GnuTLS puts in front of about half of its EC keys.
"""

from typing import Any, cast

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from OpenSSL import crypto

MAX_PASSWORD_BYTES = 1_024
"""The size of OpenSSL's password buffer (PEM_BUFSIZE)."""


class DecryptionError(ValueError):
    """The password is wrong, or the encrypted key is damaged. OpenSSL cannot tell which."""


def load_key(der: bytes) -> PrivateKeyTypes:
    """Load an unencrypted key in PKCS#8, PKCS#1 or SEC 1 format.

    Raises:
        ValueError: The key is damaged.
        UnsupportedAlgorithm: Its type is unknown.
    """
    try:
        # Unlike OpenSSL's PEM reader, its DER reader never asks for a password.
        return cast(
            PrivateKeyTypes, crypto.load_privatekey(crypto.FILETYPE_ASN1, der).to_cryptography_key()
        )
    except crypto.Error as error:
        reasons = _reasons(error)
    if "unsupported private key algorithm" in reasons:
        raise UnsupportedAlgorithm(reasons)
    raise ValueError(reasons)


def load_encrypted_key(pem: bytes, password: bytes) -> PrivateKeyTypes:
    """Load an encrypted key. Raises DecryptionError, or as `load_key` does."""
    try:
        if b"\0" not in password:
            return load_key(_decrypt(pem, password))
        # Only a callback can supply a password that is not a C string.
        key = crypto.load_privatekey(crypto.FILETYPE_PEM, pem, password)
        return cast(PrivateKeyTypes, key.to_cryptography_key())
    except crypto.Error as error:
        raise DecryptionError(_reasons(error)) from None


def _decrypt(pem: bytes, password: bytes) -> bytes:
    """Return the DER of an encrypted key. Raises crypto.Error.

    pyOpenSSL supplies passwords through a callback, which needs memory that is both writable and
    executable. SELinux and systemd's MemoryDenyWriteExecute forbid that, so pass a C string.
    """
    # This module is undocumented, so a change to it must affect only encrypted keys.
    from cryptography.hazmat.bindings.openssl.binding import Binding

    ffi: Any = Binding.ffi
    lib: Any = Binding.lib
    pem_buffer = ffi.from_buffer(pem)
    source = ffi.gc(lib.BIO_new_mem_buf(pem_buffer, len(pem)), lib.BIO_free)
    output = ffi.gc(lib.BIO_new(lib.BIO_s_mem()), lib.BIO_free)
    key = lib.PEM_read_bio_PrivateKey(source, ffi.NULL, ffi.NULL, ffi.new("char[]", password))
    is_decrypted = key != ffi.NULL and lib.i2d_PrivateKey_bio(output, key) == 1
    lib.EVP_PKEY_free(key)
    # Empty the thread's error queue even after success, or a later call would report its entries.
    reasons = [lib.ERR_reason_error_string(code) for code in iter(lib.ERR_get_error, 0)]
    if not is_decrypted:
        raise crypto.Error([("", "", ffi.string(text).decode()) for text in reasons if text])
    data = ffi.new("char **")
    size = lib.BIO_get_mem_data(output, data)
    return bytes(ffi.buffer(data[0], size))


def _reasons(error: crypto.Error) -> str:
    """Return OpenSSL's reasons. They are fixed strings, so they reveal nothing of the key."""
    reasons = dict.fromkeys(reason for _library, _function, reason in error.args[0] if reason)
    # The decoders say "unsupported" whenever none of them succeeds.
    reasons.pop("unsupported", None)
    # The first ones are the most specific.
    return ", ".join(list(reasons)[:2]) or "unknown format"
