"""The node's own certificate, key and CA. They are checked like those of a peer, and never change.

identity.py has the rules, and explain.py the texts of the errors.
"""

import contextlib
import datetime
import logging
import os
import stat
import sys
import warnings
from collections.abc import Callable, Sequence
from pathlib import Path

import attrs
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

from plumtree_quic.config import Settings
from plumtree_quic.config.arguments import check_instance, check_path, check_text_type, refuse
from plumtree_quic.config.textfiles import STREAM_SECONDS_MAX, read_bytes
from plumtree_quic.errors import ConfigError, CredentialsError, quote
from plumtree_quic.ids import INSTANCE_BYTES_MAX, ZONE_BYTES_MAX, NodeId
from plumtree_quic.security.crl import CRL_FILE_BYTES_MAX, CrlFile, read_crls
from plumtree_quic.security.diagnostics import NEW_CERT, explain, is_ca, public_key_of
from plumtree_quic.security.formats import is_pkcs12, private_key_in, read_certificates
from plumtree_quic.security.identity import (
    CHAIN_CERTIFICATES_MAX,
    CheckFailed,
    check_chain,
    check_clock,
    check_key,
    is_issued_by,
    parse_certificates,
    parse_identity,
)
from plumtree_quic.security.issuers import complete_path
from plumtree_quic.security.revocation import ON_STALE, Revocation

logger = logging.getLogger("plumtree_quic.security")

PrivateKey = ec.EllipticCurvePrivateKey | ed25519.Ed25519PrivateKey | rsa.RSAPrivateKey

CLUSTER_BYTES_MAX = 64
FILE_BYTES_MAX = 1 << 20
"""The largest certificate, key or CA file."""
TOO_LARGE = "is too large to sign with"
CAS_MAX = 1_024
"""The most certificates in `ca_path`. The public Web PKI has about 150 roots."""


@attrs.frozen(kw_only=True, eq=False)
class Credentials:
    """The identity of this node and the CAs that it trusts, at one moment. A rotation makes new
    ones.
    """

    leaf: x509.Certificate
    leaf_der: bytes = attrs.field(repr=False)
    chain_der: tuple[bytes, ...] = attrs.field(repr=False)
    """The intermediates, without leaf and root."""
    key: PrivateKey = attrs.field(repr=False)
    anchors: tuple[x509.Certificate, ...] = attrs.field(repr=False)
    node_id: NodeId
    trust_domain: str
    cluster: str
    generation: int
    """Increases with every change."""
    link_generation: int = 1
    """Increases when links must be replaced: with another certificate, key or CA, but not with
    another revocation list."""
    revocation: Revocation = attrs.field(factory=Revocation)
    path: tuple[x509.Certificate, ...] = attrs.field(default=(), repr=False)
    """The validated chain, from the leaf to the topmost trusted CA."""


Accept = Callable[[Credentials], None]
"""Raises ConfigError for credentials that its node cannot use."""


@attrs.frozen
class _Files:
    """The content of the files: PEM texts, and the CRLs."""

    # One file may hold both the certificate and the key.
    cert: bytes = attrs.field(repr=False)
    key: bytes = attrs.field(repr=False)
    ca: bytes = attrs.field(repr=False)
    lists: tuple[CrlFile, ...] = ()
    lists_problem: str = ""
    """Why these lists are older than their files."""

    def has_same_keys_as(self, other: "_Files") -> bool:
        """Whether the two differ in their revocation lists at most."""
        return (self.cert, self.key, self.ca) == (other.cert, other.key, other.ca)


class QuicConfig:
    """The identity and the trust of one node: its certificate, its key, and the CA of all nodes.

    The constructor checks the files as the handshake of a peer does, except for revocation.
    `Node.health` reports a revoked certificate in `cert_path`. Certificates may be PEM, DER, PKCS#7
    or PKCS#12, and keys PEM, DER or PKCS#12.

    Example::

        quic = QuicConfig("certs/dev/c.crt", "certs/dev/c.key", "certs/dev/ca.crt", cluster="shop")
        print(quic.node_id)

    Args:
        cert_path: the node's certificate, with its intermediates (at most 3). It names the
            node: its subjectAltName has exactly one URI, ``spiffe://domain/path``.
        key_path: its private key: P-256, P-384, P-521, Ed25519 or RSA with 2048 to 4096
            bits.
        ca_path: the certificates of the CAs that issue those of all nodes. While you replace a CA,
            put the old and the new one into the file.
        crl_path: certificate revocation lists (CRLs, PEM or DER), one from each root and
            intermediate CA. A file, or a directory, whose hidden files are ignored.
        crl_on_stale: what to do with a certificate of unknown status, which no current CRL from
            its issuer covers. "open" accepts it with a warning, and "closed" rejects it.
        key_password: the one password of an encrypted key and of all PKCS#12 files.
        trust_domain: None takes the domain of the certificate.
        cluster: the name of the cluster, 1 to 64 bytes of printable text. Nodes with different
            names never link.

    A running node reads its files once a second, and uses new content if it is good.

    Raises:
        CredentialsError: the certificate, key or CA cannot be used, or the lists cannot be read.
        ConfigError: another argument is wrong, or Python runs with -O.
    """

    _paths: tuple[Path, Path, Path] | None
    _crl_path: Path | None = None
    _crl_on_stale: str = "open"
    _pems: "_Files"
    _looked_at: "_Files | None"
    _credentials: Credentials
    _names: tuple[str, str, str]
    _key_password: str | bytes | None
    _ca_fault: str = ""
    _lists_seen: object = None
    # The result of the last `read_crls`: the files, and why they are not those on disk.
    _crls: tuple[tuple[CrlFile, ...], str] = ((), "")

    def __init__(
        self,
        cert_path: str | os.PathLike[str],
        key_path: str | os.PathLike[str],
        ca_path: str | os.PathLike[str],
        *,
        crl_path: str | os.PathLike[str] | None = None,
        crl_on_stale: str = "open",
        key_password: str | bytes | None = None,
        trust_domain: str | None = None,
        cluster: str = "default",
    ) -> None:
        cert_path = check_path("cert_path", cert_path)
        key_path = check_path("key_path", key_path)
        ca_path = check_path("ca_path", ca_path)
        if crl_path is not None:
            crl_path = check_path("crl_path", crl_path)
        if crl_on_stale not in ON_STALE:
            raise ConfigError(f"crl_on_stale is {quote(crl_on_stale)}; allowed: 'open', 'closed'")
        if crl_on_stale == "closed" and crl_path is None:
            raise ConfigError("crl_on_stale is 'closed' without lists; give crl_path, too")
        self._paths = (Path(cert_path), Path(key_path), Path(ca_path))
        self._crl_path = Path(crl_path) if crl_path is not None else None
        self._crl_on_stale = crl_on_stale
        self._key_password = key_password
        if self._crl_path is not None:
            self._crls = read_crls(self._crl_path), ""
        pems, key_status = self._read_files(STREAM_SECONDS_MAX)
        self._load(
            pems=pems,
            names=(cert_path, key_path, ca_path),
            key_password=key_password,
            trust_domain=trust_domain,
            cluster=cluster,
            unwise=_readable_by_others(key_path, key_status),
            crl_on_stale=crl_on_stale,
        )

    @classmethod
    def from_settings(cls, settings: Settings) -> "QuicConfig":
        """Make one from the settings of a node.

        Raises:
            CredentialsError, ConfigError: as the constructor, and if a file is not named.
        """
        right = "what Settings.read() returns"
        own = check_instance("settings", settings, Settings, right).node
        files = {"cert": own.cert, "key": own.key, "ca": own.ca}
        cert, key, ca = (_named(name, path) for name, path in files.items())
        with settings.naming("cluster", "trust_domain", "crl_on_stale"):
            return cls(
                cert,
                key,
                ca,
                crl_path=own.crl,
                crl_on_stale=own.crl_on_stale,
                key_password=own.key_password,
                trust_domain=own.trust_domain,
                cluster=own.cluster,
            )

    @classmethod
    def from_pem(
        cls,
        *,
        cert: str | bytes,
        key: str | bytes,
        ca: str | bytes,
        key_password: str | bytes | None = None,
        trust_domain: str | None = None,
        cluster: str = "default",
    ) -> "QuicConfig":
        """Make one from PEM texts, for credentials that are on no disk.

        Raises:
            CredentialsError, ConfigError: as the constructor.
        """
        config = cls.__new__(cls)
        config._paths = config._key_password = None
        config._load(
            pems=_Files(_pem("cert", cert), _pem("key", key), _pem("ca", ca)),
            names=("cert", "key", "ca"),
            key_password=key_password,
            trust_domain=trust_domain,
            cluster=cluster,
            unwise=(),
        )
        return config

    def reload(self) -> bool:
        """Read the files again. Return whether they differ from those in use.

        The certificate must name the same node. If a revocation list is unusable, the old one stays
        in use, and nothing is raised. A running node does all this by itself (see
        `Node.reload_credentials`).

        Raises:
            CredentialsError: the new certificate, key or CA cannot be used. The old ones stay in
                use.
            ConfigError: they came from `from_pem`, so there are no files.
        """
        return self.take()

    def take(self, accept: Accept | None = None) -> bool:
        """As `reload`, and `accept` may refuse the new content, too."""
        if self._paths is None:
            raise ConfigError("these credentials did not come from files; make a new QuicConfig")
        self.read_crls()
        pems, _ = self._read_files()
        if pems == self._pems:
            return False
        self._adopt(self._with(pems, accept))
        return True

    def look(self, before: object = None, accept: Accept | None = None) -> tuple[object, str]:
        """Read the files, and use their content if it is good. Never raises.

        The CRLs are those of the last `read_crls`.

        Some programs write these files in place, one after the other. So the node accepts a change
        for the worse (a missing CA, an unusable list) only if two reads in a row find it.

        Args:
            before: the first value that the previous call returned.
            accept: may refuse the new content, too.

        Returns:
            The content, which equals `before` if nothing has changed; and why a node could not
                start with it, or would know of fewer revocations, or "".
        """
        if self._paths is None:
            return None, ""
        self._ca_fault = self._fault_of_ca()
        try:
            pems, _ = self._read_files()
        except CredentialsError as error:
            self._take_lists_alone(accept)
            return str(error), str(error)
        if pems != self._pems:
            try:
                other = self._with(pems, accept)
            except ConfigError as error:
                self._take_lists_alone(accept)
                return pems, str(error)
            if pems != before and other._is_worse_than(self):
                return pems, ""
            self._adopt(other)
        unusable = self._credentials.revocation.unusable
        return pems, pems.lists_problem or "".join(unusable[:1]) or self._ca_fault

    def _take_lists_alone(self, accept: Accept | None) -> None:
        """Use new lists with the other files as they were: no revocation waits for their repair."""
        pems = attrs.evolve(self._pems, lists=self._crls[0])
        before, self._lists_seen = self._lists_seen, pems.lists
        if pems != self._pems:
            with contextlib.suppress(ConfigError):
                other = self._with(pems, accept)
                if pems.lists == before or not other._is_worse_than(self):
                    self._adopt(other)

    @property
    def ca_fault(self) -> str:
        """Why no CA vouches for the certificate any more, as of the last `look`, or ""."""
        return self._ca_fault

    def _fault_of_ca(self) -> str:
        """Return why the CAs cannot be used any more, or "": they expire, too, and often years
        later.
        """
        own = self._credentials
        now = datetime.datetime.now(datetime.UTC)
        if now > own.leaf.not_valid_after_utc:
            return ""  # Everybody sees that at the certificate itself.
        chain = [x509.load_der_x509_certificate(each) for each in own.chain_der]
        try:
            check_chain(own.leaf, chain, own.anchors, now)
        except CheckFailed as failed:
            cert_name, _, ca_name = self._names
            return explain(
                failed, own.leaf, chain, own.anchors, cert_name=cert_name, ca_name=ca_name
            )
        return ""

    def _with(self, pems: "_Files", accept: Accept | None) -> "QuicConfig":
        """Return a copy with other contents of its files. Raises CredentialsError."""
        old = self._credentials
        other = QuicConfig.__new__(QuicConfig)
        other._load(
            pems=pems,
            names=self._names,
            key_password=self._key_password,
            trust_domain=old.trust_domain,
            cluster=old.cluster,
            unwise=(),
            generation=old.generation + 1,
            link_generation=old.link_generation + (not pems.has_same_keys_as(self._pems)),
            crl_on_stale=self._crl_on_stale,
            before=old.revocation,
        )
        if other.node_id != old.node_id:
            raise CredentialsError(
                f"{self._names[0]} now names {other.node_id}, and this node is {old.node_id}; a "
                "running node cannot become another one: restart it"
            )
        if accept is not None:
            try:
                accept(other._credentials)
            except ConfigError as error:
                raise CredentialsError(f"{self._names[0]} cannot be used: {error}")
        return other

    def _adopt(self, other: "QuicConfig") -> None:
        self._pems, self._credentials, self._ca_fault = other._pems, other._credentials, ""

    def _is_worse_than(self, former: "QuicConfig") -> bool:
        """Whether a CA is missing, or a list unusable, that was good before."""
        new, old = self._credentials, former._credentials
        return not set(old.anchors) <= set(new.anchors) or not (
            set(new.revocation.problems) <= set(old.revocation.problems)
        )

    def changed(self) -> bool:
        """Whether the files have changed since the last call. Never raises."""
        if self._paths is None:
            return False
        self.read_crls()
        try:
            pems: _Files | None = self._read_files()[0]
        except CredentialsError:
            pems = None
        changed = pems != self._looked_at
        self._looked_at = pems
        return changed

    @property
    def has_crls(self) -> bool:
        """Whether `crl_path` is set."""
        return self._crl_path is not None

    def read_crls(self) -> None:
        """Read, parse and verify the CRLs for the next `look`. Never raises.

        This is slow for large CRLs, so a node calls it in a thread. If they cannot be read, the
        previous ones stay, so that certificates can still be renewed.
        """
        if self._crl_path is None:
            return
        before, own = self._crls[0], self._credentials
        try:
            files = read_crls(self._crl_path, before, wait_s=0.0)
        except CredentialsError as error:
            self._crls = before, f"{error}; keeping the previous CRLs"
            return
        own.revocation.verify(set(files) - set(before), own.path[1:])
        self._crls = files, ""

    def _read_files(self, wait_s: float = 0.0) -> tuple["_Files", os.stat_result]:
        """Return the content of the files, and the status of the key's file.

        wait_s: how long to wait for a pipe. A running node must not.
        """
        assert self._paths is not None
        cert_path, key_path, ca_path = self._paths
        cert, _ = _read(cert_path, "cert_path", wait_s)
        key, key_status = _read(key_path, "key_path", wait_s)
        ca, _ = _read(ca_path, "ca_path", wait_s)
        return _Files(cert, key, ca, *self._crls), key_status

    def _load(
        self,
        *,
        pems: "_Files",
        names: tuple[str, str, str],
        key_password: str | bytes | None,
        trust_domain: str | None,
        cluster: str,
        unwise: tuple[str, ...],
        generation: int = 1,
        link_generation: int = 1,
        crl_on_stale: str = "open",
        before: Revocation | None = None,
    ) -> None:
        _refuse_optimized()
        _check_cluster(check_text_type("cluster", cluster))
        if trust_domain is not None and not check_text_type("trust_domain", trust_domain):
            raise ConfigError("trust_domain is empty; leave it out to take the certificate's")
        if not isinstance(key_password, str | bytes | None):
            raise refuse("key_password", type(key_password).__name__, "a text, bytes or None")
        cert_name, key_name, ca_name = names
        certificates = load_certificates(pems.cert, cert_name, key_password)
        is_shared = is_pkcs12(pems.cert) or is_pkcs12(pems.ca)
        key = _private_key(pems.key, key_name, key_password, is_shared=is_shared)
        anchors, left_out = load_anchors(pems.ca, ca_name, key_password)
        unwise += left_out
        leaf, chain = _own_chain(certificates, key, cert_name, key_name)
        try:
            node_id, path = _judge(leaf, chain, anchors, trust_domain)
        except CheckFailed as failed:
            raise CredentialsError(
                explain(failed, leaf, chain, anchors, cert_name=cert_name, ca_name=ca_name)
            ) from None
        if before is None and (problem := why_too_large(leaf, chain)):
            unwise += (f"{cert_name} {TOO_LARGE}; {problem}",)
            # Scripts that only validate new files often have no logging.
            warnings.warn(unwise[-1], stacklevel=3)
        revocation = Revocation.load(
            pems.lists, anchors, intermediates=path[1:], on_stale=crl_on_stale, before=before
        )
        if pems.lists_problem:
            problems = (*revocation.problems, pems.lists_problem)
            revocation = attrs.evolve(revocation, problems=problems)
        self._credentials = Credentials(
            leaf=leaf,
            leaf_der=_der(leaf),
            chain_der=tuple(_der(each) for each in chain),
            key=key,
            anchors=tuple(anchors),
            node_id=node_id,
            trust_domain=node_id.trust_domain,
            cluster=cluster,
            generation=generation,
            link_generation=link_generation,
            revocation=revocation,
            path=tuple(complete_path(path, anchors)),
        )
        self._pems = self._looked_at = pems
        self._names = names
        self.warnings = unwise
        """Settings that work and are unwise. Each has been logged."""
        for warning in unwise:
            logger.warning("%s", warning, extra={"event": "credentials.warning"})

    @property
    def credentials(self) -> Credentials:
        """The checked certificate, key and CAs."""
        return self._credentials

    @property
    def node_id(self) -> NodeId:
        """The identity of this node: the URI in its certificate."""
        return self._credentials.node_id

    @property
    def trust_domain(self) -> str:
        """The trust domain of all nodes that may link to this one."""
        return self._credentials.trust_domain

    @property
    def cluster(self) -> str:
        """The name of the cluster."""
        return self._credentials.cluster

    def __repr__(self) -> str:
        return f"QuicConfig({str(self.node_id)!r}, cluster={self.cluster!r})"


def _named(name: str, path: str | None) -> str:
    if path is None:
        raise ConfigError(
            f"PLUMTREE_{name.upper()} is not set, nor --{name} FILE, nor {name} in the [node] "
            "table of a configuration file; for development certificates run: plumtree-quic certs "
            "NAME"
        )
    return path


def _refuse_optimized() -> None:
    if sys.flags.optimize:
        raise ConfigError(
            "Python runs with -O (or PYTHONOPTIMIZE), which removes the assertions that guard "
            "this library's invariants, security included; run it without"
        )


def _check_cluster(cluster: str) -> None:
    if not 1 <= len(cluster.encode("utf-8", "replace")) <= CLUSTER_BYTES_MAX:
        raise ConfigError(
            f"cluster is {quote(cluster)}; allowed are 1 to {CLUSTER_BYTES_MAX} bytes"
        )
    # Peers would reject this name, so a node must not start with it.
    if not cluster.isprintable():
        raise ConfigError(f"cluster is {quote(cluster)}; allowed are printable characters only")


def _pem(name: str, value: object) -> bytes:
    if isinstance(value, str):
        if "\n" not in value and value[:1] != "-" and os.path.isfile(value):
            raise ConfigError(
                f"{name}={value!r} is the path of a file, and from_pem takes what is in it; use "
                "QuicConfig(cert_path, key_path, ca_path)"
            )
        return value.encode("utf-8", "replace")
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    # The message leaves out the value, which may be a key.
    raise refuse(name, type(value).__name__, "PEM, as a text or bytes")


def _der(cert: x509.Certificate) -> bytes:
    return cert.public_bytes(serialization.Encoding.DER)


# --- files --------------------------------------------------------------------------------------


def _read(path: Path, argument: str, wait_s: float) -> tuple[bytes, os.stat_result]:
    """Return the content and the status of a file."""
    try:
        content, status = read_bytes(path, FILE_BYTES_MAX + 1, wait_s), path.stat()
    except FileNotFoundError:
        raise CredentialsError(
            f"{path} ({argument}) does not exist; "
            "for development certificates run: plumtree-quic certs NAME"
        ) from None
    except IsADirectoryError:
        raise CredentialsError(f"{path} ({argument}) is a directory; name the file in it") from None
    except PermissionError:
        raise CredentialsError(
            f"{path} ({argument}) cannot be read by uid {os.geteuid()}; give that user the right"
        ) from None
    except OSError as error:
        raise CredentialsError(f"{path} ({argument}) cannot be read: {error.strerror}") from None
    if len(content) > FILE_BYTES_MAX:
        raise CredentialsError(f"{path} ({argument}) is larger than 1 MiB; is it the right file?")
    return content, status


def _readable_by_others(key_path: str, file: os.stat_result) -> tuple[str, ...]:
    mode = stat.S_IMODE(file.st_mode)
    # A file of another user that this process can read through its group was meant for it:
    # Kubernetes mounts a Secret as root's file, with the group of the pod (fsGroup).
    meant = 0o700 if file.st_uid == os.geteuid() else 0o740
    if not mode & ~meant & 0o777:
        return ()
    return (
        f"{key_path} is open to others than its owner (mode {mode:04o}); run: chmod 600 "
        f"{key_path} (in Kubernetes: defaultMode: 0400 on the volume, and an fsGroup)",
    )


def read_file(path: Path) -> bytes:
    """Return a certificate, key or CRL file for a command. Raises CredentialsError."""
    try:
        content = read_bytes(path, CRL_FILE_BYTES_MAX + 1)
    except OSError as error:
        raise CredentialsError(f"cannot read {path}: {error.strerror}") from None
    if len(content) > CRL_FILE_BYTES_MAX:
        raise CredentialsError(f"{path} is larger than {CRL_FILE_BYTES_MAX >> 20} MiB")
    return content


def load_certificates(
    pem: bytes, name: str, password: str | bytes | None = None
) -> list[x509.Certificate]:
    """Parse all certificates in a file, a node's own before CAs. Errors call the file `name`.

    Raises:
        CredentialsError: there is none, or one is damaged.
    """
    found = read_certificates(pem, name, password)
    if found.faults:
        raise CredentialsError(f"{name}: {found.faults[0]}; copy the file again, or {NEW_CERT}")
    return sorted(found.good, key=is_ca)


def load_anchors(
    pem: bytes, name: str, password: str | bytes | None = None
) -> tuple[list[x509.Certificate], tuple[str, ...]]:
    """Parse the CAs in a file. Return them, and which other certificates were left out, and why.

    A node's certificate never becomes a trusted CA: its owner could then issue others.

    Raises:
        CredentialsError: the file has no CA, or it ends within a certificate.
    """
    found = read_certificates(pem, name, password)
    if len(found.good) > CAS_MAX:
        raise CredentialsError(
            f"{name} holds {len(found.good):,} certificates, and the limit is {CAS_MAX:,}; keep "
            "only the CAs that issue your nodes' certificates"
        )
    left_out = [f"{name}: {each}; the others count" for each in found.faults]
    anchors = []
    for each in found.good:
        if is_ca(each):
            anchors.append(each)
            continue
        subject = ascii(each.subject.rfc4514_string())
        left_out.append(
            f"{name} holds a certificate that is no CA's ({subject}); give the certificate of the "
            "CA that issues your nodes' certificates"
        )
    if not anchors:
        raise CredentialsError(left_out[-1])
    return anchors, tuple(left_out)


def _private_key(
    pem: bytes, name: str, password: str | bytes | None, *, is_shared: bool
) -> PrivateKey:
    key = private_key_in(pem, name, password, is_shared=is_shared)
    if not isinstance(key, PrivateKey):
        raise CredentialsError(
            f"{name} is a key of an unsupported kind; use P-256, P-384, P-521, Ed25519 or RSA"
        )
    return key


def _is_pair(certificate: x509.Certificate, key: PrivateKey) -> bool:
    return public_key_of(certificate) == key.public_key()


# --- the rules ----------------------------------------------------------------------------------


def _own_chain(
    certificates: Sequence[x509.Certificate], key: PrivateKey, cert_name: str, key_name: str
) -> tuple[x509.Certificate, list[x509.Certificate]]:
    """Return the certificate of `key`, and the intermediates to send with it."""
    # Some tools put the CAs first, or sort them.
    leaf, *chain = sorted(certificates, key=lambda each: not _is_pair(each, key))
    if not _is_pair(leaf, key):
        raise CredentialsError(
            f"{key_name} is not the key of {cert_name}; were they issued together?"
        )
    return leaf, sent_along(chain, cert_name)


def sent_along(chain: Sequence[x509.Certificate], cert_name: str) -> list[x509.Certificate]:
    """Return the certificates that a node sends after its own, of those in its file.

    Raises:
        CredentialsError: there are too many.
    """
    # The peer has its own root, so leave it out. It may need an intermediate, for not all nodes
    # trust a CA of the same level.
    chain = [each for each in chain if not is_issued_by(each, each)]
    if 1 + len(chain) > CHAIN_CERTIFICATES_MAX:
        raise CredentialsError(
            f"{cert_name} holds {1 + len(chain)} certificates; at most "
            f"{CHAIN_CERTIFICATES_MAX} are sent, its own and 3 intermediates; leave out what "
            "is not on its path, or put the upper intermediates into everybody's ca_path"
        )
    return chain


def why_too_large(leaf: x509.Certificate, chain: Sequence[x509.Certificate]) -> str:
    """Return why these certificates may not fit into a node's signed record, or ""."""
    # Imported here, so that `plumtree-quic certs` does not load the codecs.
    from plumtree_quic.wire.signed import ADDRESS_BYTES_MAX, POLICY_DIGEST_BYTES, build_record

    key = public_key_of(leaf)
    signature_bytes = key.key_size // 8 if isinstance(key, rsa.RSAPublicKey) else 139  # P-521
    try:
        # The other fields are as long as any setting can make them.
        build_record(
            node_id=parse_identity(leaf, None).with_instance("x" * INSTANCE_BYTES_MAX),
            epoch=1 << 40,
            incarnation=0,
            addresses=("x" * ADDRESS_BYTES_MAX,),
            zone="x" * ZONE_BYTES_MAX,
            valid_until=1 << 40,
            chain=tuple(map(_der, (leaf, *chain))),
            minor=1,
            policy_digest=bytes(POLICY_DIGEST_BYTES),
            key_id=bytes(16),
            signed_at=1 << 40,
            sign=lambda _header, _body: bytes(signature_bytes),
        )
    except ConfigError as error:
        return str(error)
    return ""


def _judge(
    leaf: x509.Certificate,
    chain: Sequence[x509.Certificate],
    anchors: Sequence[x509.Certificate],
    trust_domain: str | None,
) -> tuple[NodeId, list[x509.Certificate]]:
    """Apply steps 4, 5, 8, 9 and 10 to this node's own certificate. Return its name and path."""
    parse_certificates([_der(each) for each in (leaf, *chain)])
    check_key(public_key_of(leaf))
    now = datetime.datetime.now(datetime.UTC)
    check_clock(now)
    path = check_chain(leaf, chain, anchors, now)
    return parse_identity(leaf, trust_domain), path
