"""Audiences of a private map's entries, where instances of their author differ in their policy."""

import asyncio
import time

import pytest

from tests.rigs.map_policies import nodes_in
from tests.rigs.private import policy_text, virtual

pytestmark = pytest.mark.slow

WITH_X = policy_text("wax")
WITHOUT_X = policy_text("wa")


async def with_removed_reader(nodes):
    """Return the copies of w#1 and of x, which only the policy of w#1 has removed."""
    shared = await nodes.start("w#1", WITH_X)
    await nodes.start("a", WITH_X)
    removed = await nodes.start("x", WITH_X)
    await shared.put("key", b"old")
    await asyncio.sleep(1.0)
    return shared, removed


async def rotate(nodes, shared):
    nodes.set_policy("w#1", WITHOUT_X)
    await asyncio.sleep(5.0)
    await shared.put("key", b"new")


@virtual
async def test_instance_with_an_outdated_policy_leaves_a_running_authors_entries_alone(tmp_path):
    async with nodes_in(tmp_path) as nodes:
        shared, removed = await with_removed_reader(nodes)
        await rotate(nodes, shared)
        assert await nodes.start("w#2", WITH_X) == {"key": b"new"}
        await asyncio.sleep(120.0)
        assert removed == {"key": b"old"}


@virtual
async def test_newer_audience_outlasts_its_author_and_a_lagging_instance(tmp_path):
    async with nodes_in(tmp_path) as nodes:
        shared, removed = await with_removed_reader(nodes)
        lagging = await nodes.start("w#2", WITH_X)
        await rotate(nodes, shared)
        await nodes.stop("w#1")
        await asyncio.sleep(120.0)
        assert (lagging, removed) == ({"key": b"new"}, {"key": b"old"})


@virtual
async def test_outdated_instance_never_releases_what_was_written_after_it_started(tmp_path):
    async with nodes_in(tmp_path) as nodes:
        shared, removed = await with_removed_reader(nodes)
        await rotate(nodes, shared)
        await nodes.start("w#2", WITH_X)
        await shared.put("key", b"newest")
        await nodes.stop("w#1")
        await asyncio.sleep(120.0)
        assert removed == {"key": b"old"}


@virtual
async def test_new_reader_is_admitted_once_the_old_instance_has_left(tmp_path):
    async with nodes_in(tmp_path) as nodes:
        await (await nodes.start("w#1", WITHOUT_X)).put("key", b"on")
        await nodes.start("w#2", WITH_X)
        await nodes.stop("w#1")
        assert await nodes.start("x", WITH_X) == {"key": b"on"}


@virtual
async def test_author_restores_its_audience_after_a_partition(tmp_path):
    async with nodes_in(tmp_path) as nodes:
        await (await nodes.start("w#1", WITH_X)).put("key", b"on")
        await nodes.start("a", WITH_X)
        with nodes.net.partition(nodes["w#1"]):
            await asyncio.sleep(30.0)
            await nodes.start("w#2", WITHOUT_X)
            await asyncio.sleep(5.0)
            assert nodes.copy("a").state.attributions["key"].audience != nodes.copy("a").audience()
        await asyncio.sleep(120.0)
        assert await nodes.start("x", WITH_X) == {"key": b"on"}


@virtual
async def test_update_with_a_wrong_clock_is_reported_and_hides_no_value(tmp_path):
    async with nodes_in(tmp_path) as nodes:
        await (await nodes.start("w", policy_text("waxb"))).put("key", b"on")
        await nodes.start("a", WITH_X)
        copy = nodes.copy("w")
        copy.wall_us = lambda: int(1e6 * (time.time() + 3_600.0))
        nodes.set_policy("w", WITH_X)
        await asyncio.sleep(10.0)
        assert "more than a minute in the future" in nodes.problems("a")
        await nodes.stop("a")
        assert await nodes.start("x", WITH_X) == {"key": b"on"}
        await nodes.start("a", WITH_X)
        copy.wall_us = nodes.copy("a").wall_us
        await asyncio.sleep(120.0)
        for name in "ax":
            assert nodes.copy(name).state.attributions == copy.state.attributions
            assert nodes.problems(name) == ""
