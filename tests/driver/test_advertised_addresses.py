"""Addresses that a member writes into its record are dialled, or are nothing; none raises."""

import pytest

from plumtree_quic import NodeId
from plumtree_quic.proto.effects import Connect
from tests.rigs import inside
from tests.rigs.nodes import node
from tests.rigs.waiting import until

PEER = NodeId.parse("spiffe://test/node/peer")


@pytest.fixture
async def started(pki):
    async with node(pki) as each:
        yield each


@pytest.mark.parametrize(
    "address",
    [
        "1.2.3.4:99999", "[::1]:", "1.2.3.4:" + "9" * 5000, "[x\0y]:7", "x\0y:7", "\u00b2:1",
        "123.456.789.1:5", "[node.invalid]:1", "", ":", "x", "-:1",
    ],
)  # fmt: skip
async def test_whatever_a_record_says_the_good_address_beside_it_is_dialled(
    started, address, monkeypatch, caplog
):
    asked, wanted = [], []

    def getaddrinfo(host, port, **_):
        asked.append(host)
        raise OSError("no such host")

    monkeypatch.setattr("socket.getaddrinfo", getaddrinfo)
    monkeypatch.setattr(
        inside.endpoint(started), "want", lambda peer, addresses, now: wanted.extend(addresses)
    )
    inside.perform(started, [Connect(PEER, (address, "127.0.0.1:9"))])
    await until(lambda: not inside.names_sought(started))
    assert wanted == [("127.0.0.1", 9)]
    assert started.stats()["errors"] == 0
    assert not caplog.records


async def test_a_name_that_resolves_to_something_odd_raises_nowhere(started, monkeypatch, caplog):
    """The resolver itself raises many kinds of errors for text that is no name."""
    for host in ("x\0y", "x" * 300, "\ud800"):
        inside.perform(started, [Connect(PEER, (f"{host}:7",))])
    await until(lambda: not inside.names_sought(started))
    assert started.stats()["errors"] == 0
    assert not caplog.records


async def test_a_node_on_every_interface_links_with_whoever_has_ipv4_or_ipv6_alone(pki):
    async with (
        node(pki, "old") as old,
        node(pki, "new", listen="[::1]:0") as new,
        node(pki, "both", listen=":0", advertise="::1") as both,
    ):
        assert both.address.startswith("[::1]:")
        await both.join([old.address, new.address])
        await until(lambda: len(both.peers()) == 2)
