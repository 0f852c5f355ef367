"""Reads and parses certificate revocation lists (RFC 5280, section 5).

revocation.py applies them to certificates.
"""

import datetime
import functools
import hashlib
import os
from collections.abc import Iterable, Sequence
from pathlib import Path

import attrs
from cryptography import x509
from cryptography.hazmat.primitives import hashes

from plumtree_quic import structs
from plumtree_quic.config.textfiles import PIPE_TIMEOUT_S, read_bytes
from plumtree_quic.errors import CredentialsError
from plumtree_quic.security.pki.diagnostics import extension_of, is_ca
from plumtree_quic.security.pki.formats import extract_crls
from plumtree_quic.security.pki.identity import NOT_BEFORE_GRACE
from plumtree_quic.security.pki.issuers import Signature, normalize_name

DEFAULT_CRL_NAME = "ca.crl"
"""The file that `certs revoke` writes. Without `crl_path`, a node reads it beside its CA file."""
MAX_CRL_FILE_BYTES = 4 << 20
MAX_FILES = 256
# Limits on all files combined, because a running node rereads them every second.
MAX_TOTAL_BYTES = 16 << 20
MAX_CRLS = 1_024

# Ed25519 has no separate hash.
_STRONG_HASHES = (hashes.SHA256, hashes.SHA384, hashes.SHA512, type(None))
_REMOVE_FROM_CRL = x509.CRLReason(x509.ReasonFlags.remove_from_crl)
_NEXT_CRL_PUBLISH = x509.ObjectIdentifier("1.3.6.1.4.1.311.21.4")
# The extension holds a UTCTime or a GeneralizedTime. The keys are their DER tags and lengths.
_TIME_FORMATS = {b"\x17\x0d": "%y%m%d%H%M%S%z", b"\x18\x0f": "%Y%m%d%H%M%S%z"}


@attrs.define(eq=False, repr=False)
class Crl:
    """A parsed CRL.

    Attributes:
        source: The name of its file.
        name: The issuer's name, normalized for comparison.
        key_id: The authority key identifier, if present.
        scope: The issuing distribution point, if present.
        number: The CRL number, if present.
        next_publish: When the CA plans to reissue it. Microsoft's CA (AD CS) announces this.
        defect: Why this CRL cannot prove that an unlisted certificate is unrevoked, or "". The
            revocations that it does list still apply.
        serials: The serial numbers that it revokes or puts on hold.
        series: The pair (scope, defect), which successive versions of the same CRL share.
        digest: A hash of the issuer and the serial numbers.
        signer: The CA that signed it, once known.
    """

    source: str
    issuer: x509.Name
    name: object = attrs.field(repr=False)
    key_id: bytes | None
    scope: x509.IssuingDistributionPoint | None
    number: int | None
    last_update: datetime.datetime
    next_update: datetime.datetime | None
    next_publish: datetime.datetime | None
    defect: str
    serials: frozenset[int] = attrs.field(repr=False)
    series: object = attrs.field(repr=False)
    digest: bytes = attrs.field(repr=False)
    _signature: Signature = attrs.field(repr=False)
    signer: x509.Certificate | None = None

    @classmethod
    def parse(cls, source: str, der: bytes) -> "Crl":
        """Parse a CRL. For malformed input, `cryptography` raises exceptions of many types."""
        crl = x509.load_der_x509_crl(der)
        authority_id = extension_of(crl, x509.AuthorityKeyIdentifier)
        scope = extension_of(crl, x509.IssuingDistributionPoint)
        defect = _find_defect(crl)
        serials = frozenset(entry.serial_number for entry in crl if is_revocation(entry))
        revocations = f"{crl.issuer.rfc4514_string()}{sorted(serials)}"
        return cls(
            source=source,
            issuer=crl.issuer,
            name=normalize_name(crl.issuer),
            key_id=authority_id.key_identifier if authority_id is not None else None,
            scope=scope,
            number=crl_number(crl),
            last_update=crl.last_update_utc,
            next_update=crl.next_update_utc,
            next_publish=_next_publish(crl),
            defect=defect,
            serials=serials,
            series=(scope.public_bytes() if scope is not None else b"", defect),
            digest=hashlib.sha256(revocations.encode()).digest(),
            signature=Signature(crl),
        )

    @property
    def issue_order(self) -> tuple[datetime.datetime, int]:
        """A sort key, oldest first. Dates are in whole seconds, so the CRL number breaks ties."""
        return self.last_update, self.number or 0

    @property
    def stale_at(self) -> datetime.datetime:
        """When the CRL becomes stale. Without nextUpdate, it is stale from the start."""
        return self.next_update or self.last_update

    def is_signed_by(self, ca: x509.Certificate) -> bool:
        """Whether the key of `ca` signed this CRL."""
        if not self._signature.is_signed_by(ca):
            return False
        self.signer = self.signer or ca
        return True

    def matches_issuer(self, ca: x509.Certificate) -> bool:
        """Whether the CRL's issuer name and key identifier match `ca`."""
        name, key_id = _name_and_key_id(ca)
        return name == self.name and (key_id == self.key_id or None in (key_id, self.key_id))

    def unusable_reason(self, ca: x509.Certificate) -> str:
        """Return why this CRL from `ca` cannot prove that a certificate is unrevoked, or ""."""
        if not self.matches_issuer(ca):
            return (
                f"its issuer {format_name(self.issuer)} or key identifier differs from that of its "
                f"CA {format_name(ca.subject)}; issue it with the CA's exact name"
            )
        usage = extension_of(ca, x509.KeyUsage)
        if usage is not None and not usage.crl_sign:
            return "the key usage of its CA lacks cRLSign; use the policy's deny lists instead"
        return self.defect

    def stale_reason(self, now: datetime.datetime) -> str:
        """Return why the CRL is not valid at `now`, or ""."""
        if self.next_update is None:
            return f"{self.source}: has no nextUpdate, so it counts as stale; issue it with one"
        if self.next_update < now:
            return f"{self.source}: stale since {self.next_update:%Y-%m-%d %H:%M:%S} UTC; renew it"
        if self.last_update - now > NOT_BEFORE_GRACE:
            when = f"{self.last_update:%Y-%m-%d %H:%M:%S} UTC"
            return f"{self.source}: not valid before {when}; check the clocks"
        return ""

    def covers(self, certificate: x509.Certificate) -> bool:
        """Whether this CRL's scope covers `certificate` (RFC 5280, section 6.3.3)."""
        scope = self.scope
        names = set[object]()
        if scope is not None:
            if is_ca(certificate) and scope.only_contains_user_certs:
                return False
            if not is_ca(certificate) and scope.only_contains_ca_certs:
                return False
            names = _distribution_point_names(scope)
        for point in extension_of(certificate, x509.CRLDistributionPoints) or ():
            if point.crl_issuer is None and (not names or names & _distribution_point_names(point)):
                # A distribution point limited to some revocation reasons is not sufficient.
                return point.reasons is None
        return not names


class CaIndex:
    """Looks up the possible issuers of a CRL by key identifier or name."""

    def __init__(self, cas: Iterable[x509.Certificate]) -> None:
        self._cas: dict[object, list[x509.Certificate]] = {}
        for ca in dict.fromkeys(cas):
            name, key_id = _name_and_key_id(ca)
            for index_key in (name, key_id or (name, None)):
                self._cas.setdefault(index_key, []).append(ca)

    def candidates(self, crl: Crl) -> list[x509.Certificate]:
        """Return the CAs that match by key identifier, or by name if the CA or CRL lacks one."""
        index_keys = (crl.key_id, (crl.name, None)) if crl.key_id else (crl.name,)
        return [ca for index_key in index_keys for ca in self._cas.get(index_key, ())]


@structs.frozen(eq=False)
class CrlFile:
    """A file of CRLs in PEM or DER format.

    Attributes:
        crls: The CRLs that were parsed successfully.
        is_damaged: Whether the file lacks a CRL that it should have, or one cannot be parsed.
    """

    name: str
    content: bytes = attrs.field(repr=False)
    crls: tuple[Crl, ...]
    is_damaged: bool

    @classmethod
    def parse(cls, name: str, content: bytes, *, needs_crl: bool = False) -> "CrlFile":
        """Parse a file. Raises CredentialsError if it contains too many CRLs.

        Without `needs_crl`, it can be an unrelated file in the CRL directory, such as a README.
        """
        crl_ders = extract_crls(content, name)
        crls = []
        if len(crl_ders) > MAX_CRLS:
            raise CredentialsError(f"{name} contains more than {MAX_CRLS:,} CRLs")
        for der in crl_ders:
            try:
                crls.append(Crl.parse(name, der))
            except Exception:  # noqa: S112 - reported as `is_damaged`
                continue
        return cls(name, content, tuple(crls), len(crls) < max(len(crl_ders), needs_crl))


def read_crls(
    path: Path,
    previous: Sequence[CrlFile] = (),
    timeout_s: float = PIPE_TIMEOUT_S,
    *,
    is_default: bool = False,
) -> tuple[CrlFile, ...]:
    """Read and parse the file at `path`, or every file in that directory. This call blocks.

    Files that are unchanged since `previous` are not parsed again. `timeout_s` applies to pipes.
    With `is_default`, no setting names the path, so it need not exist.

    Raises:
        CredentialsError: The path is missing or unreadable, or exceeds a limit.
    """
    if is_default and is_absent(path):
        return ()
    role = "the CRL beside ca_path" if is_default else "crl_path"
    cached = {entry.name: entry for entry in previous}
    files: list[CrlFile] = []
    for entry, content in _read_contents(path, role, timeout_s):
        file = cached.get(str(entry))
        if content is None:
            file = CrlFile(str(entry), b"", (), is_damaged=False)
        elif file is None or file.content != content:
            # An emptied CRL can have any name.
            is_emptied = not content.strip() and entry.suffix not in (".lock", ".tmp")
            needs_crl = entry == path or entry.suffix == ".crl" or is_emptied
            file = CrlFile.parse(str(entry), content, needs_crl=needs_crl)
        files.append(file)
        if sum(len(each.crls) for each in files) > MAX_CRLS:
            raise CredentialsError(f"{path} ({role}) contains more than {MAX_CRLS:,} CRLs")
    if not any(file.crls or file.is_damaged for file in files):
        raise CredentialsError(
            f"{path} ({role}) contains no CRL; add one, even if it revokes nothing"
        )
    return tuple(files)


def is_absent(path: Path) -> bool:
    """Whether nothing is at `path`. A broken link or an I/O error could hide revocations."""
    try:
        path.lstat()
    except OSError as error:
        return isinstance(error, FileNotFoundError)
    return False


def _read_contents(path: Path, role: str, timeout_s: float) -> list[tuple[Path, bytes | None]]:
    """Return each file with its content, or with None if it is a subdirectory."""
    try:
        files = _files_in(path) if path.is_dir() else [path]
        if len(files) > MAX_FILES:
            raise CredentialsError(f"{path} ({role}) contains more than {MAX_FILES} files")
        contents: list[tuple[Path, bytes | None]] = []
        remaining = MAX_TOTAL_BYTES
        for file in files:
            # Docker creates a directory in place of a mounted file that is missing.
            if file.is_dir() and file.suffix != ".crl":
                contents.append((file, None))
                continue
            content = read_bytes(file, MAX_CRL_FILE_BYTES + 1, timeout_s)
            if len(content) > MAX_CRL_FILE_BYTES:
                limit_mib = MAX_CRL_FILE_BYTES >> 20
                raise CredentialsError(f"{file} ({role}) is larger than {limit_mib} MiB")
            remaining -= len(content)
            if remaining < 0:
                limit_mib = MAX_TOTAL_BYTES >> 20
                raise CredentialsError(f"{path} ({role}) contains more than {limit_mib} MiB")
            contents.append((file, content))
    except FileNotFoundError as error:
        raise CredentialsError(
            f"{error.filename or path} ({role}) does not exist; for a development CA, run: "
            "plumtree-quic certs renew --crl --out DIR"
        ) from None
    except OSError as error:
        is_denied = isinstance(error, PermissionError)
        hint = f"; grant uid {os.geteuid()} read access" if is_denied else ""
        raise CredentialsError(
            f"{error.filename or path} ({role}) cannot be read: {error.strerror}{hint}"
        ) from None
    return contents


def _files_in(directory: Path) -> list[Path]:
    # Skip hidden files: tools write to a hidden file first and rename it when it is complete.
    return sorted(path for path in directory.iterdir() if not path.name.startswith("."))


def crl_number(crl: x509.CertificateRevocationList) -> int | None:
    """Return the CRL number (RFC 5280, section 5.2.3), or None if there is none."""
    number = extension_of(crl, x509.CRLNumber)
    return number.crl_number if number is not None else None


def is_revocation(entry: x509.RevokedCertificate) -> bool:
    """Whether an entry revokes. All reasons but removeFromCRL do (RFC 5280, section 5.3.1)."""
    try:
        extensions = entry.extensions
    except Exception:
        return True  # fail closed; `_find_defect` reports the entry
    return not any(extension.value == _REMOVE_FROM_CRL for extension in extensions)


def format_name(name: x509.Name) -> str:
    """Return a quoted and escaped name for use in a message."""
    return ascii(name.rfc4514_string())


@functools.lru_cache(maxsize=4_096)
def _name_and_key_id(ca: x509.Certificate) -> tuple[object, bytes | None]:
    key_id = extension_of(ca, x509.SubjectKeyIdentifier)
    return normalize_name(ca.subject), key_id.digest if key_id is not None else None


def _distribution_point_names(
    point: x509.DistributionPoint | x509.IssuingDistributionPoint,
) -> set[object]:
    return {point.relative_name} if point.relative_name else set(point.full_name or ())


def _next_publish(crl: x509.CertificateRevocationList) -> datetime.datetime | None:
    try:
        der = crl.extensions.get_extension_for_oid(_NEXT_CRL_PUBLISH).value.public_bytes()
        return datetime.datetime.strptime(der[2:].decode(), _TIME_FORMATS[der[:2]])
    except x509.ExtensionNotFound, KeyError, ValueError:
        return None


def _find_defect(crl: x509.CertificateRevocationList) -> str:
    """Return why a certificate that is absent from `crl` may still be revoked, or ""."""
    hint = "add the CA's full CRL"
    if extension_of(crl, x509.DeltaCRLIndicator) is not None:
        return f"is a delta CRL; {hint}"
    scope = extension_of(crl, x509.IssuingDistributionPoint)
    if scope is not None and (scope.indirect_crl or scope.only_contains_attribute_certs):
        return f"is an indirect CRL, or one for attribute certificates; {hint}"
    if scope is not None and scope.only_some_reasons:
        return f"covers only some revocation reasons; {hint}"
    if not isinstance(crl.signature_hash_algorithm, _STRONG_HASHES):
        return "is signed with a weak hash; use SHA-256, SHA-384 or SHA-512"
    critical = [ext for ext in crl.extensions if ext.critical and ext.value is not scope]
    try:
        critical += [ext for entry in crl for ext in entry.extensions if ext.critical]
    except Exception:
        return "has an entry whose extensions cannot be parsed; reissue it"
    if critical:
        # RFC 5280, sections 5.2 and 5.3.
        oid = critical[0].oid.dotted_string
        return f"has an unsupported critical extension ({oid}); reissue it without that extension"
    return ""
