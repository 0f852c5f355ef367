"""A crashed member is no longer missing once another instance of its identity has replaced it."""

import asyncio

import pytest

from plumtree_quic.admin import dashboard, reports
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.signed import MemberState
from plumtree_quic.observe.replacements import DETECTION_S, Replacements
from plumtree_quic.testing import cluster
from tests.rigs import inside
from tests.rigs.private import virtual

pytestmark = pytest.mark.slow

DETECTED_S = 100.0


async def start(net, *names):
    nodes = [net.node(name) for name in names]
    for node in nodes:
        await node.start()
    return nodes


def missing(node):
    return node.stats()["members_missing"]


async def crash_half(net):
    old = await start(net, "api#1", "api#2")
    await net.converged()
    for node in old:
        net.crash(node)


@pytest.mark.parametrize("delay_s", [0.5, 4.0, DETECTED_S])
@virtual
async def test_replacements_count_before_and_after_the_crash_is_detected(delay_s):
    async with cluster(2) as net:
        await crash_half(net)
        await asyncio.sleep(delay_s)
        new = await start(net, "api#3", "api#4")
        await asyncio.sleep(DETECTED_S)
        for node in (*net, *new):
            assert (missing(node), node.health().reasons) == (0, ())
            dead = [each for each in reports.members(node)["members"] if each["state"] == "dead"]
            assert all(each["replaced"] for each in dead)
            assert node.stats()["members_replaced"] == len(dead)
        view = dashboard.view(net[0], dashboard.HistoryRecorder(net[0]))
        assert [member["state"] for member in view["members"]] == ["alive"] * 4
        assert net[0].stats()["members_replaced"] == 2


@pytest.mark.parametrize(
    ("names", "expected"),
    [(["api#3"], 1), (["web#1", "web#2"], 2), (["api#3", "api#2"], 0), (["api#3", "api#1"], 0)],
)
@virtual
async def test_each_replacement_accounts_for_one_member_of_its_identity(names, expected):
    async with cluster(2) as net:
        await crash_half(net)
        await asyncio.sleep(DETECTED_S)
        for name in names:
            await start(net, name)
            await asyncio.sleep(3.0)
        assert missing(net[0]) == expected


@virtual
async def test_partition_between_instances_is_reported_even_during_a_rolling_update():
    async with cluster(0) as net:
        nodes = await start(net, "api#1", "api#2", "api#3")
        await asyncio.sleep(5.0)
        nodes += await start(net, "api#4")
        await net.converged()
        with net.partition(nodes[1], nodes[2]):
            await asyncio.sleep(DETECTED_S)
            assert [missing(node) for node in nodes] == [2] * 4
            await nodes[3].leave()
            await nodes[3].shutdown()
            await start(net, "api#5")
            await asyncio.sleep(10.0)
            assert missing(nodes[0]) == 2


@pytest.mark.parametrize("name", ["0-first", "z-last"], ids=["initiates", "replies"])
@virtual
async def test_member_that_left_behind_a_partition_is_not_missing_once_that_heals(name):
    async with cluster(1) as net:
        observer, leaver = await start(net, name, "api")
        await net.converged()
        with net.partition(observer):
            await leaver.leave()
            await leaver.shutdown()
            await asyncio.sleep(DETECTED_S)
            assert missing(observer) == 2
        await asyncio.sleep(DETECTED_S)
        assert (missing(observer), observer.health().reasons) == (0, ())


@virtual
async def test_last_member_is_healthy_after_a_replacement_has_left():
    async with cluster(1) as net:
        (old,) = await start(net, "api#1")
        await net.converged()
        net.crash(old)
        await asyncio.sleep(DETECTED_S)
        assert net[0].health().reasons
        async with net.node("api#2"):
            await asyncio.sleep(10.0)
        await asyncio.sleep(1.0)
        assert (net[0].health().reasons, net[0].unsettled()) == ((), [])


@virtual
async def test_replacement_counts_in_the_middle_of_a_rolling_update():
    async with cluster(2) as net:
        (old,) = await start(net, "api#1")
        await asyncio.sleep(5.0)
        (updated,) = await start(net, "api#2")
        await asyncio.sleep(2.0)
        await old.leave()
        await old.shutdown()
        net.crash(updated)
        await asyncio.sleep(0.5)
        # The replacement itself restarts before the crash is detected.
        for _ in range(2):
            async with net.node("api#3"):
                await asyncio.sleep(1.0)
        await start(net, "api#3")
        await asyncio.sleep(DETECTED_S)
        assert net[0].stats()["members_replaced"] == 1


@virtual
async def test_crash_loop_leaves_one_member_unreplaced():
    async with cluster(3) as net:
        for number in range(3):
            (node,) = await start(net, f"api#{number}")
            await asyncio.sleep(2.0)
            net.crash(node)
            await asyncio.sleep(0.5)
        await asyncio.sleep(DETECTED_S)
        assert (missing(net[0]), net[0].stats()["members_replaced"]) == (0, 2)


async def stop(node):
    await node.leave()
    await node.shutdown()


@pytest.mark.parametrize("is_graceful", [True, False])
@virtual
async def test_restarted_instance_does_not_replace_its_crashed_sibling(is_graceful):
    async with cluster(1) as net:
        restarting, crashing = await start(net, "api#1", "api#2")
        await asyncio.sleep(30.0)
        if is_graceful:
            await stop(restarting)
        else:
            net.crash(restarting)
        net.crash(crashing)
        await asyncio.sleep(0.5)
        (restarted,) = await start(net, "api#1")
        await asyncio.sleep(DETECTED_S)
        for node in (net[0], restarted):
            dead = [each for each in reports.members(node)["members"] if each["state"] == "dead"]
            assert [each["replaced"] for each in dead] == [False]


@virtual
async def test_rolling_restart_does_not_hide_a_crash():
    async with cluster(1) as net:
        first, second, crashing = await start(net, "api#1", "api#2", "api#3")
        await asyncio.sleep(30.0)
        await stop(first)
        (first,) = await start(net, "api#1")
        await asyncio.sleep(2 * DETECTION_S)  # a newcomer can date the crash only roughly
        await stop(second)
        net.crash(crashing)
        await asyncio.sleep(0.5)
        (second,) = await start(net, "api#2")
        await asyncio.sleep(DETECTED_S)
        assert [node.stats()["members_replaced"] for node in (net[0], first, second)] == [0] * 3


@virtual
async def test_replacement_still_counts_itself_after_its_own_restart():
    async with cluster(1) as net:
        (old,) = await start(net, "api#1")
        await asyncio.sleep(30.0)
        net.crash(old)
        await asyncio.sleep(0.5)
        (new,) = await start(net, "api#2")
        await asyncio.sleep(0.5)
        net.crash(new)
        (new,) = await start(net, "api#2")
        await asyncio.sleep(DETECTED_S)
        assert [node.stats()["members_replaced"] for node in (net[0], new)] == [1, 1]


@virtual
async def test_member_that_returns_without_a_vacancy_is_no_longer_lost():
    async with cluster(3) as net:
        fault = net.partition(net[0])
        await asyncio.sleep(40)
        assert net[0].stats()["members_missing"] == 2
        inside.status(net[0])._replacements.prune(lambda _: MemberState.LEFT, 0.0)
        fault.heal()
        await asyncio.sleep(90)
        assert (net[0].peer_count(), net[0].stats()["members_missing"]) == (2, 0)


def test_member_that_returns_by_way_of_a_suspicion_accounts_only_for_itself():
    returning, dead, replaced, successor = (
        NodeId(f"spiffe://example.org/node/api#{number}") for number in range(4)
    )
    replacements = Replacements()
    for each in (returning, dead, replaced):
        replacements.on_failed(each, 10.0)
    replacements.on_joined(successor, 20.0)
    # A peer's record of a newer process can make a dead member a suspect, without an event.
    replacements.prune(lambda each: MemberState.DEAD if each == dead else MemberState.SUSPECT, 30.0)
    assert replacements.on_joined(returning, 25.0) == returning
    assert replacements.replaced == {replaced}
