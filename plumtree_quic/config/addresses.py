"""Parsing, validation and formatting of host:port addresses."""

import ipaddress
import re

from plumtree_quic.config import Settings
from plumtree_quic.config.arguments import check_strings
from plumtree_quic.config.node import MAX_SEEDS, check_seed_count
from plumtree_quic.config.normalize import looks_like_pem
from plumtree_quic.errors import ConfigError, quote

Address = tuple[str, int]

DEFAULT_PORT = 7946
MAX_HOST_CHARACTERS = 255
"""The DNS limit on the length of a name (RFC 1035, section 2.3.4)."""
# They need an interface name, which differs from machine to machine.
LINK_LOCAL_PROBLEM = "IPv6 link-local addresses are unsupported"

# Non-ASCII letters are allowed, because the resolver applies IDNA encoding.
_HOST_NAME = re.compile(r"\w[\w-]*(\.\w[\w-]*)*\.?")
_DIGITS_AND_DOTS = re.compile(r"[\d.]+", re.ASCII)


def parse_address(text: str, example_port: int = DEFAULT_PORT) -> Address:
    """Parse "host:port", "[v6]:port" or ":port". `example_port` appears only in errors.

    Raises:
        ConfigError: The address is malformed, or the port is not between 0 and 65,535.
    """
    host, separator, port = text.rpartition(":")
    bracketed = host.startswith("[") and host.endswith("]")
    bare_host = host[1:-1] if bracketed else host
    is_valid_host = _is_ipv6(bare_host) if bracketed else not host or _is_host(host)
    if separator and is_valid_host and _is_port(port):
        return (bare_host, int(port))
    raise ConfigError(
        f"{_quote_redacted(text)} is not host:port; write one host name or IP address and a port "
        f"up to 65535, like 10.0.0.5:{example_port} or [::1]:{example_port}"
    )


def _is_port(text: str) -> bool:
    return text.isascii() and text.isdigit() and len(text) <= 5 and int(text) <= 65_535


def _is_ipv6(text: str) -> bool:
    try:
        return ipaddress.ip_address(text).version == 6
    except ValueError:
        return False


def _is_host(text: str) -> bool:
    """Whether `text` is an IPv4 address or a plausible host name."""
    if not _DIGITS_AND_DOTS.fullmatch(text):
        return _HOST_NAME.fullmatch(text) is not None
    # The OS would read 010.0.0.5 as 8.0.0.5, and look up 10.0.0.256 as a name.
    try:
        return ipaddress.ip_address(text).version == 4
    except ValueError:
        return False


def _quote_redacted(text: str) -> str:
    """Quote an invalid address, hiding any credentials before the host."""
    return quote(re.sub(r"\A(\w+://)?.*@", r"\1***@", text))


def numeric_address(text: str) -> Address | None:
    """Parse an IP address and port without using DNS, or return None. Never raises.

    Addresses received from other nodes are dialed only in this form, because a DNS lookup would
    block the event loop.
    """
    try:
        host, port = parse_address(text)
        is_ipv6 = ipaddress.ip_address(host).version == 6
    except ConfigError, ValueError:
        return None
    return (host, port) if port and is_ipv6 == text.startswith("[") else None


def is_host_name(host: str) -> bool:
    """Return whether `host` needs a DNS lookup: it is neither empty nor an IP address."""
    return bool(host) and numeric_address(join_address(host, DEFAULT_PORT)) is None


def is_link_local(host: str) -> bool:
    """Return whether `host` is an IPv6 link-local address, with or without an interface."""
    return _is_ipv6(host) and ipaddress.ip_address(host).is_link_local


def join_address(host: str, port: int) -> str:
    """Return "host:port", with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def advertised_address(advertise: str, port: int) -> str:
    """Return the "host:port" for other nodes to dial, using `port` if `advertise` has no port.

    Raises:
        ConfigError: `advertise` is neither "host" nor "host:port", or cannot be dialed.
    """
    if _is_ipv6(advertise) or (_is_host(advertise) and not looks_like_pem(advertise)):
        host = advertise
        advertised_port = port
    elif advertise.startswith("[") and _is_ipv6(advertise[1:-1]):
        host = advertise[1:-1]
        advertised_port = port
    elif ":" not in advertise:
        raise _undialable_error(advertise, "it is not a host name or IP address")
    else:
        host, advertised_port = parse_address(advertise)
        if not advertised_port:
            reason = "port 0 is invalid; omit it to use the `listen` port"
            raise _undialable_error(advertise, reason)
    if reason := _undialable_reason(host):
        raise _undialable_error(advertise, reason)
    return join_address(host, advertised_port)


def _undialable_error(advertise: str, reason: str) -> ConfigError:
    return ConfigError(
        f"advertise={_quote_redacted(advertise)} is not an address that others can dial "
        f"({reason}): use this host's address, like 10.0.0.5 or 10.0.0.5:{DEFAULT_PORT}"
    )


def _undialable_reason(host: str) -> str:
    """Return why other machines cannot reach a node at `host`, or ""."""
    if not host:
        return "there is no host"
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return ""
    if isinstance(address, ipaddress.IPv6Address):
        # With an interface it is accepted, because the node can still join through its own dials.
        if address.is_link_local and address.scope_id is None:
            return LINK_LOCAL_PROBLEM
        address = address.ipv4_mapped or address
    if address.is_unspecified or str(address).startswith("0."):
        return "it is a wildcard address"
    return "it is a multicast or broadcast address" if _is_multicast_or_broadcast(host) else ""


def _is_multicast_or_broadcast(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_multicast or host == "255.255.255.255"
    except ValueError:
        return False


def check_seed(seed: str) -> None:
    """Raise ConfigError if the seed cannot be dialed."""
    host, port = parse_address(seed)
    if len(host) > MAX_HOST_CHARACTERS:
        raise ConfigError(
            f"{seed[:40]!r}... is too long: the limit for a host name is {MAX_HOST_CHARACTERS} "
            "characters"
        )
    if not (host and port) or _is_multicast_or_broadcast(host):
        raise ConfigError(
            f"{seed!r} cannot be dialed; a seed is a host and a port, like 10.0.0.5:{DEFAULT_PORT}"
        )


def check_seeds(seeds: object) -> tuple[str, ...]:
    """Validate a list of at most MAX_SEEDS "host:port" seeds."""
    checked = check_strings("seeds", seeds, f"10.0.0.5:{DEFAULT_PORT}", MAX_SEEDS + 1)
    check_seed_count(checked)
    for seed in checked:
        check_seed(seed)
    return checked


def check_addresses(settings: Settings) -> None:
    """Validate the addresses in `settings`. Errors name the flag, variable or file at fault."""
    node = settings.node
    with settings.naming("listen"):
        parse_address(node.listen)
    for seed in node.seeds:
        with settings.naming("seeds"):
            check_seed(seed)
    if node.advertise is not None:
        with settings.naming("advertise"):
            advertised_address(node.advertise, 0)
