"""Memory use of a node: idle, relative to its libraries alone, and as its cache fills.

    python -m benchmarks.memory                 10,000 and 20,000 messages of 1 KiB
    python -m benchmarks.memory 50000 --json    another count; JSON on the last line

The measured node runs in its own process, without extras, and receives from a second node. Each
message is its own bundle, with its own header and signature; batched messages need less. Memory is
RSS (Linux only).
"""

import argparse
import asyncio
import gc
import json
import os
import subprocess
import sys
from pathlib import Path

from benchmarks.cleanup import clean_exit
from plumtree_quic import Node, PlumtreeConfig, QuicConfig

COUNTS = (10_000, 20_000)
PAYLOAD_BYTES = 1_024
# Nothing is evicted: the TTL outlasts a run.
CONFIG = PlumtreeConfig.lan(message_cache_ttl=3_600.0)
# Exactly the dependencies of an installation without extras.
LIBRARIES = "aioquic.quic.connection, asyncio, attrs, cryptography.x509, msgpack, zstandard"
# Wait for coverage after this many broadcasts, so that no send window fills.
MAX_UNCONFIRMED = 200


def resident_mb():
    """Resident memory of this process."""
    gc.collect()
    return _resident_mb(Path("/proc/self/status").read_text())


def _resident_mb(status):
    return int(status.partition("VmRSS:")[2].split()[0]) * 1024 / 1e6


def libraries_mb():
    """Return the RSS of a process that imports only the libraries."""
    code = f"import {LIBRARIES}; print(open('/proc/self/status').read())"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    return _resident_mb(done.stdout)


def _node(directory, name):
    quic = QuicConfig(directory / f"{name}.crt", directory / f"{name}.key", directory / "ca.crt")
    return Node(quic, CONFIG, listen="127.0.0.1:0")


async def measured(directory, seed, counts):
    """Run the measured node. Print its RSS when idle, and then at each count."""
    async with _node(Path(directory), "b") as node:
        print(resident_mb(), flush=True)
        await node.join([seed])
        for count in counts:
            while node.stats()["cache_messages"] < count:
                await asyncio.sleep(0.05)
            print(resident_mb(), flush=True)
        await asyncio.to_thread(sys.stdin.read)


async def _run(directory, counts):
    # Imported here, so that it does not add to the memory of the measured process.
    from benchmarks.processes import read_line, supervise

    async with _node(directory, "a") as node, supervise() as supervisor:
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "benchmarks.memory", *map(str, counts)),
            *("--measured", str(directory), node.address),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
        )
        supervisor.watch("the measured node", process)
        readings = [float(await read_line(process))]
        await node.wait_for_peers(1)
        sent = 0
        for count in counts:
            while sent < count:
                receipt = await node.broadcast(os.urandom(PAYLOAD_BYTES))
                await asyncio.sleep(0)  # flush the bundle
                sent += 1
                if sent % MAX_UNCONFIRMED == 0:
                    await receipt.covered(timeout=60)
            readings.append(float(await read_line(process)))
        supervisor.expect_exit(process)
        process.stdin.close()
        await process.wait()
    return readings


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n\n")[0])
    parser.add_argument(
        "counts", type=int, nargs="*", default=COUNTS, help="ascending message counts"
    )
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--measured", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.measured:
        asyncio.run(measured(*options.measured, options.counts))
        return
    libraries = libraries_mb()
    with clean_exit() as directory:
        command = [sys.executable, "-m", "plumtree_quic", "certs", "a", "b", "--out", directory]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
        idle, *full = asyncio.run(_run(directory, options.counts))
    growth = {count: mb - idle for count, mb in zip(options.counts, full, strict=True)}
    print(f"a process with the same libraries  {libraries:6.1f} MB")
    print(f"an idle node                       {idle:6.1f} MB, {idle - libraries:.1f} more")
    for count, mb in growth.items():
        ratio = mb * 1e6 / (count * PAYLOAD_BYTES)
        print(f"{count:6,} messages of 1 KiB          {mb:+6.1f} MB, {ratio:.2f} times the payload")
    if options.json:
        print(json.dumps({"libraries_mb": libraries, "idle_mb": idle, "growth_mb": growth}))


if __name__ == "__main__":
    main()
