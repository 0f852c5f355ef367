"""A shared map of 10,000 values in real processes."""

import asyncio
import contextlib
import hashlib
import shutil
import socket

import pytest

from plumtree_quic.security.certs import DevCa
from tests.rigs import clients
from tests.rigs.marks import sweep
from tests.rigs.waiting import WAIT_S

pytestmark = pytest.mark.slow
VALUES = {f"key{number}": b"%0100d" % number for number in range(10_000)}
DIGEST = hashlib.sha256(repr(sorted(VALUES.items())).encode()).hexdigest()
MEMBER = """
import asyncio, hashlib, sys, time
from plumtree_quic import Node, PlumtreeConfig, QuicConfig

folder, name, listen, seed, count = sys.argv[1:]
quic = QuicConfig(f"{folder}/ca/{name}.crt", f"{folder}/ca/{name}.key", f"{folder}/ca/ca.crt")
node = Node(quic, PlumtreeConfig.lan(), listen=listen, seeds=[seed], state_dir=f"{folder}/{name}")
flags, started_at = node.shared_map("flags"), time.monotonic()

async def main():
    await flags.put_many({f"key{n}": b"%0100d" % n for n in range(int(count))})
    took_s = time.monotonic() - started_at
    print(hashlib.sha256(repr(list(flags.items())).encode()).hexdigest(), took_s, flush=True)
    await asyncio.Event().wait()

node.run(main)
"""


@pytest.mark.parametrize("joiners", sweep(["bc", "bcdefgh"], ci=["bc"]))
async def test_map_reaches_joiners_and_survives_a_restart_under_a_new_ca(tmp_path, joiners):
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.bind(("127.0.0.1", 0))
        seed = f"127.0.0.1:{probe.getsockname()[1]}"
    processes = []

    def new_ca():
        shutil.rmtree(tmp_path / "ca", ignore_errors=True)
        ca = DevCa.create(tmp_path / "ca", trust_domain="test")
        for name in "abcdefghi":
            ca.issue(name)

    async def start(name, count=0):
        listen = seed if name == "a" else "127.0.0.1:0"
        processes.append(process := await clients.run(MEMBER, tmp_path, name, listen, seed, count))
        async with asyncio.timeout(2 * WAIT_S):
            digest, took_s = (await process.stdout.readline()).decode().split()
        assert digest == DIGEST
        print(f"{name} was ready after {float(took_s):.2f} s")

    async def kill_all():
        while processes:
            with contextlib.suppress(ProcessLookupError):
                processes[-1].kill()
            await processes.pop().communicate()

    try:
        new_ca()
        await start("a", len(VALUES))
        for name in joiners:
            await start(name)
        await kill_all()
        new_ca()
        await start("a")
        # The last joiner is replaced by one without a stored copy.
        await asyncio.gather(*map(start, [*joiners[:-1], "i"]))
    finally:
        await kill_all()
