"""Parsing of certificate, private key and CRL files in common formats.

Supports PEM, DER, PKCS#7 and PKCS#12. PEM may have a UTF-8 byte order mark, any line endings, and
joined or indented lines. Validation happens elsewhere.
"""

import base64
import binascii
import codecs
import contextlib
import re
from collections.abc import Callable, Sequence
from typing import cast

import attrs
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from cryptography.hazmat.primitives.serialization import pkcs12
from cryptography.utils import CryptographyDeprecationWarning
lazy from cryptography.hazmat.primitives.serialization import pkcs7  # it loads `email`

from plumtree_quic import structs
from plumtree_quic.errors import CredentialsError, escape
from plumtree_quic.security.pki.openssl_keys import (
    MAX_PASSWORD_BYTES,
    DecryptionError,
    load_encrypted_key,
    load_key,
)
from plumtree_quic.security.pki.warning_filters import filtered_warnings

# The exceptions that `cryptography` raises for malformed input. Not all derive from ValueError.
_PARSE_ERRORS = (
    ValueError,
    TypeError,
    UnsupportedAlgorithm,
    x509.InvalidVersion,
    x509.DuplicateExtension,
    x509.UnsupportedGeneralNameType,
    CryptographyDeprecationWarning,
)
_BEGIN = b"-----BEGIN "
_END = b"-----END "
_DASHES = b"-----"
# A file of only base64, and longer than a checksum. Even the smallest CRL is longer still.
_ONLY_BASE64 = re.compile(rb"\W*+[A-Za-z0-9+/]{150,}+\W*+")
# `cfssl gencrl` writes DER in base64, without BEGIN and END lines.
_CFSSL_CRL = re.compile(rb"MI[A-Za-z0-9+/]{150,}+=*\s*")
_ESCAPED_NEWLINE = re.compile(rb"-----BEGIN [A-Z0-9 ]{1,40}-----\\[rn]")
# The headers of a key with traditional PEM encryption (RFC 1421).
_ENCRYPTION_HEADERS = re.compile(rb"\s*Proc-Type: *4,ENCRYPTED\s+DEK-Info: *(\S+)")
# The OpenSSH parser quotes unknown fields as bytes. In a damaged file, they can overlap the key.
_QUOTED_BYTES = re.compile(r":? *\b(?:bytearray\()?b['\"].*", re.DOTALL)
_SEQUENCE_TAG = b"\x30"  # every DER structure read here starts with this tag
_CERTIFICATE_LABELS = ("CERTIFICATE", "X509 CERTIFICATE", "TRUSTED CERTIFICATE", "PKCS7", "PKCS12")
_CRL_LABEL = "X509 CRL"
_ENCRYPTED_KEY_LABEL = "ENCRYPTED PRIVATE KEY"
_OPENSSH_LABEL = "OPENSSH PRIVATE KEY"
_CRL_FILE_NAME = re.compile(r"\.(crl|pem|der|r\d+)$", re.IGNORECASE)

# File types that are commonly passed by mistake: PEM label suffix -> (description, hint).
_WRONG_FILE_HINTS = {
    "CERTIFICATE REQUEST": (
        "a certificate signing request",
        "have your CA sign it, and use the certificate that it returns",
    ),
    "PRIVATE KEY": ("a private key", "cert and key swapped?"),
    "PUBLIC KEY": ("a public key", "use the matching private key and certificate"),
    "CERTIFICATE": ("a certificate", "cert and key swapped?"),
    "PKCS7": ("certificates (PKCS#7)", "cert and key swapped?"),
    "CRL": ("a CRL", "pass it as crl_path"),
    "JAVA KEYSTORE": (
        "a Java keystore",
        "convert it to PKCS#12: keytool -importkeystore -srckeystore OLD -destkeystore NEW.p12 "
        "-deststoretype PKCS12",
    ),
    "SECRET": (
        "a Kubernetes Secret",
        "save one of its values: kubectl get secret NAME -o jsonpath='{.data.tls\\.crt}' | "
        "base64 -d",
    ),
    "HTML": ("a web page", "was it downloaded from the right URL?"),
    "JSON": ("JSON", "save it as PEM (a SPIFFE bundle: spire-server bundle show -format pem)"),
}


@structs.frozen
class _Block:
    """A PEM block, or an entire non-PEM file.

    Attributes:
        label: The PEM label, the equivalent label for a non-PEM file, or "" if unknown.
        content: The DER bytes.
        cipher: The DEK-Info header of a key with traditional PEM encryption.
        error: Why `content` is empty.
    """

    label: str
    content: bytes = attrs.field(repr=False)
    line: int = 1
    error: str = ""
    cipher: bytes = b""

    def to_pem(self, label: str) -> bytes:
        """Return the block as regular PEM, whatever its layout in the file."""
        headers = b"Proc-Type: 4,ENCRYPTED\nDEK-Info: %s\n\n" % self.cipher if self.cipher else b""
        text = base64.b64encode(self.content)
        # After headers, OpenSSL accepts only lines of 64 characters.
        body = b"".join(text[start : start + 64] + b"\n" for start in range(0, len(text), 64))
        marker = label.encode() + _DASHES + b"\n"
        return b"".join((_BEGIN, marker, headers, body, _END, marker))


_TRUNCATED_ERROR = "it has no END line"


@structs.frozen
class ParsedCertificates:
    """The certificates in a file, with an error message for each one that cannot be parsed."""

    certificates: tuple[x509.Certificate, ...]
    errors: tuple[str, ...] = ()


def read_certificates(
    content: bytes, name: str, password: str | bytes | None = None
) -> ParsedCertificates:
    """Return all certificates in a file. `name` identifies the file in error messages.

    Raises:
        CredentialsError: No certificate can be parsed, or the file is truncated.
    """
    blocks = _split_blocks(content, name, "certificate")
    certificates: list[x509.Certificate] = []
    errors: list[str] = []
    certificate_number = 0
    for block in blocks:
        if block.label not in _CERTIFICATE_LABELS:
            continue
        certificate_number += 1
        location = f"certificate {certificate_number} (line {block.line})"
        if block.error == _TRUNCATED_ERROR and block is blocks[-1]:
            raise CredentialsError(f"{name} is truncated in {location}; copy it again")
        try:
            parsed = _parse_block(block, name, _encode_password(password))
        except CredentialsError:  # wrong password
            raise
        except _PARSE_ERRORS as error:
            errors.append(f"{location} is damaged: {parser_reason(error)}")
        else:
            certificates += [cert for cert in parsed if cert not in certificates]
    if certificates:
        return ParsedCertificates(tuple(certificates), tuple(errors))
    if errors:
        raise CredentialsError(f"{name}: {errors[0]}; copy the file again, or issue a new one")
    raise CredentialsError(f"{name} contains {_describe_mismatch(blocks, 'certificate')}")


def is_pkcs12(content: bytes) -> bool:
    """Whether this is a PKCS#12 file. Such files usually need a password, even without a key."""
    return _BEGIN not in content and _detect_label(content) == "PKCS12"


def read_private_key(
    content: bytes,
    name: str,
    password: str | bytes | None = None,
    *,
    password_is_shared: bool = False,
) -> PrivateKeyTypes:
    """Return the first private key in a file. `name` identifies the file in error messages.

    An unencrypted key with a password is an error, unless `password_is_shared` says that the
    password may be meant for another file.

    Raises:
        CredentialsError: There is no key, the key is damaged, or the password is wrong.
    """
    blocks = _split_blocks(content, name, "private key")
    password_bytes = _encode_password(password)
    if blocks[0].label == "PKCS12":
        key = _load_pkcs12(blocks[0].content, name, password_bytes).key
        if key is None:
            raise CredentialsError(f"{name} contains certificates (PKCS#12) but no private key")
        return key
    block = next((item for item in blocks if item.label.endswith("PRIVATE KEY")), None)
    if block is None:
        raise CredentialsError(f"{name} contains {_describe_mismatch(blocks, 'private key')}")
    if block.error == _TRUNCATED_ERROR:
        raise CredentialsError(f"{name} is truncated in its private key; copy it again")
    is_encrypted = (
        bool(block.cipher)
        or block.label.startswith("ENCRYPTED")
        or _is_encrypted_key(block.content)
    )
    if is_encrypted and not password_bytes:
        raise CredentialsError(f"{name} is encrypted; set key_password or PLUMTREE_KEY_PASSWORD")
    is_password_unused = bool(password_bytes) and not is_encrypted and block.label != _OPENSSH_LABEL
    if is_password_unused:
        password_bytes = None
    if password_bytes and len(password_bytes) > MAX_PASSWORD_BYTES:
        raise CredentialsError(
            f"key_password is longer than {MAX_PASSWORD_BYTES:,} bytes; encrypt {name} with a "
            "shorter one"
        )
    try:
        parsed = _parse_key(block, password_bytes)
    except (UnsupportedAlgorithm, NotImplementedError) as error:
        message = (
            f"{name}: unsupported key type ({parser_reason(error)}); use P-256, P-384, P-521, "
            "Ed25519 or RSA"
        )
    except DecryptionError as error:
        message = f"{name} cannot be decrypted: {_wrong_password_message(password_bytes, error)}"
    except (ValueError, TypeError) as error:
        message = (
            f"{name} has a damaged private key ({parser_reason(error)}); copy it again, or issue "
            "a new certificate"
        )
    else:
        if not is_password_unused or password_is_shared:
            return parsed
        message = f"{name} is not encrypted; omit key_password"
    # Raise outside the handlers: a chained error could quote the key.
    raise CredentialsError(message)


def _parse_key(block: _Block, password: bytes | None) -> PrivateKeyTypes:
    if block.error:
        raise ValueError(block.error)
    if block.label == _OPENSSH_LABEL:
        # cryptography 51 adds a type that only SSH has. The callers check the type.
        key = serialization.load_ssh_private_key(block.to_pem(block.label), password)
        return cast(PrivateKeyTypes, key)
    if password is None:
        return load_key(block.content)
    label = block.label if block.cipher else _ENCRYPTED_KEY_LABEL
    return load_encrypted_key(block.to_pem(label), password)


def parser_reason(error: Exception) -> str:
    """Return a parser's error for use in a message: short, escaped and without quoted input."""
    # In our messages, a semicolon separates the problem from the fix.
    reason = _QUOTED_BYTES.sub("", str(error)).replace("; ", ", ").rstrip(".")
    return escape(reason, ascii_only=True)[:120]


def extract_crls(content: bytes, name: str) -> list[bytes]:
    """Return the DER of every CRL in a file. Damaged CRLs are included, for the caller to report.

    Other files, such as a README or a PEM certificate, give an empty list. Unknown binary content
    counts as a damaged CRL, and so does non-PEM text in a file with a suffix such as ``.crl``.

    Raises:
        CredentialsError: The file is in another encoding, such as UTF-16.
    """
    with contextlib.suppress(binascii.Error):
        if _CFSSL_CRL.fullmatch(content):
            return [base64.b64decode(content)]
    content = _plain_content(content, name)
    blocks = _pem_blocks(content)
    ders = [block.content for block in blocks if block.label == _CRL_LABEL]
    # A block that has lost all or part of its BEGIN line is a damaged CRL too.
    ders += [b""] * (content.count(_END + _CRL_LABEL.encode()) - len(ders))
    earlier_lines, _, last_line = content.rpartition(b"\n")
    is_cut_off = bool(last_line) and (_BEGIN + _CRL_LABEL.encode() + _DASHES).startswith(last_line)
    if is_cut_off and (blocks or not earlier_lines):
        ders.append(b"")
    if blocks or ders:
        return ders
    return [content] if _CRL_FILE_NAME.search(name) or not _is_text(content) else []


# --- text and PEM blocks --------------------------------------------------------------------------


def _encode_password(password: str | bytes | None) -> bytes | None:
    if not isinstance(password, str):
        return password or None
    with contextlib.suppress(UnicodeEncodeError):  # UnicodeEncodeError would reveal the password
        return password.encode() or None
    raise CredentialsError("key_password is not valid UTF-8; save the env file as UTF-8")


def _is_text(content: bytes) -> bool:
    try:
        return content.decode().replace("\n", "").replace("\r", "").replace("\t", "").isprintable()
    except UnicodeDecodeError:
        return False


def _plain_content(content: bytes, name: str) -> bytes:
    """Return `content` without a UTF-8 byte order mark. Reject any other encoding.

    Text outside PEM blocks is ignored, so an encoded CA or CRL would otherwise go unnoticed.
    """
    without_nuls = content.replace(b"\0", b"")  # UTF-16 pads ASCII with NULs
    if (
        without_nuls.count(_BEGIN) > content.count(_BEGIN)
        or _ONLY_BASE64.fullmatch(b"".join(without_nuls.split()))
        or _ESCAPED_NEWLINE.search(content)
    ):
        raise CredentialsError(
            f"{name} is not plain PEM or DER; save it without UTF-16, an extra layer of base64 "
            "or escaped newlines"
        )
    return content.removeprefix(codecs.BOM_UTF8)


def _split_blocks(content: bytes, name: str, content_type: str) -> list[_Block]:
    """Return a file's PEM blocks, or a single block if it is not PEM. Rejects an empty file."""
    content = _plain_content(content, name)
    if not content.strip():
        raise CredentialsError(f"{name} is empty; it must contain a PEM {content_type}")
    if _BEGIN in content:
        return _pem_blocks(content)
    label = _detect_label(content)
    if not label and content.startswith(_SEQUENCE_TAG) and not _is_text(content):
        label = content_type.upper()  # damaged DER, so let the parser say what is wrong
    return [_Block(label, content)]


def _pem_blocks(content: bytes) -> list[_Block]:
    preamble, *parts = content.split(_BEGIN)
    line = 1 + preamble.count(b"\n")
    blocks = []
    for part in parts:
        blocks.append(_pem_block(part, line))
        line += part.count(b"\n")
    return blocks


def _pem_block(part: bytes, line: int) -> _Block:
    label, _, rest = part.partition(_DASHES)
    label_text = label[:40].decode("ascii", "replace")
    end = _END + label + _DASHES
    body, end_marker, _ = rest.partition(end)
    if not end_marker:
        return _Block(label_text, b"", line, _TRUNCATED_ERROR)
    cipher = b""
    if label.endswith(b"PRIVATE KEY") and (headers := _ENCRYPTION_HEADERS.match(body)):
        cipher = headers[1]
        body = body[headers.end() :]
    try:
        # Strip all whitespace, because some tools join or indent lines.
        content = base64.b64decode(b"".join(body.split()), validate=True)
    except binascii.Error as error:
        return _Block(label_text, b"", line, f"not base64: {error}", cipher)
    return _Block(label_text, content, line, cipher=cipher)


def _describe_mismatch(blocks: Sequence[_Block], content_type: str) -> str:
    """Describe what a file contains instead of `content_type`, with a hint."""
    for block in blocks:
        for label, (kind, hint) in _WRONG_FILE_HINTS.items():
            if block.label.endswith(label):
                return f"{kind} but no {content_type}; {hint}"
    return f"no {content_type} in PEM or DER format; is it the right file?"


# --- DER ------------------------------------------------------------------------------------------

_PKCS7_SIGNED_DATA_OID = bytes.fromhex("06092a864886f70d010702")
_REJECTED_USES_TAG = 0xA0  # the list of rejected uses in OpenSSL's trust settings
_PKCS12_VERSION = b"\x02\x01\x03\x30"
# PKCS#8, PKCS#1 and SEC 1 keys all start with a version number of 0 or 1.
_KEY_VERSIONS = (b"\x02\x01\x00", b"\x02\x01\x01")
# The OID prefixes of the password-based encryption schemes in PKCS#5 and PKCS#12.
_ENCRYPTION_OIDS = (bytes.fromhex("06092a864886f70d0105"), bytes.fromhex("060a2a864886f70d010c01"))
_KUBERNETES_SECRET = re.compile(rb"\bkind\"?: *\"?Secret\b")
_JAVA_KEYSTORE_MAGIC = (b"\xfe\xed\xfe\xed", b"\xce\xce\xce\xce")
_DER_PARSERS: tuple[tuple[str, Callable[[bytes], object]], ...] = (
    ("CERTIFICATE", x509.load_der_x509_certificate),
    ("CERTIFICATE REQUEST", x509.load_der_x509_csr),
    (_CRL_LABEL, x509.load_der_x509_crl),
    ("PUBLIC KEY", serialization.load_der_public_key),
)


def _detect_label(content: bytes) -> str:
    """Detect the type of a non-PEM file, and return the equivalent PEM label."""
    if not content.startswith(_SEQUENCE_TAG):
        if content.startswith(_JAVA_KEYSTORE_MAGIC):
            return "JAVA KEYSTORE"
        if _KUBERNETES_SECRET.search(content):
            return "SECRET"
        return {b"<": "HTML", b"{": "JSON"}.get(content.lstrip()[:1], "")
    prefix = _value_prefix(content)
    if prefix.startswith(_PKCS12_VERSION):
        return "PKCS12"
    if prefix.startswith(_PKCS7_SIGNED_DATA_OID):
        return "PKCS7"
    if prefix.startswith(_KEY_VERSIONS):
        return "PRIVATE KEY"
    if _is_encrypted_key(content):
        return _ENCRYPTED_KEY_LABEL
    for label, parse in _DER_PARSERS:
        with contextlib.suppress(*_PARSE_ERRORS), filtered_warnings("ignore"):
            parse(content)
            return label
    return ""


def _is_encrypted_key(der: bytes) -> bool:
    """Whether this is an EncryptedPrivateKeyInfo (RFC 5958), which starts with its scheme."""
    return _value_prefix(_value_prefix(der)).startswith(_ENCRYPTION_OIDS)


def _parse_block(block: _Block, name: str, password: bytes | None) -> Sequence[x509.Certificate]:
    """Parse a block. Raises one of _PARSE_ERRORS, or CredentialsError for a wrong password."""
    if block.error:
        raise ValueError(block.error)
    if block.label == "PKCS12":
        store = _load_pkcs12(block.content, name, password)
        entries = [store.cert, *store.additional_certs]
        ders = [to_der(item.certificate) for item in entries if item is not None]
    elif block.label == "PKCS7" or _value_prefix(block.content).startswith(_PKCS7_SIGNED_DATA_OID):
        with filtered_warnings("ignore"):  # Windows writes the certificates unsorted
            ders = [to_der(item) for item in pkcs7.load_der_pkcs7_certificates(block.content)]
    elif block.label.startswith("TRUSTED"):
        ders = [_strip_trust_settings(block.content)]
    else:
        ders = [block.content]
    return [_parse_certificate(item) for item in ders]


def to_der(certificate: x509.Certificate) -> bytes:
    """Return the DER encoding of a certificate."""
    return certificate.public_bytes(serialization.Encoding.DER)


def _parse_certificate(der: bytes) -> x509.Certificate:
    with filtered_warnings("error", CryptographyDeprecationWarning):
        # Peers reject certificates that only cause a warning here, as with a serial number below 1.
        cert = x509.load_der_x509_certificate(der)
        # These fields are parsed lazily, so force any errors now.
        _ = (cert.extensions, cert.subject, cert.issuer, cert.signature_hash_algorithm)
        _ = (cert.not_valid_before_utc, cert.not_valid_after_utc)
    return cert


def _wrong_password_message(password: bytes | None, error: Exception) -> str:
    """Return an error message for a wrong password, without revealing the password."""
    problem = f"key_password is wrong, or the file is damaged ({parser_reason(error)})"
    text = password or b""
    if len(text) > 2 and text[0] == text[-1] and text[:1] in (b'"', b"'"):
        return f"{problem}; remove the quotes, which Docker keeps in env file values"
    if text != text.strip():
        return f"{problem}; the password has leading or trailing whitespace (echo adds a newline)"
    return problem


def _load_pkcs12(der: bytes, name: str, password: bytes | None) -> pkcs12.PKCS12KeyAndCertificates:
    try:
        return pkcs12.load_pkcs12(der, password)
    except _PARSE_ERRORS as error:
        raise CredentialsError(
            f"{name} (PKCS#12) cannot be decrypted: {_wrong_password_message(password, error)}"
            if password
            else f"{name} is password-protected PKCS#12, or damaged ({parser_reason(error)}); set "
            "key_password or PLUMTREE_KEY_PASSWORD, or convert it to PEM: openssl pkcs12 -nodes "
            f"-in {name} -out NEW.pem"
        ) from None


def _value_bounds(der: bytes) -> tuple[int, int]:
    """Return the start and end offsets of the first DER element's value."""
    length_byte = der[1] if len(der) > 1 else 0
    start = 2 + (length_byte & 0x7F if length_byte & 0x80 else 0)
    end = start + (int.from_bytes(der[2:start]) if start > 2 else length_byte)
    if end > len(der):
        raise ValueError("it is truncated")
    return start, end


def _value_prefix(der: bytes) -> bytes:
    """Return the first bytes of a DER element's value. The element may be truncated."""
    return der[2 + (der[1] & 0x7F if len(der) > 1 and der[1] & 0x80 else 0) :][:32]


def _strip_trust_settings(der: bytes) -> bytes:
    """Strip the trust settings that `openssl x509 -addtrust` appends to a certificate.

    Raises:
        ValueError: The settings mark the certificate as rejected.
    """
    _, end = _value_bounds(der)
    rest = der[end:]
    if rest:
        start, stop = _value_bounds(rest)
        rest = rest[start:stop]
    while rest:
        if rest[0] == _REJECTED_USES_TAG:
            raise ValueError("it is marked as rejected (openssl x509 -addreject)")
        rest = rest[_value_bounds(rest)[1] :]
    return der[:end]
