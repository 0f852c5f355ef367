"""`plumtree-quic certs`: issues development certificates, and explains any certificate.

security/certs.py has the CA, and security/identity.py the check.
"""

import datetime
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.x509.oid import ExtendedKeyUsageOID

from plumtree_quic.cli.flags import file_path
from plumtree_quic.errors import ConfigError, CredentialsError
from plumtree_quic.security.certs import CRL_DAYS, DAYS_MAX, KEY_TYPES, LEAF_DAYS, DevCa, check_name
from plumtree_quic.security.credentials import (
    load_anchors,
    load_certificates,
    read_file,
    sent_along,
    why_too_large,
)
from plumtree_quic.security.crl import read_crls
from plumtree_quic.security.diagnostics import (
    NEW_CERT,
    describe_key,
    explain,
    extension_of,
    public_key_of,
    uris_of,
)
from plumtree_quic.security.identity import (
    CHECKS,
    Alert,
    CheckFailed,
    check_chain,
    check_key,
    is_issued_by,
    parse_identity,
)
from plumtree_quic.security.policy import spki_sha256_of
from plumtree_quic.security.revocation import Revocation

_STEP_REVOKED = 11  # of identity.py's CHECKS


class _CertsCommand(click.Command):
    """`certs NAME...` issues certificates; `certs inspect` and `certs revoke` are commands of their
    own.
    """

    def make_context(
        self,
        info_name: str | None,
        args: list[str],
        parent: click.Context | None = None,
        **extra: Any,
    ) -> click.Context:
        for name, command in (("inspect", inspect), ("revoke", revoke)):
            if args[:1] == [name]:
                return command.make_context(f"{info_name} {name}", args[1:], parent, **extra)
        return super().make_context(info_name, args, parent, **extra)


@click.command(cls=_CertsCommand, no_args_is_help=True)
@click.option(
    "--out",
    metavar="DIR",
    type=file_path,
    default="certs/dev",
    show_default=True,
    help="The directory for the files. Its CA is used again, or made.",
)
@click.option("--trust-domain", metavar="D", help="The trust domain of a new CA. Default: dev.")
@click.option(
    "--days",
    type=click.IntRange(1, DAYS_MAX),
    default=LEAF_DAYS,
    show_default=True,
    metavar="N",
    help="How long the certificates are valid.",
)
@click.option(
    "--key-type",
    type=click.Choice(KEY_TYPES),
    default="p256",
    show_default=True,
    help="Of the new keys.",
)
@click.option("--force", is_flag=True, help="Overwrite certificates and keys (never the CA).")
@click.argument("names", metavar="NAME...", nargs=-1, required=True)
def certs(
    out: str,
    trust_domain: str | None,
    days: int,
    key_type: str,
    force: bool,
    names: tuple[str, ...],
) -> None:
    """Issue development certificates: DIR/NAME.crt and DIR/NAME.key for each NAME.

    A node that uses them is spiffe://D/node/NAME. The owner of DIR/ca.key can be any node, so use
    them for development only.

    Existing certificates stay as long as a node can use them, also if --days and --key-type have
    changed.

    `certs inspect FILE...` explains a certificate, and says whether a node would accept it. `certs
    revoke NAME...` adds certificates to the CA's revocation list.
    """
    for command in ("inspect", "revoke"):
        if command in names:
            raise ConfigError(f"name {command!r} is a command (certs {command}); choose another")
    for name in names:
        check_name(name)  # before a CA is made
        if names.count(name) > 1:
            raise ConfigError(f"name {name!r} is given twice")
    ca = DevCa.open_or_create(out, trust_domain=trust_domain)
    # Check all names before writing the first file: all or none.
    kept = {name: None if force else ca.issued(name) for name in names}
    for name in names:
        issued = kept[name] or ca.issue(name, key_type=key_type, days=days, force=force)
        click.echo(
            f"{issued.cert_path}  {issued.key_path}  {issued.node_id}  "
            f"until {issued.not_after:%Y-%m-%d}{'  (kept)' if kept[name] else ''}"
        )
    click.echo(f"CA: {ca.directory / 'ca.crt'} (trust domain {ca.trust_domain})")


@click.command(no_args_is_help=True)
@click.option(
    "--out",
    metavar="DIR",
    type=file_path,
    default="certs/dev",
    show_default=True,
    help="The directory of the CA.",
)
@click.option(
    "--days",
    type=click.IntRange(1, DAYS_MAX),
    default=CRL_DAYS,
    show_default=True,
    metavar="N",
    help="How long the list is valid.",
)
@click.argument("names", metavar="[NAME...]", nargs=-1)
def revoke(out: str, days: int, names: tuple[str, ...]) -> None:
    """Add the certificates of NAME... to DIR/ca.crl, the revocation list of this CA.

    A node that runs with --crl DIR/ca.crl reads it once a second. It closes its links to revoked
    nodes, rejects their dials, and ignores what they have signed. Entries are never removed. Revoke
    DIR/NAME.crt before you issue NAME again with --force, not after.

    The list must be renewed every --days. With --out alone the command does that, or writes a
    first, empty list. It needs the key of the CA (DIR/ca.key).
    """
    path = DevCa.open(out).revoke(*names, days=days)
    click.echo(f"{path}: {'revoked ' + ', '.join(names) if names else 'renewed'}")


@click.command(no_args_is_help=True)
@click.option(
    "--ca",
    "ca_file",
    metavar="FILE",
    type=file_path,
    help="The CA of the certificates. Default: the ca.crt beside each file.",
)
@click.option(
    "--crl",
    "crl",
    metavar="PATH",
    type=file_path,
    help="Revocation lists. Default: the ca.crl beside the CA, if any.",
)
@click.option("--trust-domain", metavar="D", help="Accept only this trust domain. Default: any.")
@click.argument("files", metavar="FILE...", nargs=-1, type=file_path, required=True)
def inspect(
    ca_file: str | None, crl: str | None, trust_domain: str | None, files: tuple[str, ...]
) -> int:
    """Print the identity, dates and usages of each certificate, and whether a node would accept it.

    Exits with 1 if a node would reject one of them.
    """
    refused = 0
    for number, file in enumerate(files):
        if number:
            click.echo()
        refused += not _inspect(Path(file), ca_file, crl, trust_domain)
    return 1 if refused else 0


def _inspect(path: Path, ca_file: str | None, crl: str | None, trust_domain: str | None) -> bool:
    leaf, *chain = _load(path)
    click.echo(str(path))
    uris = uris_of(leaf)
    _line("identity", ", ".join(_shown(each) for each in uris) or "none")
    _line("subject", _shown(leaf.subject.rfc4514_string()))
    _line("issuer", _shown(leaf.issuer.rfc4514_string()))
    _line("serial", f"{leaf.serial_number:x}")
    _line("valid", _validity(leaf))
    _line("key", describe_key(public_key_of(leaf)))
    _line("usages", ", ".join(_usages(leaf)) or "none")
    _line("sent along", f"{len(chain)} intermediates" if chain else "no intermediates")
    _line("SHA-256", leaf.fingerprint(hashes.SHA256()).hex())
    _line("of its key", spki_sha256_of(leaf).hex())
    constraints = extension_of(leaf, x509.BasicConstraints)
    if constraints is not None and constraints.ca:
        _line("check", "none: this is a CA's certificate, which signs and is never a node's")
        return True
    ca_path = Path(ca_file) if ca_file is not None else path.parent / "ca.crt"
    if ca_file is None and not ca_path.exists():
        # Without a CA, check the rest: no node accepts an expired certificate.
        if not _check(path, leaf, chain, None, None, trust_domain):
            return False
        _line("check", f"not whole: there is no {ca_path}; name the CA with --ca FILE")
        return True
    beside = ca_path.parent / "ca.crl"
    crl_path = Path(crl) if crl is not None else beside if beside.exists() else None
    if not _check(path, leaf, chain, ca_path, crl_path, trust_domain):
        return False
    _line("check", f"accepted by every node that trusts {ca_path}, if its policy admits it")
    return True


def _check(
    path: Path,
    leaf: x509.Certificate,
    chain: Sequence[x509.Certificate],
    ca_path: Path | None,
    crl_path: Path | None,
    trust_domain: str | None,
) -> bool:
    """Print why a node would reject the certificate, if one would. Without a CA, its chain is not
    checked.
    """
    anchors = [leaf]
    if ca_path is not None:
        anchors, left_out = load_anchors(read_file(ca_path), str(ca_path), _password())
        for each in left_out:
            _line("CA", _shown(each))
    now = datetime.datetime.now(datetime.UTC)
    way: list[x509.Certificate] = []
    # As a node does, leave out a root at the end of the file.
    chain = [each for each in chain if not is_issued_by(each, each)]
    try:
        check_key(public_key_of(leaf))
        try:
            way = check_chain(leaf, chain, anchors, now)
        except CheckFailed as failed:
            if ca_path is not None or failed.alert != Alert.UNKNOWN_CA:
                raise
        parse_identity(leaf, trust_domain)
    except CheckFailed as failed:
        why = explain(failed, leaf, chain, anchors, cert_name=str(path), ca_name=str(ca_path))
        _refused(failed.step, failed.alert, why)
        return False
    try:
        problem = why_too_large(leaf, sent_along(chain, str(path)))
    except CredentialsError as error:
        problem = str(error)
    if problem:
        _line("check", f"REFUSED by its own node: {problem}")
        return False
    if crl_path is None:
        return True
    revocation = Revocation.load(read_crls(crl_path), anchors, intermediates=way[1:])
    result = revocation.check(way, now)
    for problem in dict.fromkeys(filter(None, (*revocation.problems, result.reason))):
        _line("lists", _shown(problem))
    if result.is_rejected:
        why = f"{path} is revoked: every node that is started with --crl {crl_path} refuses it"
        _refused(_STEP_REVOKED, Alert.CERTIFICATE_REVOKED, f"{why}; {NEW_CERT}")
        return False
    return True


def _refused(number: int, alert: int, why: str) -> None:
    step = next(each for each in CHECKS if each.step == number)
    _line("check", f"REFUSED at step {step.step}, {step.name} (TLS alert {alert})")
    _line("", why)


def _load(path: Path) -> list[x509.Certificate]:
    return load_certificates(read_file(path), str(path), _password())


def _password() -> str | None:
    """Return the password with which a node opens PKCS#12 files."""
    return os.environ.get("PLUMTREE_KEY_PASSWORD") or None


def _validity(cert: x509.Certificate) -> str:
    now = datetime.datetime.now(datetime.UTC)
    left = cert.not_valid_after_utc - now
    if left < datetime.timedelta():
        state = "EXPIRED"
    elif now < cert.not_valid_before_utc:
        state = "NOT YET VALID"
    elif left.days:
        state = f"{left.days} days left"
    else:
        state = f"{left.seconds // 60} minutes left"
    dates = (
        f"{cert.not_valid_before_utc:%Y-%m-%d %H:%M} to {cert.not_valid_after_utc:%Y-%m-%d %H:%M}"
    )
    return f"{dates} UTC ({state})"


def _usages(cert: x509.Certificate) -> list[str]:
    names = {
        ExtendedKeyUsageOID.SERVER_AUTH: "serverAuth",
        ExtendedKeyUsageOID.CLIENT_AUTH: "clientAuth",
    }
    purposes = extension_of(cert, x509.ExtendedKeyUsage)
    found = [names.get(each, each.dotted_string) for each in purposes or ()]
    usage = extension_of(cert, x509.KeyUsage)
    if usage is not None:
        found += [
            name
            for name, given in (
                ("digitalSignature", usage.digital_signature),
                ("keyEncipherment", usage.key_encipherment),
                ("keyCertSign", usage.key_cert_sign),
                ("cRLSign", usage.crl_sign),
            )
            if given
        ]
    return found


def _line(label: str, text: str) -> None:
    click.echo(f"  {label:<11} {text}")


def _shown(text: str) -> str:
    """Escape and shorten a text, because a certificate may contain anything."""
    return ascii(text)[1:-1][:160]
