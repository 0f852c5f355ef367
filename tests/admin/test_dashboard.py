"""What the live page is told: bounded in a large cluster, and in words for people."""

import asyncio

import pytest

from plumtree_quic import MemberState, Node
from plumtree_quic.admin.dashboard import DETAIL_CHARACTERS_MAX, MEMBERS_MAX, Recorder, view
from plumtree_quic.ids import NodeId
from plumtree_quic.node import Branch, Member, Peer
from plumtree_quic.proto.effects import FellBehind, MemberLagging
from tests.rigs import inside
from tests.rigs.nodes import node, quic
from tests.rigs.waiting import until

OTHERS = [NodeId(f"spiffe://test/node/n{number}") for number in range(500)]
NEIGHBOURS, SILENT, FAILED, LEFT = OTHERS[100:120], OTHERS[300], OTHERS[301], OTHERS[302]


class Crowded(Node):
    """A node that believes to be one of 501."""

    def members(self):
        states = {SILENT: MemberState.SUSPECT, FAILED: MemberState.DEAD, LEFT: MemberState.LEFT}
        states[NEIGHBOURS[-1]] = MemberState.DEAD  # its link has not ended yet
        return super().members() + [
            Member(each, states.get(each, MemberState.ALIVE), (), 1, 0, f"zone {at % 30}", b"")
            for at, each in enumerate(OTHERS)
        ]

    def peers(self):
        return [Peer(each, "", each == NEIGHBOURS[0], 0.001, 0.5, "", "1.1") for each in NEIGHBOURS]

    def tree(self):
        return [Branch(each, NEIGHBOURS[1], (), 3, 1.0) for each in OTHERS]


@pytest.fixture
async def told(pki):
    async with Crowded(quic(pki, "me"), listen="127.0.0.1:0") as crowded:
        yield view(crowded, Recorder(crowded))


@pytest.fixture
async def recorded(pki):
    """A node, and what its live page will tell of it."""
    async with node(pki) as each:
        recorder = Recorder(each)
        recorder.start()
        await asyncio.sleep(0)  # it listens
        yield each, recorder
        await recorder.close()


async def test_of_a_large_cluster_only_who_matters_to_this_node_is_named(told):
    shown = {each["id"]: each for each in told["members"]}
    assert set(shown) == {told["id"], *NEIGHBOURS, SILENT, FAILED}
    assert len(shown) <= MEMBERS_MAX
    assert told["members_known"] == 501
    assert len(told["zones"]) == 20
    assert len(told["trees"]) == 50


async def test_a_security_event_is_a_sentence_and_cut_details_say_that_they_are_cut(recorded):
    a, recorder = recorded
    for issuer in ("CN=a", "CN=" + "b" * 290):
        fields = {"address": "x:1", "issuer": issuer}
        inside.events(a).emit_security("handshake.rejected", fields)
    await until(lambda: len(recorder.events()) == 2)
    long, short = recorder.events()
    assert short["what"] == "a handshake failed, because this node rejected the peer"
    assert short["detail"] == "address=x:1, issuer=CN=a"
    assert long["detail"].endswith("bbb…")
    assert len(long["detail"]) == DETAIL_CHARACTERS_MAX


async def test_the_page_tells_who_is_too_slow_for_whom(recorded):
    a, recorder = recorded
    for fact in (MemberLagging(NodeId("spiffe://test/b")), FellBehind(NodeId("spiffe://test/c"))):
        inside.tell(a, fact)
    await until(lambda: len(recorder.events()) == 2)
    assert [(each["who"], each["what"]) for each in recorder.events()] == [
        ("c", "publishes on without waiting for this node, which is too slow"),
        ("b", "is too slow: this node publishes on without waiting for it"),
    ]


async def test_a_link_carries_messages_when_either_end_pushes(told):
    carrying = [each["id"] for each in told["members"] if (each["link"] or {}).get("carries")]
    assert carrying == NEIGHBOURS[:2]


async def test_the_link_to_a_member_that_failed_does_not_stand_by(told):
    links = {each["id"]: each["link"] for each in told["members"]}
    assert links[NEIGHBOURS[-1]] is None
    assert links[NEIGHBOURS[-2]] is not None
