"""Deny lists accept certificate fields in the formats that common tools print."""

import base64
import hashlib

import pytest
from cryptography import x509
from cryptography.x509.oid import NameOID

from plumtree_quic.security.pki.cert_fields import (
    attributes_of,
    parse_digest,
    parse_issuer,
    parse_serial,
)

NAME = x509.Name(
    [
        x509.NameAttribute(NameOID.COUNTRY_NAME, "DE"),
        x509.NameAttribute(NameOID.STATE_OR_PROVINCE_NAME, "Bayern"),
        x509.NameAttribute(NameOID.LOCALITY_NAME, "München"),
        x509.NameAttribute(NameOID.ORGANIZATION_NAME, "Example, Inc."),
        x509.NameAttribute(NameOID.ORGANIZATION_IDENTIFIER, "NTRDE-1"),
        x509.NameAttribute(NameOID.COMMON_NAME, 'prod "A" CA'),
    ]
)


@pytest.mark.parametrize(
    "printed",
    [
        NAME.rfc4514_string(),
        # openssl x509 -issuer: 3.0, 3.2, 1.0.2, -nameopt RFC2253 and multiline.
        r'issuer=C = DE, ST = Bayern, L = M\C3\BCnchen, O = "Example, Inc.", '
        r'organizationIdentifier = NTRDE-1, CN = "prod \"A\" CA"',
        'issuer=C=DE, ST=Bayern, L=München, O="Example, Inc.", organizationIdentifier=NTRDE-1, '
        r"CN=prod \"A\" CA",
        r"issuer= /C=DE/ST=Bayern/L=M\xC3\xBCnchen/O=Example, Inc./2.5.4.97=NTRDE-1"
        '/CN=prod "A" CA',
        r"issuer=CN=prod \"A\" CA,2.5.4.97=#0C074E545244452D31,O=Example\, Inc.,L=M\C3\BCnchen,"
        "ST=Bayern,C=DE",
        "issuer=\n    countryName               = DE\n    stateOrProvinceName       = Bayern\n"
        "    localityName = München\n    organizationName = Example, Inc.\n"
        '    organizationIdentifier    = NTRDE-1\n    commonName                = prod "A" CA\n',
        # keytool -printcert, the Windows certificate dialog and PowerShell.
        r'Issuer: CN="prod \"A\" CA", OID.2.5.4.97=NTRDE-1, O="Example, Inc.", L=München, '
        "ST=Bayern, C=DE",
        'CN = prod "A" CA\r\n2.5.4.97 = NTRDE-1\r\nO = Example, Inc.\r\nL = München\r\n'
        "S = Bayern\r\nC = DE",
        'CN="prod ""A"" CA", OID.2.5.4.97=NTRDE-1, O="Example, Inc.", L=München, S=Bayern, C=DE',
        # Case and extra spaces are ignored (RFC 5280, section 7.1).
        'c=de;st=BAYERN;l=münchen;o="example,  inc.";2.5.4.97=ntrde-1;cn=PROD  "A"  CA',
        NAME.rfc4514_string().replace("ü", "u\u0308"),
    ],
)
def test_issuer_is_parsed_in_every_printed_format(printed):
    assert attributes_of(parse_issuer(printed)) == attributes_of(NAME)


@pytest.mark.parametrize("text", ["", "prod CA", "=x", "XY=prod CA", "/", "issuer="])
def test_invalid_issuer_is_rejected(text):
    with pytest.raises(ValueError, match=r"is not of the form CN=|not a name attribute|empty"):
        parse_issuer(text)


@pytest.mark.parametrize(
    ("text", "numbers"),
    [
        ("0x1000", [4096]), ("10:00", [4096]), ("serial=0A", [10]), ("Serial Number: ff", [255]),
        ("Serial Number: 4096 (0x1000)", [4096]), ("9e 80 c6", [0x9E80C6]), ("9", [9]),
        ("00:9e:80", [0x9E80]), ("\u200e9e80", [0x9E80]), ("1000", [4096, 1000]),
        (str(1 << 158), [1 << 158]),
    ],
)  # fmt: skip
def test_serial_is_parsed_as_hex_or_decimal_or_both_if_ambiguous(text, numbers):
    assert sorted(parse_serial(text)) == sorted(numbers)


@pytest.mark.parametrize("text", ["", "0x", "g1", "-5", "1.5", "f" * 41, "9" * 60, "1" * 5_000])
def test_invalid_serial_is_rejected(text):
    with pytest.raises(ValueError, match="invalid serial number"):
        parse_serial(text)


def test_digest_is_parsed_in_openssl_keytool_and_curl_formats():
    digest = hashlib.sha256(b"x").digest()
    in_base64 = base64.b64encode(digest).decode()
    for printed in (
        digest.hex(), digest.hex(":").upper(), digest.hex(" "), f"SHA256:{digest.hex()}",
        f"sha256 Fingerprint={digest.hex(':')}", f"\t SHA256: {digest.hex(':')}", in_base64,
        f"sha256//{in_base64}", f'pin-sha256="{in_base64}"',
    ):  # fmt: skip
        assert parse_digest(printed) == digest
    for wrong in ("12", hashlib.sha1(b"x").hexdigest(), digest.hex() + "0"):
        with pytest.raises(ValueError, match="invalid SHA-256"):
            parse_digest(wrong)
