"""A slow or unresponsive nameserver delays only the operations that need its answer."""

import asyncio
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from plumtree_quic import JoinError
from plumtree_quic.driver.resolver import MAX_THREADS, Resolver
from plumtree_quic.errors import LinkError
from plumtree_quic.proto.membership.seeds import MIN_SEED_BACKOFF_S
from tests.rigs import inside
from tests.rigs.nodes import node
from tests.rigs.waiting import WAIT_S, until

real_getaddrinfo = socket.getaddrinfo
UNKNOWN = "Name or service not known"


class Dns:
    """Resolves every name to 127.0.0.1. Names ending in .slow block until `answer` is called."""

    def __init__(self):
        self.queried = []
        self._answers = threading.Semaphore(0)

    def answer(self, count=1_000):
        self._answers.release(count)

    def getaddrinfo(self, host, port, **options):
        self.queried.append(host)
        if host.endswith(".slow"):
            self._answers.acquire()
        if host.endswith(".unknown"):
            raise socket.gaierror(socket.EAI_NONAME, UNKNOWN)
        return real_getaddrinfo("127.0.0.1", port, **options)


@pytest.fixture
def dns(monkeypatch):
    dns = Dns()
    monkeypatch.setattr("socket.getaddrinfo", dns.getaddrinfo)
    yield dns
    dns.answer()


def port_of(each):
    return each.address.rpartition(":")[2]


async def test_join_succeeds_when_the_seed_resolves_late(pki, dns):
    async with node(pki, "a") as a, node(pki, "b") as b:
        with pytest.raises(JoinError):
            await b.join([f"a.slow:{port_of(a)}"], timeout=0.2)
        joining = asyncio.create_task(b.join([f"a.slow:{port_of(a)}"], timeout=WAIT_S))
        await asyncio.sleep(0)
        dns.answer()
        assert await joining == 1
        assert dns.queried == ["a.slow"], "a pending lookup is not repeated"


async def test_seed_that_resolves_only_to_this_node_is_soon_retried(pki, dns):
    """By then, the service's name may also resolve to its other pods."""
    async with node(pki, "a") as a:
        own = f"a.quick:{port_of(a)}"
        await a.join([own])
        assert inside.dialer(a).self_seeds == {own}
        soon = asyncio.get_running_loop().time() + MIN_SEED_BACKOFF_S + 1.0
        assert inside.core(a).seeds.wake_at < soon


async def test_slow_seed_lookup_does_not_delay_other_seeds(pki, dns):
    async with node(pki, "a") as a, node(pki, "b") as b:
        seeds = [f"other.slow:{port_of(a)}", f"a.quick:{port_of(a)}"]
        assert await b.join(seeds, timeout=WAIT_S) == 1


async def test_join_error_names_the_pending_dns_lookup(pki, dns, monkeypatch, caplog):
    monkeypatch.setattr("plumtree_quic.driver.resolver.SLOW_S", 0.05)
    async with node(pki, "b") as b:
        with pytest.raises(JoinError, match=r"[ab]\.slow:9 is still pending after .* nameserver"):
            await b.join(["a.slow:9", "b.slow:9"], timeout=1.0)
    logged = [each for each in caplog.records if getattr(each, "event", "") == "dns.slow"]
    assert len(logged) == 1, "one log line, however many lookups are pending"


async def test_slow_dns_does_not_occupy_the_default_executor(pki, dns):
    with ThreadPoolExecutor(1) as threads:
        asyncio.get_running_loop().set_default_executor(threads)
        async with node(pki, "b") as b:
            inside.dialer(b).dial_seeds(["a.slow:9", "b.slow:9"])
            await until(lambda: len(dns.queried) == 2)
            assert await asyncio.wait_for(asyncio.to_thread(lambda: "free"), WAIT_S) == "free"


PROGRAM = """
import asyncio, socket, sys, threading
from plumtree_quic import Node, QuicConfig

asked, real = threading.Event(), socket.getaddrinfo

def never(host, *arguments, **options):
    if host != "seed.test":
        return real(host, *arguments, **options)
    asked.set()
    threading.Event().wait()

socket.getaddrinfo = never

async def main():
    quic = QuicConfig(*sys.argv[1:])
    async with Node(quic, listen="127.0.0.1:0") as node:
        joining = asyncio.create_task(node.join(["seed.test:9"]))
        while not asked.is_set():
            await asyncio.sleep(0.01)
        joining.cancel()

asyncio.run(main())
print("over")
"""


@pytest.mark.slow
def test_process_exits_cleanly_while_a_lookup_hangs(pki, tmp_path):
    cert, paths = pki.node("a"), []
    for name, pem in (("cert", cert.cert_pem), ("key", cert.key_pem), ("ca", pki.ca_pem)):
        paths.append(tmp_path / name)
        paths[-1].write_bytes(pem)
        paths[-1].chmod(0o600)
    command = [sys.executable, "-c", PROGRAM, *map(str, paths)]
    ended = subprocess.run(command, capture_output=True, check=False, timeout=WAIT_S, text=True)
    assert (ended.returncode, ended.stdout, ended.stderr) == (0, "over\n", "")


async def test_excess_lookups_are_queued_and_seeds_go_first(dns):
    resolver = Resolver(asyncio.get_running_loop(), socket.AF_INET, lambda _name, _error: None)
    found = {}

    def find(name, **options):
        resolver.lookup(f"{name}:9", "test", lambda each: found.update({name: each}), **options)

    for number in range(MAX_THREADS):
        find(f"{number}.slow")
    find("later.quick")
    find("seed.slow", urgent=True)
    await until(lambda: len(dns.queried) == MAX_THREADS)
    dns.answer(1)
    await until(lambda: len(dns.queried) > MAX_THREADS)
    assert dns.queried[MAX_THREADS:] == ["seed.slow"]
    dns.answer()
    await until(lambda: len(found) == MAX_THREADS + 2)
    assert found["later.quick"] == [("127.0.0.1", 9)]


async def test_unknown_name_is_reported_to_the_caller(dns):
    resolver, found = Resolver(asyncio.get_running_loop(), socket.AF_INET, print), []
    resolver.lookup("seed.unknown:9", "test", found.append)
    await until(lambda: found)
    assert isinstance(found[0], LinkError)
    assert str(found[0]) == "seed.unknown:9 does not resolve to an address: " + UNKNOWN


@pytest.mark.slow
async def test_unsettled_names_a_member_whose_address_does_not_resolve(pki, dns):
    names = {name: f"{name}.unknown" for name in "bc"}
    async with (
        node(pki, "a") as a,
        node(pki, "b", advertise=names["b"]) as b,
        node(pki, "c", advertise=names["c"]) as c,
    ):
        for each in (b, c):
            await each.join([a.address])
        await until(lambda: any("c.unknown" in each for each in b.unsettled()))
        (reason,) = [each for each in b.unsettled() if "c.unknown" in each]
        assert "does not resolve to an address" in reason
