"""Copies that are stale, or that have diverged from the writers, find out."""

import asyncio
import itertools
from random import Random

import attrs
import pytest

from plumtree_quic import ConfigError, NodeId, PlumtreeConfig, Policy
from plumtree_quic.maps.protocol.planner import MAX_PAUSE_S, OtherCopies, Planner
from plumtree_quic.testing import cluster
from tests.rigs import inside
from tests.rigs.map_fleet import fleet_of
from tests.rigs.private import virtual

ONE_WRITER = """allow = [{identities = ["/node/*"], may = ["join", "relay"]},
                         {identities = ["/node/a"], may = ["publish"]}]"""
# So few links that a small cluster is not a full mesh.
SPARSE = PlumtreeConfig.lan(eager_fanout=2, lazy_fanout=1, max_peers=3)
WRITER, READER = (NodeId.parse(f"spiffe://test/node/{name}") for name in "wr")


def linked(node):
    return {peer.node_id for peer in node.peers()}


def seniority(node):
    return inside.driver(node).signer.epoch, node.id


@pytest.mark.slow
@pytest.mark.parametrize(
    ("has_one_writer", "does_senior_reject"), [(True, False), (False, False), (True, True)]
)
@virtual
async def test_copies_that_are_linked_only_to_each_other_are_repaired(
    has_one_writer, does_senior_reject
):
    async with cluster(1) as (sample,):
        policy = Policy.from_toml(ONE_WRITER, "policy", sample.id) if has_one_writer else None
    async with cluster(8, policy=policy, config=SPARSE) as net:
        writer, *others = net
        await writer.shared_map("flags").put("key", b"on")
        await asyncio.sleep(60.0)
        far = [node for node in others if node.id not in linked(writer)]
        pair = next((a, b) for a in far for b in far if b.id in linked(a))
        copies = [node.shared_map("flags") for node in sorted(pair, key=seniority)]
        await asyncio.sleep(100.0)
        if does_senior_reject:
            comparisons = min(pair, key=seniority)._runtime.maps.by_name["flags"].comparisons
            comparisons._checks = attrs.evolve(comparisons._checks, validate=lambda _: False)
        copy = inside.map_copies(writer)["flags"]
        copy.state.write({"key": b"off"}, copy.wall_us())  # as if the broadcast were lost
        # The senior rejects the change, the junior learns of that, and then dials the writer.
        await asyncio.sleep((3 if does_senior_reject else 1) * MAX_PAUSE_S + 2.0)
        assert copies == [{"key": b"on" if does_senior_reject else b"off"}, {"key": b"off"}]


@pytest.mark.parametrize("has_linked_senior", [True, False])
def test_only_the_senior_of_linked_readers_dials_regularly(has_linked_senior):
    planner = Planner(Random(0), 0.0)
    copies = OtherCopies([WRITER], [READER], {READER}, has_linked_senior=has_linked_senior)
    asked_at = {WRITER: [], READER: [], None: []}
    now = 0.0
    while now < 600.0:
        for member in planner.plan(copies, now):
            asked_at[member].append(now)
        planner.end_round(now, had_news=False)
        now = planner.next_at
    assert len(asked_at[WRITER]) == (0 if has_linked_senior else pytest.approx(20, abs=1))
    for member in (WRITER, READER):
        assert all(b - a <= MAX_PAUSE_S for a, b in itertools.pairwise(asked_at[member]))


def test_changes_in_flight_neither_hide_nor_feign_divergence():
    rng = Random(0)
    diverged, busy = Planner(rng, 0.0), Planner(rng, 0.0)
    for now in range(100):
        root = rng.getrandbits(64)
        in_flight = rng.getrandbits(64)
        busy.on_compared(WRITER, (root, root ^ in_flight), now, is_ready=True)
        lost = 7 ^ (in_flight if now % 10 else 0)
        diverged.on_compared(WRITER, (root, root ^ lost), now, is_ready=True)
    assert diverged.has_diverged
    assert not busy.has_diverged


@pytest.mark.slow
@virtual
async def test_divergence_is_reported_while_another_key_changes_and_ends_with_a_write():
    async with fleet_of("w1", "r1") as fleet:
        await fleet.maps["w1"].put("lost", b"on")
        await asyncio.sleep(1.0)
        await fleet.crash("w1")
        fleet.file("w1").unlink()
        shared = await fleet.start("w1")
        for number in range(30):
            await shared.put("busy", b"%d" % number)
            await asyncio.sleep(5.0)
        assert "differs from every writer" in str(fleet.nodes["r1"].health().reasons)
        await shared.put("lost", b"on")
        await asyncio.sleep(MAX_PAUSE_S + 1.0)
        assert fleet.nodes["r1"].health().reasons == ()


@pytest.mark.slow
@virtual
async def test_restoring_the_values_ends_divergence_although_writers_lack_a_tombstone():
    async with fleet_of("w1", "r1") as fleet:
        await fleet.maps["w1"].put("kept", b"on")
        await fleet.maps["w1"].put("deleted later", b"on")
        backup = fleet.file("w1").read_bytes()
        for key in ("deleted later", "never saved"):
            await fleet.maps["w1"].delete(key)
        await asyncio.sleep(1.0)
        await fleet.crash("w1")
        fleet.file("w1").write_bytes(backup)
        shared = await fleet.start("w1")
        await asyncio.sleep(150.0)
        assert "differs from every writer" in str(fleet.nodes["r1"].health().reasons)
        await shared.delete("deleted later")
        await asyncio.sleep(2 * MAX_PAUSE_S)
        for _ in range(70):  # beyond the time for which a copy remembers what a writer lacks
            await asyncio.sleep(10.0)
            assert fleet.nodes["r1"].health().reasons == ()
        assert fleet.copy("r1").state.entries["never saved"].is_deleted


@pytest.mark.slow
@virtual
async def test_limit_on_the_number_of_maps_is_explained():
    async with cluster(1) as (node,):
        for number in range(341):
            node.shared_map(f"tenant-{number:03}")
        with pytest.raises(ConfigError, match=r"shared maps .* 341 names use 5,114; .* fewer maps"):
            node.shared_map("tenant-341")
