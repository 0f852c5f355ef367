"""Parsers for distinguished names, serial numbers and fingerprints as printed by common tools.

openssl, keytool, certutil, step and Go differ in attribute order and spacing, and print serial
numbers in either hex or decimal.
"""

import base64
import re
import unicodedata

from cryptography import x509
from cryptography.x509.oid import NameOID, ObjectIdentifier

from plumtree_quic.config.normalize import clean

# Serial numbers have at most 20 bytes (RFC 5280, section 4.1.2.2).
MAX_SERIAL = 1 << 160

_NAME_LABEL = re.compile(r"(?:(?:issuer|subject)(?: name)?\s*[:=]|[is]:)\s*", re.IGNORECASE)
_SERIAL_LABEL = re.compile(r"serial\s*(?:number|no\.?)?\s*[:=]?\s*", re.IGNORECASE)
_DIGEST_LABEL = re.compile(r"(?:pin-)?(?:sha-?256)?\W*(?:fingerprint)?\W*", re.IGNORECASE)

_ATTRIBUTE = re.compile(r"\s*([A-Za-z]\w*|(?:oid\.)?\d+(?:\.\d+)+)\s*=\s*(.*?)\s*", re.I | re.S)
_SLASH_SEPARATOR = re.compile(r"/(?=(?:[A-Za-z]\w*|\d+(?:\.\d+)+)\s*=)")
# Matches a quoted string, an escape, a sequence of ordinary characters, or a separator.
_TOKENS = re.compile(r'"(?:[^"\\]|\\.)*"|\\.|[^,;+\n"\\]+|.', re.DOTALL)
_ESCAPED = re.compile(r"((?:\\x?[0-9A-Fa-f]{2})+)|\\(.?)", re.DOTALL)

_OID_BY_ATTRIBUTE_NAME: dict[str, ObjectIdentifier] = {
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


def attributes_of(
    name: x509.Name | x509.RelativeDistinguishedName,
) -> frozenset[tuple[ObjectIdentifier, str | bytes]]:
    """Return the normalized attributes of a name, for order-independent comparison."""
    # Ignore case and repeated whitespace (RFC 5280, section 7.1).
    return frozenset(
        (attr.oid, " ".join(unicodedata.normalize("NFKC", attr.value).casefold().split()))
        if isinstance(attr.value, str)
        else (attr.oid, attr.value)
        for attr in name
    )


def parse_issuer(text: str) -> x509.Name:
    """Parse a distinguished name from a tool's output. Raises ValueError."""
    text = _NAME_LABEL.sub("", clean(text), count=1).strip()
    parts = _SLASH_SEPARATOR.split(text)[1:] if text.startswith("/") else _split_attributes(text)
    attributes = []
    for part in parts:
        match = _ATTRIBUTE.fullmatch(part)
        if match is None:
            raise ValueError(f"{part.strip()!r} is not of the form CN=...")
        attribute_type = match[1].lower().removeprefix("oid.")
        if attribute_type not in _OID_BY_ATTRIBUTE_NAME and not attribute_type[0].isdigit():
            raise ValueError(f"{match[1]!r} is not a name attribute such as CN, O or C")
        oid = (
            ObjectIdentifier(attribute_type)
            if attribute_type[0].isdigit()
            else _OID_BY_ATTRIBUTE_NAME[attribute_type]
        )
        attributes.append(x509.NameAttribute(oid, _unescape(match[2])))
    if not attributes:
        raise ValueError("it is empty")
    return x509.Name(attributes)


def _split_attributes(text: str) -> list[str]:
    """Split a name into attributes. Some tools do not escape the commas within a value."""
    parts = [""]
    for token in _TOKENS.findall(text):
        if token in (",", ";", "+", "\n"):
            parts.append(token)
        else:
            parts[-1] += token
    attributes: list[str] = []
    for part in parts:
        if not attributes or _ATTRIBUTE.fullmatch(part[1:]):
            attributes.append(part.lstrip(",;+\n"))
        else:
            attributes[-1] += part
    return [part.strip(" \t\n,;") for part in attributes if part.strip(" \t\n,;")]


def _unescape(value: str) -> str:
    if re.fullmatch(r"#(?:[0-9A-Fa-f]{2}){2,}", value):
        tag, _, *content = bytes.fromhex(value[1:])  # a DER string with a one-byte length
        return bytes(content).decode("utf-16-be" if tag == 0x1E else "utf-8", "replace")
    if len(value) > 1 and value[0] == value[-1] == '"':
        value = value[1:-1].replace('""', '"')

    def decode_escape(match: re.Match[str]) -> str:
        if match[1] is None:
            return match[2]
        content = bytes.fromhex(re.sub(r"\\x?", "", match[1]))
        try:
            return content.decode()
        except UnicodeDecodeError:
            return content.decode("latin-1")

    return _ESCAPED.sub(decode_escape, value)


def parse_serial(text: str) -> tuple[int, ...]:
    """Parse a serial number from a tool's output. If it could be hex or decimal, return both.

    A ``0x`` prefix, a letter, a leading zero or byte separators imply hex. Plain digits may be hex
    or decimal. Raises ValueError for anything else.
    """
    text = _SERIAL_LABEL.sub("", clean(text), count=1).lower()
    if match := re.fullmatch(r"\d+ \(0x([0-9a-f]+)\)", text):
        text = f"0x{match[1]}"  # openssl prints short serials in both bases
    digits = re.sub(r"(?<=[0-9a-f])[: ](?=[0-9a-f])", "", text.removeprefix("0x"))
    if not re.fullmatch(r"[0-9a-f]{1,64}", digits):
        raise ValueError("invalid serial number")
    candidates = [int(digits, 16)]
    if digits == text and digits.isdigit() and not digits.startswith("0"):
        candidates.append(int(digits))
    valid_serials = tuple(dict.fromkeys(serial for serial in candidates if serial < MAX_SERIAL))
    if not valid_serials:
        raise ValueError("invalid serial number")
    return valid_serials


def parse_digest(text: str) -> bytes:
    """Parse a hex or base64 SHA-256 digest from a tool's output. Raises ValueError."""
    text = clean(text)
    if match := re.search(r"(?:^|\W)([A-Za-z0-9+/]{43}=)\"?$", text):
        return base64.b64decode(match[1])
    digits = re.sub(r"[:\s]", "", _DIGEST_LABEL.sub("", text, count=1)).lower()
    if not re.fullmatch(r"[0-9a-f]{64}", digits):
        raise ValueError("invalid SHA-256 digest")
    return bytes.fromhex(digits)
