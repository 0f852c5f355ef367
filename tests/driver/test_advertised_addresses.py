"""Addresses in a member's record are either dialed or ignored. None of them raises."""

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
    ids=lambda address: ascii(address[:20]),
)  # fmt: skip
async def test_valid_address_is_dialed_despite_an_invalid_one(
    started, address, monkeypatch, caplog
):
    queried, dialed = [], []

    def getaddrinfo(host, port, **_):
        queried.append(host)
        raise OSError("no such host")

    monkeypatch.setattr("socket.getaddrinfo", getaddrinfo)
    monkeypatch.setattr(
        inside.endpoint(started),
        "maintain_link",
        lambda peer, addresses, now: dialed.extend(addresses),
    )
    inside.perform(started, [Connect(PEER, (address, "127.0.0.1:9"))])
    await until(lambda: not inside.pending_lookups(started))
    assert dialed == [("127.0.0.1", 9)]
    assert started.stats()["errors"] == 0
    assert not caplog.records


async def test_malformed_host_name_does_not_raise(started, monkeypatch, caplog):
    """The system resolver raises several exception types for strings that are not host names."""
    for host in ("x\0y", "x" * 300, "\ud800"):
        inside.perform(started, [Connect(PEER, (f"{host}:7",))])
    await until(lambda: not inside.pending_lookups(started))
    assert started.stats()["errors"] == 0
    assert not caplog.records


async def test_dual_stack_node_connects_to_ipv4_only_and_ipv6_only_peers(pki):
    async with (
        node(pki, "old") as old,
        node(pki, "new", listen="[::1]:0") as new,
        node(pki, "both", listen=":0", advertise="::1") as both,
    ):
        assert both.address.startswith("[::1]:")
        await both.join([old.address, new.address])
        await until(lambda: len(both.peers()) == 2)
