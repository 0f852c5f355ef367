"""Reads issuers, serial numbers and digests of certificates in the forms in which tools print them.

openssl, keytool, certutil, step and Go print the parts of a name in different orders and with
different spaces, and serial numbers in hex or in decimal.
"""

import base64
import re
import unicodedata

from cryptography import x509
from cryptography.x509.oid import NameOID, ObjectIdentifier

from plumtree_quic.config.normalize import tidy

# Serial numbers have at most 20 bytes (RFC 5280, section 4.1.2.2).
SERIAL_MAX = 1 << 160

_NAME_LABEL = re.compile(r"(?:(?:issuer|subject)(?: name)?\s*[:=]|[is]:)\s*", re.IGNORECASE)
_SERIAL_LABEL = re.compile(r"serial\s*(?:number|no\.?)?\s*[:=]?\s*", re.IGNORECASE)
_DIGEST_LABEL = re.compile(r"(?:pin-)?(?:sha-?256)?\W*(?:fingerprint)?\W*", re.IGNORECASE)

_ATTRIBUTE = re.compile(r"\s*([A-Za-z]\w*|(?:oid\.)?\d+(?:\.\d+)+)\s*=\s*(.*?)\s*", re.I | re.S)
_SLASH = re.compile(r"/(?=(?:[A-Za-z]\w*|\d+(?:\.\d+)+)\s*=)")
# A quoted text, an escaped character, or a run of plain ones. All others separate attributes.
_TOKENS = re.compile(r'"(?:[^"\\]|\\.)*"|\\.|[^,;+\n"\\]+|.', re.DOTALL)
_ESCAPED = re.compile(r"((?:\\x?[0-9A-Fa-f]{2})+)|\\(.?)", re.DOTALL)

_TYPES: dict[str, ObjectIdentifier] = {
    name.lower(): oid
    for names, oid in (
        ("CN commonName", NameOID.COMMON_NAME),
        ("C countryName", NameOID.COUNTRY_NAME),
        ("ST S SP stateOrProvinceName", NameOID.STATE_OR_PROVINCE_NAME),
        ("L localityName", NameOID.LOCALITY_NAME),
        ("O organizationName", NameOID.ORGANIZATION_NAME),
        ("OU organizationalUnitName", NameOID.ORGANIZATIONAL_UNIT_NAME),
        ("DC domainComponent", NameOID.DOMAIN_COMPONENT),
        ("UID userId", NameOID.USER_ID),
        ("E email emailAddress", NameOID.EMAIL_ADDRESS),
        ("SERIALNUMBER", NameOID.SERIAL_NUMBER),
        ("SN surname", NameOID.SURNAME),
        ("G GN givenName", NameOID.GIVEN_NAME),
        ("T title", NameOID.TITLE),
        ("STREET streetAddress", NameOID.STREET_ADDRESS),
        ("postalCode", NameOID.POSTAL_CODE),
        ("initials", NameOID.INITIALS),
        ("pseudonym", NameOID.PSEUDONYM),
        ("generationQualifier", NameOID.GENERATION_QUALIFIER),
        ("DNQ dnQualifier", NameOID.DN_QUALIFIER),
        ("businessCategory", NameOID.BUSINESS_CATEGORY),
        ("organizationIdentifier", NameOID.ORGANIZATION_IDENTIFIER),
        ("unstructuredName", NameOID.UNSTRUCTURED_NAME),
        ("jurisdictionC jurisdictionCountryName", NameOID.JURISDICTION_COUNTRY_NAME),
        ("jurisdictionL jurisdictionLocalityName", NameOID.JURISDICTION_LOCALITY_NAME),
        (
            "jurisdictionST jurisdictionStateOrProvinceName",
            NameOID.JURISDICTION_STATE_OR_PROVINCE_NAME,
        ),
    )
    for name in names.split()
}


# --- names --------------------------------------------------------------------------------------


def attributes_of(
    name: x509.Name | x509.RelativeDistinguishedName,
) -> frozenset[tuple[ObjectIdentifier, str | bytes]]:
    """Return the attributes of a name, in a form that is equal for equal names in any order."""
    # Case and runs of blanks are ignored (RFC 5280, section 7.1).
    return frozenset(
        (each.oid, " ".join(unicodedata.normalize("NFKC", each.value).casefold().split()))
        if isinstance(each.value, str)
        else (each.oid, each.value)
        for each in name
    )


def parse_issuer(text: str) -> x509.Name:
    """Parse a name that a tool has printed. Raises ValueError with the reason."""
    text = _NAME_LABEL.sub("", tidy(text), count=1).strip()
    pieces = _SLASH.split(text)[1:] if text.startswith("/") else _pieces(text)
    attributes = []
    for piece in pieces:
        found = _ATTRIBUTE.fullmatch(piece)
        if found is None:
            raise ValueError(f"{piece.strip()!r} is not like CN=...")
        kind = found[1].lower().removeprefix("oid.")
        if kind not in _TYPES and not kind[0].isdigit():
            raise ValueError(f"{found[1]!r} is no attribute of a name, as CN, O and C are")
        oid = ObjectIdentifier(kind) if kind[0].isdigit() else _TYPES[kind]
        attributes.append(x509.NameAttribute(oid, _plain(found[2])))
    if not attributes:
        raise ValueError("it is empty")
    return x509.Name(attributes)


def _pieces(text: str) -> list[str]:
    """Split a name into its attributes. A comma that no attribute follows belongs to the value
    before it: some tools print such values without quotes.
    """
    pieces = [""]
    for token in _TOKENS.findall(text):
        if token in (",", ";", "+", "\n"):
            pieces.append(token)
        else:
            pieces[-1] += token
    whole: list[str] = []
    for piece in pieces:
        if not whole or _ATTRIBUTE.fullmatch(piece[1:]):
            whole.append(piece.lstrip(",;+\n"))
        else:
            whole[-1] += piece
    return [piece.strip(" \t\n,;") for piece in whole if piece.strip(" \t\n,;")]


def _plain(value: str) -> str:
    """Return the value of an attribute without quotes and escapes."""
    if re.fullmatch(r"#(?:[0-9A-Fa-f]{2}){2,}", value):
        tag, _, *content = bytes.fromhex(value[1:])  # DER of a short string
        return bytes(content).decode("utf-16-be" if tag == 0x1E else "utf-8", "replace")
    if len(value) > 1 and value[0] == value[-1] == '"':
        value = value[1:-1].replace('""', '"')

    def meant(found: re.Match[str]) -> str:
        if found[1] is None:
            return found[2]
        content = bytes.fromhex(re.sub(r"\\x?", "", found[1]))
        try:
            return content.decode()
        except UnicodeDecodeError:
            return content.decode("latin-1")

    return _ESCAPED.sub(meant, value)


# --- numbers ------------------------------------------------------------------------------------


def parse_serial(text: str) -> tuple[int, ...]:
    """Parse a serial number that a tool has printed. Return both numbers if it may be hex or
    decimal.

    It is hex with ``0x``, a letter, a leading zero or separated bytes. Digits alone may be either.
    Raises ValueError for other texts.
    """
    text = _SERIAL_LABEL.sub("", tidy(text), count=1).lower()
    if found := re.fullmatch(r"\d+ \(0x([0-9a-f]+)\)", text):
        text = f"0x{found[1]}"  # openssl prints short ones in both ways
    digits = re.sub(r"(?<=[0-9a-f])[: ](?=[0-9a-f])", "", text.removeprefix("0x"))
    if not re.fullmatch(r"[0-9a-f]{1,64}", digits):
        raise ValueError("no serial number")
    found_all = [int(digits, 16)]
    if digits == text and digits.isdigit() and not digits.startswith("0"):
        found_all.append(int(digits))
    fitting = tuple(dict.fromkeys(each for each in found_all if each < SERIAL_MAX))
    if not fitting:
        raise ValueError("no serial number")
    return fitting


def parse_digest(text: str) -> bytes:
    """Parse a SHA-256 digest that a tool has printed, in hex or base64. Raises ValueError."""
    text = tidy(text)
    if found := re.search(r"(?:^|\W)([A-Za-z0-9+/]{43}=)\"?$", text):
        return base64.b64decode(found[1])
    digits = re.sub(r"[:\s]", "", _DIGEST_LABEL.sub("", text, count=1)).lower()
    if not re.fullmatch(r"[0-9a-f]{64}", digits):
        raise ValueError("no SHA-256")
    return bytes.fromhex(digits)
