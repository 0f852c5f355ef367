"""`scripts/demo`: a one-minute demonstration with real processes, certificates and a crash.

Exits with an error unless every message reached every node, the node with an untrusted certificate
was rejected, and the broadcast tree repaired itself.
"""

import asyncio
import contextlib
import sys
import time

from rich.console import Console

from plumtree_quic.cli.bench.cluster import (
    LocalCluster,
    WorkerProcess,
    Workload,
    local_cluster,
    measure,
    print_summary,
    progress_printer,
)
from plumtree_quic.errors import PlumtreeError
from plumtree_quic.security.certs import DevCa

NODES = 5
MESSAGES = 2_000
SIZE_BYTES = 1_024
RATE_PER_S = 400.0
HEALING_MESSAGES = 1_000
HEALING_RATE_PER_S = 200.0
MAX_RMR = 0.05  # relative message redundancy (RMR): duplicate copies received per delivery


def main() -> int:
    """Run the demo and return its exit code."""
    console = Console(highlight=False)
    try:
        return asyncio.run(_demo(console))
    except PlumtreeError as error:
        console.print(f"error: {error}", style="red", markup=False)
        return 1
    except KeyboardInterrupt:
        return 130


async def _demo(console: Console) -> int:
    async with local_cluster() as cluster:
        _print_title(console, f"1. {NODES} node processes, each with its own certificate")
        started_at = time.monotonic()
        await cluster.start(NODES)
        console.print(
            f"   up in {time.monotonic() - started_at:.1f} s: "
            f"{NODES * (NODES - 1) // 2} QUIC links, TLS 1.3, both ends verified"
        )

        _print_title(console, f"2. {MESSAGES:,} messages of 1 KiB, {RATE_PER_S:.0f} per second")
        workload = Workload(messages=MESSAGES, size=SIZE_BYTES, rate=RATE_PER_S)
        result = await measure(cluster, workload, progress_printer(console))
        print_summary(console, result)

        _print_title(console, "3. a node with a certificate from an untrusted CA tries to join")
        is_intruder_rejected = await _try_untrusted_node(cluster, console)

        _print_title(console, "4. one node is killed (SIGKILL) mid-stream; the tree heals")
        has_healed = await _kill_one_node(cluster, console)

    is_complete = result["lost"] == 0 and result["duplicates"] == 0
    is_success = is_complete and result["rmr"] <= MAX_RMR and is_intruder_rejected and has_healed
    console.print()
    console.print(
        f"{NODES} nodes, {MESSAGES:,} messages, "
        f"{result['delivered'] / result['expected']:.0%} delivered, {result['lost']} lost, "
        f"{result['duplicates']} duplicates, RMR {result['rmr']:.3f}, untrusted node "
        f"{'rejected' if is_intruder_rejected else 'NOT REJECTED'}, tree "
        f"{'healed after a crash' if has_healed else 'NOT HEALED'}",
        style="bold green" if is_success else "bold red",
    )
    return 0 if is_success else 1


async def _try_untrusted_node(cluster: LocalCluster, console: Console) -> bool:
    directory = cluster.directory / "untrusted"
    directory.mkdir()
    # This CA has the same name and trust domain as the cluster's CA, but a different private key.
    untrusted_ca = DevCa.create(directory, trust_domain="cluster")
    # The intruder also trusts the cluster's CA, so the rejection must come from the cluster.
    ca_bundle = directory / "trusted.crt"
    ca_bundle.write_bytes(
        (cluster.directory / "ca.crt").read_bytes() + (directory / "ca.crt").read_bytes()
    )
    intruder = await cluster.spawn("intruder", issuer=untrusted_ca, ca=str(ca_bundle))
    try:
        intruder.send("join", seeds=[cluster.workers[0].address], timeout=3.0)
        event = await intruder.wait("joined", "join_failed")
        if event["event"] == "joined":
            console.print("   the node was accepted!", style="red")
            return False
        console.print(f"   rejected: {event['error']}", markup=False)
        seed = cluster.workers[0]
        seed.clear_events("status")
        seed.send("status")
        known_members = (await seed.wait("status"))["members"]
        return intruder.node_id not in known_members and len(known_members) == NODES
    finally:
        await intruder.kill()
        cluster.workers.remove(intruder)


async def _kill_one_node(cluster: LocalCluster, console: Console) -> bool:
    victim, observer = cluster.workers[-1], cluster.workers[0]
    report_task = asyncio.create_task(_report_failure_detection(observer, victim, console))
    workload = Workload(messages=HEALING_MESSAGES, size=SIZE_BYTES, rate=HEALING_RATE_PER_S, kill=1)
    try:
        last_seqs = {observer.node_id: MESSAGES}  # the observer also published in step 2
        result = await measure(cluster, workload, progress_printer(console), last_seqs)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(10.0):
                while observer.latest_event("suspected") is None:
                    await asyncio.sleep(0.05)
    finally:
        report_task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await report_task
    console.print(
        f"   the other {NODES - 1} nodes: {result['delivered']:,} of {result['expected']:,} "
        f"deliveries, {result['lost']} lost, {result['duplicates']} duplicates"
    )
    return not result["lost"] and not result["duplicates"]


async def _report_failure_detection(
    observer: WorkerProcess, victim: WorkerProcess, console: Console
) -> None:
    while not victim.killed:
        await asyncio.sleep(0.02)
    killed_at = time.monotonic()
    console.print(f"   {victim.name} was killed", style="yellow")
    reported_kinds: set[str] = set()
    while True:
        for kind in ("suspected", "failed"):
            event = observer.latest_event(kind)
            if event is not None and kind not in reported_kinds:
                reported_kinds.add(kind)
                delay_s = event["at"] - killed_at
                console.print(f"   {observer.name}: {victim.name} {kind} after {delay_s:.1f} s")
        await asyncio.sleep(0.05)


def _print_title(console: Console, text: str) -> None:
    console.print()
    console.print(text, style="bold")


if __name__ == "__main__":
    sys.exit(main())
