"""A member that lies, on real links. tests/sim/test_byzantine.py has its other lies.

Three nodes over loopback QUIC, one of them turned: it says what a test wants, signed with the one
key that it has. The rules and their bounds are those of docs/security.md.
"""

import attrs
import pytest

from plumtree_quic import MemberState, Node, wire
from plumtree_quic.ids import member_key
from plumtree_quic.messages import Ping, Records, StateUpdates
from plumtree_quic.security.signatures import SignatureKind, update_kind
from tests.rigs import inside
from tests.rigs.nodes import Watch, node, running
from tests.rigs.waiting import until

ALIVE, LEFT = MemberState.ALIVE, MemberState.LEFT


@attrs.define
class Scene:
    """a is lied to about b; evil lies."""

    a: Node
    b: Node
    evil: Node
    watch: Watch

    def fact(self, state, *, key_of=None):
        """What b says of itself, signed by evil; `key_of`: it names the key of that node."""
        signed = inside.author(self.evil).signing_args(update_kind(state))
        if key_of is not None:
            signed["key_id"] = inside.keys(key_of).signer.key_id
        b = member_key(self.b.id)
        epoch = inside.author(self.b).epoch
        return wire.build_update(
            subject=b, epoch=epoch, incarnation=0, state=state, signer=b, **signed
        )

    def refused(self):
        return [(each["what"], each["reason"]) for each in self.watch.of("signature.refused")]

    def member(self):
        """What a knows of b."""
        return next(each for each in self.a.members() if each.node_id == self.b.id)


@pytest.fixture
async def scene(pki):
    watch = Watch()
    nodes = [node(pki, "a", delegate=watch), node(pki, "b"), node(pki, "evil")]
    async with running(*nodes):
        yield Scene(*nodes, watch)


@pytest.mark.parametrize("state", [ALIVE, LEFT])
async def test_nobody_speaks_for_another_on_the_wire(scene, state):
    inside.send(scene.evil, scene.a.id, StateUpdates((scene.fact(state),)))
    inside.send(scene.evil, scene.a.id, StateUpdates((scene.fact(state, key_of=scene.b),)))
    await until(lambda: len(scene.refused()) == 2)
    assert scene.refused() == [
        ("fact", "not signed by who is said to speak"),
        ("fact", "not signed by the key that it names"),
    ]
    assert scene.member().state is ALIVE
    assert scene.watch.failed == scene.watch.left == []


async def test_what_is_forged_on_a_probe_is_taken_off_and_the_probe_is_answered(scene):
    answered = scene.a.stats()["swim_pings_received"]
    probe = Ping(b"12345678", (scene.fact(LEFT, key_of=scene.b),))
    inside.link(scene.evil, scene.a.id).send_datagram(probe, inside.now(scene.evil) + 5)
    inside.turn(scene.evil)
    await until(scene.refused)
    await until(lambda: scene.a.stats()["swim_pings_received"] > answered)
    assert scene.member().state is ALIVE


async def test_who_claims_to_sit_at_anothers_address_takes_nothing_from_it(scene):
    moved = wire.build_record(
        node_id=scene.evil.id,
        epoch=inside.author(scene.evil).epoch,
        incarnation=3,
        addresses=(scene.b.address,),
        valid_until=inside.core(scene.evil).record.valid_until,
        chain=inside.keys(scene.evil).signer.chain,
        **inside.author(scene.evil).signing_args(SignatureKind.RECORD),
    )
    inside.send(scene.evil, scene.a.id, Records((moved,)))
    told = inside.core(scene.a).table.record_of
    await until(lambda: told(member_key(scene.evil.id)).addresses == (scene.b.address,))
    # Its link ends, and is dialled where it claims to be: b answers, and is not who was meant.
    inside.link(scene.a, scene.evil.id).close(0x10, "again", inside.now(scene.a))
    inside.dialler(scene.a).dial_member(scene.evil.id)
    await scene.b.broadcast(b"still here")
    await until(lambda: scene.a.stats()["messages_delivered"] == 1)
    assert scene.member().state is ALIVE
    assert scene.member().addresses == (scene.b.address,)
    assert scene.watch.failed == scene.watch.left == []
