"""A development CA that issues node certificates. In production, use SPIRE or Vault instead."""

import datetime
import os
import secrets
from pathlib import Path

import attrs
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from plumtree_quic import system
from plumtree_quic.errors import ConfigError, CredentialsError, Diagnostic
from plumtree_quic.ids import NodeId
from plumtree_quic.security.credentials import PrivateKey, QuicConfig, load_certificates, read_file
from plumtree_quic.security.crl import crl_number, is_revocation

__all__ = ["CA_DAYS", "KEY_TYPES", "LEAF_DAYS", "MAX_DAYS", "DevCa", "Issued", "check_name"]

KEY_TYPES = ("p256", "p384", "ed25519", "rsa")
LEAF_DAYS = 365
CRL_DAYS = 30
"""The default CRL lifetime: long enough to renew rarely, short enough to notice a neglected CRL."""
CA_DAYS = 3650
"""Longer than any development cluster is likely to live."""
MAX_DAYS = 3650

# Certificates are backdated by this much, to allow for clock skew between machines.
_BACKDATE = datetime.timedelta(minutes=5)


@attrs.frozen
class Issued:
    """A certificate and key written by `DevCa.issue`."""

    node_id: NodeId
    cert_path: Path
    key_path: Path
    not_after: datetime.datetime


class DevCa:
    """A development CA, stored in `directory` as ``ca.crt`` and ``ca.key``.

    Its key is P-256. Its certificate names the trust domain as ``URI:spiffe://<trust-domain>``
    (SPIFFE X509-SVID, section 4.2).
    """

    def __init__(
        self,
        directory: Path,
        trust_domain: str,
        cert: x509.Certificate,
        key: ec.EllipticCurvePrivateKey,
    ) -> None:
        self.directory = directory.absolute()
        self.trust_domain = trust_domain
        self.cert = cert
        self._key = key

    @classmethod
    def create(
        cls, directory: str | Path, *, trust_domain: str = "dev", days: int = CA_DAYS
    ) -> "DevCa":
        """Create a CA in `directory`, creating the directory if necessary.

        Args:
            directory: Where to write ca.crt and ca.key.
            trust_domain: The trust domain of every identity that the CA issues.
            days: The validity period, 1 to 3650.

        Raises:
            ConfigError: The trust domain or the number of days is invalid.
            CredentialsError: The directory already has a CA or is not writable.
        """
        directory = Path(directory)
        if NodeId.parse(f"spiffe://{trust_domain}/node/ca").trust_domain != trust_domain:
            raise ConfigError(f"trust domain {trust_domain!r} must not contain '/'")
        _check_days(days)
        cert_path = directory / "ca.crt"
        key_path = directory / "ca.key"
        for path in (cert_path, key_path):
            if os.path.lexists(path):
                hint = "use that CA, or choose another directory for a new one"
                raise CredentialsError(f"{path} exists; {hint}")
        ca = cls.make(directory, trust_domain, days)
        try:
            directory.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            message = f"cannot create directory {directory}: {error.strerror}"
            raise CredentialsError(message) from None
        _write_atomically(key_path, _key_pem(ca._key), mode=0o600, replace=False)
        _write_atomically(cert_path, ca.pem, mode=0o644, replace=False)
        return ca

    @classmethod
    def make(cls, directory: Path, trust_domain: str, days: int = CA_DAYS) -> "DevCa":
        """Create a CA in memory. `directory` is where `issue` will write certificates."""
        key = ec.generate_private_key(ec.SECP256R1())
        name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"{trust_domain} CA")])
        now = _now()
        cert = (
            x509.CertificateBuilder()
            .subject_name(name)
            .issuer_name(name)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - _BACKDATE)
            .not_valid_after(now + datetime.timedelta(days=days))
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(key_usage(ca=True), critical=True)
            .add_extension(_uri_san(f"spiffe://{trust_domain}"), critical=False)
            .add_extension(_key_identifier(key), critical=False)
            .sign(key, hashes.SHA256())
        )
        return cls(directory, trust_domain, cert, key)

    @property
    def pem(self) -> bytes:
        """The CA certificate in PEM format."""
        return self.cert.public_bytes(serialization.Encoding.PEM)

    @classmethod
    def open(cls, directory: str | Path) -> "DevCa":
        """Load the CA that `create` wrote to `directory`.

        Raises:
            CredentialsError: ca.crt or ca.key is missing or unreadable, the two do not match, or
                the certificate has expired or names no trust domain.
        """
        directory = Path(directory)
        cert_path = directory / "ca.crt"
        key_path = directory / "ca.key"
        cert_pem = read_file(cert_path)
        key_pem = read_file(key_path)
        cert = load_certificates(cert_pem, str(cert_path))[0]
        try:
            key = serialization.load_pem_private_key(key_pem, password=None)
        except (ValueError, TypeError):
            raise CredentialsError(f"{key_path} is not a PEM private key") from None
        if not isinstance(key, ec.EllipticCurvePrivateKey) or key.public_key() != cert.public_key():
            raise CredentialsError(f"{key_path} does not match {cert_path}")
        if cert.not_valid_after_utc <= _now():
            raise CredentialsError(
                f"{cert_path} expired at {cert.not_valid_after_utc:%Y-%m-%d %H:%M:%S} UTC; "
                "remove it and ca.key, then run the command again to create a new CA"
            )
        return cls(directory, _trust_domain_of(cert, cert_path), cert, key)

    @classmethod
    def open_or_create(cls, directory: str | Path, *, trust_domain: str | None = None) -> "DevCa":
        """Load the CA in `directory`, or create one if neither ca.crt nor ca.key exists.

        Args:
            directory: The CA's directory.
            trust_domain: Defaults to that of the existing CA, or "dev" for a new one.

        Raises:
            CredentialsError: As for `open`, or the existing CA has a different trust domain.
        """
        directory = Path(directory)
        if not any(os.path.lexists(directory / name) for name in ("ca.crt", "ca.key")):
            return cls.create(directory, trust_domain=trust_domain or "dev")
        ca = cls.open(directory)
        if trust_domain is not None and trust_domain != ca.trust_domain:
            raise CredentialsError(
                f"{directory / 'ca.crt'} belongs to trust domain {ca.trust_domain!r}, not "
                f"{trust_domain!r}; choose a separate directory for each trust domain"
            )
        return ca

    def check_issue(self, name: str, *, force: bool = False) -> NodeId:
        """Return the identity that `issue` would assign to `name`, without writing anything.

        Raises:
            ConfigError: `name` is "ca" or is not valid in an identity.
            CredentialsError: NAME.crt or NAME.key exists and `force` is not set.
        """
        check_name(name)
        node_id = NodeId.parse(f"spiffe://{self.trust_domain}/node/{name}")
        for path in self._paths(name):
            if os.path.lexists(path) and not force:
                hint = f"use --force to overwrite it, or omit {name}"
                raise CredentialsError(f"{path} exists; {hint}")
        return node_id

    def issued(self, name: str) -> Issued | None:
        """Return the files previously issued for `name`, or None if there are none.

        Raises:
            ConfigError: As for `check_issue`.
            CredentialsError: Only one of the two files exists, or the certificate is expired,
                revoked, from another CA or for another node.
        """
        node_id = self.check_issue(name, force=True)
        cert_path, key_path = self._paths(name)
        if not any(map(os.path.lexists, (cert_path, key_path))):
            return None
        crl_path = self.directory / "ca.crl"
        try:
            credentials = QuicConfig(
                cert_path,
                key_path,
                self.directory / "ca.crt",
                crl_path=crl_path if crl_path.exists() else None,
            ).credentials
            if credentials.node_id != node_id:
                raise CredentialsError(f"{cert_path} belongs to {credentials.node_id}")
            if credentials.revocation.check(credentials.path, _now()).is_rejected:
                raise CredentialsError(f"{cert_path} is revoked")
        except CredentialsError as error:
            reason = Diagnostic(error).problem
            raise CredentialsError(f"{reason}; use --force to reissue it, or omit {name}") from None
        return Issued(node_id, cert_path, key_path, credentials.leaf.not_valid_after_utc)

    def issue(
        self, name: str, *, key_type: str = "p256", days: int = LEAF_DAYS, force: bool = False
    ) -> Issued:
        """Issue NAME.crt and NAME.key for ``spiffe://<trust-domain>/node/NAME``.

        Each file is written atomically, and the key file is created with mode 0600.

        Args:
            name: Lowercase letters, digits, ``.``, ``_`` and ``-``.
            key_type: p256, p384, ed25519 or rsa (3072 bits, as strong as p256).
            days: The validity period, 1 to 3650, capped at the CA's expiry.
            force: Overwrite existing files.

        Raises:
            ConfigError: The name, key type or number of days is invalid.
            CredentialsError: A file cannot be written, or it exists and `force` is not set.
        """
        node_id = self.check_issue(name, force=force)
        _check_days(days)
        cert, key = self._sign(name, node_id, key_type, days)
        cert_path, key_path = self._paths(name)
        _write_atomically(key_path, _key_pem(key), mode=0o600, replace=force)
        _write_atomically(
            cert_path, cert.public_bytes(serialization.Encoding.PEM), mode=0o644, replace=force
        )
        return Issued(node_id, cert_path, key_path, cert.not_valid_after_utc)

    def issue_pem(self, name: str) -> tuple[bytes, bytes]:
        """Return a new certificate and key for `name` as PEM, without writing them.

        `name` can also be the full path of an identity, such as ``/ns/prod/sa/api``.
        """
        path = name
        if not name.startswith("/"):
            check_name(name)
            path = f"/node/{name}"
        node_id = NodeId.parse(f"spiffe://{self.trust_domain}{path}").identity
        cert, key = self._sign(node_id.name, node_id)
        return cert.public_bytes(serialization.Encoding.PEM), _key_pem(key)

    def _sign(
        self, name: str, node_id: NodeId, key_type: str = "p256", days: int = LEAF_DAYS
    ) -> tuple[x509.Certificate, PrivateKey]:
        key = _generate_key(key_type)
        now = _now()
        not_after = min(now + datetime.timedelta(days=days), self.cert.not_valid_after_utc)
        ca_key_id = self.cert.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
        authority_key_id = x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(ca_key_id)
        purposes = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
        cert = (
            x509.CertificateBuilder()
            .subject_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name[:64])]))
            .issuer_name(self.cert.subject)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(max(now - _BACKDATE, self.cert.not_valid_before_utc))
            .not_valid_after(not_after)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(key_usage(ca=False), critical=True)
            .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
            .add_extension(_uri_san(node_id), critical=False)
            .add_extension(_key_identifier(key), critical=False)
            .add_extension(authority_key_id, critical=False)
            .sign(self._key, hashes.SHA256())
        )
        return cert, key

    def revoke(self, *names: str, days: int = CRL_DAYS) -> Path:
        """Add the certificates of `names` to the CRL, ``ca.crl``, and return its path.

        Args:
            names: Nodes whose NAME.crt was issued by this CA. If empty, the CRL is just renewed.
            days: The time until the CRL's nextUpdate, 1 to 3650.

        Raises:
            ConfigError: A name or the number of days is invalid.
            CredentialsError: A certificate is missing or from another CA, or the CRL cannot be read
                or written.
        """
        _check_days(days)
        path = self.directory / "ca.crl"
        now = _now()
        entries, last_crl_number = self._read_crl(path) if os.path.lexists(path) else ({}, 0)
        for name in names:
            check_name(name)
            cert_path, _ = self._paths(name)
            pem = read_file(cert_path)
            try:
                cert = x509.load_pem_x509_certificate(pem)
                cert.verify_directly_issued_by(self.cert)
            except (ValueError, TypeError, InvalidSignature):
                raise CredentialsError(f"{cert_path} was not issued by this CA") from None
            entry_builder = x509.RevokedCertificateBuilder().serial_number(cert.serial_number)
            entries.setdefault(cert.serial_number, entry_builder.revocation_date(now).build())
        ca_key_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())
        builder = (
            x509.CertificateRevocationListBuilder()
            .issuer_name(self.cert.subject)
            .last_update(now)
            .next_update(now + datetime.timedelta(days=days))
            # RFC 5280 requires both extensions (sections 5.2.1 and 5.2.3).
            .add_extension(x509.CRLNumber(last_crl_number + 1), critical=False)
            .add_extension(ca_key_id, critical=False)
        )
        for entry in entries.values():
            builder = builder.add_revoked_certificate(entry)
        crl = builder.sign(self._key, hashes.SHA256())
        _write_atomically(
            path, crl.public_bytes(serialization.Encoding.PEM), mode=0o644, replace=True
        )
        return path

    def _read_crl(self, path: Path) -> tuple[dict[int, x509.RevokedCertificate], int]:
        """Return a CRL's entries by serial number, and its CRL number."""
        pem = read_file(path)
        try:
            crl = x509.load_pem_x509_crl(pem)
            entries = {entry.serial_number: entry for entry in crl if is_revocation(entry)}
            number = crl_number(crl)
        except (ValueError, x509.InvalidVersion):
            raise CredentialsError(f"{path} is damaged; remove it to start a new CRL") from None
        if not crl.is_signature_valid(self._key.public_key()):
            problem = f"{path} was not signed by {self.directory / 'ca.crt'}"
            raise CredentialsError(f"{problem}; remove it to start a new CRL")
        return entries, number

    def _paths(self, name: str) -> tuple[Path, Path]:
        return self.directory / f"{name}.crt", self.directory / f"{name}.key"


def check_name(name: str) -> None:
    """Raise ConfigError if `name` is "ca" or is not a single path segment of an identity."""
    if name == "ca":
        raise ConfigError("name 'ca' is reserved for the CA's own files; choose another")
    if "/" in name:
        raise ConfigError(f"name {name!r}: '/' is not allowed; a name is one path segment")
    # `is_plain` applies release 0.1.0's stricter rules on the characters and length of an ID.
    if not NodeId.parse(f"spiffe://dev/node/{name}").is_plain:
        raise ConfigError(
            f"name {name!r:.80} must have at most 110 lower-case letters, digits, '.', '_' or '-'"
        )


def _now() -> datetime.datetime:
    return datetime.datetime.now(datetime.UTC).replace(microsecond=0)


def _check_days(days: int) -> None:
    if not 1 <= days <= MAX_DAYS:
        raise ConfigError(f"days is {days}; must be 1 to {MAX_DAYS}")


def _generate_key(key_type: str) -> PrivateKey:
    match key_type:
        case "p256":
            return ec.generate_private_key(ec.SECP256R1())
        case "p384":
            return ec.generate_private_key(ec.SECP384R1())
        case "ed25519":
            return ed25519.Ed25519PrivateKey.generate()
        case "rsa":
            return rsa.generate_private_key(public_exponent=65537, key_size=3072)
    raise ConfigError(f"key type is {key_type!r}; allowed: {', '.join(KEY_TYPES)}")


def key_usage(*, ca: bool) -> x509.KeyUsage:
    """Return the keyUsage extension for a CA or node certificate."""
    return x509.KeyUsage(
        digital_signature=not ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=ca,
        crl_sign=ca,
        encipher_only=False,
        decipher_only=False,
    )


def _uri_san(uri: str) -> x509.SubjectAlternativeName:
    return x509.SubjectAlternativeName([x509.UniformResourceIdentifier(uri)])


def _key_identifier(key: PrivateKey) -> x509.SubjectKeyIdentifier:
    return x509.SubjectKeyIdentifier.from_public_key(key.public_key())


def _key_pem(key: PrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )


def _trust_domain_of(cert: x509.Certificate, path: Path) -> str:
    try:
        names = cert.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        (uri,) = names.get_values_for_type(x509.UniformResourceIdentifier)
        return NodeId.parse(f"{uri}/node/ca").trust_domain
    except (x509.ExtensionNotFound, ValueError):
        raise CredentialsError(
            f"{path} was not created by this command: it names no trust domain "
            "(URI:spiffe://<trust-domain>)"
        ) from None


def _write_atomically(path: Path, content: bytes, *, mode: int, replace: bool) -> None:
    """Write a file atomically with the given mode. Overwrite it only if `replace` is set."""
    temp_path = path.with_name(f".{path.name}.{secrets.token_hex(6)}")
    try:
        descriptor = os.open(temp_path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
        try:
            with os.fdopen(descriptor, "wb") as file:
                file.write(content)
                file.flush()
                system.sync(file.fileno())
            if replace:
                os.replace(temp_path, path)
            else:
                os.link(temp_path, path)  # unlike rename, this fails if the target exists
        finally:
            temp_path.unlink(missing_ok=True)
    except FileExistsError:
        raise CredentialsError(f"{path} exists; use --force to overwrite it") from None
    except OSError as error:
        raise CredentialsError(f"cannot write {path}: {error.strerror}") from None
