"""A Byzantine member on real links. tests/sim/test_byzantine.py covers its other attacks.

Three nodes use QUIC over loopback. One is compromised: it sends whatever the test wants, signed
with its own key. docs/security.md states the rules and their limits.
"""

import attrs
import pytest

from plumtree_quic import MemberState, Node, wire
from plumtree_quic.ids import member_key
from plumtree_quic.messages.membership import Ping, Records, StateUpdates
from plumtree_quic.security.signatures import SignatureKind, update_kind
from tests.rigs import inside
from tests.rigs.nodes import RecordingDelegate, node, running
from tests.rigs.waiting import until

ALIVE, LEFT = MemberState.ALIVE, MemberState.LEFT


@attrs.define
class Scene:
    """The attacker, `evil`, lies to a about b."""

    a: Node
    b: Node
    evil: Node
    watch: RecordingDelegate

    def forged_update(self, state, *, key_of=None):
        """Return an update from b that evil signed. `key_of` makes it claim that node's key ID."""
        signed = inside.signer(self.evil).signing_args(update_kind(state))
        if key_of is not None:
            signed["key_id"] = inside.keys(key_of).signer.key_id
        b = member_key(self.b.id)
        epoch = inside.signer(self.b).epoch
        return wire.build_update(
            target=b, epoch=epoch, incarnation=0, state=state, signer=b, **signed
        )

    def rejections(self):
        return [(each["what"], each["reason"]) for each in self.watch.of("signature.refused")]

    def member(self):
        """Return a's view of b."""
        return next(each for each in self.a.members() if each.node_id == self.b.id)


@pytest.fixture
async def scene(pki):
    watch = RecordingDelegate()
    nodes = [node(pki, "a", delegate=watch), node(pki, "b"), node(pki, "evil")]
    async with running(*nodes):
        yield Scene(*nodes, watch)


@pytest.mark.threat("member")
@pytest.mark.parametrize("state", [ALIVE, LEFT])
async def test_member_cannot_forge_updates_for_another(scene, state):
    """A member forges another identity's state over a real QUIC link. The updates are rejected, and
    the victim stays alive.
    """
    inside.send(scene.evil, scene.a.id, StateUpdates((scene.forged_update(state),)))
    inside.send(scene.evil, scene.a.id, StateUpdates((scene.forged_update(state, key_of=scene.b),)))
    await until(lambda: len(scene.rejections()) == 2)
    assert scene.rejections() == [
        ("fact", "untrusted or wrong signer"),
        ("fact", "not signed by the key that it names"),
    ]
    assert scene.member().state is ALIVE
    assert scene.watch.failed == scene.watch.left == []


async def test_forged_update_on_a_probe_is_dropped_and_the_probe_answered(scene):
    pings_before = scene.a.stats()["swim_pings_received"]
    probe = Ping(b"12345678", (scene.forged_update(LEFT, key_of=scene.b),))
    inside.link(scene.evil, scene.a.id).send_datagram(probe, inside.now(scene.evil) + 5)
    inside.turn(scene.evil)
    await until(scene.rejections)
    await until(lambda: scene.a.stats()["swim_pings_received"] > pings_before)
    assert scene.member().state is ALIVE


@pytest.mark.threat("member")
async def test_claiming_another_members_address_does_not_affect_that_member(scene):
    """A member advertises another member's address as its own. That member stays alive and
    reachable.
    """
    moved = wire.build_record(
        node_id=scene.evil.id,
        epoch=inside.signer(scene.evil).epoch,
        incarnation=3,
        addresses=(scene.b.address,),
        valid_until=inside.core(scene.evil).record.valid_until,
        chain=inside.keys(scene.evil).signer.chain,
        **inside.signer(scene.evil).signing_args(SignatureKind.RECORD),
    )
    inside.send(scene.evil, scene.a.id, Records((moved,)))
    record_of_member = inside.core(scene.a).table.record_of
    await until(lambda: record_of_member(member_key(scene.evil.id)).addresses == (scene.b.address,))
    # a redials evil at the claimed address, where b answers with an unexpected identity.
    inside.link(scene.a, scene.evil.id).close(0x10, "again", inside.now(scene.a))
    inside.dialer(scene.a).dial_member(scene.evil.id)
    await scene.b.broadcast(b"still here")
    await until(lambda: scene.a.stats()["messages_delivered"] == 1)
    assert scene.member().state is ALIVE
    assert scene.member().addresses == (scene.b.address,)
    assert scene.watch.failed == scene.watch.left == []
