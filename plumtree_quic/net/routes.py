"""Explains why this machine cannot send from one address to another."""

import ipaddress
from collections.abc import Iterable

from plumtree_quic.config.addresses import (
    LINK_LOCAL_PROBLEM,
    Address,
    is_link_local,
    join_address,
)
from plumtree_quic.errors import LinkError
from plumtree_quic.net.udp import as_ipv6, open_socket, reaches_socket


def find_send_error(listen_host: str, addresses: Iterable[Address]) -> LinkError | None:
    """Return an error if a socket on `listen_host` can send to none of these IP addresses.

    This asks the kernel for a route, and sends nothing. It cannot see firewall rules.
    """
    error = None
    for address in addresses:
        if not (problem := _find_problem(listen_host, address)):
            return None
        error = error or LinkError(f"cannot send to {join_address(*address)}: {problem}")
    return error


def _find_problem(listen_host: str, address: Address) -> str:
    if is_link_local(address[0]):
        return f"{LINK_LOCAL_PROBLEM}; use another address of that machine"
    try:
        sock = open_socket(listen_host, 0)
    except LinkError, OSError:
        return ""  # this says nothing about the route
    with sock:
        source = ipaddress.ip_address(sock.getsockname()[0])
        try:
            sock.connect(as_ipv6(address) if source.version == 6 else address)
        except OSError as error:
            reason = error.strerror or str(error)
        else:
            reason = ""
    # Linux sends from ::1 to any address, but the receiver discards those packets.
    if not reason and not (source.is_loopback and source.version == 6):
        return ""
    if source.is_loopback and not reaches_socket(address, ("::", address[1])):
        return (
            f"this node listens on the loopback address {source}, which cannot reach other "
            "machines; set `listen` to this machine's address on the network"
        )
    if source.version != ipaddress.ip_address(address[0]).version and str(source) != "::":
        return (
            f"this node listens only on IPv{source.version}; use an IPv{source.version} address, "
            "or listen on [::] for both IPv4 and IPv6"
        )
    return reason and f"{reason}; check the address and the route to it"
