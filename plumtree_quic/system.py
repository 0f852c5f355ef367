"""Platform-specific code for Linux and macOS. No other module checks the platform.

Other Unix systems get portable defaults. Constants that Python does not expose come from the
headers cited next to them: under include/uapi for Linux, and in the XNU source for macOS.
"""

import contextlib
import datetime
import errno
import fcntl
import os
import resource
import shlex
import socket
import struct
import sys
import time
from collections.abc import Callable, Iterator
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple
lazy import ctypes
lazy import subprocess
lazy import tempfile

_IS_LINUX = sys.platform == "linux"
_IS_MACOS = sys.platform == "darwin"
_CGROUP_ROOT = Path("/sys/fs/cgroup")
_PROC_STAT = Path("/proc/stat")

# --- Unix sockets ---------------------------------------------------------------------------------

MAX_SOCKET_PATH_BYTES = 107 if _IS_LINUX else 103
"""The size of sun_path, without the final NUL."""
NO_ID = 2**32 - 1
"""(uid_t) -1, which is never a valid user or group ID."""
CREDENTIALS_OPTION = "LOCAL_PEERCRED" if _IS_MACOS else "SO_PEERCRED"

_UCRED = struct.Struct("iII")  # pid, uid, gid: unix(7)
_SO_PEERGROUPS = 59  # asm-generic/socket.h
_MAX_GROUPS_BYTES = 1_024  # the largest buffer that Python's getsockopt supports
_DEFAULT_OVERFLOW_ID = 65_534  # user_namespaces(7)
_SOL_LOCAL = 0  # bsd/sys/un.h
_LOCAL_PEERCRED = 1  # bsd/sys/un.h
_LOCAL_PEERPID = 2  # bsd/sys/un.h
_XUCRED = struct.Struct("IIh16I")  # version, uid, number of groups, groups: bsd/sys/ucred.h
_INT = struct.Struct("i")


@contextlib.contextmanager
def socket_address(path: Path) -> Iterator[str]:
    """Yield an address with which to bind or connect a Unix socket to `path`. Raises OSError.

    If `path` is too long, the address uses a short alias of its directory, which is valid only
    inside the block. Changing the working directory instead would affect other threads.
    """
    if len(os.fsencode(path)) <= MAX_SOCKET_PATH_BYTES:
        yield str(path)
    elif _IS_LINUX and os.path.isdir("/proc/self/fd"):
        fd = os.open(path.parent, os.O_PATH | os.O_DIRECTORY)
        try:
            yield f"/proc/self/fd/{fd}/{path.name}"
        finally:
            os.close(fd)
    else:
        with tempfile.TemporaryDirectory(dir="/tmp") as private_dir:  # $TMPDIR may be too long
            alias = Path(private_dir, "alias")
            alias.symlink_to(path.absolute().parent)
            yield str(alias / path.name)


class PeerCredentials(NamedTuple):
    """The credentials of a Unix socket's peer, as reported by the kernel.

    Attributes:
        uid: NO_ID if there is no peer.
        gids: the effective group comes first.
        has_all_groups: False if supplementary groups may be missing.
    """

    uid: int
    gids: tuple[int, ...]
    has_all_groups: bool


def peer_credentials(connection: socket.socket) -> PeerCredentials:
    """Return the credentials that the peer had when it connected. Raises OSError."""
    if _IS_MACOS:
        try:
            version, uid, count, *gids = _unpack_sockopt(
                connection, _SOL_LOCAL, _LOCAL_PEERCRED, _XUCRED
            )
        except OSError as error:
            if error.errno != errno.ENOTCONN:
                raise
            return PeerCredentials(NO_ID, (NO_ID,), True)
        if version != 0 or not 1 <= count <= len(gids):
            raise OSError("unknown format")
        return PeerCredentials(uid, tuple(gids[:count]), count < len(gids))
    _, uid, gid = _ucred(connection)
    try:
        groups = connection.getsockopt(socket.SOL_SOCKET, _SO_PEERGROUPS, _MAX_GROUPS_BYTES)
    except OSError:  # more than 256 groups, or a kernel before 4.13
        return PeerCredentials(uid, (gid,), False)
    return PeerCredentials(uid, (gid, *struct.unpack(f"{len(groups) // 4}I", groups)), True)


def peer_pid(connection: socket.socket) -> int:
    """Return the PID of a Unix socket's peer. Raises OSError."""
    if _IS_MACOS:
        return _unpack_sockopt(connection, _SOL_LOCAL, _LOCAL_PEERPID, _INT)[0]
    return _ucred(connection)[0]


def _ucred(connection: socket.socket) -> tuple[int, ...]:
    if not _IS_LINUX or not hasattr(socket, "SO_PEERCRED"):
        raise OSError("not available on this platform")
    return _unpack_sockopt(connection, socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED)


def _unpack_sockopt(
    sock: socket.socket, level: int, option: int, layout: struct.Struct
) -> tuple[int, ...]:
    packed = sock.getsockopt(level, option, layout.size)
    if len(packed) != layout.size:
        raise OSError("truncated result")
    return layout.unpack(packed)


@cache
def overflow_id(kind: str) -> int:
    """Return the ID that the kernel reports for users or groups not mapped into our namespace.

    `kind` is "uid" or "gid". Returns NO_ID if all IDs are mapped.
    """
    if not _IS_LINUX:
        return NO_ID
    try:
        range_lengths = Path(f"/proc/self/{kind}_map").read_text().split()[2::3]
        if sum(map(int, range_lengths)) == NO_ID:
            return NO_ID
        return int(Path(f"/proc/sys/kernel/overflow{kind}").read_text())
    except OSError:
        return _DEFAULT_OVERFLOW_ID


# --- UDP ------------------------------------------------------------------------------------------

Ancillary = tuple[int, int, bytes]
"""A sendmsg or recvmsg control message: level, type and data."""

UDP_SEGMENT = 103  # linux/udp.h
UDP_GRO = 104  # linux/udp.h
_IP_MTU = 14  # linux/in.h
_IPV6_MTU = 24  # linux/in6.h
_MAX_MACOS_DATAGRAM_BYTES = 9_216  # the default of net.inet.udp.maxdgram
_IPV4_MAPPED = bytes(10) + b"\xff\xff"

if _IS_MACOS:  # bsd/netinet/in.h, bsd/netinet6/in6.h
    _IP_PKTINFO = 26
    _IPV6_RECVPKTINFO = 61
    _IPV6_PKTINFO = 46
    _IP_DONT_FRAGMENT = (28, 1)  # IP_DONTFRAG
    _IPV6_DONT_FRAGMENT = (62, 1)  # IPV6_DONTFRAG
else:  # linux/in.h, linux/in6.h
    _IP_PKTINFO = 8
    _IPV6_RECVPKTINFO = 49
    _IPV6_PKTINFO = 50
    _IP_DONT_FRAGMENT = (10, 3)  # IP_MTU_DISCOVER = IP_PMTUDISC_PROBE
    _IPV6_DONT_FRAGMENT = (23, 3)  # IPV6_MTU_DISCOVER = IPV6_PMTUDISC_PROBE


def _try_setsockopt(sock: socket.socket, level: int, option: int, value: int) -> None:
    if _IS_LINUX or _IS_MACOS:  # option numbers differ on other systems
        with contextlib.suppress(OSError):
            sock.setsockopt(level, option, value)


def set_dont_fragment(sock: socket.socket) -> None:
    """Set the Don't Fragment bit, so that oversized packets are dropped (RFC 9000, section 14).

    Otherwise MTU probes would succeed through fragmentation, and every full-size packet after them
    would be fragmented too.
    """
    # A dual-stack socket needs both options.
    _try_setsockopt(sock, socket.IPPROTO_IP, *_IP_DONT_FRAGMENT)
    if sock.family is socket.AF_INET6:
        _try_setsockopt(sock, socket.IPPROTO_IPV6, *_IPV6_DONT_FRAGMENT)


def enable_segmentation(sock: socket.socket) -> bool:
    """Enable UDP receive offload (GRO). Return whether send offload (GSO, Linux 4.18+) works."""
    if not _IS_LINUX:
        return False
    try:
        sock.getsockopt(socket.IPPROTO_UDP, UDP_SEGMENT)
    except OSError:
        return False
    _try_setsockopt(sock, socket.IPPROTO_UDP, UDP_GRO, 1)
    return True


def enable_pktinfo(sock: socket.socket) -> None:
    """Request the local destination address of each datagram, for `source_address_ancillary`."""
    if sock.family is socket.AF_INET6:  # also covers IPv4, as mapped addresses
        _try_setsockopt(sock, socket.IPPROTO_IPV6, _IPV6_RECVPKTINFO, 1)
    else:
        _try_setsockopt(sock, socket.IPPROTO_IP, _IP_PKTINFO, 1)


def source_address_ancillary(received: Ancillary) -> tuple[Ancillary, ...]:
    """Return the control messages that make a reply come from the local address in `received`.

    The interface is left to the routing table, because the return route may use a different one.
    """
    level, cmsg_type, data = received
    if (level, cmsg_type) == (socket.IPPROTO_IP, _IP_PKTINFO):
        address = data[8:12]  # in_pktinfo: interface, local address, destination
    elif (level, cmsg_type) == (socket.IPPROTO_IPV6, _IPV6_PKTINFO):
        address = data[:16]  # in6_pktinfo: address, interface
        if not address.startswith(_IPV4_MAPPED):
            is_link_local = address[0] == 0xFE and address[1] & 0xC0 == 0x80
            return ((level, cmsg_type, data if is_link_local else address + bytes(4)),)
        # macOS ignores IPV6_PKTINFO for packets sent as IPv4.
        address = address[12:]
    else:
        return ()
    return ((socket.IPPROTO_IP, _IP_PKTINFO, bytes(4) + address + bytes(4)),)


def max_loopback_payload(address: tuple[str, int], header_bytes: int) -> int | None:
    """Return the largest UDP payload that reaches this loopback address, or None if unknown."""
    if not _IS_LINUX:
        return _MAX_MACOS_DATAGRAM_BYTES
    family, level, option = (
        (socket.AF_INET6, socket.IPPROTO_IPV6, _IPV6_MTU)
        if ":" in address[0]
        else (socket.AF_INET, socket.IPPROTO_IP, _IP_MTU)
    )
    with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect(address)  # sends nothing
        return probe.getsockopt(level, option) - header_bytes
    return None


def buffer_bytes(sock: socket.socket, option: int) -> int:
    """Return the size that the kernel has granted for SO_RCVBUF or SO_SNDBUF."""
    reported_bytes = sock.getsockopt(socket.SOL_SOCKET, option)
    return reported_bytes // 2 if _IS_LINUX else reported_bytes  # Linux reports double: socket(7)


# --- files, clocks and processes ------------------------------------------------------------------

SLEEP_CLOCK: int | None = getattr(
    time, "CLOCK_MONOTONIC_RAW" if _IS_MACOS else "CLOCK_BOOTTIME", None
)
"""A monotonic clock that, unlike `time.monotonic`, keeps running during system suspend."""

_real_now: Callable[[datetime.tzinfo], datetime.datetime] | None = None


def certificate_time() -> datetime.datetime:
    """Return the time by which certificates and CRLs are issued and checked, in UTC.

    It stays real in a test's virtual time, because the test's certificates can come from outside.
    """
    return (_real_now or datetime.datetime.now)(datetime.UTC)


def use_real_clock(now: Callable[[datetime.tzinfo], datetime.datetime] | None) -> None:
    """Have `certificate_time` call `now` while `datetime.now` is virtual. None undoes this."""
    global _real_now
    _real_now = now


_F_FULLFSYNC = 51  # bsd/sys/fcntl.h
_TIMEX = struct.Struct("Illlli")  # struct timex up to `status`; identical on both systems
_STA_UNSYNC = 0x0040
_CPUCLOCK_PROF = -8  # make_process_cpuclock(0, CPUCLOCK_PROF) in Linux


def sync(descriptor: int) -> None:
    """Flush a file or directory to permanent storage. Raises OSError."""
    if _IS_MACOS:
        # On macOS, fsync leaves the data in the drive's cache.
        try:
            fcntl.fcntl(descriptor, _F_FULLFSYNC)
            return
        except OSError as error:
            # Some file systems do not support F_FULLFSYNC.
            if error.errno not in (errno.ENOTSUP, errno.ENOTTY, errno.EINVAL):
                raise
    os.fsync(descriptor)


def sync_directory(directory: Path) -> None:
    """Make the creation or renaming of files in `directory` durable. Raises OSError."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        sync(descriptor)
    finally:
        os.close(descriptor)


def is_in_ram(path: str) -> bool:
    """Return whether `path` is known to be on tmpfs or ramfs."""
    try:
        device = os.stat(path).st_dev
        mounts = Path("/proc/self/mountinfo").read_text(errors="replace").splitlines()
    except OSError:
        return False
    return any(
        line.split()[2] == f"{os.major(device)}:{os.minor(device)}"
        for line in mounts
        if line.partition(" - ")[2].startswith(("tmpfs ", "ramfs "))
    )


def is_clock_synchronized() -> bool | None:
    """Return whether the kernel reports the clock as synchronized (NTP), or None if unknown."""
    timex = ctypes.create_string_buffer(512)  # modes = 0 makes the call read-only
    try:
        if getattr(ctypes.CDLL(None), "ntp_adjtime" if _IS_MACOS else "adjtimex")(timex) < 0:
            return None
    except AttributeError, OSError:
        return None
    return not _TIMEX.unpack_from(timex)[-1] & _STA_UNSYNC


def peak_rss_mb() -> float:
    """Return this process's peak resident set size in MiB."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / (2**20 if _IS_MACOS else 2**10)


def cpu_limits() -> list[tuple[str, float]]:
    """Return the name and cores of this process's CPU affinity, then of each cgroup quota.

    Processes that share a limit get the same name for it, even in different containers.
    """
    machine = socket.gethostname()
    if not _IS_LINUX:
        return [(machine, os.cpu_count() or 1)]
    with contextlib.suppress(OSError):
        machine = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    cpus = os.sched_getaffinity(0)
    mask = sum(1 << cpu for cpu in cpus)
    limits: list[tuple[str, float]] = [(f"{machine} cpus {mask:x}", len(cpus))]
    # Each entry has the files that hold a quota and its period: cgroup v1 in a container, then v2.
    candidates = [[_CGROUP_ROOT / f"cpu/cpu.cfs_{name}_us" for name in ("quota", "period")]]
    with contextlib.suppress(OSError):
        group = Path(Path("/proc/self/cgroup").read_text().partition("0::/")[2].strip())
        candidates += [[_CGROUP_ROOT / each / "cpu.max"] for each in (group, *group.parents)]
    for files in candidates:
        with contextlib.suppress(OSError, ValueError):  # without a quota, v2 has "max" and v1 -1
            quota, period = map(int, " ".join(file.read_text() for file in files).split())
            if quota > 0:
                limits.append((f"{machine} cgroup {files[0].stat().st_ino}", quota / period))
    return limits


def sampled_cpu_s() -> dict[str, float]:
    """Return this process's CPU time ("own") and that of "all" within its affinity, or else {}.

    The kernel samples both at its timer ticks, so they are comparable. Under a periodic load, they
    can be far from the exact `time.process_time`.
    """
    if not _IS_LINUX:
        return {}
    try:
        rows = {name: row for name, *row in map(str.split, _PROC_STAT.read_text().splitlines())}
        # The first three columns are user, nice and system time: proc_stat(5).
        ticks = sum(int(each) for cpu in os.sched_getaffinity(0) for each in rows[f"cpu{cpu}"][:3])
        return {"own": time.clock_gettime(_CPUCLOCK_PROF), "all": ticks / os.sysconf("SC_CLK_TCK")}
    except OSError, KeyError, ValueError:
        return {}


def memory_map() -> str:
    """Return this process's memory mappings in proc_pid_maps(5) format, or "" if unavailable."""
    return Path("/proc/self/maps").read_text() if _IS_LINUX else ""


def process_state(pid: int) -> str:
    """Return a process's Linux-style state, such as "T" (stopped), or "" if it is unknown."""
    try:
        if _IS_LINUX:
            # The command name, which precedes the state, may contain any character.
            return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
        command = ["/bin/ps", "-o", "state=", "-p", str(pid)]
        state = subprocess.check_output(command, text=True, timeout=1)  # noqa: S603
    except OSError, subprocess.SubprocessError:
        return ""
    return state.strip()[:1].replace("U", "D")


def listening_ports(pid: int, protocol: str) -> set[int]:
    """Return the "tcp" or "udp" ports on which a process listens, as far as /proc shows them.

    If its descriptors are hidden, as by systemd's PrivateUsers, all ports of its user count.
    """
    process = Path(f"/proc/{pid}")
    files = set()
    owner = None
    ports = set()
    with contextlib.suppress(OSError):
        try:
            for descriptor in (process / "fd").iterdir():
                with contextlib.suppress(FileNotFoundError):  # closed meanwhile
                    files.add(os.readlink(descriptor))
        except PermissionError:
            owner = process.stat().st_uid
        for table in (protocol, f"{protocol}6"):
            for line in (process / "net" / table).read_text().splitlines()[1:]:
                _, local, remote, *_, uid, _, inode = line.split()[:10]
                if remote.endswith(":0000") and (f"socket:[{inode}]" in files or int(uid) == owner):
                    ports.add(int(local.rpartition(":")[2], 16))
    return ports


# --- commands suggested in error messages ---------------------------------------------------------

SHOW_CPU = "top -pid {pid}" if _IS_MACOS else "top -p {pid}"
CREATE_GROUP = "dseditgroup -o create {group}" if _IS_MACOS else "groupadd {group}"
ADD_TO_GROUP = (
    "dseditgroup -o edit -a {user} -t user {group}" if _IS_MACOS else "usermod -aG {group} {user}"
)
RAISE_BUFFER_LIMIT = (
    "sysctl -w kern.ipc.maxsockbuf={twice}"
    if _IS_MACOS
    else "sysctl -w net.core.{which}mem_max={size} (add it to /etc/sysctl.d/ to persist)"
)
SYNCHRONIZE_CLOCK = (
    "systemsetup -setusingnetworktime on"
    if _IS_MACOS
    else "run a time service (chrony, systemd-timesyncd) on the host"
)

EXTRAS = {
    "admin": ("aiohttp>=3.14.4", "prometheus_client>=0.23.1"),
    "cli": ("click>=8.3.3", "rich>=13.9"),
    "sim": ("matplotlib>=3.11.2",),
    "testing": ("time-machine>=3.6,<4",),
    "tracing": ("opentelemetry-api>=1.30", "opentelemetry-sdk>=1.30"),
    "turbo": ("qh3==2.1.2",),
    "typed": ("msgspec>=0.22",),
}
"""The requirements of each extra, copied from pyproject.toml: a source tree has no metadata."""


def install_hint(extra: str) -> str:
    """Return a hint that ends with the command to install `extra` for this interpreter.

    The command lists the extra's requirements instead of naming this package. The package is not on
    PyPI, so anyone could publish malicious code there under its name (dependency confusion).
    """
    installer = (
        (sys.executable, "-m", "pip", "install")
        if find_spec("pip") is not None
        else ("uv", "pip", "install", "--python", sys.executable)  # uv's environments have no pip
    )
    return f"install the {extra} extra with: {shlex.join((*installer, *EXTRAS[extra]))}"
