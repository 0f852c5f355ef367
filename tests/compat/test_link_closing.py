"""A link to a release is closed without the frames that it does not know."""

import pytest

from plumtree_quic import Node, PlumtreeConfig, QuicConfig
from plumtree_quic.proto.effects import Disconnect, Shed
from plumtree_quic.security.certs import DevCa
from tests.compat.conftest import between
from tests.compat.test_together import cluster  # noqa: F401
from tests.rigs import inside
from tests.rigs.waiting import until


@pytest.mark.slow
@between("0.1.0", "0.4.0", ci=["0.1.0"])
async def test_link_to_a_release_closes_without_a_handshake(released, tmp_path, cluster):  # noqa: F811
    ca_dir = tmp_path / "ca"
    ca = DevCa.create(ca_dir)
    for name in "ab":
        ca.issue(name)
    old = await cluster("a", released)
    quic = QuicConfig(ca_dir / "b.crt", ca_dir / "b.key", ca_dir / "ca.crt")
    async with Node(quic, PlumtreeConfig.lan(), listen="127.0.0.1:0") as node:
        await node.join([old.address])
        (peer,) = [each.node_id for each in node.peers()]

        async def close_link(effect, reason):
            link = inside.link(node, peer)
            link.wanted_by_peer = False
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(inside.core(node).overlay, "wants", lambda _peer: False)
                inside.perform(node, [effect])
                inside.turn(node)
                await until(lambda: link.ended)
            assert (link.closed_by_peer, link.close_reason) == (False, reason)
            await until(lambda: inside.link(node, peer) is not None)

        await close_link(Disconnect(peer), "not wanted")
        await close_link(Shed(peer), "too many links")
        assert await node.request(peer, b"ping") == b"PING"
    await old.stop()
