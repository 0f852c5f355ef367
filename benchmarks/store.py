"""Performance of the disk store: writing, reading and reopening.

    python -m benchmarks.store                      use a new directory under the current one
    python -m benchmarks.store --directory /mnt/x   measure another disk
    python -m benchmarks.store --json               print a JSON object on the last line

One thread plays the event loop: it puts bundles, with at most 8 MiB pending, and runs the store's
callbacks. The store's two threads write and read. Each `synchronous` mode is measured with small
and large bundles. "one at a time" waits for each commit before the next put, and so measures the
disk's flush latency. "turnover" puts bundles into a full store, so that each evicts an old one,
and includes the cost of erasing those. Only Linux reports the bytes written.
"""

import argparse
import itertools
import json
import os
import queue
import statistics
import sys
import time
from pathlib import Path

from benchmarks.cleanup import clean_exit
from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.store.sqlite import SqliteStore
from plumtree_quic.wire import build_bundle, parse_bundle

ORIGIN = NodeId("spiffe://bench/node/a")
KEY = member_key(ORIGIN)
SMALL_BYTES = 256
LARGE_BYTES = 60 << 10
MAX_WAITING_BYTES = 8 << 20
PAGE_BYTES = 1 << 20
TURNOVER_COMMIT_BUNDLES = 20


class Loop:
    """A store whose callbacks run on this thread."""

    def __init__(self, path, synchronous, messages_max=1 << 30):
        self.store = SqliteStore(
            path, synchronous=synchronous, messages_max=messages_max, bytes_max=1 << 40
        )
        self.posted = queue.SimpleQueue()
        self.through = 0
        started_at = time.perf_counter()
        self.recovered = self.store.open(parse_bundle, 0)
        self.opened_s = time.perf_counter() - started_at
        self.store.attach(self.posted.put, self._on_commit)

    def _on_commit(self, committed):
        self.through = committed.through

    def step(self):
        self.posted.get()()

    def put(self, bundle):
        while self.store.waiting_bytes > MAX_WAITING_BYTES:
            self.step()
        return self.store.put(bundle, ORIGIN, 1, 0)[0]

    def wait_for_commit(self, ticket):
        while self.through < ticket:
            self.step()

    def page(self, request):
        pages = []
        request(pages.append)
        while not pages:
            self.step()
        return pages[0]


def bundles(first, count, payload_bytes):
    # Random payloads, because some file systems compress or deduplicate.
    return [
        build_bundle(
            origin=KEY, epoch=1, first=first + n, messages=[("t", os.urandom(payload_bytes))]
        )
        for n in range(count)
    ]


def rate(count, size, seconds):
    return {
        "per_s": round(count / seconds),
        "mb_per_s": round(count * size / seconds / 1e6, 1),
    }


def write(path, synchronous, count, payload_bytes, single):
    """Put `count` bundles, then `single` more with a commit after each."""
    loop = Loop(path, synchronous)
    prepared = bundles(1, count + single, payload_bytes)
    size = len(prepared[0].raw)
    started_at = time.perf_counter()
    for bundle in prepared[:count]:
        ticket = loop.put(bundle)
    loop.wait_for_commit(ticket)
    result = {
        "synchronous": synchronous,
        "payload_bytes": payload_bytes,
        **rate(count, size, time.perf_counter() - started_at),
        "per_commit": round(count / loop.store.stats()["store_commits"], 1),
    }
    times = []
    for bundle in prepared[count:]:
        started_at = time.perf_counter()
        loop.wait_for_commit(loop.put(bundle))
        times.append(time.perf_counter() - started_at)
    result["one_at_a_time_ms"] = round(statistics.median(times) * 1e3, 2)
    loop.store.close()
    return result


def bytes_written():
    """Return what this process has passed to write calls, or 0 if that is unknown."""
    counters = Path("/proc/self/io")
    return int(counters.read_text().split("wchar:")[1].split()[0]) if counters.exists() else 0


def turnover(path, count, payload_bytes):
    """Replace a store's contents four times with `count` bundles, and close it."""
    capacity = max(1, count // 4)
    loop = Loop(path, "full", messages_max=capacity)
    prepared = bundles(1, capacity + count, payload_bytes)
    loop.wait_for_commit(max(map(loop.put, prepared[:capacity])))
    cpu_before_s = time.process_time()
    written_before = bytes_written()
    for batch in itertools.batched(prepared[capacity:], TURNOVER_COMMIT_BUNDLES, strict=False):
        loop.wait_for_commit(max(map(loop.put, batch)))
    loop.store.close()
    return {
        "payload_bytes": payload_bytes,
        "cpu_us": round((time.process_time() - cpu_before_s) / count * 1e6, 1),
        "written_bytes": (bytes_written() - written_before) // count,
    }


def read(path, payload_bytes):
    """Read the whole store page by page: by its only stream, then by store offset."""
    loop = Loop(path, "normal")
    last = loop.store.head - 1
    rows = []
    for order in ("stream", "arrival"):
        at = 1
        count = 0
        size = 0
        started_at = time.perf_counter()
        while at <= last:
            if order == "stream":
                request = lambda done: loop.store.read((KEY, 1), at, last, PAGE_BYTES, done)  # noqa: B023, E731
            else:
                request = lambda done: loop.store.read_from(at, PAGE_BYTES, done)  # noqa: B023, E731
            page = loop.page(request)
            count += len(page.kept)
            size = len(page.kept[-1].bundle.raw)
            at = page.kept[-1].next_at
        took = time.perf_counter() - started_at
        rows.append({"by": order, "payload_bytes": payload_bytes, **rate(count, size, took)})
    loop.store.close()
    return rows


def show(result):
    print("put, with group commit                                   one at a time")
    for row in result["writes"]:
        print(
            f"  {row['synchronous']:<7}{row['payload_bytes']:>7,} B {row['per_s']:>8,}/s"
            f" {row['mb_per_s']:>7.1f} MB/s {row['per_commit']:>9,.1f} per commit"
            f" {row['one_at_a_time_ms']:>9.2f} ms"
        )
    print(f"read, pages of {PAGE_BYTES >> 20} MiB, decoded")
    for row in result["reads"]:
        print(
            f"  {row['by']:<7}{row['payload_bytes']:>7,} B {row['per_s']:>8,}/s"
            f" {row['mb_per_s']:>7.1f} MB/s"
        )
    print(f"turnover, {TURNOVER_COMMIT_BUNDLES} per commit, per bundle")
    for row in result["turnover"]:
        print(
            f"  {'full':<7}{row['payload_bytes']:>7,} B {row['cpu_us']:>8.1f} µs of CPU"
            f" {row['written_bytes']:>9,} B written"
        )
    opened = result["open"]
    print(
        f"open {opened['messages']:,} messages, with validation: {opened['seconds']:.2f} s"
        f" ({opened['file_mb']:.0f} MB)",
        flush=True,
    )


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--small", type=int, default=100_000, help="small bundles")
    parser.add_argument("--large", type=int, default=2_000, help="large bundles")
    parser.add_argument("--single", type=int, default=200, help="individually committed puts")
    parser.add_argument("--directory", type=Path, default=Path(), help="directory for the files")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    sizes = {SMALL_BYTES: options.small, LARGE_BYTES: options.large}
    result = {"writes": [], "reads": [], "turnover": []}
    with clean_exit(options.directory) as directory:
        for synchronous in ("full", "normal"):
            for payload_bytes, count in sizes.items():
                path = directory / f"{synchronous}-{payload_bytes}.db"
                result["writes"].append(
                    write(path, synchronous, count, payload_bytes, options.single)
                )
        for payload_bytes in sizes:
            result["reads"] += read(directory / f"full-{payload_bytes}.db", payload_bytes)
        for payload_bytes, count in sizes.items():
            path = directory / f"turnover-{payload_bytes}.db"
            result["turnover"].append(turnover(path, count, payload_bytes))
        path = directory / f"full-{SMALL_BYTES}.db"
        loop = Loop(path, "full")
        result["open"] = {
            "messages": loop.store.stats()["store_messages"],
            "seconds": round(loop.opened_s, 3),
            "file_mb": round(path.stat().st_size / 1e6, 1),
        }
        loop.store.close()
    if options.json:
        print(json.dumps(result))
    else:
        show(result)
    return 0


if __name__ == "__main__":
    sys.exit(main())
