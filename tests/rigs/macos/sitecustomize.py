"""Emulates macOS for a Python process on Linux that has this directory in its PYTHONPATH.

It hides what only Linux has, and translates macOS's socket options and file controls to Linux's.
Numbers, structures and errors follow the source of XNU 11417. It is no substitute for a Mac.
"""

import builtins
import ctypes
import errno
import fcntl
import io
import os
import resource
import socket
import struct
import sys
import time

IP, IPV6, LOCAL = socket.IPPROTO_IP, socket.IPPROTO_IPV6, 0
# Maps a macOS (level, option) to the Linux (option, value).
OPTIONS = {
    (IP, 26): (8, 1),  # IP_PKTINFO
    (IP, 28): (10, 2),  # IP_DONTFRAG
    (IPV6, 26): (26, None),  # IPV6_V6ONLY; Python has the name, so this is Linux's number
    (IPV6, 61): (49, 1),  # IPV6_RECVPKTINFO
    (IPV6, 62): (62, 1),  # IPV6_DONTFRAG
}
MAX_DATAGRAM_BYTES = 9_216
SUN_PATH_BYTES = 104
full_syncs = []
"""The inodes that were synced with F_FULLFSYNC."""


def error(number):
    return OSError(number, os.strerror(number))


# --- sockets ---

Real = socket.socket.__base__


def getsockopt(self, level, option, *size):
    if self.family != socket.AF_UNIX or level != LOCAL:
        if level != socket.SOL_SOCKET or option in (17, 59):  # SO_PEERCRED, SO_PEERGROUPS
            raise error(errno.ENOPROTOOPT)
        found = Real.getsockopt(self, level, option, *size)
        return found // 2 if option in (socket.SO_RCVBUF, socket.SO_SNDBUF) else found
    pid, uid, gid = struct.unpack("iII", Real.getsockopt(self, socket.SOL_SOCKET, 17, 12))
    if uid == 2**32 - 1:
        raise error(errno.ENOTCONN)
    if option == 2:  # LOCAL_PEERPID
        return struct.pack("i", pid)[: size[0]]
    if option != 1:  # LOCAL_PEERCRED
        raise error(errno.EOPNOTSUPP)
    groups = (struct.pack("I", gid) + Real.getsockopt(self, socket.SOL_SOCKET, 59, 1_024))[:64]
    return (struct.pack("IIh2x", 0, uid, len(groups) // 4) + groups.ljust(64, b"\0"))[: size[0]]


def setsockopt(self, level, option, value):
    if level in (IP, IPV6, socket.IPPROTO_UDP):
        if (level, option) not in OPTIONS or (level == IP and self.family == socket.AF_INET6):
            raise error(errno.EINVAL)
        option, on = OPTIONS[level, option]
        value = on if on and value else value
    Real.setsockopt(self, level, option, value)


def sendto(self, data, address):
    return sendmsg(self, [data], (), 0, address)


def sendmsg(self, buffers, ancillary=(), flags=0, address=None):
    if self.type != socket.SOCK_DGRAM:
        return Real.sendmsg(self, buffers, ancillary, flags)
    if sum(map(len, buffers)) > MAX_DATAGRAM_BYTES:
        raise error(errno.EMSGSIZE)
    # Each protocol ignores the control messages of the other.
    macos, linux = ((IP, 26), 8) if "." in address[0] else ((IPV6, 46), 50)
    translated = [(level, linux, data) for level, kind, data in ancillary if (level, kind) == macos]
    return Real.sendmsg(self, buffers, translated, flags, address)


def recvmsg_into(self, *arguments):
    size, ancillary, flags, address = Real.recvmsg_into(self, *arguments)
    translated = [
        # ipi_spec_dst stays zero.
        (IP, 26, data[:4] + bytes(4) + data[8:]) if level == IP else (IPV6, 46, data)
        for level, _, data in ancillary
    ]
    return size, translated, flags, address


def with_short_paths(method):
    def call(self, address):
        if self.family == socket.AF_UNIX and len(os.fsencode(address)) >= SUN_PATH_BYTES:
            raise OSError("AF_UNIX path too long")
        return method(self, address)

    return call


for each in (getsockopt, setsockopt, sendto, sendmsg, recvmsg_into):
    setattr(socket.socket, each.__name__, each)
socket.socket.bind = with_short_paths(Real.bind)
socket.socket.connect = with_short_paths(Real.connect)

# --- files, clocks and processes ---

for module, names in (
    (socket, "SO_PEERCRED SO_PASSCRED SO_BINDTODEVICE SCM_CREDENTIALS MSG_ERRQUEUE"),
    (time, "CLOCK_BOOTTIME CLOCK_TAI"),
    (os, "sched_getaffinity pipe2 eventfd memfd_create pidfd_open fdatasync O_PATH O_TMPFILE"),
):
    for name in names.split():
        vars(module).pop(name, None)
os.process_cpu_count = os.cpu_count  # as wherever `os` has no sched_getaffinity

real_fcntl, real_open, real_rusage = fcntl.fcntl, io.open, resource.getrusage
real_symbol, real_import = ctypes.CDLL.__getattr__, builtins.__import__


def file_control(descriptor, command, *rest):
    if command != 51:  # F_FULLFSYNC
        return real_fcntl(descriptor, command, *rest)
    full_syncs.append(os.fstat(descriptor).st_ino)
    return 0


def open_file(path, *arguments, **options):
    if str(path).startswith(("/proc/", "/sys/")):
        raise error(errno.ENOENT)
    return real_open(path, *arguments, **options)


def getrusage(who):
    fields = list(real_rusage(who))
    fields[2] *= 1_024  # ru_maxrss is in bytes
    return resource.struct_rusage(fields)


def symbol(library, name):
    if name == "adjtimex":
        raise AttributeError(f"dlsym(RTLD_DEFAULT, {name}): symbol not found")
    return real_symbol(library, name)


class Darwin:
    """`sys` as plumtree_quic sees it. The standard library and the wheels remain Linux's."""

    platform = "darwin"

    def __getattr__(self, name):
        return getattr(sys, name)

    def __setattr__(self, name, value):
        setattr(sys, name, value)


def import_module(name, globals=None, *rest, **options):
    if name == "sys" and (globals or {}).get("__name__", "").startswith("plumtree_quic"):
        return Darwin()
    return real_import(name, globals, *rest, **options)


fcntl.fcntl, resource.getrusage, ctypes.CDLL.__getattr__ = file_control, getrusage, symbol
io.open = builtins.open = open_file
builtins.__import__ = import_module
