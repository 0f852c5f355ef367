"""Processes that share a certificate are separate members, distinguished by instance names."""

import re

import pytest

from plumtree_quic import ConfigError, Node
from plumtree_quic.config import Settings
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.link import LinkWanted
from plumtree_quic.net.link import Link
from plumtree_quic.proto.core import Core
from plumtree_quic.security.certs import DevCa
from tests.rigs.effects import shows_effect_of
from tests.rigs.nodes import node, running

BAD_NAMES = ["Web-1", "web 1", "-web", "web-", "web/1", "a#b", "x" * 64, "ü"]


@pytest.fixture
def read(tmp_path):
    """A function that reads settings from environment variables."""
    DevCa.create(tmp_path).issue("api")
    files = {"CERT": "api.crt", "KEY": "api.key", "CA": "ca.crt"}
    own = {name: str(tmp_path / file) for name, file in files.items()}

    def read(**more):
        variables = {"LISTEN": "127.0.0.1:0", **own, **more}
        return Settings.read({f"PLUMTREE_{name}": value for name, value in variables.items()})

    return read


# --- settings -----------------------------------------------------------------------------------


@pytest.mark.parametrize("name", BAD_NAMES)
def test_invalid_instance_name_is_rejected(pki, read, name):
    with pytest.raises(ConfigError, match=r"instance .* must have 1 to 63"):
        node(pki, "api", instance=name)
    with pytest.raises(ConfigError, match=r"^PLUMTREE_INSTANCE: instance .* must have 1 to 63"):
        read(INSTANCE=name)


@shows_effect_of("node.instance")
def test_instance_name_comes_from_the_environment(read):
    assert Node.from_settings(read(INSTANCE="web-1")).id.instance == "web-1"


def test_empty_variable_sets_no_instance(read):
    assert Node.from_settings(read(INSTANCE="")).id.instance == ""


def test_subclass_can_choose_its_own_instance(read):
    class Worker(Node):
        def __init__(self, quic, config, **options):
            super().__init__(quic, config, instance="own", **options)

    assert Worker.from_settings(read(INSTANCE="web-1")).id.instance == "own"


async def test_seed_is_listed_with_its_instance_name(pki):
    async with running(node(pki, "api", instance="a"), node(pki, "api", instance="b")) as (a, b):
        await a.join([a.address])
        assert a.seeds() == {a.id}
        assert b.seeds() == {a.id}


# --- names --------------------------------------------------------------------------------------


LONG = f"{'x' * 60}.example"


@pytest.mark.parametrize(
    ("listen", "advertise", "name"),
    [
        ("127.0.0.1:0", None, r"127\.0\.0\.1-{port}"),
        ("[::1]:0", None, "1-{port}"),
        ("127.0.0.1:0", "10.0.0.5", r"10\.0\.0\.5-{port}"),
        ("127.0.0.1:0", "[fd00::5]:7946", "fd00--5-7946"),
        ("127.0.0.1:0", "Node-5.example", r"node-5\.example-{port}"),
        ("127.0.0.1:0", "_node.example:7946", "[0-9a-f]{{32}}"),
        ("127.0.0.1:0", "bücher.example:7946", "[0-9a-f]{{32}}"),
        ("127.0.0.1:0", f"{LONG}:7946", "[0-9a-f]{{32}}"),
    ],
)
async def test_auto_derives_the_name_from_the_advertised_address(pki, listen, advertise, name):
    unstarted = node(pki, "api", listen=listen, advertise=advertise, instance="auto")
    assert unstarted.id == unstarted.id.identity
    async with unstarted as a:
        port = a.address.rpartition(":")[2]
        assert re.fullmatch(name.format(port=port), a.id.instance)
        # Peers can parse the name.
        assert NodeId.parse(a.id) == a.id
        (own,) = a.members()
        assert own.addresses == (a.address,)


# --- members ------------------------------------------------------------------------------------


async def test_frames_that_arrive_with_the_hello_come_from_the_instance(pki, monkeypatch):
    """They are decoded before the Hello is accepted, when only the certificate's ID is known."""
    send_hello = Link.send_hello
    receive = Core.receive
    senders = set()

    def send_two_frames(link, hello):
        send_hello(link, hello)
        link._sending.add(LinkWanted(hello.wanted))

    def record_sender(core, peer, frame, now):
        senders.add(peer)
        return receive(core, peer, frame, now)

    monkeypatch.setattr(Link, "send_hello", send_two_frames)
    monkeypatch.setattr(Core, "receive", record_sender)
    async with running(node(pki, "api", instance="a"), node(pki, "web", instance="b")) as (a, b):
        assert senders == {a.id, b.id}


@pytest.mark.slow
async def test_members_can_be_filtered_by_identity(pki):
    a, b, c = (node(pki, "api", instance=each) for each in "abc")
    async with running(a, b, c, node(pki, "web")) as nodes:
        ids = [a.id, b.id, c.id]
        for identity_or_id in (a.id.identity, str(a.id.identity), b.id):
            assert [each.node_id for each in a.members(identity=identity_or_id)] == ids
        assert [each.node_id for each in a.members(identity=nodes[-1].id)] == [nodes[-1].id]
        assert len(a.members()) == 4
        assert a.members(identity="spiffe://test/node/nobody") == []
        with pytest.raises(ConfigError, match="identity"):
            a.members(identity="api")
