"""Checks, before a node starts, what could keep it from running well here. Leaves no trace."""

import asyncio
import contextlib
import datetime
import os
import resource
import shutil
import socket
import tempfile
from collections.abc import Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from enum import Enum
from functools import partial
from importlib.util import find_spec
from pathlib import Path

import attrs

from plumtree_quic import system
from plumtree_quic.admin.control_client import ask, socket_path
from plumtree_quic.admin.permissions import Access
from plumtree_quic.cli.connect import Attempt, Silence, dial, resolve, why_silent
from plumtree_quic.config import NodeSettings, PlumtreeConfig, Settings
from plumtree_quic.config.addresses import (
    Address,
    advertised_address,
    check_addresses,
    join_address,
    numeric_address,
    parse_address,
)
from plumtree_quic.config.textfiles import read_text
from plumtree_quic.errors import ConfigError, LinkError, PlumtreeError, StoreError
from plumtree_quic.net.engine.selection import choose_engine
from plumtree_quic.net.engine.selftest import self_test
from plumtree_quic.net.udp import BUFFER_BYTES, leads_to, open_socket
from plumtree_quic.node import Node
from plumtree_quic.node.instance import is_taken, open_next
from plumtree_quic.node.state_dir import read_epoch
from plumtree_quic.node.state_dir_permissions import writable_by_others
from plumtree_quic.security.audit import Audit
from plumtree_quic.security.cert_fields import attributes_of, parse_issuer
from plumtree_quic.security.credentials import TOO_LARGE, Credentials, QuicConfig
from plumtree_quic.security.identity import OWN_IDENTITY
from plumtree_quic.security.policy import Policy
from plumtree_quic.security.policy_file import POLICY_BYTES_MAX
from plumtree_quic.store.factory import STORE_FILE
from plumtree_quic.store.sqlite_schema import examine

# Warn this early, so that there is time to repair a renewal that does not work.
DAYS_LEFT = 30
# One UDP socket serves all links. The store, the logs and the watched files need a few, and each
# client of the admin socket one. The usual limit of Linux is a guess that is enough.
OPEN_FILES = 1_024
# The epoch, the known peers, and a journal beside the store.
STATE_BYTES = 16 << 20
SEEDS_AT_ONCE = 8


class Verdict(Enum):
    """WARNING: it works, but not well or not for long. FAILURE: the node cannot start or link."""

    PASSED = "pass"
    WARNING = "warning"
    FAILURE = "failure"


@attrs.frozen
class Finding:
    """One line of the list. fix: the remedy; "" if the check passed."""

    check: str
    verdict: Verdict
    said: str
    fix: str = ""


def walk(settings: Settings, timeout_s: float = 5.0) -> Iterator[Finding]:
    """Yield the findings one by one. timeout_s: for the handshake with a seed.

    Raises:
        ConfigError: an address is invalid. The message begins with its place.
    """
    check_addresses(settings)
    for warning in settings.warnings:
        yield _unwise("settings", warning)
    credentials = yield from _credentials(settings)
    if credentials is not None:
        yield from _whole(settings)
        if settings.node.policy is not None:
            yield from _policy(settings.node.policy, credentials)
    yield from _extras(settings)
    yield from _tracing(settings)
    runs = credentials is not None and _runs(settings.node, credentials)
    own = yield from _port(settings.node, runs=runs)
    yield from asyncio.run(_http(settings, runs=runs))
    yield from socket_buffers()
    yield from _state_dir(settings, runs=runs)
    yield from _store(settings)
    if settings.node.socket_group:
        yield _socket_groups(settings)
    slowest_s = yield from _seeds(settings, own, credentials, timeout_s)
    if slowest_s is not None:
        yield from _timeouts(settings.config, slowest_s)
    yield _open_files()
    yield clock(system.is_clock_synchronized())


def _passed(check: str, said: str) -> Finding:
    return Finding(check, Verdict.PASSED, said)


def _refused(check: str, error: Exception) -> Finding:
    """The errors of this package have the remedy after a semicolon."""
    said, _, fix = str(error).partition("; ")
    return Finding(check, Verdict.FAILURE, said, fix or "correct that, and check again")


def _taken(check: str, error: LinkError, *, runs: bool) -> Finding:
    """Judge an address that cannot be had. runs: this node runs, and most likely has it."""
    if not (runs and is_taken(error)):
        return _refused(check, error)
    said = str(error).partition("; ")[0]
    return Finding(check, Verdict.WARNING, said, "nothing, if this node has it, which runs now")


def _unwise(check: str, warning: str) -> Finding:
    said, _, fix = warning.partition("; ")
    return Finding(check, Verdict.WARNING, said, fix or "correct that, if it is not meant")


# --- files ----------------------------------------------------------------------------------------


def _credentials(settings: Settings) -> Generator[Finding, None, Credentials | None]:
    try:
        quic = QuicConfig.from_settings(settings)
    except ConfigError as error:
        yield _refused("certificate", error)
        return None
    own, now = quic.credentials, datetime.datetime.now(datetime.UTC)
    yield _days_left(
        "certificate",
        f"{own.node_id}, cluster {own.cluster!a}; certificate and key match",
        own.leaf.not_valid_after_utc - now,
        "renew it, unless something renews it by itself; a running node takes the new files at "
        "once",
    )
    for anchor in own.anchors:
        name = ascii(anchor.subject.rfc4514_string())[1:-1]
        if anchor.not_valid_after_utc <= now:  # and ours is another one, or we would not be here
            said = f"{settings.node.ca} has {name}, which has expired and counts no more"
            yield Finding("CA", Verdict.WARNING, said, "take it out of the file")
            continue
        yield _days_left(
            "CA",
            f"{settings.node.ca} has {name}",
            anchor.not_valid_after_utc - now,
            "put the next CA beside it in that file on every node, then issue new certificates, "
            "then take the old one out",
        )
    about_key = [each for each in quic.warnings if each.startswith(f"{settings.node.key} is open")]
    for warning in quic.warnings:
        said, _, fix = warning.partition("; ")
        if said.endswith(TOO_LARGE):
            signs = settings.config.sign == "all"
            yield Finding("certificate", Verdict.FAILURE if signs else Verdict.WARNING, said, fix)
        else:
            yield Finding("key file" if warning in about_key else "CA", Verdict.WARNING, said, fix)
    if not about_key:
        yield _passed("key file", f"{settings.node.key} is its owner's alone")
    if settings.node.crl is not None:
        yield from _revocation(own, settings.node.crl, now)
    return own


def _days_left(check: str, said: str, left: datetime.timedelta, fix: str) -> Finding:
    if left <= datetime.timedelta():
        return Finding(check, Verdict.FAILURE, f"{said}; it has expired", fix)
    days = f"{left.days} days left" if left.days else f"{left.seconds // 3600} hours left"
    if left < datetime.timedelta(days=DAYS_LEFT):
        return Finding(check, Verdict.WARNING, f"{said}; {days}", fix)
    return _passed(check, f"{said}; {days}")


def _revocation(own: Credentials, crl: str, now: datetime.datetime) -> Iterator[Finding]:
    revocation = own.revocation
    result = revocation.check(own.path, now)
    problems = (result.reason, *revocation.problems, *revocation.stale(now))
    for problem in dict.fromkeys(filter(None, problems)):
        is_fatal = result.is_rejected and problem == result.reason
        said, _, fix = problem.partition("; ")
        verdict = Verdict.FAILURE if is_fatal else Verdict.WARNING
        yield Finding("revocation", verdict, said, fix)
    if not any(problems):
        yield _passed("revocation", f"{crl} is up to date and does not have our certificate")


def _whole(settings: Settings) -> Iterator[Finding]:
    """Return the warnings of a node about its settings: its policy, unreachable addresses."""
    # Leave out the files that it would create.
    own = attrs.evolve(settings.node, security_log=None, state_dir=None)
    try:
        Node.from_settings(attrs.evolve(settings, node=own))
    except PlumtreeError as error:
        yield _refused("settings", error)
    else:
        yield _passed("settings", "a node can be made of them")
    if settings.node.security_log is not None:
        yield _security_log(settings.node.security_log)


def _policy(file: str, own: Credentials) -> Iterator[Finding]:
    """Return the rules of a policy that may be mistakes. `_whole` reports an invalid policy."""
    try:
        policy = Policy.from_toml(read_text(Path(file), POLICY_BYTES_MAX), file, own.node_id)
    except ConfigError:
        return
    yield from (_unwise("policy", warning) for warning in policy.warnings)
    if policy.denies(own.path, own.node_id):
        yield Finding(
            "policy", Verdict.FAILURE, f"{file} denies our own certificate", "issue another one"
        )
    known = [attributes_of(each.subject) for each in (*own.anchors, *own.path[1:])]
    for issuer in sorted({issuer for issuer, _ in policy.denied_serials}):
        wanted = attributes_of(parse_issuer(issuer))
        if not any(wanted <= each for each in known):
            yield Finding(
                "policy",
                Verdict.WARNING,
                f"{file} denies certificates of {issuer!a}, and no CA here has that name",
                "compare it with `openssl x509 -noout -issuer -in FILE` of a denied certificate",
            )


def _security_log(log: str) -> Finding:
    """Open the file as a node does, and delete it if it did not exist before."""
    path = Path(os.path.realpath(log))
    try:
        was_there = path.exists()
        Audit(path, lambda: 0)
        if not was_there:
            path.unlink()
    except OSError as error:
        return Finding(
            "security log",
            Verdict.FAILURE,
            f"{log} cannot be written: {error.strerror}",
            f"name a file that uid {os.geteuid()} may write, in a directory that is there",
        )
    return _passed("security log", f"{log} can be written")


def _runs(own: NodeSettings, credentials: Credentials) -> bool:
    """Whether the node of these settings runs already. Instances never clash."""
    if own.state_dir is None or own.instance is not None:
        return False
    try:
        answer = ask(socket_path(Path(own.state_dir)), {"op": "status"})
    except PlumtreeError:
        return False
    return bool(answer["node_id"] == credentials.node_id)


def _state_dir(settings: Settings, *, runs: bool) -> Iterator[Finding]:
    if settings.node.state_dir is None:
        yield Finding(
            "state_dir",
            Verdict.WARNING,
            "none: status, drain and leave cannot reach this node, and after a restart it knows "
            "its seeds alone",
            "name a directory with --state-dir DIR",
        )
        return
    directory = Path(settings.node.state_dir)
    yield from (_unwise("state_dir", each) for each in writable_by_others(directory))
    if runs:
        yield Finding(
            "state_dir",
            Verdict.WARNING,
            f"this node runs now, with {directory}",
            "start it again, so that it takes changed settings",
        )
        return
    try:
        answer = ask(socket_path(directory), {"op": "status"})
    except LinkError:
        pass  # nobody serves it, as it should be
    except PlumtreeError as error:
        yield _refused("state_dir", error)
        return
    else:
        # Processes with instance names can share the setting.
        if settings.node.instance is None:
            yield Finding(
                "state_dir",
                Verdict.FAILURE,
                f"{answer['node_id']} runs with {directory}",
                "give every node a directory of its own, or let that one leave first",
            )
            return
    there = _existing(directory)
    finding = _writable("state_dir", there, f"{directory} can be written")
    if finding.verdict is Verdict.PASSED:
        try:
            read_epoch(directory)
        except ConfigError as error:
            yield _refused("state_dir", error)
            return
        free = shutil.disk_usage(there).free
        storage = settings.config.storage
        needed = STATE_BYTES + (storage.max_bytes if storage.enabled else 0)
        said = f"{finding.said}; {free / 1e6:,.0f} MB free"
        finding = _passed("state_dir", said)
        if free < needed:
            finding = Finding(
                "state_dir",
                Verdict.WARNING,
                f"{said}, and the node may take {needed / 1e6:,.0f} MB",
                "make room, or lower storage.max_bytes",
            )
    yield finding


def _store(settings: Settings) -> Iterator[Finding]:
    own = settings.node
    if not settings.config.storage.enabled or own.state_dir is None or own.instance is not None:
        return  # a worker has a store in a directory of its own
    path = Path(own.state_dir, STORE_FILE)
    if not path.exists():
        return
    try:
        examine(path, settings.config.storage.max_bytes)
    except StoreError as error:
        yield _refused("store", error)
    else:
        yield _passed("store", f"{path} is whole")


def _existing(directory: Path) -> Path:
    """Return the directory, or the nearest one above it that exists."""
    return next(each for each in (directory, *directory.absolute().parents) if each.exists())


def _socket_groups(settings: Settings) -> Finding:
    """Give a file to the groups, as the node does with its sockets."""
    own = settings.node
    try:
        with settings.naming("socket_group"):
            access = Access(own.socket_group)
            if own.state_dir is None:
                raise ConfigError("the sockets are in the state directory; set state_dir, too")
            with tempfile.NamedTemporaryFile(dir=_existing(Path(own.state_dir))) as file:
                access.give_socket(Path(file.name))
    except (ConfigError, OSError) as error:
        return _refused("socket_group", error)
    return _passed("socket_group", f"{', '.join(own.socket_group)} can use the sockets of the node")


def _writable(check: str, directory: Path, said: str) -> Finding:
    """Write a file, to detect missing rights, read-only file systems, quotas and full disks."""
    try:
        with tempfile.TemporaryFile(dir=directory) as file:
            file.write(bytes(4_096))
            file.flush()
    except OSError as error:
        return Finding(
            check,
            Verdict.FAILURE,
            f"{directory} cannot be written: {error.strerror}",
            f"give uid {os.geteuid()} the right to write there, or choose another directory",
        )
    return _passed(check, said)


# --- this machine ---------------------------------------------------------------------------------


def _extras(settings: Settings) -> Iterator[Finding]:
    """Return what is missing of the optional packages that the settings need."""
    own = settings.node
    for is_wanted, modules, extra in (
        (own.http or own.http_probes, ("aiohttp", "prometheus_client"), "admin"),
        (own.tracing, ("opentelemetry",), "tracing"),
    ):
        missing = [each for each in modules if is_wanted and find_spec(each) is None]
        if missing:
            yield Finding(
                "packages",
                Verdict.FAILURE,
                f"{', '.join(missing)} not installed",
                f"pip install 'plumtree-quic[{extra}]'",
            )
    try:
        choose_engine(settings.config.engine)
    except ConfigError as error:
        yield _refused("packages", error)


def _tracing(settings: Settings) -> Iterator[Finding]:
    exporter = settings.node.tracing
    if exporter is None or find_spec("opentelemetry") is None:
        return  # told by _extras, when it is wanted
    from plumtree_quic.node.tracing import find_exporter

    try:
        with settings.naming("tracing"):
            find_exporter(exporter)
    except ConfigError as error:
        yield _refused("tracing", error)
    else:
        yield _passed("tracing", f"the exporter {exporter} is installed")


@attrs.frozen
class _Own:
    """Where the node would listen, and its address for others."""

    bound: Address
    advertised: str


def _port(own: NodeSettings, *, runs: bool) -> Generator[Finding, None, _Own]:
    at, advertise = parse_address(own.listen), own.advertise
    port, free = at[1], own.listen
    try:
        if own.instance is None:
            bound = open_socket(*at)
        else:
            bound, advertise = open_next(at, advertise)
    except LinkError as error:
        yield _taken("port", error, runs=runs)
    else:
        with bound:
            if port:
                port = bound.getsockname()[1]
        free = _free(own.listen, at, port)
        yield _passed("port", f"UDP {free} is free")
    return _Own((at[0], port), free if advertise is None else advertised_address(advertise, port))


def _free(listen: str, at: Address, port: int) -> str:
    """Return `listen`, or the address with another port if a node would take that one."""
    return listen if at[1] in (0, port) else join_address(at[0], port)


async def _http(settings: Settings, *, runs: bool) -> list[Finding]:
    """Listen as a node does, at both addresses at the same time."""
    try:
        from plumtree_quic.admin.http import open_server, served_at
    except ConfigError:
        return []  # told by _extras, when it is wanted
    own, found = settings.node, []
    with contextlib.ExitStack() as held:
        for key, listen in (("http", own.http), ("http_probes", own.http_probes)):
            if listen is None:
                continue
            try:
                with settings.naming(key):
                    at = served_at(listen, probes_only=key == "http_probes")
                server = await open_server(asyncio.Protocol, at, shared=own.instance is not None)
                held.callback(server.close)
            except LinkError as error:
                found.append(_taken(key, error, runs=runs))
            except PlumtreeError as error:
                found.append(_refused(key, error))
            else:
                free = _free(listen, at, server.sockets[0].getsockname()[1])
                found.append(_passed(key, f"TCP {free} is free"))
    return found


def socket_buffers(wanted_bytes: int = BUFFER_BYTES) -> Iterator[Finding]:
    """Compare the buffers that the kernel grants with those that a node requests."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        for option, name, which in (
            (socket.SO_RCVBUF, "receive buffer", "r"),
            (socket.SO_SNDBUF, "send buffer", "w"),
        ):
            with contextlib.suppress(OSError):
                probe.setsockopt(socket.SOL_SOCKET, option, wanted_bytes)
            granted = system.buffer_bytes(probe, option)
            if granted >= wanted_bytes:
                yield _passed(name, f"{granted:,} bytes")
                continue
            yield Finding(
                name,
                Verdict.WARNING,
                f"{granted:,} bytes of {wanted_bytes:,}: bursts are lost, and sent again",
                system.RAISE_BUFFER.format(which=which, size=wanted_bytes, twice=2 * wanted_bytes),
            )


def _open_files() -> Finding:
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if limit == resource.RLIM_INFINITY or limit >= OPEN_FILES:
        return _passed("open files", "no limit" if limit < 0 else f"{limit:,} allowed")
    return Finding(
        "open files",
        Verdict.WARNING,
        f"{limit:,} allowed: a few readers of the admin socket may take them all",
        f"ulimit -n {OPEN_FILES} (systemd: LimitNOFILE={OPEN_FILES})",
    )


def clock(is_synchronised: bool | None) -> Finding:
    """Judge the kernel's view of the clock: certificates, records and stores depend on dates."""
    now = f"{datetime.datetime.now(datetime.UTC):%Y-%m-%d %H:%M:%S} UTC"
    if is_synchronised:
        return _passed("clock", f"{now}, kept right by a time service")
    said = "this system does not tell whether" if is_synchronised is None else "nothing says that"
    return Finding(
        "clock",
        Verdict.WARNING,
        f"{now}; {said} it is kept right",
        system.SYNCHRONIZE_CLOCK,
    )


# --- others ---------------------------------------------------------------------------------------


def _seeds(
    settings: Settings, own: _Own, credentials: Credentials | None, timeout_s: float
) -> Generator[Finding, None, float | None]:
    """Return the longest measured round trip, in seconds."""
    seeds = settings.node.seeds
    if not seeds:
        yield _passed("seed", "none: this node waits for others to find it")
        return None
    if credentials is not None:
        self_test()
    slowest_s = None
    with ThreadPoolExecutor(SEEDS_AT_ONCE) as pool:
        found = pool.map(lambda seed: _seed(seed, settings, own, credentials, timeout_s), seeds)
        for finding, rtt_s in found:
            yield finding
            if rtt_s is not None:
                slowest_s = max(rtt_s, slowest_s or 0.0)
    if slowest_s is None:
        yield Finding(
            "timeouts",
            Verdict.WARNING,
            "no seed has answered, so there is no round trip to compare them with",
            "check again when one runs",
        )
    return slowest_s


def _seed(
    seed: str,
    settings: Settings,
    own: _Own,
    credentials: Credentials | None,
    timeout_s: float,
) -> tuple[Finding, float | None]:
    check, ours = "seed", own.advertised
    host, port = own.bound
    try:
        addresses = [
            (address, family)
            for address, family in ([] if seed == ours else resolve(*parse_address(seed)))
            if address != numeric_address(ours) and not leads_to(address, (host or "::", port))
        ]
    except ConfigError as error:
        said, _, fix = str(error).partition(": ")
        return Finding(check, Verdict.FAILURE, said, fix), None
    if not addresses:
        # All nodes may have the same list of seeds.
        return _passed(check, f"{seed} is our own address: a node passes over it"), None
    if credentials is None:
        fix = "correct the certificate first"
        return Finding(check, Verdict.WARNING, f"{seed} resolves; it was not asked", fix), None
    greet = partial(
        dial,
        credentials=credentials,
        expected=None,
        timeout_s=timeout_s,
        is_instance=settings.node.instance is not None,
        signs=settings.config.sign == "all",
    )
    attempt: Attempt | None = None
    for address, family in addresses:
        attempt = greet(address, family)
        if attempt.silence is Silence.NONE:
            break
    assert attempt is not None
    if attempt.up:
        # A round trip includes the peer's computations in the handshake, so take the best of a few.
        again = [greet(attempt.address, family) for _ in range(2)]
        rtt_s = min(each.link.path().rtt_s for each in (attempt, *again) if each.up)
        said = f"{seed} is {attempt.link.peer} and lets us in; round trip {rtt_s * 1000:.1f} ms"
        return _passed(check, said), rtt_s
    if attempt.silence is not Silence.NONE:
        said, fix = why_silent(attempt, timeout_s)
        # The seeds of a cluster's first node do not run yet. The node will try them again.
        may_come = attempt.silence in (Silence.CLOSED, Silence.NOTHING)
        verdict = Verdict.WARNING if may_come else Verdict.FAILURE
        return Finding(check, verdict, f"{seed}: {said}", fix), None
    failure = attempt.link.engine.failure
    if failure is not None and failure.reason == OWN_IDENTITY:
        return Finding(
            check,
            Verdict.FAILURE,
            f"{seed} runs as {credentials.node_id}, and so would we",
            "stop it first if it is this node, or give every node a certificate of its own",
        ), None
    return Finding(
        check,
        Verdict.FAILURE,
        f"{seed} answers, and we do not get together: {attempt.error}",
        f"plumtree-quic connect {seed}, with the same files, says which step of the check fails",
    ), None


@attrs.frozen
class _Rule:
    """`field` should be at least this many round trips."""

    field: str
    round_trips: int
    why: str


_RULES = (
    # "graft_timeout > 2 * max_network_rtt + processing_time": the deployment guide's tuning page.
    _Rule("graft_timeout", 2, "what is on its way is asked for again, and comes twice"),
    # SWIM, section 3.1: a protocol period "has to be at least three times the round-trip estimate".
    # A shorter setting has no effect, because the timeouts of the path are longer
    # (docs/architecture.md).
    _Rule("probe_timeout", 3, "it has no effect: a link is given three time-outs of its own"),
    # The two ends of a link send their announcements up to half an interval apart (WAIT_SHARE_MIN
    # in proto/broadcast/lazy_push.py). The first one must arrive before the other end sends the
    # same.
    _Rule("ihave_interval", 1, "both ends of a link announce the same to each other"),
)


def _timeouts(config: PlumtreeConfig, rtt_s: float) -> Iterator[Finding]:
    for rule in _RULES:
        value, least = getattr(config, rule.field), rule.round_trips * rtt_s
        said = (
            f"{rule.field} is {value * 1000:.0f} ms, {value / rtt_s:.1f} round trips; it needs "
            f"{rule.round_trips}"
        )
        if value >= least:
            yield _passed("timeouts", said)
            continue
        # With this value no answer can arrive in time, so every repair would be unnecessary.
        is_hopeless = rule.field == "graft_timeout" and value < rtt_s
        yield Finding(
            "timeouts",
            Verdict.FAILURE if is_hopeless else Verdict.WARNING,
            f"{said}, or {rule.why}",
            f"set {rule.field} to {least * 1000:.0f}ms or more, or begin with the preset wan",
        )
