"""`plumtree-quic connect`: makes one handshake with a node, and prints the result of each step.

security/identity.py has the steps. This command does not join: the link ends as soon as the peer
has sent its greeting, before it gets one.
"""

import contextlib
import errno
import ipaddress
import os
import select
import socket
import time
from enum import Enum
from random import Random

import attrs
import click

from plumtree_quic.cli.flags import file_path, seconds
from plumtree_quic.config.addresses import parse_address
from plumtree_quic.config.normalize import tidy
from plumtree_quic.errors import ConfigError
from plumtree_quic.ids import NodeId
from plumtree_quic.messages import Feature, Record
from plumtree_quic.net.endpoint import Endpoint
from plumtree_quic.net.engine.selftest import self_test
from plumtree_quic.net.interface import DialFailed, LinkUp
from plumtree_quic.net.link import CloseCode, Link
from plumtree_quic.net.settings import NetSettings
from plumtree_quic.security.credentials import Credentials, QuicConfig
from plumtree_quic.security.diagnostics import explain
from plumtree_quic.security.identity import CHECKS, OWN_IDENTITY, Check, CheckFailed
from plumtree_quic.wire import build_record

Address = tuple[str, int]

LET_IN = Check(14, "the peer lets us in: its greeting came", "")
CLOSE_S = 0.2
_DATAGRAM_BYTES = 65_535
# The steps of identity.py's CHECKS.
_ABOUT_CERTIFICATE = (5, 8, 9, 10)
_MEANT = 12

_MISMATCH = "compare both with `plumtree-quic certs inspect`"
_ALERTS: dict[int, tuple[str, str]] = {
    40: ("handshake_failure", "both must run plumtree-quic, of versions that fit"),
    42: ("bad_certificate", f"its trust domain is another one, or ours names no node; {_MISMATCH}"),
    43: (
        "unsupported_certificate",
        "our certificate's key or usages are not allowed; issue it new",
    ),
    44: (
        "certificate_revoked",
        "our certificate was revoked, or it lacks a current CRL for our CA; see its log",
    ),
    45: ("certificate_expired", "by its clock ours is not valid now; correct the clocks, or renew"),
    46: ("certificate_unknown", _MISMATCH),
    47: ("illegal_parameter", "both must run plumtree-quic, of versions that fit"),
    48: ("unknown_ca", "it does not trust the CA of our certificate; issue both from one CA"),
    49: ("access_denied", "its policy does not admit us, or it runs under our own identity"),
    50: ("decode_error", "both must run plumtree-quic, of versions that fit"),
    51: ("decrypt_error", "our key does not match our certificate, by its check"),
    80: ("internal_error", "see the log of the peer"),
    116: ("certificate_required", "it got no certificate from us; is this its only listener?"),
    120: ("no_application_protocol", "something else than a plumtree-quic node listens there"),
}
"""The TLS alerts (RFC 8446, section 6) with which a peer rejects this node: name and remedy."""


class Silence(Enum):
    """Why an address sent no usable answer."""

    NONE = "answered"
    NOTHING = "nothing came back"
    CLOSED = "the port is closed"
    FOREIGN = "what came back is not of a plumtree-quic node"
    UNREACHABLE = "unreachable"


@attrs.frozen
class Attempt:
    """The result of one dial. silence: NONE if both sides have begun a handshake."""

    address: Address
    link: Link
    up: bool
    error: str
    silence: Silence
    seconds: float


@click.command(no_args_is_help=True)
@click.argument("where", metavar="HOST:PORT")
@click.option(
    "--cert",
    "cert_file",
    metavar="FILE",
    type=file_path,
    envvar="PLUMTREE_CERT",
    required=True,
    help="This side's certificate.",
)
@click.option(
    "--key",
    "key_file",
    metavar="FILE",
    type=file_path,
    envvar="PLUMTREE_KEY",
    required=True,
    help="Its private key.",
)
@click.option(
    "--ca",
    "ca_file",
    metavar="FILE",
    type=file_path,
    envvar="PLUMTREE_CA",
    required=True,
    help="The CA of all nodes.",
)
@click.option(
    "--trust-domain",
    metavar="DOMAIN",
    type=tidy,
    envvar="PLUMTREE_TRUST_DOMAIN",
    help="The SPIFFE trust domain. Default: that of the certificate.",
)
@click.option(
    "--expect", metavar="NODE_ID", help="Reject every other node (spiffe://...). Default: any node."
)
@click.option(
    "--cluster",
    metavar="NAME",
    type=tidy,
    envvar="PLUMTREE_CLUSTER",
    default="default",
    show_default=True,
    help="The cluster's name.",
)
@click.option(
    "--timeout",
    type=seconds(0.1, 60.0),
    default=5.0,
    show_default=True,
    metavar="SECONDS",
    help="For the handshake, and again for the greeting.",
)
def connect(
    where: str,
    cert_file: str,
    key_file: str,
    ca_file: str,
    trust_domain: str | None,
    expect: str | None,
    cluster: str,
    timeout: float,
) -> int:
    """Make one handshake with the node at HOST:PORT, and print the result of each step of the
    check.

    Exits with 0 only if the node would accept a link: each side accepts the other's certificate,
    and both belong to one cluster. The command does not join.

    The variables of `plumtree-quic node` can name the identity, too: PLUMTREE_CERT, PLUMTREE_KEY,
    PLUMTREE_CA, PLUMTREE_TRUST_DOMAIN, PLUMTREE_CLUSTER. The password of an encrypted key comes
    from PLUMTREE_KEY_PASSWORD alone.
    """
    host, port = parse_address(where)
    if not host or not port:
        raise ConfigError(f"{where!r}: connect needs a host and a port, like 10.0.0.5:7946")
    credentials = QuicConfig(
        cert_file,
        key_file,
        ca_file,
        key_password=os.environ.get("PLUMTREE_KEY_PASSWORD"),
        trust_domain=trust_domain,
        cluster=cluster,
    ).credentials
    expected = NodeId.parse(expect) if expect is not None else None
    self_test()
    click.echo(f"we are {credentials.node_id}, cluster {cluster!a}")
    attempt: Attempt | None = None
    for address, family in resolve(host, port):
        attempt = dial(address, family, credentials, expected, timeout)
        if attempt.link.features & Feature.UNSIGNED:
            attempt = dial(address, family, credentials, expected, timeout, signs=False)
        if attempt.silence is Silence.NONE:
            break
        said, fix = why_silent(attempt, timeout)
        click.echo(f"FAIL  {_shown_address(attempt.address)}: {said}")
        click.echo(f"      fix: {fix}")
    assert attempt is not None
    if attempt.silence is not Silence.NONE:
        return 1
    _tell_steps(attempt, credentials, ca_file)
    return 0 if attempt.up else 1


def resolve(host: str, port: int) -> list[tuple[Address, int]]:
    """Return each address of `host` with its family, in the order that the system prefers."""
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)
    except (socket.gaierror, UnicodeError) as error:
        why = error.strerror if isinstance(error, OSError) else "not a host name"
        raise ConfigError(
            f"{host!a} does not resolve ({why}): check the name, or give an IP address"
        )
    return [((str(name[0]), int(name[1])), int(family)) for family, _, _, _, name in found]


def dial(
    address: Address,
    family: int,
    credentials: Credentials,
    expected: NodeId | None,
    timeout_s: float,
    *,
    is_instance: bool = False,
    signs: bool = True,
) -> Attempt:
    """Make one handshake up to the peer's greeting, and close. Call `self_test` before.

    is_instance: we have an instance name, so we may run beside a process with our identity. signs:
    whether our cluster signs. A peer lets only nodes in that do as it does.
    """
    features = 0 if signs else Feature.UNSIGNED
    attempt = _dial(address, family, credentials, expected, timeout_s, features, meets_self=True)
    if attempt.up and attempt.link.peer == credentials.node_id and not is_instance:
        # Let the check fail at its step. Of a process without an instance name there is only one.
        return _dial(address, family, credentials, expected, timeout_s, features, meets_self=False)
    return attempt


def _dial(
    address: Address,
    family: int,
    credentials: Credentials,
    expected: NodeId | None,
    timeout_s: float,
    features: int,
    *,
    meets_self: bool,
) -> Attempt:
    began = time.monotonic()
    endpoint = Endpoint(
        lambda: credentials,
        NetSettings(
            handshake_s=timeout_s,
            welcome_s=timeout_s,
            close_s=CLOSE_S,
            only_looks=True,
            loopback=ipaddress.ip_address(address[0].partition("%")[0]).is_loopback,
        ),
        rng=Random(),
        record=lambda: _bare_record(credentials),
        yours=_nothing,
        wanted=_unwanted,
        features=features,
        meets_self=meets_self,
    )
    silence = Silence.NOTHING
    error = ""
    up = False
    with socket.socket(family, socket.SOCK_DGRAM) as sock:
        sock.setblocking(False)
        link = endpoint.dial(address, expected, began)
        try:
            # On a connected socket the kernel reports that nobody listens there.
            sock.connect(address)
        except OSError as failure:
            reason = failure.strerror or str(failure)
            return Attempt(address, link, False, reason, Silence.UNREACHABLE, 0.0)
        done = False
        while not done:
            now = time.monotonic()
            endpoint.advance(now)
            for event in endpoint.poll():
                if isinstance(event, LinkUp):
                    up = done = True
                elif isinstance(event, DialFailed):
                    error, done = str(event.error), True
            if done:
                break
            try:
                # After the events: once the peer has sent its greeting, ours must not leave.
                _send(sock, endpoint.transmit(now))
                deadline = endpoint.next_deadline()
                wait = 1.0 if deadline is None else max(0.0, deadline - time.monotonic())
                select.select([sock], [], [], wait)
                silence = _receive(sock, endpoint, address, silence)
            except ConnectionRefusedError:
                # Anybody can forge this ICMP message, so believe it only before the first answer.
                if silence is Silence.NOTHING:
                    return Attempt(
                        address, link, False, "", Silence.CLOSED, time.monotonic() - began
                    )
            except OSError as failure:
                if silence is Silence.NOTHING:
                    reason = failure.strerror or str(failure)
                    return Attempt(address, link, False, reason, Silence.UNREACHABLE, 0.0)
        now = time.monotonic()
        seconds = now - began
        link.close(CloseCode.GOING_AWAY, "connect", now)
        with contextlib.suppress(OSError):
            _send(sock, endpoint.transmit(now))
    return Attempt(address, link, up, error, silence, seconds)


def _receive(
    sock: socket.socket, endpoint: Endpoint, address: Address, silence: Silence
) -> Silence:
    """Pass all waiting datagrams to `endpoint`, and return what they say about the address."""
    with contextlib.suppress(BlockingIOError):
        while True:
            data = sock.recv(_DATAGRAM_BYTES)
            filtered = endpoint.counters.filtered
            endpoint.receive(data, address, time.monotonic())
            if endpoint.counters.filtered == filtered:
                silence = Silence.NONE
            elif silence is Silence.NOTHING:
                silence = Silence.FOREIGN
    return silence


def _send(sock: socket.socket, datagrams: list[tuple[bytes, Address]]) -> None:
    """Send datagrams. Raises OSError if the kernel reports an ICMP error for an earlier one."""
    for data, _ in datagrams:
        try:
            sock.send(data)
        except OSError as error:
            # After any other error the packet is lost, and will be sent again.
            if error.errno in (errno.ECONNREFUSED, errno.EHOSTUNREACH, errno.ENETUNREACH):
                raise


def _bare_record(credentials: Credentials) -> Record:
    """Return a record without a signature. It never leaves this process."""
    return build_record(
        node_id=credentials.node_id, epoch=1, incarnation=0, addresses=(), valid_until=1
    )


def _nothing(_peer: NodeId) -> None:
    return None


def _unwanted(_peer: NodeId) -> bool:
    return False


# --- what people read -----------------------------------------------------------------------------


def why_silent(attempt: Attempt, timeout_s: float) -> tuple[str, str]:
    """Return why no node answered, and the remedy, in a sentence each."""
    match attempt.silence:
        case Silence.CLOSED:
            return (
                "the port is closed: that host is up, and nothing listens",
                "start the node, or correct the port",
            )
        case Silence.UNREACHABLE:
            return f"cannot be reached: {attempt.error}", "correct the address, or the route to it"
        case Silence.FOREIGN:
            return (
                "answers, and not as a plumtree-quic node does",
                "correct the address: another UDP service listens there",
            )
        case _:
            return (
                f"no answer within {timeout_s:g} s",
                "is the host up, and does a firewall let UDP pass both ways?",
            )


def _tell_steps(attempt: Attempt, credentials: Credentials, ca_name: str) -> None:
    link = attempt.link
    where = _shown_address(attempt.address)
    click.echo(f"{where} answered")
    results = {result.step: result for result in link.engine.report}
    failure = link.engine.failure
    for check in CHECKS:
        result = results.get(check.step)
        remark = f" ({result.reason})" if result is not None and result.reason else ""
        if result is None and failure is not None and check.step < failure.step:
            # The steps pass in this order. The first one goes on until the last message.
            click.echo(f"pass  {check.step:>2}  {check.name}")
        elif result is None:
            click.echo(f"----  {check.step:>2}  {check.name}: not reached")
        elif result.passed:
            click.echo(f"pass  {check.step:>2}  {check.name}{remark}")
        else:
            assert failure is not None
            click.echo(f"FAIL  {check.step:>2}  {check.name}{remark}")
            click.echo(f"          it got TLS alert {failure.alert}{_alert_name(failure.alert)}")
            click.echo(f"          {_why(attempt, failure, credentials, ca_name)}")
            click.echo(f"          fix: {_fix(check, failure)}")
    if attempt.up:
        click.echo(f"pass  {LET_IN.step}  {LET_IN.name}")
        hello = link.hello
        assert hello is not None
        click.echo(
            f"{link.peer} would let us in: cluster {hello.cluster!a}, wire version "
            f"{'.'.join(map(str, link.version))}, {attempt.seconds * 1000:.0f} ms"
        )
        click.echo(f"key exchange: {link.engine.key_exchange}")
        if link.features & Feature.UNSIGNED:
            click.echo('its cluster does not sign messages: nodes need sign = "off" to join')
        return
    if failure is not None:
        click.echo(f"----  {LET_IN.step}  {LET_IN.name}: not reached")
    else:
        _tell_refusal(attempt, credentials)
    click.echo(f"{where} and we do not get together")


def _tell_refusal(attempt: Attempt, credentials: Credentials) -> None:
    """Explain a missing greeting of a peer whose certificate is good."""
    link = attempt.link
    click.echo(f"FAIL  {LET_IN.step}  {LET_IN.name}")
    hello = link.hello
    if link.alert is not None:
        name, fix = _ALERTS.get(link.alert, ("unknown alert", "see the log of the peer"))
        click.echo(f"          it refused us with TLS alert {link.alert} ({name})")
        click.echo(f"          fix: {fix}")
        return
    match link.close_code:
        case CloseCode.WRONG_CLUSTER if hello is not None:
            ours = ascii(credentials.cluster)
            click.echo(f"          it belongs to cluster {hello.cluster!a}, we to {ours}")
            click.echo("          fix: give both the same cluster name (--cluster)")
        case CloseCode.VERSION if hello is not None:
            click.echo(f"          it speaks wire version {hello.versions}")
            click.echo("          fix: upgrade the older of the two")
        case 0:
            click.echo("          it answered, and fell silent before it greeted us")
            click.echo(
                "          fix: it may be at a limit of its links, or packets of 1,200 bytes do "
                "not pass: look at its log and at the path"
            )
        case _:
            click.echo(f"          {attempt.error}")
            click.echo("          fix: look at the log of the peer")


def _why(attempt: Attempt, failure: CheckFailed, credentials: Credentials, ca_name: str) -> str:
    """Return in one sentence what is wrong with the peer's certificate."""
    certificates = attempt.link.engine.peer_certificates
    if failure.step in _ABOUT_CERTIFICATE and certificates:
        leaf, *chain = certificates
        return explain(
            failure,
            leaf,
            chain,
            credentials.anchors,
            cert_name="the peer's certificate",
            ca_name=ca_name,
        )
    if failure.reason == OWN_IDENTITY:
        return f"it runs as {credentials.node_id}, and so would we"
    detail = ascii(failure.detail)[1:-1][:200]
    expected = attempt.link.policy.expected
    if failure.step == _MEANT and expected is not None and detail:
        return f"it is {detail}, and we meant {expected}"
    return detail or failure.reason


def _fix(check: Check, failure: CheckFailed) -> str:
    if failure.reason == OWN_IDENTITY:
        return "give every node a certificate of its own, or dial another address than our own"
    return check.fix


def _alert_name(alert: int) -> str:
    name = _ALERTS.get(alert)
    return f" ({name[0]})" if name is not None else ""


def _shown_address(address: Address) -> str:
    host, port = address
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
