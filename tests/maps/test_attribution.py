"""Authors and audiences of map entries, on nodes whose policies differ."""

import asyncio

import pytest

from plumtree_quic import Delegate, MapNotReady
from plumtree_quic.admin import client_maps
from plumtree_quic.maps.protocol.state import MapState
from plumtree_quic.messages.keys import Audience
from plumtree_quic.messages.maps import Attribution
from tests.rigs import inside
from tests.rigs.map_policies import NAME, nodes_in
from tests.rigs.private import policy_text, virtual
from tests.rigs.site import ALLOW_ALL

pytestmark = pytest.mark.slow

DENY_W = ALLOW_ALL + '[[deny]]\nidentities = ["/node/w"]\nmay = ["publish"]\n'
DENY_R = '[[deny]]\nidentities = ["/node/r"]\nmay = ["publish"]\n'


@virtual
async def test_author_survives_a_broadcast_a_load_and_a_restart(tmp_path):
    async with nodes_in(tmp_path) as nodes:
        shared = await nodes.start("w", ALLOW_ALL)
        await nodes.start("a", ALLOW_ALL)
        await shared.put("key", b"on")
        author = nodes["w"].id
        await nodes.stop("w")
        # The first load keeps the value of a writer that has been retired.
        assert await nodes.start("b", DENY_W) == {"key": b"on"}
        assert nodes.problems("b") == ""
        for name in "ab":
            await nodes.stop(name)
        await nodes.start("b", DENY_W)
        assert nodes.copy("b").author_of("key") == author


@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.threat("policy")
@virtual
async def test_denied_writer_cannot_write_through_another_copy(tmp_path, is_restarted, caplog):
    """A copy rejects a denied writer's entry, even from a writer with an older policy."""
    async with nodes_in(tmp_path) as nodes:
        lax = await nodes.start("a", ALLOW_ALL)
        denied = await nodes.start("w", ALLOW_ALL)
        strict = await nodes.start("b", DENY_W)
        await lax.put("key", b"on")
        if is_restarted:
            await nodes.stop("b")
        await denied.put("key", b"off")
        if is_restarted:
            strict = await nodes.start("b", DENY_W)
        for number in range(20):
            await lax.put("other", b"%d" % number)
            await asyncio.sleep(10.0)
        assert strict["key"] == b"on"
        assert f"rejects a change by {nodes['w'].id}" in nodes.problems("b")
        assert "'key'" not in nodes.problems("b")
        assert caplog.text.count(f"key 'key' by {nodes['w'].id}") == 1
        assert inside.map_stats(nodes["b"])[0].refused["rejected"] == 1
        assert not nodes["b"]._runtime.maps.by_name[NAME].planner.has_diverged
        nodes.set_policy("b", ALLOW_ALL)
        await asyncio.sleep(65.0)
        assert (strict["key"], nodes.problems("b")) == (b"off", "")


@virtual
async def test_validate_checks_a_first_load_and_a_later_write_restores_health(tmp_path):
    class NoZero(Delegate):
        def validate(self, message):
            return (message.headers["map.key"], message.payload) != ("key", b"0")

    async with nodes_in(tmp_path) as nodes:
        shared = await nodes.start("a", ALLOW_ALL)
        await shared.put_many({"key": b"0", "other": b"0"})
        strict = await nodes.start("b", ALLOW_ALL, delegate=NoZero())
        assert strict == {"other": b"0"}
        assert "Delegate.validate" in nodes.problems("b")
        await shared.put("key", b"1")
        await asyncio.sleep(1.0)
        assert (strict["key"], nodes.problems("b")) == (b"1", "")


@virtual
async def test_unknown_author_is_checked_as_the_supplier_and_repair_signals_a_gap(tmp_path):
    origins, gaps = [], []

    class Recorder(Delegate):
        def validate(self, message):
            origins.append(message.origin)
            return True

    async def ignore(_):
        pass

    async with nodes_in(tmp_path) as nodes:
        await nodes.start("a", ALLOW_ALL)
        shared = await nodes.start("b", ALLOW_ALL, delegate=Recorder())
        for topic in ("pay.*", "other"):
            nodes["b"].subscriber(topic, ignore, on_gap=lambda topic=topic: gaps.append(topic))
        nodes.copy("a").state.write({"key": b"on"}, 1)
        await asyncio.sleep(35.0)
        assert (shared, origins, gaps) == ({"key": b"on"}, [nodes["a"].id], ["pay.*"])
        assert nodes.copy("b").author_of("key") is None


@pytest.mark.threat("policy")
@virtual
async def test_removed_reader_gets_no_new_value_from_a_copy_with_an_older_policy(tmp_path):
    """Every copy of a private map releases an entry only to the readers that its author named."""
    async with nodes_in(tmp_path) as nodes:
        shared = await nodes.start("w", policy_text("wax"))
        await nodes.start("a", policy_text("wax"))
        removed = await nodes.start("x", policy_text("wax"))
        await shared.put("key", b"old")
        nodes.set_policy("w", policy_text("wa"))
        await asyncio.sleep(5.0)
        await shared.put("key", b"new")
        await nodes.stop("a")
        await nodes.start("a", ALLOW_ALL)  # calls the map public
        await asyncio.sleep(200.0)
        assert removed == {"key": b"old"}
        assert "was refused entries whose" in nodes.problems("x")
        assert not nodes["x"]._runtime.maps.by_name[NAME].planner.has_diverged
        respond = nodes["a"]._runtime.maps.by_name[NAME].respond
        assert b"new" not in respond(nodes["x"].id, bytes(2_056) + b"\xff")
        assert b"new" in respond(nodes["w"].id, bytes(2_056) + b"\xff")


@pytest.mark.parametrize("is_restarted", [False, True])
@virtual
async def test_new_reader_needs_no_manual_step_while_the_author_runs(tmp_path, is_restarted):
    async with nodes_in(tmp_path) as nodes:
        await (await nodes.start("w", policy_text("wa"))).put("key", b"on")
        await nodes.start("a", policy_text("wab"))
        entries = dict(nodes.copy("w").state.entries)
        if is_restarted:
            await nodes.stop("w")
            await nodes.start("w", policy_text("wab"))
        else:
            nodes.set_policy("w", policy_text("wab"))
        await asyncio.sleep(10.0)
        await nodes.stop("w")
        assert await nodes.start("b", policy_text("wab")) == {"key": b"on"}
        assert nodes.copy("b").state.entries == entries


@virtual
async def test_new_reader_is_not_ready_until_the_keys_of_a_gone_author_are_rewritten(tmp_path):
    async with nodes_in(tmp_path) as nodes:
        await (await nodes.start("w", policy_text("wa"))).put("key", b"on")
        shared = await nodes.start("a", policy_text("wab"))
        await shared.put("other", b"on")
        await nodes.stop("w")
        late = await nodes.start("b", policy_text("wab"))
        await asyncio.sleep(120.0)
        with pytest.raises(MapNotReady):
            late.get("other")
        assert nodes["b"].readiness()
        assert f"plumtree-quic map rewrite {NAME}" in nodes.problems("b")
        await shared.put("key", shared["key"])
        await late.ready(10.0)
        assert (len(late), nodes.problems("b")) == (2, "")


@virtual
async def test_entries_become_public_only_when_they_are_written_again(tmp_path):
    async with nodes_in(tmp_path) as nodes:
        await (await nodes.start("w", policy_text("w"))).put("key", b"on")
        await nodes.stop("w")
        shared = await nodes.start("w", ALLOW_ALL)
        late = await nodes.start("b", ALLOW_ALL)
        assert not nodes.copy("b").is_ready
        await shared.put("key", b"on")
        await late.ready(10.0)
        assert late == {"key": b"on"}


def count_fetched(nodes, name):
    """Return a list that gets the key of each entry that the node fetches from now on."""
    comparisons, keys = nodes[name]._runtime.maps.by_name[NAME].comparisons, []
    checks = comparisons._checks

    class Counting:
        withheld_from = checks.withheld_from

        def screen(self, page, *args, **options):
            keys.extend(key for key, _ in page.items)
            return checks.screen(page, *args, **options)

    comparisons._checks = Counting()
    return keys


@virtual
async def test_reader_that_knows_an_author_agrees_with_an_upgraded_writer_that_does_not(tmp_path):
    async with nodes_in(tmp_path) as nodes:
        shared = await nodes.start("a", DENY_W)
        await nodes.start("w", DENY_W)
        await shared.put("key", b"on")
        await asyncio.sleep(1.0)
        state = nodes.copy("a").state
        state.load(list(state.entries.items()))  # as from a file of 0.3.0
        fetched = count_fetched(nodes, "w")
        await asyncio.sleep(200.0)
        assert (nodes.problems("w"), fetched) == ("", ["key"])
        assert nodes.copy("w").author_of("key") == nodes["a"].id
        assert inside.map_stats(nodes["w"])[0].refused["rejected"] == 0


@virtual
async def test_same_default_from_a_denied_writer_is_not_a_rejected_change(tmp_path):
    async with nodes_in(tmp_path) as nodes:
        shared = await nodes.start("a", ALLOW_ALL)
        await nodes.start("w", ALLOW_ALL)
        await nodes.start("b", DENY_W)
        await shared.setdefault("key", b"on")
        await asyncio.sleep(1.0)
        await nodes.copy("w").write({"key": b"on"}, 10.0, is_rewrite=True)
        await asyncio.sleep(200.0)
        assert nodes.copy("a").author_of("key") == nodes["w"].id
        assert (nodes.copy("b").author_of("key"), nodes.problems("b")) == (nodes["a"].id, "")


@virtual
async def test_old_values_of_a_removed_writer_are_fetched_only_once(tmp_path):
    async with nodes_in(tmp_path) as nodes:
        shared = await nodes.start("w", policy_text("wax"))
        await nodes.start("a", policy_text("wax"))
        await nodes.start("x", policy_text("wax"))
        await shared.put_many({"changed": b"old", "same": b"old"})
        nodes.set_policy("w", policy_text("wa"))
        await asyncio.sleep(5.0)
        await shared.put("changed", b"new")
        await asyncio.sleep(90.0)
        fetched = count_fetched(nodes, "a")
        await asyncio.sleep(200.0)
        assert (nodes.problems("a"), fetched) == ("", [])


@virtual
async def test_rewrite_gives_values_defaults_and_deletions_to_a_new_reader(tmp_path):
    """It also does so if the node's type rejects one of the values, since it changes none."""
    async with nodes_in(tmp_path) as nodes:
        shared = await nodes.start("w", policy_text("wa"))
        await shared.put_many({"key": b"1", "invalid": b"on"})
        await shared.setdefault("default", b"2")
        await shared.delete("deleted")
        expected = dict(shared)
        await nodes.start("a", policy_text("wab"))
        nodes["a"].shared_map(NAME, int)
        await nodes.stop("w")
        late = await nodes.start("b", policy_text("wab"))
        assert not nodes.copy("b").is_ready
        await client_maps.update(nodes["a"], 0, {"name": NAME, "mode": "rewrite"}, b"")
        await late.ready(10.0)
        assert (late, nodes.problems("b")) == (expected, "")
        assert nodes.copy("b").state.entries == nodes.copy("a").state.entries


@virtual
async def test_change_between_two_pages_is_repaired_despite_withheld_keys(tmp_path, monkeypatch):
    async with nodes_in(tmp_path) as nodes:
        await nodes.start("w", policy_text("wa"))
        reader = await nodes.start("a", policy_text("wa"))
        state = nodes.copy("w").state
        state.write({"hidden": b""}, 1, Attribution(audience=Audience(("/node/w",), ())))
        state.write(dict.fromkeys("bc", bytes(32_000)), 1)

        answer = MapState.answer

        def answer_and_write(self, *args, **options):
            page = answer(self, *args, **options)
            if self is state and page.has_more:
                state.write({"a": b"on"}, 1)
            return page

        monkeypatch.setattr(MapState, "answer", answer_and_write)
        await asyncio.sleep(65.0)
        assert sorted(reader) == ["a", "b", "c"]


@virtual
async def test_refused_copy_stays_unloaded_when_the_last_writer_stops(tmp_path):
    policy = policy_text("wab")
    async with nodes_in(tmp_path) as nodes:
        await (await nodes.start("w", policy_text("wa"))).put("key", b"on")
        await (await nodes.start("a", policy)).put("other", b"on")
        await nodes.stop("w")
        late = await nodes.start("b", policy)
        await nodes.stop("a")
        await asyncio.sleep(100.0)
        await nodes.start("b#2", policy)
        await asyncio.sleep(100.0)
        assert not any(nodes.copy(name).is_ready for name in ("b", "b#2"))
        assert "by a writer that is gone" in nodes.problems("b")
        await nodes.start("w", policy)
        await late.ready(10.0)
        assert late["key"] == b"on"


@virtual
async def test_reader_reports_private_values_that_no_writer_has(tmp_path):
    async with nodes_in(tmp_path) as nodes:
        shared = await nodes.start("w", policy_text("wr", DENY_R))
        reader = await nodes.start("r", policy_text("vwr", DENY_R))
        await shared.put("key", b"on")
        await shared.delete("deleted")
        await nodes.stop("w")
        successor = await nodes.start("v", policy_text("vr", DENY_R))
        await asyncio.sleep(150.0)
        assert successor == {}
        assert "differs from every writer" in nodes.problems("r")
        await successor.put_many(reader)
        await asyncio.sleep(35.0)
        assert nodes.problems("r") == ""


@virtual
async def test_supplier_cannot_avoid_validate_by_naming_the_receiver_as_the_author(tmp_path):
    class RejectAll(Delegate):
        def validate(self, _message):
            return False

    async with nodes_in(tmp_path) as nodes:
        await nodes.start("a", ALLOW_ALL)
        strict = await nodes.start("b", ALLOW_ALL, delegate=RejectAll())
        nodes.copy("a").state.write({"key": b"on"}, 1, Attribution(nodes["b"].id))
        await asyncio.sleep(35.0)
        assert strict == {}
        assert "Delegate.validate" in nodes.problems("b")
