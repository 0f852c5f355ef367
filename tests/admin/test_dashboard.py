"""The data behind the live page: bounded in a large cluster, with readable events."""

import asyncio

import pytest

from plumtree_quic import MemberState, Node
from plumtree_quic.admin import reports
from plumtree_quic.admin.dashboard import MAX_DETAIL_CHARACTERS, MAX_MEMBERS, HistoryRecorder, view
from plumtree_quic.api.members import Branch, Member, Peer
from plumtree_quic.cli.status import show_status, stdout_console
from plumtree_quic.ids import NodeId
from plumtree_quic.proto.effects import FellBehind, MemberLagging
from plumtree_quic.testing import cluster
from tests.rigs import incident, inside
from tests.rigs.nodes import joined, node, quic, silent_address
from tests.rigs.private import virtual
from tests.rigs.relay import free_port
from tests.rigs.waiting import SPARE_HOST, until

OTHERS = [NodeId(f"spiffe://test/node/n{number}") for number in range(500)]
NEIGHBORS, SUSPECT, FAILED, LEFT = OTHERS[100:120], OTHERS[300], OTHERS[301], OTHERS[302]


class LargeClusterNode(Node):
    """A node that reports a cluster of 501 members."""

    def members(self):
        states = {SUSPECT: MemberState.SUSPECT, FAILED: MemberState.DEAD, LEFT: MemberState.LEFT}
        states[NEIGHBORS[-1]] = MemberState.DEAD  # its link is still open
        return super().members() + [
            Member(each, states.get(each, MemberState.ALIVE), (), 1, 0, f"zone {at % 30}", b"")
            for at, each in enumerate(OTHERS)
        ]

    def peers(self):
        return [Peer(each, "", each == NEIGHBORS[0], 0.001, 0.5, "", "1.1") for each in NEIGHBORS]

    def tree(self):
        return [Branch(each, NEIGHBORS[1], (), 3, 1.0) for each in OTHERS]


@pytest.fixture
async def page_data(pki):
    async with LargeClusterNode(quic(pki, "me"), listen="127.0.0.1:0") as large:
        yield view(large, HistoryRecorder(large))


@pytest.fixture
async def recorded(pki):
    """A node and the recorder for its live page."""
    async with node(pki) as each:
        recorder = HistoryRecorder(each)
        recorder.start()
        await asyncio.sleep(0)  # let it subscribe to the events
        yield each, recorder
        await recorder.close()


async def test_large_cluster_lists_only_neighbors_and_failing_members(page_data):
    shown = {each["id"]: each for each in page_data["members"]}
    assert set(shown) == {page_data["id"], *NEIGHBORS, SUSPECT, FAILED}
    assert len(shown) <= MAX_MEMBERS
    assert page_data["members_known"] == 501
    assert len(page_data["zones"]) == 20
    assert len(page_data["trees"]) == 50


async def test_members_are_counted_by_state(page_data):
    assert (page_data["members_alive"], page_data["members_left"]) == (497, 1)
    assert page_data["members_suspect"] == {"count": 1, "first": [SUSPECT]}
    assert page_data["members_failed"] == {"count": 2, "first": [NEIGHBORS[-1], FAILED]}


def silent_seeds(each):
    return view(each, HistoryRecorder(each))["silent_seeds"]["count"]


@pytest.mark.parametrize("other_count", [0, 1])
async def test_node_does_not_count_itself_among_the_silent_seeds(pki, other_count):
    own = f"{SPARE_HOST}:{free_port(SPARE_HOST)}"
    with silent_address() as other:
        async with node(pki, listen=own, seeds=[own, *[other] * other_count]) as a:
            assert silent_seeds(a) == other_count


async def test_seed_that_dials_the_node_first_is_not_silent(pki):
    seed = f"{SPARE_HOST}:{free_port(SPARE_HOST)}"
    async with node(pki, seeds=[seed]) as a:
        assert silent_seeds(a) == 1
        async with node(pki, "b", listen=seed) as b:
            await b.join([a.address])
            await until(lambda: a.peer_count() == 1)
            assert silent_seeds(a) == 0
        assert silent_seeds(a) == 0


def status_text(each, capsys):
    show_status(stdout_console(), reports.status(each))
    return capsys.readouterr().out


async def test_status_names_a_silent_seed_even_if_another_has_answered(pki, capsys):
    with silent_address() as silent:
        async with node(pki, "b") as b, node(pki, seeds=[b.address, silent]) as a:
            await until(lambda: a.peer_count() == 1)
            (line,) = (each for each in status_text(a, capsys).splitlines() if "seeds" in each)
            assert line.startswith("seeds that have not answered: ")
            assert (silent in line, b.address in line) == (True, False)
            assert silent_seeds(a) == 0
            assert "not answered" not in status_text(b, capsys)


async def test_restarted_node_names_its_former_members_until_they_answer(pki, tmp_path, capsys):
    def silent_members():
        return [each.name for each in view(a, HistoryRecorder(a))["members_silent"]["first"]]

    async with node(pki, "b") as b, node(pki, "c") as c, node(pki, state_dir=tmp_path / "a") as a:
        await joined(a, b, c)
        line = f"members that have not answered since this node restarted: {b.id}, {c.id}\n"
        assert silent_members() == []
    async with node(pki, state_dir=tmp_path / "a") as a:
        assert silent_members() == ["b", "c"]
        assert line in status_text(a, capsys)
        async with node(pki, "b") as b:
            await joined(a, b)
            assert silent_members() == ["c"]
        assert silent_members() == ["c"]


@virtual
async def test_quick_restart_is_an_event_but_new_metadata_is_not():
    async with cluster(3) as net:
        a, b, _ = net
        recorder = HistoryRecorder(a)
        recorder.start()
        await b.describe(color="blue")
        await asyncio.sleep(5)
        assert recorder.events() == []
        net.crash(b)
        async with net.node("b") as b:
            await asyncio.sleep(5)
            await b.describe(color="green")
            await asyncio.sleep(5)
            events = [(each["who"], each["what"]) for each in recorder.events()]
        assert (events[0], events.count(events[0])) == (("b", "restarted"), 1)
        await recorder.close()


async def test_security_event_is_a_sentence_with_elided_details(recorded):
    a, recorder = recorded
    for issuer in ("CN=a", "CN=" + "b" * 290):
        fields = {"address": "x:1", "issuer": issuer}
        inside.events(a).emit_security("handshake.rejected", fields)
    await until(lambda: len(recorder.events()) == 2)
    long, short = recorder.events()
    assert short["what"] == "a handshake failed because this node rejected the peer"
    assert short["detail"] == "address=x:1, issuer=CN=a"
    assert long["detail"].endswith("bbb…")
    assert len(long["detail"]) == MAX_DETAIL_CHARACTERS


async def test_lagging_events_name_the_slow_side(recorded):
    a, recorder = recorded
    for effect in (MemberLagging(NodeId("spiffe://test/b")), FellBehind(NodeId("spiffe://test/c"))):
        inside.emit(a, effect)
    await until(lambda: len(recorder.events()) == 2)
    assert [(each["who"], each["what"]) for each in recorder.events()] == [
        ("c", "stopped waiting for this node, which had fallen behind"),
        ("b", "fell behind: this node stopped waiting for it when publishing"),
    ]


async def test_link_is_active_if_either_end_pushes(page_data):
    carrying = [each["id"] for each in page_data["members"] if (each["link"] or {}).get("carries")]
    assert carrying == NEIGHBORS[:2]


async def test_link_to_a_dead_member_is_not_shown(page_data):
    links = {each["id"]: each["link"] for each in page_data["members"]}
    assert links[NEIGHBORS[-1]] is None
    assert links[NEIGHBORS[-2]] is not None


async def test_node_lists_itself_even_with_more_links_than_the_page_shows(pki):
    class Hub(LargeClusterNode):
        def members(self):
            return super().members()[::-1]  # this node comes last

        def peers(self):
            return [Peer(each, "", False, 0.001, 0.5, "", "1.1") for each in OTHERS]

    async with Hub(quic(pki, "me"), listen="127.0.0.1:0") as hub:
        shown = [each["id"] for each in view(hub, HistoryRecorder(hub))["members"]]
        assert hub.id in shown
        assert len(shown) == MAX_MEMBERS


@pytest.mark.parametrize(
    ("publisher", "reason"), [("mallory", "bundles_not_allowed"), ("b", "bundles_plaintext")]
)
@virtual
async def test_bundle_that_the_policy_rejects_is_one_loss(tmp_path, publisher, reason):
    policy = tmp_path / "policy.toml"
    policy.write_text(f'private_topics = ["pay"]\n{incident.POLICY}')
    async with cluster(0) as net, net.node("a", policy=policy) as a, net.node(publisher) as other:
        await asyncio.sleep(5)
        await other.broadcast(b"x", "pay")
        await asyncio.sleep(5)
        assert a.stats()[reason] == 1
        assert view(a, HistoryRecorder(a))["lost"] == 1
