"""Shared maps on real nodes, most of them in virtual time."""

import asyncio
import dataclasses

import pytest

from plumtree_quic import (
    ConfigError,
    InvalidPayload,
    MapFull,
    MapNotReady,
    MessageTooLarge,
    NotAllowed,
    PlumtreeConfig,
    StoreError,
    TimedOut,
)
from plumtree_quic.admin import reports
from plumtree_quic.admin.application import ApplicationRecorder
from plumtree_quic.admin.metrics import render
from plumtree_quic.cli.status import show_status, stdout_console
from plumtree_quic.maps.protocol import state
from plumtree_quic.messages.maps import MapEntry, MapPage
from plumtree_quic.rpc.builtins import Builtin
from plumtree_quic.rpc.requests import OutgoingRequest
from plumtree_quic.testing import cluster, fake_nodes
from plumtree_quic.wire.maps import pack_page
from tests.rigs import inside
from tests.rigs.map_fleet import POLICY, fleet_of
from tests.rigs.marks import scaled
from tests.rigs.private import policy_text, virtual
from tests.soak.system.idle import idle_traffic


@dataclasses.dataclass
class Limit:
    speed: int


@pytest.mark.slow
def test_idle_map_adds_little_traffic():
    without, with_map, _ = idle_traffic(18, 2)  # too many for a full mesh
    assert with_map < 1.1 * without


@pytest.mark.slow
@virtual
async def test_joiner_is_not_ready_until_it_has_the_values_of_a_crashed_writer():
    async with fleet_of("w1", "w2") as fleet:
        values = {f"key{number}": bytes(100) for number in range(2_000)}
        await fleet.maps["w1"].put_many(values)
        assert await fleet.agree(values, 5.0) is not None
        await fleet.crash("w1")
        late = await fleet.start("r1")
        for read in (len, list, lambda each: each.get("key1"), lambda each: "key1" in each):
            with pytest.raises(MapNotReady):
                read(late)
        await fleet.nodes["r1"].ready()
        assert late == values


@virtual
async def test_key_can_be_deleted_while_the_map_is_being_iterated():
    async with fleet_of("w1") as fleet:
        shared = fleet.maps["w1"]
        await shared.put_many({"a": b"1", "b": b"2"})
        items, values = iter(shared.items()), iter(shared.values())
        assert (next(items), next(values)) == (("a", b"1"), b"1")
        await shared.delete("b")
        assert (list(items), list(values)) == ([("b", b"2")], [b"2"])


@pytest.mark.slow
@virtual
async def test_map_survives_the_replacement_of_all_nodes_and_a_full_restart():
    async with fleet_of("w0") as fleet:
        await fleet.maps["w0"].put("key", b"on")
        for number in range(3):
            await fleet.start(f"w{number + 1}")
            await fleet.nodes[f"w{number + 1}"].ready()
            await fleet.nodes[f"w{number}"].leave()
            await fleet.crash(f"w{number}")
        await asyncio.sleep(1.5)
        await fleet.crash("w3")
        await fleet.start("w3")
        assert await fleet.agree({"key": b"on"}) is not None
        assert fleet.file("w3").stat().st_mode & 0o777 == 0o600


@pytest.mark.slow
@virtual
async def test_sides_of_a_long_partition_merge_key_by_key():
    async with fleet_of("w1", "w2", "r1") as fleet:
        left, right = fleet.maps["w1"], fleet.maps["w2"]
        await left.put_many({"old": b"1", "both": b"1"})
        await asyncio.sleep(1.0)
        with fleet.net.partition("w2"):
            await left.put_many({"left": b"2", "both": b"2"})
            await right.delete("old")
            await asyncio.sleep(1.0)
            await right.put("both", b"3")
            await asyncio.sleep(300.0)
        assert await fleet.agree({"left": b"2", "both": b"3"}) is not None


@pytest.mark.slow
@pytest.mark.parametrize("skew_s", [50.0, 3_600.0])
@virtual
async def test_later_write_wins_against_a_clock_that_is_ahead(skew_s):
    async with fleet_of("w1", "r1") as fleet:
        await (await fleet.start("w2", skew_s)).put("key", b"early")
        await asyncio.sleep(2.0)
        assert bool(inside.map_stats(fleet.nodes["w1"])[0].refused["ahead"]) == (skew_s > 60.0)
        await fleet.maps["w1"].put("key", b"late")
        await fleet.crash("w2")
        await fleet.start("w2")  # with its clock corrected
        assert await fleet.agree({"key": b"late"}) is not None


@pytest.mark.slow
@scaled("checks", ci=14, soak=60)  # over more than two of the longest pauses
@virtual
async def test_entry_from_the_future_degrades_health_until_it_is_rewritten(checks):
    async with fleet_of("w1", "w2", "w3", "r1") as fleet:
        await (await fleet.start("w4", 3_600.0)).put("key", b"on")
        await asyncio.sleep(125.0)
        for _ in range(checks):
            await asyncio.sleep(5.0)
            assert "w4 from more than a minute in the future" in str(fleet.nodes["r1"].health())
        fleet.copy("w4").wall_us = fleet.copy("r1").wall_us
        await fleet.copy("w4").write({"key": b"on"}, 10.0, is_rewrite=True)
        await asyncio.sleep(125.0)
        assert (fleet.maps["r1"], fleet.nodes["r1"].health().reasons) == ({"key": b"on"}, ())


@virtual
async def test_change_that_was_saved_but_never_broadcast_spreads_after_a_restart():
    async with fleet_of("w1", "r1") as fleet:
        with fleet.net.partition("w1"):
            await fleet.maps["w1"].put("key", b"on")
            await fleet.crash("w1")
        await fleet.start("w1")
        assert await fleet.agree({"key": b"on"}, 5.0) is not None


@pytest.mark.parametrize(
    "damage", [lambda _: b"", lambda old: old[:-1], lambda old: old.replace(b"map 1", b"map 2")]
)
@virtual
async def test_damaged_file_is_set_aside_and_the_map_fetched_again(damage, caplog):
    async with fleet_of("w1", "w2") as fleet:
        await fleet.maps["w2"].put("key", b"SECRET")
        await asyncio.sleep(1.0)
        await fleet.crash("w2")
        file = fleet.file("w2")
        file.write_bytes(damaged := damage(file.read_bytes()))
        await fleet.start("w2")
        assert await fleet.agree({"key": b"SECRET"}) is not None
        assert file.with_suffix(".map.damaged").read_bytes() == damaged
        assert "fetching the map again" in caplog.text
        assert "SECRET" not in caplog.text


@virtual
async def test_symbolic_link_is_reported_and_not_set_aside():
    async with fleet_of("w1") as fleet:
        await fleet.maps["w1"].put("key", b"on")
        await fleet.crash("w1")
        file = fleet.file("w1")
        target = file.replace(fleet.directory / "elsewhere")
        file.symlink_to(target)
        shared = await fleet.start("w1")
        await asyncio.sleep(5.0)
        assert "is not loaded: cannot read" in str(fleet.nodes["w1"].health().reasons)
        target.replace(file)
        await shared.ready(5.0)
        assert shared == {"key": b"on"}


@virtual
async def test_write_cannot_delete_more_keys_than_there_are_tombstones(monkeypatch):
    monkeypatch.setattr("plumtree_quic.maps.copy.MAX_TOMBSTONES", 2)
    async with fleet_of("w1") as fleet:
        await fleet.maps["w1"].put_many(dict.fromkeys("abc", b"on"))
        with pytest.raises(MapFull, match="cannot delete more than 2 keys"):
            await fleet.copy("w1").write(dict.fromkeys("abc"), 10.0)
        await fleet.copy("w1").write(dict.fromkeys("ab"), 10.0)
        assert fleet.maps["w1"] == {"c": b"on"}


@virtual
async def test_failing_disk_fails_the_put_and_shows_in_health():
    async with fleet_of("w1") as fleet:
        fleet.file("w1").with_suffix(".map.new").mkdir()
        with pytest.raises(StoreError, match="cannot write"):
            await fleet.maps["w1"].put("key", b"on")
        assert "map 'flags' is not saved" in fleet.nodes["w1"].health().reasons[0]


@pytest.mark.slow
@virtual
async def test_without_a_writer_only_a_reader_with_a_file_is_loaded():
    async with fleet_of("w1", "r1") as fleet:
        await fleet.maps["w1"].put("key", b"on")
        await asyncio.sleep(2.0)
        await fleet.nodes["w1"].leave()
        for name in ("w1", "r1"):
            await fleet.crash(name)
        old, new = await fleet.start("r1"), await fleet.start("r2")
        await old.ready(90.0)
        assert old == {"key": b"on"}
        with pytest.raises(TimedOut, match="may publish"):
            await new.ready(60.0)
        assert fleet.nodes["r2"].readiness() == ()


@pytest.mark.slow
@virtual
async def test_writer_that_reaches_no_seed_does_not_start_an_empty_map():
    async with fleet_of("w1") as fleet:
        await fleet.maps["w1"].put("key", b"on")
        late = await fleet.start("w2")
        with fleet.net.partition("w2"), pytest.raises(TimedOut):
            await late.ready(60.0)
        await late.ready(300.0)
        assert late == {"key": b"on"}


@pytest.mark.slow
@pytest.mark.threat("policy")
@virtual
async def test_reader_cannot_change_other_copies():
    """A member that may not publish a map's topic cannot write to it, even by altering its copy."""
    async with fleet_of("w1", "r1", "r2") as fleet:
        with pytest.raises(NotAllowed, match="change map 'flags'"):
            await fleet.maps["r1"].put("key", b"forged")
        fleet.copy("r1").state.write({"key": b"forged"}, 1)
        late = await fleet.start("r3")
        await asyncio.sleep(150.0)
        assert late == fleet.maps["w1"] == fleet.maps["r2"] == {}
        (reason,) = fleet.nodes["r1"].health().reasons
        assert "differs from every writer's copy" in reason
        assert fleet.nodes["r2"].health().reasons == ()


@pytest.mark.slow
@virtual
async def test_values_of_a_revoked_writer_stay_but_its_changes_stop():
    async with fleet_of("w1", "w2") as fleet:
        await fleet.maps["w1"].put("key", b"on")
        await asyncio.sleep(1.0)
        fleet.policy.write_text(POLICY.replace('["/node/r*"]', '["/node/r*", "/node/w1"]'))
        await asyncio.sleep(3.0)
        fleet.copy("w1").state.write({"key": b"off"}, 1)
        late = await fleet.start("r1")
        await asyncio.sleep(60.0)
        assert late == fleet.maps["w2"] == {"key": b"on"}


@pytest.mark.threat("policy")
@virtual
async def test_private_map_is_not_shown_to_a_non_reader(tmp_path):
    """A map on a private topic answers no comparison from a member that may not read the topic."""
    (policy := tmp_path / "policy").write_text(policy_text("ab"))
    async with cluster(3, policy=policy) as (a, b, c):
        await a.shared_map("pay.limits").put("key", b"secret")
        await (shared := b.shared_map("pay.limits")).ready()
        assert shared == {"key": b"secret"}
        with pytest.raises(NotAllowed):
            c.shared_map("pay.limits")
        request = OutgoingRequest("map:pay.limits", bytes(2_056), b"", 5.0)
        with pytest.raises(NotAllowed):
            await c._runtime.rpc.requests.request(a.id, request)


@pytest.mark.parametrize(
    "reply",
    [b"", b"\0" * 9 + b"\xff", pack_page(MapPage(1, True, True, [("a", MapEntry(1, True, b""))]))],
)
@virtual
async def test_malformed_changes_and_replies_mislead_nobody(reply):
    async with cluster(3) as net:
        a, b, c = net
        await a.shared_map("flags").put("key", b"on")
        b._runtime.rpc.handlers.add_builtins(
            {"map:flags": Builtin(lambda _: True, lambda *_: reply)}
        )
        await asyncio.sleep(1.0)
        await (shared := c.shared_map("flags")).ready()
        assert inside.map_stats(c)[0].refused["malformed"] >= 1
        before = inside.map_stats(c)[0].refused["malformed"]
        for headers in ({}, {"map.key": "key", "map.put": "-1"}, {"map.key": "", "map.put": "1"}):
            await b.broadcast(b"off", "flags", headers=headers)
        await asyncio.sleep(0.1)
        assert inside.map_stats(c)[0].refused["malformed"] >= before + 3
        assert shared == {"key": b"on"}


@virtual
async def test_slow_watcher_gets_the_last_values_even_after_tombstones_expire(monkeypatch):
    monkeypatch.setattr(state, "MAX_TOMBSTONES", 2)
    async with cluster(1) as (node,):
        shared = node.shared_map("flags")
        await shared.put_many({"a.1": b"1", "a.2": b"1", "b": b"1"})
        updates = shared.watch("a.*")
        assert [await anext(updates) for _ in range(2)] == [("a.1", b"1"), ("a.2", b"1")]
        for key in ("a.1", "x", "y", "z"):
            await asyncio.sleep(0.001)
            await shared.delete(key)
        for value in (b"2", b"3"):
            await shared.put("a.2", value)
        assert [await anext(updates) for _ in range(2)] == [("a.2", b"3"), ("a.1", None)]
        waiting = asyncio.ensure_future(anext(updates, "end"))
        await asyncio.sleep(1.0)
    assert await waiting == "end"


async def test_typed_values_with_fake_nodes():
    a, b = fake_nodes()
    limits, raw = a.shared_map("limits", Limit), b.shared_map("limits")
    await limits.ready()
    await raw.put_many({"bad": b"SECRET", "town": b'{"speed": 40}'})
    assert limits["town"] == Limit(40)
    assert await anext(limits.watch()) == ("town", Limit(40))
    assert inside.map_stats(a)[0].refused["invalid"] == 1
    with pytest.raises(InvalidPayload):
        limits.get("bad")
    with pytest.raises(InvalidPayload):
        await limits.put("town", "fast")


@virtual
async def test_bad_input_changes_nothing():
    async with cluster(1) as net:
        for name in ("", "a b", "a:b", "x" * 60, 7):
            with pytest.raises(ConfigError):
                net[0].shared_map(name)
        with pytest.raises(ConfigError, match="max_message_size"):
            net.node("small", config=PlumtreeConfig.lan(max_message_size=60_000)).shared_map("m")
        shared = net[0].shared_map("flags")
        for values, error in (
            *(({key: b""}, ConfigError) for key in ("", "é" * 128, "a\n", b"key")),
            ({"key": "text"}, ConfigError),
            ({"key": bytes(32_769)}, MessageTooLarge),
            ({str(number): bytes(32_768) for number in range(128)}, MapFull),
        ):
            with pytest.raises(error):
                await shared.put_many({"valid": b""} | values)
        assert shared == {}


@virtual
async def test_overfull_copy_reports_it(monkeypatch):
    monkeypatch.setattr(state, "MAX_MERGED_BYTES", 100)
    async with cluster(2) as (a, b):
        await b.shared_map("flags").ready()
        await a.shared_map("flags").put("key", b"on")
        await asyncio.sleep(1.0)
        assert "map 'flags' was full" in b.health().reasons[0]


@pytest.mark.slow
def test_blocking_node_and_what_operators_see(capsys):
    with cluster(2) as net:
        left, right = (node.shared_map("flags") for node in net)
        updates = right.watch()
        left.put("key", b"SECRET")
        assert next(updates) == ("key", b"SECRET")
        left.put_many({"other": b""})
        left.delete("other")
        net.converged()
        assert right == {"key": b"SECRET"}
        node = net[1]._node
        show_status(stdout_console(), report := reports.status(node))
        assert "map flags: keys 1, bytes 265, writers 2\n" in capsys.readouterr().out
        view, scrape = ApplicationRecorder(node, 0.0).view(1.0), render(node)[0].decode()
        assert view["maps"][0]["keys"] == 1
        assert 'plumtree_map_ready{map="flags"} 1.0' in scrape
        assert "SECRET" not in f"{report} {view} {scrape} {right!r} {inside.map_copies(node)}"
