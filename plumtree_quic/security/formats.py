"""Reads certificates, private keys and revocation lists in the forms in which tools save them.

It knows PEM, DER, PKCS#7 and PKCS#12, and the texts of Windows and Kubernetes: in UTF-16, with a
byte order mark, in one line, or in base64 a second time. It does not judge what it reads.
"""

import base64
import binascii
import contextlib
import re
import warnings
from collections.abc import Callable, Sequence

import attrs
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from cryptography.hazmat.primitives.serialization import pkcs12
from cryptography.utils import CryptographyDeprecationWarning

from plumtree_quic.errors import CredentialsError

# All exceptions of cryptography for malformed input. Some of them are no ValueError.
_UNPARSABLE = (
    ValueError,
    TypeError,
    UnsupportedAlgorithm,
    x509.InvalidVersion,
    x509.DuplicateExtension,
    x509.UnsupportedGeneralNameType,
    CryptographyDeprecationWarning,
)
_BEGIN, _END, _DASHES = b"-----BEGIN ", b"-----END ", b"-----"
_BYTE_ORDER_MARKS = {b"\xff\xfe": "utf-16", b"\xfe\xff": "utf-16", b"\xef\xbb\xbf": "utf-8-sig"}
_BASE64 = re.compile(rb"[A-Za-z0-9+/]{16,}={0,2}")
_SEQUENCE = b"\x30"  # the first byte of all DER that is read here
_CERTIFICATES = ("CERTIFICATE", "X509 CERTIFICATE", "TRUSTED CERTIFICATE", "PKCS7", "PKCS12")
_LIST = "X509 CRL"
_LIST_NAME = re.compile(r"\.(crl|pem|der|r\d+)$", re.IGNORECASE)

# Other files that people pass by mistake, by the end of the PEM label, and the remedy.
_OTHERS = {
    "CERTIFICATE REQUEST": (
        "a certificate signing request",
        "have your CA sign it, and use the certificate that it returns",
    ),
    "PRIVATE KEY": ("a private key", "cert and key swapped?"),
    "PUBLIC KEY": ("a public key", "use the private key and the certificate that belong to it"),
    "CERTIFICATE": ("a certificate", "cert and key swapped?"),
    "PKCS7": ("certificates (PKCS#7)", "cert and key swapped?"),
    "CRL": ("a revocation list", "that is for crl_path"),
    "JAVA KEYSTORE": (
        "a Java keystore",
        "turn it into PKCS#12: keytool -importkeystore -srckeystore OLD -destkeystore NEW.p12 "
        "-deststoretype PKCS12",
    ),
    "SECRET": (
        "a Kubernetes Secret",
        "save one of its values: kubectl get secret NAME -o jsonpath='{.data.tls\\.crt}' | "
        "base64 -d",
    ),
    "HTML": ("a web page", "was it saved from the right address?"),
    "JSON": (
        "JSON",
        "save it as PEM (a SPIFFE bundle: spire-server bundle show -format pem)",
    ),
}


@attrs.frozen
class _Block:
    """One PEM block, or a whole file that is no PEM.

    label: that of the PEM block, or the one that the file would have as PEM; "" if it is unknown.
    content: the DER bytes.
    whole: the block as PEM.
    fault: why there is no content.
    """

    label: str
    content: bytes = attrs.field(repr=False)
    whole: bytes = attrs.field(default=b"", repr=False)
    line: int = 1
    fault: str = ""


_CUT = "it has a first line and no last one"


@attrs.frozen
class Certificates:
    """The certificates in a file. faults: one sentence for each that cannot be read."""

    good: tuple[x509.Certificate, ...]
    faults: tuple[str, ...] = ()


# --- what callers ask for -------------------------------------------------------------------------


def read_certificates(
    content: bytes, name: str, password: str | bytes | None = None
) -> Certificates:
    """Return all certificates in a file. Errors call the file `name`.

    Raises:
        CredentialsError: no certificate can be read, or the file ends within one.
    """
    blocks = _blocks(content, name, "certificate")
    good: list[x509.Certificate] = []
    faults: list[str] = []
    number = 0
    for block in blocks:
        if block.label not in _CERTIFICATES:
            continue
        number += 1
        where = f"certificate {number} (line {block.line})"
        if block.fault == _CUT and block is blocks[-1]:
            raise CredentialsError(
                f"{name} ends within {where}, so it is damaged or was not written whole; copy it "
                "again"
            )
        try:
            found = _certificates_of(block, name, _bytes(password))
        except CredentialsError:  # a password that does not fit
            raise
        except _UNPARSABLE as error:
            faults.append(f"{where} is damaged: {ascii(str(error))[1:-1][:100]}")
        else:
            good += [each for each in found if each not in good]
    if good:
        return Certificates(tuple(good), tuple(faults))
    if faults:
        raise CredentialsError(f"{name}: {faults[0]}; copy the file again, or issue a new one")
    raise CredentialsError(f"{name} holds {_instead(blocks, 'certificate')}")


def is_pkcs12(content: bytes) -> bool:
    """Whether this is a PKCS#12 file. Most have a password, also those without a key."""
    content = _unwrapped(content)
    return _BEGIN not in content and _label_of(content) == "PKCS12"


def private_key_in(
    content: bytes, name: str, password: str | bytes | None = None, *, is_shared: bool = False
) -> PrivateKeyTypes:
    """Return the first private key in a file. Errors call the file `name`.

    is_shared: the password may be that of another file alone.

    Raises:
        CredentialsError: there is no key, it is damaged, or the password is wrong.
    """
    blocks = _blocks(content, name, "private key")
    secret = _bytes(password)
    if blocks[0].label == "PKCS12":
        key = _pkcs12_in(blocks[0].content, name, secret).key
        if key is None:
            raise CredentialsError(f"{name} holds certificates (PKCS#12) and no private key")
        return key
    block = next((each for each in blocks if each.label.endswith("PRIVATE KEY")), None)
    if block is None:
        raise CredentialsError(f"{name} holds {_instead(blocks, 'private key')}")
    if block.fault == _CUT:
        raise CredentialsError(f"{name} ends within its private key; copy it again")
    is_old = b"Proc-Type: 4,ENCRYPTED" in block.whole
    is_encrypted = is_old or block.label.startswith("ENCRYPTED")
    if is_encrypted and not secret:
        raise CredentialsError(
            f"{name} is encrypted; give its password as key_password or PLUMTREE_KEY_PASSWORD"
        )
    is_ssh = block.label.startswith("OPENSSH")
    if secret and not is_encrypted and not is_ssh:
        if not is_shared:
            raise CredentialsError(f"{name} is not encrypted; leave key_password out")
        secret = None
    try:
        if is_ssh:
            return serialization.load_ssh_private_key(block.whole, secret)
        if is_old:
            return serialization.load_pem_private_key(block.whole, secret)
        return serialization.load_der_private_key(block.content, secret)
    except UnsupportedAlgorithm:
        raise CredentialsError(
            f"{name}: this kind of key is not supported; use P-256, P-384, P-521, Ed25519 or RSA"
        ) from None
    except (ValueError, TypeError):
        raise CredentialsError(
            f"{name} cannot be decrypted: {_wrong(secret)}"
            if is_encrypted
            else f"{name} holds a damaged private key; copy it again, or issue a new certificate"
        ) from None


def lists_in(content: bytes, name: str) -> list[bytes]:
    """Return every revocation list in a file, as DER, damaged ones included, for the parser to
    report.

    Return none for a file with something else, such as a README or a certificate beside the lists.
    Unknown content counts as a damaged list, and so does text in a file with the name of a list.
    """
    content = _unwrapped(content)
    if _BEGIN in content:
        return [each.content for each in _pem_blocks(content) if each.label == _LIST]
    return [content] if _LIST_NAME.search(name) or not _is_text(content) else []


# --- text and blocks ------------------------------------------------------------------------------


def _bytes(password: str | bytes | None) -> bytes | None:
    if not isinstance(password, str):
        return password or None
    with contextlib.suppress(UnicodeEncodeError):  # which would hold the password
        return password.encode() or None
    raise CredentialsError("key_password is not valid UTF-8; save the env file as UTF-8")


def _is_text(content: bytes) -> bool:
    try:
        return content.decode().replace("\n", "").replace("\r", "").replace("\t", "").isprintable()
    except UnicodeDecodeError:
        return False


def _encoding_of(content: bytes) -> str:
    """Return the encoding in which Windows has saved a text; "" for other files."""
    for mark, encoding in _BYTE_ORDER_MARKS.items():
        if content.startswith(mark):
            return encoding
    # In UTF-16, every second byte of plain letters is zero.
    even, odd = content[:64:2].count(0), content[1:64:2].count(0)
    if abs(odd - even) < 24:
        return ""
    return "utf-16-le" if odd > even else "utf-16-be"


def _unwrapped(content: bytes) -> bytes:
    """Remove whatever a tool or a person has wrapped around PEM or DER."""
    if content.startswith(_SEQUENCE):
        return content
    encoding = _encoding_of(content)
    if encoding:
        content = content.decode(encoding, "replace").encode("ascii", "replace")
    if _BEGIN in content:
        # JSON and .env files write the end of a line as two characters.
        return content.replace(b"\\r", b"").replace(b"\\n", b"\n")
    packed = b"".join(content.split()).strip(b"\"'")
    if _BASE64.fullmatch(packed):
        try:
            return _unwrapped(base64.b64decode(packed, validate=True))
        except binascii.Error:
            pass
    return content


def _blocks(content: bytes, name: str, wanted: str) -> list[_Block]:
    """Return the PEM blocks of a file, or one block for a file that is no PEM. Raises
    CredentialsError for an empty file.
    """
    content = _unwrapped(content)
    if not content.strip():
        raise CredentialsError(f"{name} is empty; it must hold a PEM {wanted}")
    if _BEGIN in content:
        return _pem_blocks(content)
    return [_Block(_label_of(content), content)]


def _pem_blocks(content: bytes) -> list[_Block]:
    before, *parts = content.split(_BEGIN)
    line = 1 + before.count(b"\n")
    blocks = []
    for part in parts:
        blocks.append(_pem_block(part, line))
        line += part.count(b"\n")
    return blocks


def _pem_block(part: bytes, line: int) -> _Block:
    label, _, rest = part.partition(_DASHES)
    name = label[:40].decode("ascii", "replace")
    end = _END + label + _DASHES
    body, found, _ = rest.partition(end)
    whole = b"".join((_BEGIN, label, _DASHES, body, end, b"\n"))
    if not found:
        return _Block(name, b"", whole, line, _CUT)
    try:
        # Remove the line ends, because some tools join or indent lines.
        return _Block(name, base64.b64decode(b"".join(body.split()), validate=True), whole, line)
    except binascii.Error as error:
        return _Block(name, b"", whole, line, f"not base64: {error}")


def _instead(blocks: Sequence[_Block], wanted: str) -> str:
    """Return what a file contains instead of `wanted`, and the remedy."""
    for block in blocks:
        for label, (kind, cure) in _OTHERS.items():
            if block.label.endswith(label):
                return f"{kind} and no {wanted}; {cure}"
    return f"no {wanted}, neither as PEM nor as DER; is it the right file?"


# --- DER ------------------------------------------------------------------------------------------

_PKCS7_TYPE = bytes.fromhex("06092a864886f70d010702")
_REJECTED_USES = 0xA0
_PKCS12_VERSION = b"\x02\x01\x03\x30"
_SECRET = re.compile(rb"\bkind\"?: *\"?Secret\b")
_JAVA_KEYSTORES = (b"\xfe\xed\xfe\xed", b"\xce\xce\xce\xce")
_PARSERS: tuple[tuple[str, Callable[[bytes], object]], ...] = (
    ("CERTIFICATE", x509.load_der_x509_certificate),
    ("CERTIFICATE REQUEST", x509.load_der_x509_csr),
    (_LIST, x509.load_der_x509_crl),
    ("PUBLIC KEY", serialization.load_der_public_key),
)


def _label_of(content: bytes) -> str:
    """Return the label that a file which is no PEM would have as PEM."""
    if not content.startswith(_SEQUENCE):
        if content.startswith(_JAVA_KEYSTORES):
            return "JAVA KEYSTORE"
        if _SECRET.search(content):
            return "SECRET"
        return {b"<": "HTML", b"{": "JSON"}.get(content.lstrip()[:1], "")
    start = _value_of(content)
    if start.startswith(_PKCS12_VERSION):
        return "PKCS12"
    if start.startswith(_PKCS7_TYPE):
        return "PKCS7"
    try:
        serialization.load_der_private_key(content, None)
    except TypeError:
        return "ENCRYPTED PRIVATE KEY"
    except UnsupportedAlgorithm:
        return "PRIVATE KEY"
    except ValueError:
        pass
    else:
        return "PRIVATE KEY"
    for label, parse in _PARSERS:
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")
                parse(content)
        except _UNPARSABLE:
            continue
        return label
    return ""


def _certificates_of(
    block: _Block, name: str, password: bytes | None
) -> Sequence[x509.Certificate]:
    """Return the certificates of a block. Raises one of _UNPARSABLE, or CredentialsError for a
    wrong password.
    """
    if block.fault:
        raise ValueError(block.fault)
    if block.label == "PKCS12":
        store = _pkcs12_in(block.content, name, password)
        found = [store.cert, *store.additional_certs]
        ders = [_der(each.certificate) for each in found if each is not None]
    elif block.label == "PKCS7" or _value_of(block.content).startswith(_PKCS7_TYPE):
        # Rare, and it loads the package email.
        from cryptography.hazmat.primitives.serialization import pkcs7

        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # that it is not sorted, as Windows leaves it
            ders = [_der(each) for each in pkcs7.load_der_pkcs7_certificates(block.content)]
    elif block.label.startswith("TRUSTED"):
        ders = [_without_trust(block.content)]
    else:
        ders = [block.content]
    return [_certificate(each) for each in ders]


def _der(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(serialization.Encoding.DER)


def _certificate(der: bytes) -> x509.Certificate:
    with warnings.catch_warnings():
        # Peers reject what the parser only warns of, such as a serial number below 1.
        warnings.simplefilter("error", CryptographyDeprecationWarning)
        found = x509.load_der_x509_certificate(der)
        # The parser reads these lazily. Errors must appear here.
        _ = (found.extensions, found.subject, found.issuer, found.signature_hash_algorithm)
        _ = (found.not_valid_before_utc, found.not_valid_after_utc)
    return found


def _wrong(password: bytes | None) -> str:
    """Return the text for a wrong password, without the password."""
    text = password or b""
    if len(text) > 2 and text[0] == text[-1] and text[:1] in (b'"', b"'"):
        return "key_password is wrong; Docker keeps the quotes of an env file, so write it without"
    if text != text.strip():
        return "key_password is wrong; there is a space or a line end around it (echo writes one)"
    return "key_password is wrong"


def _pkcs12_in(der: bytes, name: str, password: bytes | None) -> pkcs12.PKCS12KeyAndCertificates:
    try:
        return pkcs12.load_pkcs12(der, password)
    except _UNPARSABLE:
        raise CredentialsError(
            f"{name} (PKCS#12) cannot be decrypted: {_wrong(password)}"
            if password
            else f"{name} is PKCS#12 with a password; give it as key_password or "
            f"PLUMTREE_KEY_PASSWORD, or make the file PEM: openssl pkcs12 -nodes -in {name} -out "
            "NEW.pem"
        ) from None


def _element(der: bytes) -> tuple[int, int]:
    """Return where the value of the first DER element begins and ends."""
    first = der[1] if len(der) > 1 else 0
    begin = 2 + (first & 0x7F if first & 0x80 else 0)
    end = begin + (int.from_bytes(der[2:begin]) if begin > 2 else first)
    if end > len(der):
        raise ValueError("it is cut off")
    return begin, end


def _value_of(der: bytes) -> bytes:
    """Return the beginning of a DER element's value. The element may be cut off."""
    return der[2 + (der[1] & 0x7F if len(der) > 1 and der[1] & 0x80 else 0) :][:32]


def _without_trust(der: bytes) -> bytes:
    """Return a certificate without the part that `openssl x509 -addtrust` has appended.

    Raises:
        ValueError: that part says that the certificate must not be trusted.
    """
    _, end = _element(der)
    rest = der[end:]
    if rest:
        begin, stop = _element(rest)
        rest = rest[begin:stop]
    while rest:
        if rest[0] == _REJECTED_USES:
            raise ValueError("it is marked as rejected (openssl x509 -addreject)")
        rest = rest[_element(rest)[1] :]
    return der[:end]
