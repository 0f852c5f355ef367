"""The guarantees that `Node` gives to the application, one per test."""

import asyncio
import socket

import pytest

from plumtree_quic import ConfigError, JoinError, Node, NodeClosed, testing
from tests.rigs import inside
from tests.rigs.nodes import cluster, node, quic


def files(pki, folder, name="a"):
    """Write credential files, and return the environment variables that point to them."""
    cert, key = pki.node(name).write(folder, name)
    (folder / "ca.crt").write_bytes(pki.ca_pem)
    paths = {"CERT": cert, "KEY": key, "CA": folder / "ca.crt"}
    return {f"PLUMTREE_{what}": str(path) for what, path in paths.items()}


# --- from_env -----------------------------------------------------------------------------------


async def test_from_env_reads_the_process_environment_by_default(pki, tmp_path, monkeypatch):
    for name, value in files(pki, tmp_path).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("PLUMTREE_LISTEN", "127.0.0.1:0")
    assert Node.from_env().id == "spiffe://test/node/a"


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"PLUMTREE_CERT": ""}, "PLUMTREE_CERT is not set"),
        ({"PLUMTREE_KEY": "/nowhere/a.key"}, "/nowhere/a.key"),
        ({"PLUMTREE_TRUST_DOMAIN": "other"}, "trust_domain"),
        ({"PLUMTREE_GRAFT_TIMEOUT": "soon"}, "PLUMTREE_GRAFT_TIMEOUT"),
        ({"PLUMTREE_GRAFT_TIMEOUTS": "1s"}, "did you mean PLUMTREE_GRAFT_TIMEOUT"),
        ({"PLUMTREE_PRESET": "wifi"}, "PLUMTREE_PRESET"),
        ({"PLUMTREE_LISTEN": ""}, "PLUMTREE_ADVERTISE_ADDR"),
        ({"PLUMTREE_POLICY": "/nowhere/policy.toml"}, "/nowhere/policy.toml"),
    ],
)
def test_from_env_error_names_the_bad_setting(pki, tmp_path, changes, expected):
    environ = {**files(pki, tmp_path), "PLUMTREE_LISTEN": "127.0.0.1:0", **changes}
    with pytest.raises(ConfigError) as raised:
        Node.from_env(environ)
    assert expected in str(raised.value)


# --- addresses ----------------------------------------------------------------------------------


@pytest.mark.parametrize("listen", [None, ":7946", "0.0.0.0:0", "[::]:7946", "[0:0::0]:0"])
async def test_wildcard_listen_address_requires_advertise(pki, listen):
    options = {} if listen is None else {"listen": listen}
    with pytest.raises(ConfigError, match="advertise='"):
        await Node(quic(pki, "a"), **options).start()


# --- joining ------------------------------------------------------------------------------------


async def test_node_keeps_retrying_after_a_join_error(pki):
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as taken:
        taken.bind(("127.0.0.1", 0))
        seed = f"127.0.0.1:{taken.getsockname()[1]}"
    async with node(pki, "a") as a:
        with pytest.raises(JoinError, match=seed):
            await a.join([seed], timeout=0.3)
        async with node(pki, "b", listen=seed):
            await a.wait_for_peers(1, timeout=30)


async def test_join_skips_its_own_address_and_needs_only_one_seed(pki, silent):
    async with node(pki, "a") as a, node(pki, "b") as b:
        assert await b.join([b.address, silent, a.address], timeout=10) == 1


# --- draining -------------------------------------------------------------------------------------


async def test_drain_returns_once_peers_have_all_accepted_messages(pki):
    async with cluster(pki, "abc") as (a, b, c):
        for number in range(300):
            await a.broadcast(b"%d" % number * 50)
        await a.drain()
        assert inside.drain(a).unsent_bytes() == 0
        # The links need not be idle: probes and announcements go on.
        assert [peer.stats()["messages_delivered"] for peer in (b, c)] == [300, 300]
        with pytest.raises(NodeClosed, match="draining"):
            await a.broadcast(b"more")
        # The node is still a member, and receives and relays messages.
        await b.broadcast(b"still here")
        async with asyncio.timeout(10):
            while a.stats()["messages_delivered"] < 1 or c.stats()["messages_delivered"] < 301:
                await asyncio.sleep(0.01)
        assert b.peer_count() == c.peer_count() == 2


def test_drain_waits_for_a_slow_peer_but_not_for_idle_links():
    async def drain():
        async with testing.cluster(3) as net:
            a, b, c = net
            net.delay(0.05, c)

            async def keep_sending():
                while True:
                    await a.send(c.id, b"chatter")
                    await asyncio.sleep(0.01)

            sender = asyncio.create_task(keep_sending())
            await a.broadcast_many([b"x"] * 300)
            await a.drain()
            sender.cancel()
            assert [peer.stats()["messages_delivered"] for peer in (b, c)] == [300, 300]
            assert inside.drain(a).unacknowledged_peers() == [c.id]

    testing.run_in_virtual_time(drain())
