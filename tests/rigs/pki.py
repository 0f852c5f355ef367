"""Valid and invalid certificates for tests. Shares only its clock with plumtree_quic."""

import datetime
import functools
import hashlib
import os
from pathlib import Path

import attrs
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import dsa, ec, ed448, ed25519, padding, rsa, x25519
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from plumtree_quic.system import certificate_time

SERVER = ExtendedKeyUsageOID.SERVER_AUTH
CLIENT = ExtendedKeyUsageOID.CLIENT_AUTH
ANY = ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE

KEY_USAGES = (
    "digital_signature",
    "content_commitment",
    "key_encipherment",
    "data_encipherment",
    "key_agreement",
    "key_cert_sign",
    "crl_sign",
    "encipher_only",
    "decipher_only",
)


def utc(*, seconds=0.0, days=0.0):
    """Return the current time plus an offset, without microseconds (X.509 has none)."""
    now = certificate_time().replace(microsecond=0)
    return now + datetime.timedelta(seconds=seconds, days=days)


@functools.cache
def _shared_rsa(bits, number):
    return rsa.generate_private_key(public_exponent=65537, key_size=bits)


def _rsa_with_exponent(exponent):
    """Return the shared RSA key with a different exponent, which no library would generate."""
    numbers = _shared_rsa(2048, 0).private_numbers()
    p, q = numbers.p, numbers.q
    d = pow(exponent, -1, (p - 1) * (q - 1))
    public = rsa.RSAPublicNumbers(exponent, p * q)
    return rsa.RSAPrivateNumbers(
        p, q, d, d % (p - 1), d % (q - 1), numbers.iqmp, public
    ).private_key()


_CURVES = {
    "p256": ec.SECP256R1,
    "p384": ec.SECP384R1,
    "p521": ec.SECP521R1,
    "secp256k1": ec.SECP256K1,
}


@functools.cache
def _shared_dsa():
    # The smallest allowed size, because larger ones take seconds.
    return dsa.generate_private_key(key_size=1024)


def make_key(key_type="p256", number=0):
    """Return a private key.

    `key_type` is p256, p384, p521, secp256k1, ed25519, ed448, x25519, dsa, rsa, rsa<bits> or
    rsa-exponent (a large exponent that makes verification expensive). RSA keys are slow to
    generate, so they are cached for each (bits, number).
    """
    if key_type in _CURVES:
        return ec.generate_private_key(_CURVES[key_type]())
    if key_type == "ed25519":
        return ed25519.Ed25519PrivateKey.generate()
    if key_type == "ed448":
        return ed448.Ed448PrivateKey.generate()
    if key_type == "x25519":
        return x25519.X25519PrivateKey.generate()
    if key_type == "dsa":
        return _shared_dsa()
    if key_type == "rsa-exponent":
        return _rsa_with_exponent((1 << 33) + 17)  # a prime
    if key_type.startswith("rsa"):
        return _shared_rsa(int(key_type[3:] or 2048), number)
    raise ValueError(key_type)


def key_pem(key, password=None):
    encryption = (
        serialization.BestAvailableEncryption(password)
        if password is not None
        else serialization.NoEncryption()
    )
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, encryption
    )


@attrs.frozen(eq=False)
class Cert:
    """A certificate, its private key and its intermediates."""

    cert: x509.Certificate
    key: object
    chain: tuple = ()

    @property
    def der(self):
        return self.cert.public_bytes(serialization.Encoding.DER)

    @property
    def chain_der(self):
        return tuple(each.public_bytes(serialization.Encoding.DER) for each in self.chain)

    @property
    def leaf_pem(self):
        return self.cert.public_bytes(serialization.Encoding.PEM)

    @property
    def cert_pem(self):
        """The contents of a certificate file: the leaf, then its intermediates."""
        return b"".join(
            each.public_bytes(serialization.Encoding.PEM) for each in (self.cert, *self.chain)
        )

    @property
    def key_pem(self):
        return key_pem(self.key)

    def write(self, directory, name, *, mode=0o600):
        """Write NAME.crt and NAME.key, and return both paths."""
        cert_path, key_path = Path(directory) / f"{name}.crt", Path(directory) / f"{name}.key"
        cert_path.write_bytes(self.cert_pem)
        key_path.write_bytes(self.key_pem)
        os.chmod(key_path, mode)
        return cert_path, key_path


_SHA256_RSA = bytes.fromhex("06092a864886f70d01010b")
_SHA1_RSA = bytes.fromhex("06092a864886f70d010105")
_SHA1_PREFIX = bytes.fromhex("3021300906052b0e03021a05000414")


def _with_sha1(cert, ca_key):
    """Re-sign `cert` with SHA-1, which cryptography no longer supports. Needs an RSA CA.

    The algorithm identifiers and the signature keep their lengths, so they can be replaced in
    place.
    """
    tbs = cert.tbs_certificate_bytes.replace(_SHA256_RSA, _SHA1_RSA)
    numbers, size = ca_key.private_numbers(), ca_key.key_size // 8
    digest_info = _SHA1_PREFIX + hashlib.sha1(tbs).digest()
    padded = b"\x00\x01" + b"\xff" * (size - len(digest_info) - 3) + b"\x00" + digest_info
    signature = pow(int.from_bytes(padded), numbers.d, numbers.public_numbers.n).to_bytes(size)
    der = cert.public_bytes(serialization.Encoding.DER)
    der = der.replace(cert.tbs_certificate_bytes, tbs).replace(_SHA256_RSA, _SHA1_RSA)
    return x509.load_der_x509_certificate(der.replace(cert.signature, signature))


# The two encodings of a Diffie-Hellman key: PKCS #3 and X9.42.
DH_OIDS = {
    "1.2.840.113549.1.3.1": bytes.fromhex("2a864886f70d010301"),
    "1.2.840.10046.2.1": bytes.fromhex("2a8648ce3e0201"),
}


def _der(tag, *parts):
    body = b"".join(parts)
    size = len(body).to_bytes((len(body).bit_length() + 7) // 8)
    return bytes([tag]) + (size if len(body) < 128 else bytes([0x80 + len(size)]) + size) + body


def _der_integer(value):
    return _der(0x02, value.to_bytes(value.bit_length() // 8 + 1))


def with_dh_key(der, oid="1.2.840.113549.1.3.1"):
    """Replace a certificate's key with a Diffie-Hellman key that takes seconds to load."""
    cert = x509.load_der_x509_certificate(der)
    prime = 2**4423 - 1
    numbers = (prime, 2) if oid == "1.2.840.113549.1.3.1" else (prime, 2, prime // 2)
    algorithm = _der(0x30, _der(0x06, DH_OIDS[oid]), _der(0x30, *map(_der_integer, numbers)))
    new_key = _der(0x30, algorithm, _der(0x03, b"\0", _der_integer(4)))
    old_key = cert.public_key().public_bytes(
        serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
    )
    tbs = cert.tbs_certificate_bytes
    fields = tbs[2 + (tbs[1] & 0x7F) :]  # after the tag and the long form of the length
    return _der(0x30, _der(0x30, fields.replace(old_key, new_key)), der.partition(tbs)[2])


def _signed(builder, signing_key, hash_algorithm, rsa_pss):
    sha1 = isinstance(hash_algorithm, hashes.SHA1)
    algorithm = hashes.SHA256() if sha1 or hash_algorithm is None else hash_algorithm
    if isinstance(signing_key, ed25519.Ed25519PrivateKey | ed448.Ed448PrivateKey):
        algorithm = None
    pss = padding.PSS(mgf=padding.MGF1(hashes.SHA256()), salt_length=32) if rsa_pss else None
    cert = builder.sign(signing_key, algorithm, rsa_padding=pss)
    return _with_sha1(cert, signing_key) if sha1 else cert


def _usage(names):
    return x509.KeyUsage(**{each: each in names for each in KEY_USAGES})


class Pki:
    """A root CA that signs whatever a test asks for, valid or not."""

    def __init__(self, trust_domain="test", *, key_type="p256", common_name=None, **options):
        self.trust_domain = trust_domain
        self.ca = self.authority(
            common_name or f"{trust_domain} CA", key_type=key_type, issuer="self", **options
        )

    @property
    def ca_pem(self):
        return self.ca.leaf_pem

    def authority(
        self,
        common_name="intermediate",
        *,
        issuer=None,
        key_type="p256",
        key_usage=("key_cert_sign", "crl_sign", "digital_signature"),
        path_length=None,
        eku=None,
        **options,
    ):
        """Issue an intermediate CA below the root, or another root with issuer="self"."""
        return self.node(
            common_name,
            uris=(),
            eku=eku,
            ca=True,
            issuer=issuer,
            key_type=key_type,
            key_usage=key_usage,
            path_length=path_length,
            **options,
        )

    def node(
        self,
        name,
        *,
        subject=None,
        key_type="p256",
        key=None,
        uris=None,
        sans=(),
        not_before=None,
        not_after=None,
        eku=(SERVER, CLIENT),
        key_usage=("digital_signature",),
        ca=False,
        path_length=None,
        issuer=None,
        issuer_name=None,
        aki=True,
        ski=True,
        basic_constraints=True,
        hash_algorithm=None,
        rsa_pss=False,
        serial=None,
        extensions=(),
    ):
        """Issue a node certificate, which is valid unless an argument makes it invalid.

        Args:
            subject: An x509.Name. Defaults to CN=NAME.
            key: An existing key to use instead of a new one of `key_type`.
            uris: URI SANs. Defaults to spiffe://TRUST-DOMAIN/node/NAME.
            sans: Additional x509.GeneralNames.
            not_before, not_after: Aware datetimes. Default to an hour ago and tomorrow.
            eku, key_usage: None omits the extension.
            issuer: A Cert, None for the root, or "self" for a self-signed certificate.
            issuer_name: A common name that replaces the issuer's.
            hash_algorithm: SHA1 needs an RSA issuer.
            extensions: Additional (extension, critical) pairs.
        """
        key = key if key is not None else make_key(key_type)
        public_key = key.public_key()
        if subject is None:
            subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
        if issuer == "self":
            issuer_subject, signing_key, chain = subject, key, ()
            issuer_public_key = public_key
        else:
            parent = issuer if issuer is not None else self.ca
            issuer_subject, signing_key = parent.cert.subject, parent.key
            issuer_public_key = parent.cert.public_key()
            is_root = parent.cert.subject == parent.cert.issuer
            chain = () if is_root else (parent.cert, *parent.chain)
        if issuer_name is not None:
            issuer_subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, issuer_name)])
        builder = (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(issuer_subject)
            .public_key(public_key)
            .serial_number(serial if serial is not None else x509.random_serial_number())
            .not_valid_before(not_before if not_before is not None else utc(seconds=-3600))
            .not_valid_after(not_after if not_after is not None else utc(days=1))
        )
        if uris is None:
            uris = (f"spiffe://{self.trust_domain}/node/{name}",)
        names = [x509.UniformResourceIdentifier(each) for each in uris] + list(sans)
        standard = []
        if basic_constraints:
            standard.append((x509.BasicConstraints(ca=ca, path_length=path_length), True))
        if key_usage is not None:
            standard.append((_usage(key_usage), True))
        if eku is not None:
            standard.append((x509.ExtendedKeyUsage(list(eku)), False))
        if names:
            standard.append((x509.SubjectAlternativeName(names), False))
        if ski:
            standard.append((x509.SubjectKeyIdentifier.from_public_key(public_key), False))
        if aki:
            issued_by = x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer_public_key)
            standard.append((issued_by, False))
        for extension, critical in (*standard, *extensions):
            builder = builder.add_extension(extension, critical=critical)
        return Cert(_signed(builder, signing_key, hash_algorithm, rsa_pss), key, chain)


def crl(
    pki,
    *certs,
    next_update=None,
    last_update=None,
    ca=None,
    key=None,
    encoding=serialization.Encoding.PEM,
    extensions=(),
    reason=None,
):
    """Return a CRL that revokes `certs`, issued by `ca` (by default the root of `pki`)."""
    ca = ca or pki.ca
    builder = (
        x509.CertificateRevocationListBuilder()
        .issuer_name(ca.cert.subject)
        .last_update(last_update or utc(days=-9))
        .next_update(next_update or utc(days=1))
    )
    for extension, critical in extensions:
        builder = builder.add_extension(extension, critical)
    for cert in certs:
        entry = x509.RevokedCertificateBuilder().serial_number(cert.serial_number)
        if reason is not None:
            entry = entry.add_extension(x509.CRLReason(reason), False)
        builder = builder.add_revoked_certificate(entry.revocation_date(utc()).build())
    return builder.sign(key or ca.key, hashes.SHA256()).public_bytes(encoding)
