"""CPU time, memory, traffic and longest event loop pause of a process that joins a large cluster.

    python -m benchmarks.join                        1,000 members, most of them stand-ins
    python -m benchmarks.join --members 40 --real    real nodes only, to check the stand-ins
    python -m benchmarks.join --members 100 --handlers 200    members with large records

The joining node is an ordinary process with the `large_cluster` preset, three seeds and a
subscriber. Every member has its own P-256 certificate and has published a message. stand_ins.py
describes the members. CPU time counts from the start of the interpreter, and memory is peak RSS.
The measurement continues after the node is ready, to include any deferred work.

The run fails unless the node knew every member when it became ready, has verified every
certificate, still lists every member as alive, and has received a broadcast.
"""

import argparse
import asyncio
import json
import logging
import resource
import selectors
import sys
import time
from pathlib import Path

from plumtree_quic import MemberState, Node, PlumtreeConfig, QuicConfig

JOINER = "joiner"
READY_TIMEOUT_S = 60.0
DELIVERY_TIMEOUT_S = 30.0


class TimingSelector(selectors.DefaultSelector):
    """Records the longest iteration of the event loop, which is the time between two polls."""

    def __init__(self) -> None:
        super().__init__()
        self.longest_s = 0.0
        self.longest_cpu_s = 0.0
        self._polled_at: tuple[float, float] | None = None

    def select(self, timeout: float | None = None) -> list:
        if self._polled_at is not None:
            wall_s, cpu_s = self._polled_at
            self.longest_s = max(self.longest_s, time.perf_counter() - wall_s)
            self.longest_cpu_s = max(self.longest_cpu_s, time.thread_time() - cpu_s)
        events = super().select(timeout)
        self._polled_at = (time.perf_counter(), time.thread_time())
        return events


def peak_memory_mb() -> float:
    if sys.platform == "darwin":
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1e6
    # On Linux, `ru_maxrss` includes the parent's memory at the time of the fork.
    status = Path("/proc/self/status").read_text()
    return int(status.partition("VmHWM:")[2].split()[0]) * 1024 / 1e6


async def join(node: Node, topic: str, after_s: float, selector: TimingSelector) -> None:
    """Run the measured node. Print one line when it is ready, and another at the end."""
    has_received = asyncio.Event()

    @node.subscriber(topic)
    async def on_message(_message: object) -> None:
        has_received.set()

    started_at = time.monotonic()
    await node.start()
    start_cpu_s = time.process_time()
    start_mb = peak_memory_mb()
    await node.ready(READY_TIMEOUT_S)
    ready = {
        "start_cpu_s": start_cpu_s,
        "start_mb": start_mb,
        "ready_s": time.monotonic() - started_at,
        "ready_cpu_s": time.process_time(),
        "known_when_ready": node.peer_count(),
    }
    print(json.dumps(ready), flush=True)
    await asyncio.sleep(after_s)
    await asyncio.wait_for(has_received.wait(), DELIVERY_TIMEOUT_S)
    final = {
        "total_cpu_s": time.process_time(),
        "peak_mb": peak_memory_mb(),
        "pause_s": selector.longest_s,
        "pause_cpu_s": selector.longest_cpu_s,
        "alive": sum(member.state is MemberState.ALIVE for member in node.members()) - 1,
        "handlers": sum(len(member.handlers) for member in node.members()),
        "links": len(node.peers()),
        "stats": node.stats(),
    }
    print(json.dumps(final), flush=True)
    await asyncio.Future()


def run_joiner(folder: Path, topic: str, seeds: list[str], after_s: float) -> None:
    quic = QuicConfig(folder / f"{JOINER}.crt", folder / f"{JOINER}.key", folder / "ca.crt")
    node = Node(quic, PlumtreeConfig.large_cluster(), listen="127.0.0.1:0", seeds=seeds)
    selector = TimingSelector()
    asyncio.SelectorEventLoop(selector).run_until_complete(join(node, topic, after_s, selector))


async def measure(
    folder: Path, size: int, after_s: float, *, is_real: bool = False, handler_count: int = 0
) -> dict:
    # Imported here, so that they do not count toward the measured process.
    from benchmarks.processes import read_line, supervise
    from benchmarks.stand_ins import TOPIC, start_cluster

    async with (
        start_cluster(
            folder, size, JOINER, is_real=is_real, handler_count=handler_count
        ) as cluster,
        supervise() as supervisor,
    ):
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "benchmarks.join", "--after", str(after_s)),
            *("--joiner", str(folder), TOPIC, *cluster.seeds),
            stdout=asyncio.subprocess.PIPE,
            cwd=Path(__file__).parents[1],
        )
        supervisor.watch("the joining node", process)
        result = json.loads(await read_line(process))
        await cluster.nodes[-1].broadcast(b"after the join", TOPIC)
        result |= json.loads(await read_line(process))
        result["running_members"] = len(cluster.nodes)
        result["dialed_passive_member"] = cluster.was_passive_member_dialed()
    return result


def problems(result: dict, size: int) -> list[str]:
    """Return the reasons why a run does not count."""
    stats = result["stats"]
    counts = {
        "known when the node became ready": result["known_when_ready"],
        "alive at the end": result["alive"],
        "certificate chains validated": stats["keys_chains_checked"] - 1,  # less its own
        # A record and an ALIVE update each.
        "verified": stats["keys_signatures_checked"] // 2,
    }
    found = [f"only {count} of {size} {what}" for what, count in counts.items() if count < size]
    if stats["gate_refused"]:
        found.append(f"the node rejected {stats['gate_refused']} signed items")
    if result["dialed_passive_member"]:
        found.append("the node dialed a member that is not running; the machine may be too busy")
    return found


def report(result: dict, size: int, after_s: float) -> None:
    stats = result["stats"]
    print(f"{size:,} members, of which {result['running_members']} run as nodes")
    print(f"handlers known: {result['handlers']:,}")
    print(
        f"ready after {result['ready_s']:.1f} s and {result['ready_cpu_s']:.2f} s of CPU, "
        f"of which {result['start_cpu_s']:.2f} s to import and start"
    )
    print(f"CPU in the next {after_s:g} s: {result['total_cpu_s'] - result['ready_cpu_s']:.2f} s")
    print(f"memory: {result['peak_mb']:.0f} MB, up from {result['start_mb']:.0f} MB at the start")
    print(
        f"traffic: {stats['net_bytes_in'] / 1e3:,.0f} kB received, "
        f"{stats['net_bytes_out'] / 1e3:,.0f} kB sent"
    )
    print(
        f"longest pause: {1000 * result['pause_s']:.0f} ms of wall time, "
        f"{1000 * result['pause_cpu_s']:.0f} ms of CPU"
    )
    print(
        f"work: {stats['net_dialled'] + stats['net_accepted']} handshakes for "
        f"{result['links']} links, {stats['keys_chains_checked']:,} certificate chains, "
        f"{stats['keys_signatures_checked']:,} signatures"
    )


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="benchmarks.join",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--members", type=int, default=1_000, help="before the join")
    parser.add_argument("--handlers", type=int, default=0, help="per member, of 20 characters")
    parser.add_argument("--real", action="store_true", help="run every member as a normal node")
    parser.add_argument("--after", type=float, default=10.0, help="seconds to measure once ready")
    parser.add_argument("--json", action="store_true", help="add all counters as a last line")
    parser.add_argument("--joiner", nargs="+", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.joiner:
        folder, topic, *seeds = options.joiner
        run_joiner(Path(folder), topic, seeds, options.after)
        return 0
    from benchmarks.cleanup import clean_exit

    logging.disable(logging.WARNING)  # the joiner is killed, which the members would log
    with clean_exit() as folder:
        result = asyncio.run(
            measure(
                folder,
                options.members,
                options.after,
                is_real=options.real,
                handler_count=options.handlers,
            )
        )
    report(result, options.members, options.after)
    if options.json:
        print(json.dumps(result))
    found = problems(result, options.members)
    for problem in found:
        print(f"error: {problem}", file=sys.stderr)
    return int(bool(found))


if __name__ == "__main__":
    sys.exit(main())
