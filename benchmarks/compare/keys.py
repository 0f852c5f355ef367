"""Certificates and keys for one comparison: a CA, and a P-256 certificate for each process."""

import datetime
import ipaddress
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

DAY = datetime.timedelta(days=1)


def issue(directory: Path, names: list[str]) -> None:
    """Write ca.crt, and NAME.crt and NAME.key for each name. They are valid for 127.0.0.1."""
    ca_key = ec.generate_private_key(ec.SECP256R1())
    ca_name = _name("compared CA")
    constraints = x509.BasicConstraints(ca=True, path_length=0)
    ca = _builder(ca_name, ca_name, ca_key).add_extension(constraints, critical=True)
    ca = ca.add_extension(_usage(key_cert_sign=True, crl_sign=True), critical=True)
    # `ssl` rejects certificates that lack key identifiers.
    ca_key_id = x509.SubjectKeyIdentifier.from_public_key(ca_key.public_key())
    issuer_key_id = x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(ca_key_id)
    ca = ca.add_extension(ca_key_id, critical=False)
    _write(directory / "ca.crt", ca.sign(ca_key, hashes.SHA256()))
    alt_names = x509.SubjectAlternativeName(
        [x509.DNSName("localhost"), x509.IPAddress(ipaddress.ip_address("127.0.0.1"))]
    )
    extended_usage = x509.ExtendedKeyUsage(
        [ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.SERVER_AUTH]
    )
    for name in names:
        key = ec.generate_private_key(ec.SECP256R1())
        leaf = _builder(_name(name), ca_name, key).add_extension(alt_names, critical=False)
        leaf = leaf.add_extension(extended_usage, critical=False)
        leaf = leaf.add_extension(issuer_key_id, critical=False)
        leaf = leaf.add_extension(_usage(digital_signature=True), critical=True)
        _write(directory / f"{name}.crt", leaf.sign(ca_key, hashes.SHA256()))
        (directory / f"{name}.key").write_bytes(
            key.private_bytes(
                serialization.Encoding.PEM,
                serialization.PrivateFormat.PKCS8,
                serialization.NoEncryption(),
            )
        )


def _name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])


def _builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePrivateKey
) -> x509.CertificateBuilder:
    now = datetime.datetime.now(datetime.UTC)
    return x509.CertificateBuilder(
        issuer, subject, key.public_key(), x509.random_serial_number(), now - DAY, now + DAY
    )


def _usage(**enabled: bool) -> x509.KeyUsage:
    names = (
        "digital_signature", "content_commitment", "key_encipherment", "data_encipherment",
        "key_agreement", "key_cert_sign", "crl_sign", "encipher_only", "decipher_only",
    )  # fmt: skip
    return x509.KeyUsage(**dict.fromkeys(names, False) | enabled)


def _write(path: Path, certificate: x509.Certificate) -> None:
    path.write_bytes(certificate.public_bytes(serialization.Encoding.PEM))
