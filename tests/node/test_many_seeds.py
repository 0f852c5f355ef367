"""A long list of seeds is dialed in bursts, and its length is limited."""

import asyncio
import contextlib
import itertools
import socket

import pytest

from plumtree_quic import ConfigError, JoinError
from plumtree_quic.config import RawValue, Settings
from plumtree_quic.config.addresses import MAX_HOST_CHARACTERS, check_seeds
from plumtree_quic.config.node import MAX_SEEDS
from plumtree_quic.driver.dialer import DIAL_BURST
from plumtree_quic.driver.resolver import MAX_ADDRESSES_PER_NAME, resolve
from tests.rigs import inside
from tests.rigs.nodes import node, silent_address
from tests.rigs.waiting import WAIT_S

TOO_MANY = [f"127.0.0.1:{port}" for port in range(1, MAX_SEEDS + 2)]
LIMIT = f"too many seeds: the limit is {MAX_SEEDS:,}"


@pytest.fixture
def silent():
    """Addresses of sockets that never respond."""
    with contextlib.ExitStack() as stack:
        yield [stack.enter_context(silent_address()) for _ in range(5 * DIAL_BURST)]


@pytest.mark.slow
async def test_loop_runs_between_bursts_and_the_last_seed_is_reached(pki, silent):
    async with node(pki, "a") as a, node(pki, "b") as b:
        joining = asyncio.create_task(a.join([*silent, b.address], timeout=WAIT_S))
        counters, dials = inside.endpoint(a).counters, [0]
        while not joining.done():
            await asyncio.sleep(0)
            dials.append(counters.dialled)
        assert await joining == 1
        assert dials[-1] > len(silent)
        assert max(after - before for before, after in itertools.pairwise(dials)) <= DIAL_BURST


async def test_no_queued_seed_is_dialed_after_shutdown(pki, silent):
    async with node(pki, "a") as a:
        counters = inside.endpoint(a).counters
        inside.dialer(a).dial_seeds(silent)
    dialed = counters.dialled
    await asyncio.sleep(0.1)
    assert counters.dialled == dialed < len(silent)


async def test_repeated_joins_evict_the_oldest_unconfigured_seeds(pki, silent, monkeypatch):
    monkeypatch.setattr("plumtree_quic.driver.seeds.MAX_SEEDS", 2)
    configured, first, second, third = silent[:4]
    async with node(pki, "a", seeds=[configured]) as a:
        for seed in (first, second, first, third):
            with pytest.raises(JoinError):
                await a.join([seed], timeout=0.01)
        assert inside.dialer(a).seeds == [configured, first, third]
        assert second not in inside.dialer(a).seed_addresses
        assert second not in inside.core(a).seeds._seeds


def test_settings_with_too_many_seeds_name_the_limit_and_the_source(tmp_path):
    assert len(Settings.read({"PLUMTREE_SEEDS": ",".join(TOO_MANY[1:])}).node.seeds) == MAX_SEEDS
    path = tmp_path / "node.toml"
    path.write_text(f"[node]\nseeds = {TOO_MANY}")
    for source, environ, arguments in (
        ("PLUMTREE_SEEDS", {"PLUMTREE_SEEDS": ",".join(TOO_MANY)}, {}),
        (r"\[node\] seeds", {"PLUMTREE_CONFIG": str(path)}, {}),
        ("--seed", {}, {"node.seeds": RawValue(tuple(TOO_MANY), "--seed")}),
    ):
        with pytest.raises(ConfigError, match=f"{source}: {LIMIT}"):
            Settings.read(environ, arguments)


async def test_constructor_and_join_reject_too_many_seeds(pki):
    # They are all the node's own address, so nothing is dialed if the check is missing.
    async with node(pki) as a:
        seeds = [a.address] * (MAX_SEEDS + 1)
        with pytest.raises(ConfigError, match=LIMIT):
            node(pki, seeds=seeds)
        with pytest.raises(ConfigError, match=LIMIT):
            await a.join(seeds)


def test_endless_iterator_or_overlong_name_is_rejected():
    with pytest.raises(ConfigError, match=LIMIT):
        check_seeds(itertools.repeat("127.0.0.1:1"))
    with pytest.raises(ConfigError, match=f"host name is {MAX_HOST_CHARACTERS} characters"):
        check_seeds(["a" * (MAX_HOST_CHARACTERS + 1) + ":1"])


def test_addresses_of_a_name_are_limited(monkeypatch):
    answers = [(0, 0, 0, "", (f"127.0.{host >> 8}.{host & 255}", 1)) for host in range(5_000)]
    monkeypatch.setattr("socket.getaddrinfo", lambda *_, **__: answers)
    assert len(resolve("many.example:1", socket.AF_INET)) == MAX_ADDRESSES_PER_NAME
