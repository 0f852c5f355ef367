"""Parsing of addresses, and the error that shows the right form."""

import pytest

from plumtree_quic.admin.http import listen_address
from plumtree_quic.config import Settings
from plumtree_quic.config.addresses import advertised_address, check_addresses, parse_address
from plumtree_quic.errors import ConfigError


@pytest.mark.parametrize(
    "text",
    [
        "quic://a:7946", "a", "[::1]", "7946", "::1", "fd00::1:7946", "a:70000", "a:http",
        "a:1,b:2", r"a:1\nb:1", "a:1&b:1", "a:1\r", '"a:1"', "$(POD_IP):1", "10.0.0.5:1/udp",
        "10.0.0.256:1", "010.0.0.5:1", "*:7946", "[a]:7946",
    ],
)  # fmt: skip
def test_invalid_address_is_rejected_with_the_right_form(text):
    with pytest.raises(ConfigError) as caught:
        parse_address(text)
    assert str(caught.value) == (
        f"{text!r} is not host:port; write one host name or IP address and a port up to 65535, "
        "like 10.0.0.5:7946 or [::1]:7946"
    )


@pytest.mark.parametrize(
    "text", ["node-7.example:1", "node-7.example.:1", "node_7:1", "müller.example:1", "10.0.0.5:1"]
)
def test_any_resolvable_name_is_a_valid_host(text):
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
def test_undialable_address_cannot_be_advertised(advertise):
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
def test_advertised_host_defaults_to_the_bound_port(advertise, address):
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
def test_address_error_names_the_variable(variable, value):
    with pytest.raises(ConfigError, match=rf"^{variable}: "):
        check_addresses(Settings.read({variable: value}))


def test_http_address_error_suggests_the_http_port():
    with pytest.raises(ConfigError, match=r"like 10\.0\.0\.5:9464"):
        listen_address("host", probes_only=True)
