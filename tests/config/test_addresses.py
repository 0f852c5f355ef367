"""Addresses as people write them: what is wrong with one is said with its cause."""

import pytest

from plumtree_quic.admin.http import listen_address
from plumtree_quic.config import Settings
from plumtree_quic.config.addresses import advertised_address, check_addresses, parse_address
from plumtree_quic.errors import ConfigError


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("quic://a:7946", "it is a URL; write a:7946 alone"),
        ("a", "it has no port; the usual one is 7946: a:7946"),
        ("[::1]", "it has no port; the usual one is 7946: [::1]:7946"),
        ("7946", "it is a port alone; write :7946"),
        ("::1", "write an IPv6 address in brackets"),
        ("fd00::1:7946", "write an IPv6 address in brackets"),
        ("a:70000", "a port is a number up to 65535"),
        ("a:http", "a port is a number up to 65535"),
        ("a:1,b:2", "it is more than one address"),
        ("a:1\r", "it has a space or a line end"),
        (r"a:1\nb:1", "more than one port; give one address"),
        ("a:1&b:1", "more than one port; give one address"),
        ('"a:1"', "it has quotes"),
        ("$(POD_IP):1", "nobody has put a value in the place of $(POD_IP)"),
        ("10.0.0.5:1/udp", "a path or a mask behind it; write 10.0.0.5:1"),
        ("10.0.0.256:1", "10.0.0.256 is no IPv4 address"),
        ("010.0.0.5:1", "010.0.0.5 is no IPv4 address"),
        ("*:7946", "'*' is no name of a host"),
        ("[a]:7946", "only an IPv6 address stands in brackets"),
    ],
)
def test_an_address_is_refused_with_its_real_cause(text, says):
    with pytest.raises(ConfigError) as refused:
        parse_address(text)
    assert f"{text!r} is not host:port (like 10.0.0.5:7946" in str(refused.value)
    assert says in str(refused.value)


@pytest.mark.parametrize(
    "text", ["node-7.example:1", "node-7.example.:1", "node_7:1", "müller.example:1", "10.0.0.5:1"]
)
def test_every_name_that_a_resolver_takes_is_a_host(text):
    assert parse_address(text) == (text[:-2], 1)


@pytest.mark.parametrize(
    "advertise",
    [
        "", "0.0.0.0", "0.0.0.0:7946", "::", "[::]:7946", "::ffff:0.0.0.0", "0", "*",
        "255.255.255.255", "224.0.0.1", "ff02::1", "fe80::1", "10.0.0.5:0", "10.0.0.5:70000",
        "10.0.0.5/24", "fd00::1/64", "10.0.0.5,10.0.0.6", "10.0.0.5 10.0.0.6", "$(POD_IP)",
        "${HOST}", '"10.0.0.5"', "10.0.0.5\r", "quic://10.0.0.5:7946", "10.0.0.5:7946:7946",
        "10.0.0.5 # eth0",
    ],
)  # fmt: skip
def test_an_address_that_nobody_can_dial_is_never_advertised(advertise):
    with pytest.raises(ConfigError):
        advertised_address(advertise, 7946)


@pytest.mark.parametrize(
    ("advertise", "address"),
    [
        ("10.0.0.5", "10.0.0.5:7946"),
        ("10.0.0.5:1", "10.0.0.5:1"),
        ("fd00::1", "[fd00::1]:7946"),
        ("[fd00::1]", "[fd00::1]:7946"),
        ("[fd00::1]:1", "[fd00::1]:1"),
        ("fe80::1%eth0", "[fe80::1%eth0]:7946"),
        ("node-5.example", "node-5.example:7946"),
    ],
)
def test_the_bound_port_completes_an_advertised_host(advertise, address):
    assert advertised_address(advertise, 7946) == address


@pytest.mark.parametrize(
    ("variable", "value"),
    [
        ("PLUMTREE_SEEDS", "a:7946,b"),
        ("PLUMTREE_SEEDS", "a:0"),
        ("PLUMTREE_SEEDS", "224.0.0.1:7946"),
        ("PLUMTREE_LISTEN", "0.0.0.0"),
        ("PLUMTREE_ADVERTISE_ADDR", "0.0.0.0"),
    ],
)
def test_a_wrong_address_says_where_it_is_written(variable, value):
    with pytest.raises(ConfigError, match=rf"^{variable}: "):
        check_addresses(Settings.read({variable: value}))


def test_an_address_for_http_is_told_its_own_usual_port():
    with pytest.raises(ConfigError, match="the usual one is 9464: host:9464"):
        listen_address("host", probes_only=True)
