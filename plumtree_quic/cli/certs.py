"""`plumtree-quic certs`: manages a development CA, and inspects certificates.

The CA is in security/certs.py and the validation rules are in security/pki/identity.py.
"""

import datetime
import os
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

import click
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.x509.oid import ExtendedKeyUsageOID

from plumtree_quic.cli.examples import add_examples
from plumtree_quic.cli.flags import file_path
from plumtree_quic.errors import ConfigError, CredentialsError, escape
from plumtree_quic.security.ca_directory import locked
from plumtree_quic.security.certs import (
    CRL_DAYS,
    KEY_TYPES,
    LEAF_DAYS,
    MAX_DAYS,
    DevCa,
    Issued,
    check_name,
)
from plumtree_quic.security.pki.credentials import (
    chain_size_problem,
    intermediates_to_send,
    load_anchors,
    load_certificates,
    read_file,
)
from plumtree_quic.security.pki.crl import DEFAULT_CRL_NAME, read_crls
from plumtree_quic.security.pki.diagnostics import (
    REISSUE_HINT,
    describe_key,
    explain,
    extension_of,
    uris_of,
)
from plumtree_quic.security.pki.identity import (
    Alert,
    CheckFailed,
    Step,
    check_chain,
    check_key,
    choose_chain,
    is_not_yet_valid,
    parse_identity,
    public_key_of,
)
from plumtree_quic.security.pki.renewed_cas import first_to_expire
from plumtree_quic.security.pki.revocation import Revocation
from plumtree_quic.security.policy import spki_sha256_of

# Options that `certs` and its subcommands share.
_out_option = partial(
    click.option, "--out", metavar="DIR", type=file_path, default="certs/dev", show_default=True
)
_days_option = partial(
    click.option, "--days", metavar="N", type=click.IntRange(1, MAX_DAYS), show_default=True
)


class _CertsCommand(click.Command):
    """Dispatches the subcommands of `certs`. Any other arguments are node names."""

    def make_context(
        self,
        info_name: str | None,
        args: list[str],
        parent: click.Context | None = None,
        **extra: Any,
    ) -> click.Context:
        for name, command in SUBCOMMANDS.items():
            if args[:1] == [name]:
                if command.epilog is None:
                    add_examples(command, f"certs {name}")
                return command.make_context(f"{info_name} {name}", args[1:], parent, **extra)
        return super().make_context(info_name, args, parent, **extra)


@click.command(cls=_CertsCommand, no_args_is_help=True)
@_out_option(help="Output directory. If it contains no CA, one is created.")
@click.option("--trust-domain", metavar="DOMAIN", help="Trust domain for a new CA. Default: dev.")
@_days_option(default=LEAF_DAYS, help="Validity period of the certificates, in days.")
@click.option(
    "--key-type",
    type=click.Choice(KEY_TYPES),
    default="p256",
    show_default=True,
    help="Algorithm for new keys.",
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

    The resulting node ID is spiffe://DOMAIN/node/NAME (see --trust-domain). Anyone with
    DIR/ca.key can impersonate any node, so use these certificates only for development.

    Existing certificates are kept while they are still usable, even if --days or --key-type has
    changed.

    \b
    Subcommands, each with its own --help:
      certs renew NAME...    Renew certificates.
      certs renew --crl      Renew or create the revocation list (CRL).
      certs revoke NAME...   Add certificates to the CRL.
      certs inspect FILE...  Describe a certificate, and validate it.
    """
    for command in SUBCOMMANDS:
        if command in names:
            raise ConfigError(
                f"name {command!r} is a command; put it before all options and names "
                f"(certs {command} ...), or choose another name"
            )
    for name in names:
        check_name(name)  # so that an invalid name does not leave a new CA behind
        if names.count(name) > 1:
            raise ConfigError(f"name {name!r} is given twice")
    ca = DevCa.open_or_create(out, trust_domain=trust_domain)
    with locked(ca.directory):
        # Check every name before writing any file, so that an error leaves no partial result.
        kept = {name: None if force else ca.issued(name) for name in names}
        for name in names:
            issued = kept[name] or ca.issue(name, key_type=key_type, days=days, force=force)
            click.echo(_format_issued(out, issued) + ("  (kept)" if kept[name] else ""))
    click.echo(f"CA: {Path(out, 'ca.crt')} (trust domain {ca.trust_domain})")


@click.command(no_args_is_help=True)
@_out_option(help="CA directory.")
@_days_option(help="New validity period, in days. Default: the same as before.")
@click.option("--crl", is_flag=True, help="Renew DIR/ca.crl, or create an empty CRL.")
@click.argument("names", metavar="[NAME...]", nargs=-1)
def renew(out: str, days: int | None, crl: bool, names: tuple[str, ...]) -> None:
    """Renew the certificates of NAME..., the CA's revocation list (--crl), or both.

    Each certificate keeps its identity and gets a new key of the same type. The files keep their
    mode and owner, and running nodes load them in about a second. The previous certificate stays
    valid until it expires. If its key may have leaked, revoke NAME instead, and then reissue it
    with `certs --force NAME`.

    An expired certificate can be renewed. If any NAME is unknown or revoked, nothing is renewed.
    """
    if not names and not crl:
        raise click.UsageError("specify the names to renew, or --crl")
    for name in names:
        if name.endswith((".crt", ".key", ".crl")) and not Path(out, f"{name}.crt").exists():
            raise click.UsageError(
                f"{name!r} is a file name; pass only node names or --crl, and select the CA's "
                "directory with --out"
            )
    ca = DevCa.open(out)
    with locked(ca.directory):
        for issued in ca.renew(*names, days=days) if names else ():
            is_capped = issued.not_after == ca.cert.not_valid_after_utc
            click.echo(_format_issued(out, issued) + (", when the CA expires" if is_capped else ""))
        if crl:
            path = Path(out, DEFAULT_CRL_NAME)
            outcome = "renewed" if path.exists() else "created"
            ca.renew_crl(days=days)
            click.echo(f"{path}: {outcome}")


@click.command(no_args_is_help=True)
@_out_option(help="CA directory.")
@_days_option(default=CRL_DAYS, help="Validity period of the CRL, in days.")
@click.argument("names", metavar="[NAME...]", nargs=-1)
def revoke(out: str, days: int, names: tuple[str, ...]) -> None:
    """Add the certificates of NAME... to the CA's revocation list, DIR/ca.crl.

    Copy that file to every host, beside the node's CA file or to its --crl path. Nodes check it
    once per second. They disconnect revoked nodes and reject their connections and signatures.
    Entries are never removed.

    Every unexpired certificate of NAME is revoked, including those that `certs renew` or --force
    replaced. They are recorded in DIR/ca.index, except by releases before 0.6.0. If DIR/NAME.crt is
    unreadable, the recorded ones are revoked with a warning. NAME can also be the full path of an
    identity, such as /ns/prod/sa/api.

    To revoke a single certificate, or an unrecorded one, save a copy of it as DIR/NAME-old.crt, and
    revoke NAME-old. If you have no copy, deny the identity in the nodes' policy file.

    The CRL expires after --days. Renew it with `certs renew --crl`, or by passing --out without any
    names. Requires the CA key, DIR/ca.key.
    """
    ca = DevCa.open(out)
    report = ca.revoke_with_report(*names, days=days)
    path = Path(out, report.crl_path.name)
    click.echo(f"{path}: {'revoked ' + ', '.join(names) if names else 'renewed'}")
    if names:
        click.echo(
            f"certificates: {report.revoked} revoked, {report.already_revoked} already revoked"
        )
        click.echo(f"copy {path} to every host, beside the node's CA file or to its --crl path")
    for warning in report.warnings:
        click.echo(f"warning: {escape(warning)}", err=True)
    if uncertain := [name for name in names if not ca.has_full_record(name)]:
        click.echo(
            f"warning: earlier certificates of {', '.join(uncertain)} may still be valid, because "
            "a release before 0.6.0 has used this CA or its ca.index was lost; "
            "see `certs revoke --help`",
            err=True,
        )


@click.command(no_args_is_help=True)
@click.option(
    "--ca",
    "ca_file",
    metavar="FILE",
    type=file_path,
    help="CA certificate. Default: ca.crt in the same directory as each FILE.",
)
@click.option(
    "--crl",
    metavar="PATH",
    type=file_path,
    help="Revocation lists. Default: ca.crl next to the CA certificate, if present.",
)
@click.option(
    "--trust-domain", metavar="DOMAIN", help="Accept only this trust domain. Default: any."
)
@click.argument("files", metavar="FILE...", nargs=-1, type=file_path, required=True)
def inspect(
    ca_file: str | None, crl: str | None, trust_domain: str | None, files: tuple[str, ...]
) -> int:
    """Show each certificate's identity, validity and key usages, and validate it as a node would.

    Exits with 1 if a node would reject any of them.
    """
    rejected_count = 0
    for index, file in enumerate(files):
        if index:
            click.echo()
        rejected_count += not _inspect(Path(file), ca_file, crl, trust_domain)
    return 1 if rejected_count else 0


SUBCOMMANDS = {"inspect": inspect, "renew": renew, "revoke": revoke}


def _format_issued(out: str, issued: Issued) -> str:
    cert_path = Path(out, issued.cert_path.name)
    key_path = Path(out, issued.key_path.name)
    return f"{cert_path}  {key_path}  {issued.node_id}  until {issued.not_after:%Y-%m-%d}"


def _inspect(path: Path, ca_file: str | None, crl: str | None, trust_domain: str | None) -> bool:
    leaf, *chain = load_certificates(read_file(path), str(path), _password_from_environment())
    click.echo(str(path))
    _print_field("identity", ", ".join(map(_sanitize, uris_of(leaf))) or "none")
    _print_field("subject", _sanitize(leaf.subject.rfc4514_string()))
    _print_field("issuer", _sanitize(leaf.issuer.rfc4514_string()))
    _print_field("serial", f"{leaf.serial_number:x}")
    ca_path = Path(ca_file) if ca_file is not None else path.parent / "ca.crt"
    crl_path = Path(crl) if crl is not None else None
    expiring = _first_to_expire(leaf, chain, ca_path, crl_path)
    _print_field("valid", _format_validity(expiring))
    if expiring != leaf:
        _print_field("", f"limited by the CA {_sanitize(expiring.subject.rfc4514_string())}")
        _print_field("leaf valid", _format_validity(leaf))
    _print_field("key", describe_key(public_key_of(leaf)))
    _print_field("usages", ", ".join(_key_usages(leaf)) or "none")
    _print_field("chain", f"{len(chain)} intermediates" if chain else "no intermediates")
    _print_field("SHA-256", leaf.fingerprint(hashes.SHA256()).hex())
    if not isinstance(public_key_of(leaf), Exception):
        _print_field("key SHA-256", spki_sha256_of(leaf).hex())
    constraints = extension_of(leaf, x509.BasicConstraints)
    if constraints is not None and constraints.ca:
        _print_field("check", "skipped: this is a CA certificate, not a node certificate")
        return True
    if ca_file is None and not ca_path.exists():
        # Without a CA we cannot verify the issuer, but can check the rest, such as expiry.
        if not _validate(path, leaf, chain, None, None, trust_domain):
            return False
        _print_field("check", f"incomplete: {ca_path} not found; specify the CA with --ca FILE")
        return True
    if not _validate(path, leaf, chain, ca_path, crl_path, trust_domain):
        return False
    _print_field("check", f"accepted by every node that trusts {ca_path}, subject to its policy")
    return True


def _load_revocation(
    ca_path: Path,
    crl_path: Path | None,
    anchors: Sequence[x509.Certificate],
    intermediates: Sequence[x509.Certificate] = (),
) -> Revocation:
    """Load the CRLs that a node with these paths would use."""
    is_default = crl_path is None
    files = read_crls(crl_path or ca_path.parent / DEFAULT_CRL_NAME, is_default=is_default)
    return Revocation.load(files, anchors, intermediates=intermediates, is_default=is_default)


def _first_to_expire(
    leaf: x509.Certificate, chain: Sequence[x509.Certificate], ca_path: Path, crl_path: Path | None
) -> x509.Certificate:
    """Like `first_to_expire`, but consider the whole file if it has no path to a CA."""
    try:
        anchors, _ = load_anchors(read_file(ca_path), str(ca_path), _password_from_environment())
        revocation = _load_revocation(ca_path, crl_path, anchors)
        return first_to_expire(
            leaf, chain, anchors, revocation, datetime.datetime.now(datetime.UTC)
        )
    except CredentialsError, CheckFailed:
        return min((leaf, *chain), key=lambda cert: cert.not_valid_after_utc)


def _validate(
    path: Path,
    leaf: x509.Certificate,
    chain: Sequence[x509.Certificate],
    ca_path: Path | None,
    crl_path: Path | None,
    trust_domain: str | None,
) -> bool:
    """Return whether a node would accept the certificate, and print the reason if not.

    If `ca_path` is None, the issuer is not verified.
    """
    anchors = [leaf]
    if ca_path is not None:
        anchors, warnings = load_anchors(
            read_file(ca_path), str(ca_path), _password_from_environment()
        )
        for warning in warnings:
            _print_field("CA", _sanitize(warning))
    now = datetime.datetime.now(datetime.UTC)
    verified_chain: list[x509.Certificate] = []
    try:
        chain = intermediates_to_send(chain, str(path))
    except CredentialsError as error:
        _print_field("check", f"REJECTED when the node loads it: {error}")
        return False
    try:
        check_key(public_key_of(leaf))
        try:
            verified_chain = check_chain(leaf, chain, anchors, now)
        except CheckFailed as failure:
            if ca_path is not None or failure.alert != Alert.UNKNOWN_CA:
                raise
        parse_identity(leaf, trust_domain)
    except CheckFailed as failure:
        reason = explain(failure, leaf, chain, anchors, cert_name=str(path), ca_name=str(ca_path))
        _print_rejection(failure.step, failure.alert, reason)
        return False
    if problem := chain_size_problem(leaf, chain):
        _print_field("check", f"REJECTED when the node loads it: {problem}")
        return False
    if ca_path is None:
        return True
    revocation = _load_revocation(ca_path, crl_path, anchors, verified_chain[1:])
    choice = choose_chain(leaf, chain, anchors, now, revocation.severity_at(now))
    result = revocation.check(choice.decisive, now)
    for problem in dict.fromkeys(filter(None, (*revocation.problems, result.reason))):
        _print_field("CRL", _sanitize(problem))
    if result.is_rejected:
        reason = f"{path} is revoked: nodes that have this CRL reject it"
        _print_rejection(Step.REVOCATION, Alert.CERTIFICATE_REVOKED, f"{reason}; {REISSUE_HINT}")
        return False
    return True


def _print_rejection(step: Step, alert: int, reason: str) -> None:
    _print_field(
        "check", f"REJECTED at step {step}, expected: {step.description} (TLS alert {alert})"
    )
    _print_field("", reason)


def _password_from_environment() -> str | None:
    """Return the password for PKCS#12 files, from the environment variable that a node uses."""
    return os.environ.get("PLUMTREE_KEY_PASSWORD") or None


def _format_validity(cert: x509.Certificate) -> str:
    now = datetime.datetime.now(datetime.UTC)
    remaining = cert.not_valid_after_utc - now
    if remaining < datetime.timedelta():
        state = "EXPIRED"
    elif is_not_yet_valid(cert.not_valid_before_utc, now):
        state = "NOT YET VALID"
    elif remaining.days:
        state = f"{remaining.days} days left"
    else:
        state = f"{remaining.seconds // 60} minutes left"
    start = cert.not_valid_before_utc
    end = cert.not_valid_after_utc
    return f"{start:%Y-%m-%d %H:%M} to {end:%Y-%m-%d %H:%M} UTC ({state})"


def _key_usages(cert: x509.Certificate) -> list[str]:
    purpose_names = {
        ExtendedKeyUsageOID.SERVER_AUTH: "serverAuth",
        ExtendedKeyUsageOID.CLIENT_AUTH: "clientAuth",
    }
    purposes = extension_of(cert, x509.ExtendedKeyUsage)
    usages = [purpose_names.get(oid, oid.dotted_string) for oid in purposes or ()]
    if (key_usage := extension_of(cert, x509.KeyUsage)) is not None:
        usage_bits = {
            "digitalSignature": key_usage.digital_signature,
            "keyEncipherment": key_usage.key_encipherment,
            "keyCertSign": key_usage.key_cert_sign,
            "cRLSign": key_usage.crl_sign,
        }
        usages += [name for name, is_set in usage_bits.items() if is_set]
    return usages


def _print_field(label: str, text: str) -> None:
    click.echo(f"  {label:<11} {text}")


def _sanitize(text: str) -> str:
    """Escape and truncate untrusted text from a certificate."""
    return escape(text, ascii_only=True)[:160]
