"""Reads addresses as people write them, checks them, and writes them again."""

import ipaddress
import re

from plumtree_quic.config import Settings
from plumtree_quic.config.arguments import check_texts
from plumtree_quic.config.node import SEEDS_MAX, check_seed_count
from plumtree_quic.config.normalize import holds_pem, unfilled
from plumtree_quic.errors import ConfigError, is_document, quote, redact

Address = tuple[str, int]

USUAL_PORT = 7946
"""The default port of a node."""
HOST_CHARACTERS_MAX = 255
"""The longest name of a seed: the limit of DNS (RFC 1035, section 2.3.4)."""

# Letters of any language, for the resolver encodes them.
_NAME = re.compile(r"\w[\w-]*(\.\w[\w-]*)*\.?")
_NUMBERS = re.compile(r"[\d.]+", re.ASCII)
_LIKE_IPV6 = re.compile(r"[0-9A-Fa-f:.]*(%.*)?", re.ASCII)
_SHOWN_CHARACTERS = 300


def parse_address(text: str, usual_port: int = USUAL_PORT) -> Address:
    """Split "host:port", "[v6]:port" or ":port".

    usual_port: for the text of the error.

    Raises:
        ConfigError: the text is none of these, or the port is not from 0 to 65,535.
    """
    host, separator, port = text.rpartition(":")
    bracketed = host.startswith("[") and host.endswith("]")
    plain = host[1:-1] if bracketed else host
    if (
        separator
        and _is_port(port)
        and (_is_ipv6(plain) if bracketed else not host or _is_host(host))
    ):
        return (plain, int(port))
    raise ConfigError(
        f"{_shown(text)} is not host:port (like 10.0.0.5:{usual_port} or [::1]:{usual_port}): "
        f"{_why_not(redact(text)[:_SHOWN_CHARACTERS], usual_port)}"
    )


def _is_port(text: str) -> bool:
    return text.isascii() and text.isdigit() and len(text) <= 5 and int(text) <= 65_535


def _is_ipv6(text: str) -> bool:
    try:
        return ipaddress.ip_address(text).version == 6
    except ValueError:
        return False


def _is_host(text: str) -> bool:
    """Whether `text` is an IPv4 address, or may be a name."""
    if not _NUMBERS.fullmatch(text):
        return _NAME.fullmatch(text) is not None
    # The system would read 010.0.0.5 as 8.0.0.5, and look up 10.0.0.256 as a name.
    try:
        return ipaddress.ip_address(text).version == 4
    except ValueError:
        return False


def _shown(text: str) -> str:
    """Quote an invalid address, without the user name, password or token before its host."""
    return quote(re.sub(r"\A(\w+://)?.*@", r"\1***@", text))


def _why_not(text: str, usual_port: int) -> str:
    """Return what is wrong with an address, and how to write it."""
    host, separator, port = text.rpartition(":")
    if why := _why_no_text(text):
        return why
    if text.isdigit():
        return f"it is a port alone; write :{text}, or the host before it"
    if _is_ipv6(text) or (text.count(":") > 1 and _LIKE_IPV6.fullmatch(text)):
        return f"write an IPv6 address in brackets, like [::1]:{usual_port}"
    if ":" in host and not host.startswith("["):
        return "it has more than one port; give one address, or separate several by commas"
    if not separator or text.endswith("]"):
        bare = text if text.endswith("]") or _is_host(text) else "host"
        return f"it has no port; the usual one is {usual_port}: {bare}:{usual_port}"
    if not _is_port(port):
        return f"a port is a number up to 65535 (the usual one is {usual_port}), not {port[:20]!r}"
    return _why_no_host(host)


def _why_no_text(text: str) -> str:
    """Return what `text` is instead of an address; "" if it is nothing known."""
    if is_document(text):
        return "it has several lines or fields; give one address"
    if why := unfilled(text):
        return why
    if url := re.search(r"://(?:.*@)?([^/?]*)", text):
        return f"it is a URL; write {url[1] or 'the host and the port'} alone"
    if "@" in text:
        return "it has a user name or a password; write the host and the port alone"
    if set(text) & set("\"'`\u201c\u201d\u2018\u2019"):
        return "it has quotes; write it without"
    if "#" in text:
        return "it has a comment behind the value; put that into a line of its own"
    if text.strip() != text or not text.isprintable():
        return "it has a space or a line end; write it without"
    if re.search(r"[\s,;|]", text):
        return "it is more than one address; give one"
    if "/" in text:
        return f"there is a path or a mask behind it; write {text.partition('/')[0]}"
    return ""


def _why_no_host(host: str) -> str:
    if host.startswith("["):
        return "only an IPv6 address stands in brackets"
    if _NUMBERS.fullmatch(host):
        return f"{host} is no IPv4 address, which is four numbers up to 255 without leading zeros"
    return f"{quote(host)} is no name of a host"


def numeric_address(text: str) -> Address | None:
    """Return the address in `text` without asking DNS, or None. Never raises.

    Addresses from other nodes are dialled only in this form, because the event loop would wait for
    the look-up of a name.
    """
    try:
        host, port = parse_address(text)
        is_ipv6 = ipaddress.ip_address(host).version == 6
    except (ConfigError, ValueError):
        return None
    return (host, port) if port and is_ipv6 == text.startswith("[") else None


def join_address(host: str, port: int) -> str:
    """Return "host:port", with brackets for an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def advertised_address(advertise: str, port: int) -> str:
    """Return "host:port" for other nodes to dial. If `advertise` has no port, take `port`, the
    bound one.

    Raises:
        ConfigError: `advertise` is neither "host" nor "host:port", or nobody could dial it.
    """
    if _is_ipv6(advertise) or (_is_host(advertise) and not holds_pem(advertise)):
        host, given = advertise, port
    elif advertise.startswith("[") and _is_ipv6(advertise[1:-1]):
        host, given = advertise[1:-1], port
    elif ":" not in advertise:
        raise _not_dialable(advertise, _why_no_text(advertise) or _why_no_host(advertise))
    else:
        host, given = parse_address(advertise)
        if not given:
            raise _not_dialable(advertise, "nobody has port 0; without one it is that of `listen`")
    if why := _why_undialable(host):
        raise _not_dialable(advertise, why)
    return join_address(host, given)


def _not_dialable(advertise: str, why: str) -> ConfigError:
    return ConfigError(
        f"advertise={_shown(advertise)} is not an address that others can dial ({why}): give this "
        f"host's own, like 10.0.0.5 or 10.0.0.5:{USUAL_PORT}"
    )


def _why_undialable(host: str) -> str:
    """Return why no other machine can reach a node at `host`; "" if one may."""
    if not host:
        return "there is no host"
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return ""
    if isinstance(address, ipaddress.IPv6Address):
        if address.is_link_local and address.scope_id is None:
            return "a link-local address needs its interface behind a %"
        address = address.ipv4_mapped or address
    if address.is_unspecified or str(address).startswith("0."):
        return "it stands for every address of a machine"
    return "it is that of many machines" if _is_of_many(host) else ""


def _is_of_many(host: str) -> bool:
    """Whether `host` is a multicast or the broadcast address."""
    try:
        return ipaddress.ip_address(host).is_multicast or host == "255.255.255.255"
    except ValueError:
        return False


def check_seed(seed: str) -> None:
    """Raise ConfigError for a seed that nobody can dial."""
    host, port = parse_address(seed)
    if len(host) > HOST_CHARACTERS_MAX:
        raise ConfigError(
            f"{seed[:40]!r}... is too long: the limit for a host name is {HOST_CHARACTERS_MAX} "
            "characters"
        )
    if not (host and port) or _is_of_many(host):
        raise ConfigError(
            f"{seed!r} cannot be dialled; a seed is a host and a port, like 10.0.0.5:{USUAL_PORT}"
        )


def check_seeds(seeds: object) -> tuple[str, ...]:
    """Take a list of at most SEEDS_MAX "host:port" that can be dialed."""
    checked = check_texts("seeds", seeds, f"10.0.0.5:{USUAL_PORT}", SEEDS_MAX + 1)
    check_seed_count(checked)
    for seed in checked:
        check_seed(seed)
    return checked


def check_addresses(settings: Settings) -> None:
    """Check the addresses in `settings`, with their places in the errors.

    So a wrong seed is reported now, not after the first failed dials.
    """
    own = settings.node
    with settings.naming("listen"):
        parse_address(own.listen)
    for seed in own.seeds:
        with settings.naming("seeds"):
            check_seed(seed)
    if own.advertise is not None:
        with settings.naming("advertise"):
            advertised_address(own.advertise, 0)
