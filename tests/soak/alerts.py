"""A rolling update of real processes under load, which may fire none of the supplied alerts.

``python -m tests.soak.alerts`` (``scripts/soak alerts``) starts a shop with publishers, plain
subscribers, a queue group and RPC (alerts_worker.py), and replaces each process in turn. It then
restarts three named keepers, one at a time, while a durable group drains a backlog and a publisher
waits for `kept_by`. A real Prometheus scrapes them all, and evaluates
deploy/monitoring/alerts.yaml. The run fails if:

- an alert fires, or is still waiting to fire at the end, since most delays outlast the run;
- a process logs a warning, reports a loss or exits with an error;
- Prometheus did not see every process at work, or could not evaluate a rule;
- a keeper had no backlog when it restarted, or the backlog does not drain.
"""

import argparse
import asyncio
import contextlib
import json
import os
import shutil
import socket
import sys
import tempfile
import time
from pathlib import Path

import attrs

from plumtree_quic.security.certs import DevCa
from tests.rigs.http import http_request
from tests.rigs.prometheus import prometheus
from tests.rigs.relay import free_port
from tests.rigs.waiting import WAIT_S
from tests.soak.alerts_worker import BACKLOG_S

ROOT = Path(__file__).parents[2]
RULES = ROOT / "deploy" / "monitoring" / "alerts.yaml"
HOST = "127.0.0.1"
POLL_S = 0.2
# How long each step of the update runs under load, so that Prometheus scrapes it a few times.
STEP_S = 4.0
# Longer than the detection of a crash, which takes up to 20 s.
SETTLE_S = 25.0
# The alerts on these series wait without `for`, so they are never pending.
ABOVE_THRESHOLD = (
    '{__name__=~"plumtree:.*_failed:ratio5m"} > 0.05',
    "plumtree:delivery_latency:p99_5m > 2.5",
    "plumtree:duplicates:ratio10m > 1 / 3",
)
# The counter that shows that a process of each role did its work.
WORK_METRICS = {
    "web": "plumtree_messages_broadcast_total",
    "audit": "plumtree_subscriber_duration_seconds_count",
    "billing": "plumtree_group_handled_total",
    "keeper": "plumtree_kept_group_pending",
    "checkout": "plumtree_messages_broadcast_total",
    "shipper": "plumtree_group_handled_total",
}
PHASES = ("services", "keepers")
KEEPER_COUNT = 3
# Callers stop before their servers, and replicas before their keepers. Other roles count as 1.
STOP_ORDER = {"web": 0, "checkout": 0, "keeper": 2}
# A keeper has a backlog if its pending jobs took longer than this to publish.
MIN_BACKLOG_S = 3.0


@attrs.frozen
class Replica:
    """One replica of a service.

    A stateful replica stops, and returns with the same name, addresses and store, as in a
    Kubernetes StatefulSet. Any other is replaced by a new instance before it stops, as in a
    Deployment.
    """

    role: str
    is_stateful: bool = False


# A publisher stops last, when all the members that it started with have been replaced.
REPLICAS = (
    Replica("billing"),
    Replica("billing", is_stateful=True),
    Replica("audit"),
    Replica("audit", is_stateful=True),
    Replica("web", is_stateful=True),
    Replica("web"),
)
# The smallest shop that has each role, and both kinds of replacement.
FEWEST_REPLICAS = (Replica("billing"), Replica("audit", is_stateful=True), Replica("web"))


@attrs.define
class Pod:
    """A replica's name and addresses, and its current process."""

    replica: Replica
    name: str
    address: str
    probes: str
    process: asyncio.subprocess.Process | None = None


class Shop:
    """Starts and stops the processes, and keeps Prometheus's list of targets up to date."""

    def __init__(self, folder, rate, report):
        self.folder = folder
        self.rate = rate
        self.report = report
        self.ca = DevCa.create(folder / "certs")
        for role in (*WORK_METRICS, "lossy"):
            self.ca.issue(role)
        self.targets_file = folder / "targets.json"
        self.all_pods = []
        self.pods = []
        self.ports = set()
        self.problems = []
        self.write_targets()

    def new_address(self, kind):
        # The kernel may return the same port again until it is bound.
        while (port := free_port(HOST, kind)) in self.ports:
            pass
        self.ports.add(port)
        return f"{HOST}:{port}"

    def new_pod(self, replica):
        name = f"{replica.role}-{len(self.all_pods)}"
        address = self.new_address(socket.SOCK_DGRAM)
        probes = self.new_address(socket.SOCK_STREAM)
        pod = Pod(replica, name, address, probes)
        self.all_pods.append(pod)
        self.pods.append(pod)
        return pod

    def write_targets(self):
        targets = [{"targets": [pod.probes], "labels": {"instance": pod.name}} for pod in self.pods]
        draft = self.targets_file.with_suffix(".new")
        draft.write_text(json.dumps(targets))
        draft.replace(self.targets_file)

    def environment(self, pod):
        certs = self.folder / "certs"
        role = pod.replica.role
        inherited = {key: text for key, text in os.environ.items() if "PLUMTREE_" not in key}
        seeds = [each.address for each in self.pods if each.process and each is not pod]
        return inherited | {
            "PLUMTREE_CERT": str(certs / f"{role}.crt"),
            "PLUMTREE_KEY": str(certs / f"{role}.key"),
            "PLUMTREE_CA": str(certs / "ca.crt"),
            "PLUMTREE_INSTANCE": pod.name,
            "PLUMTREE_LISTEN": pod.address,
            "PLUMTREE_SEEDS": ",".join(seeds or [pod.address]),
            "PLUMTREE_HTTP_PROBES": pod.probes,
            "PLUMTREE_STATE_DIR": str(self.folder / pod.name),
            "PLUMTREE_STORAGE__ENABLED": str(pod.replica.is_stateful).lower(),
        }

    def log_file(self, pod):
        return self.folder / f"{pod.name}.log"

    async def start(self, pod):
        """Start a process and wait until it is ready. Only then does a new one become a target."""
        command = ("-m", "tests.soak.alerts_worker", pod.replica.role, str(self.rate))
        with self.log_file(pod).open("a") as log:
            pod.process = await asyncio.create_subprocess_exec(
                sys.executable, *command, cwd=ROOT, env=self.environment(pod), stderr=log
            )
        async with asyncio.timeout(WAIT_S):
            while not await is_ready(pod):
                if pod.process.returncode is not None:
                    raise RuntimeError(f"{pod.name} failed: {self.log_file(pod).read_text()}")
                await asyncio.sleep(POLL_S)
        self.write_targets()

    async def add(self, replica):
        pod = self.new_pod(replica)
        await self.start(pod)
        return pod

    async def stop(self, pod):
        started = time.monotonic()
        with contextlib.suppress(ProcessLookupError):
            pod.process.terminate()
        status = await asyncio.wait_for(pod.process.wait(), WAIT_S)
        self.report(f"{pod.name} stopped in {time.monotonic() - started:.1f} s")
        if status:
            self.problems.append(f"{pod.name} exited with status {status}")

    def remove(self, pod):
        self.pods.remove(pod)
        self.write_targets()

    async def replace(self, pod):
        if pod.replica.is_stateful:
            await self.stop(pod)
            await asyncio.sleep(STEP_S)
            await self.start(pod)
        else:
            await self.add(pod.replica)
            await self.stop(pod)
            self.remove(pod)

    async def kill(self, pod):
        with contextlib.suppress(ProcessLookupError):
            pod.process.kill()
        await pod.process.wait()

    def log_lines(self):
        return [
            f"{pod.name} logged: {line}"
            for pod in self.all_pods
            for line in self.log_file(pod).read_text().splitlines()
        ]


async def is_ready(pod):
    try:
        return (await http_request(pod.probes, "/readyz")).status == 200
    except OSError:
        return False


async def update_services(shop, replicas, rounds):
    for replica in replicas:
        await shop.add(replica)
    await asyncio.sleep(STEP_S)
    for _ in range(rounds):
        for pod in list(shop.pods):
            await shop.replace(pod)
            await asyncio.sleep(STEP_S)


async def update_keepers(shop, rounds, query):
    """Restart each keeper while a backlog drains. Each round has a publisher with a new backlog."""

    async def pending(pod):
        series = await query(f'plumtree_kept_group_pending{{instance="{pod.name}"}}')
        return sum(int(each["value"][1]) for each in series)

    async def has_backlog(pod):
        return await pending(pod) > MIN_BACKLOG_S * shop.rate

    async def wait_for_backlog(*, expected, timeout_s):
        deadline = time.monotonic() + timeout_s
        while any([await has_backlog(each) != expected for each in keepers]):
            if time.monotonic() > deadline:
                shop.problems.append(f"the backlog did not {'form' if expected else 'drain'}")
                return
            await asyncio.sleep(POLL_S)

    keepers = []
    for _ in range(KEEPER_COUNT):
        keepers.append(await shop.add(Replica("keeper", is_stateful=True)))
    await shop.add(Replica("shipper"))
    checkout = None
    for _ in range(rounds):
        if checkout is not None:
            await shop.stop(checkout)
            shop.remove(checkout)
        checkout = await shop.add(Replica("checkout"))
        await wait_for_backlog(expected=True, timeout_s=WAIT_S)
        for pod in keepers:
            await shop.replace(pod)
            await asyncio.sleep(STEP_S)
            shop.report(f"{pod.name} is back with {await pending(pod)} pending jobs")
            if not await has_backlog(pod):
                shop.problems.append(f"{pod.name} had no backlog after its restart")
        await wait_for_backlog(expected=False, timeout_s=3 * BACKLOG_S)
        shop.report("the backlog phase has ended")


async def apply_controls(shop, controls):
    if "loss" in controls:
        await shop.add(Replica("lossy"))
    if "crash" in controls:
        pod = next(each for each in shop.pods if each.replica.role in ("audit", "shipper"))
        await shop.kill(pod)
        shop.remove(pod)


def describe(series):
    labels = dict(series["metric"])
    name = labels.pop("alertname")
    details = (labels[key] for key in ("instance", "reason") if key in labels)
    return " ".join((name, *details))


async def check(shop, query, period):
    """Return the problems that Prometheus shows for `period`, a duration in its syntax."""
    fired = await query(f'count_over_time(ALERTS{{alertstate="firing"}}[{period}])')
    pending = await query('ALERTS{alertstate="pending"}')
    problems = [f"{describe(each)} fired" for each in fired]
    problems += [f"{describe(each)} is still pending" for each in pending]
    for expression in ABOVE_THRESHOLD:
        problems += [f"{each['metric']} is above its threshold" for each in await query(expression)]
    for each in await query(f'count_over_time(ALERTS{{alertstate="pending"}}[{period}])'):
        shop.report(f"{describe(each)} was pending for {each['value'][1]} s")
    for role, metric in WORK_METRICS.items():
        work = await query(f"sum by (instance) (max_over_time({metric}[{period}])) > 0")
        counts = {each["metric"]["instance"]: each["value"][1] for each in work}
        for name in (pod.name for pod in shop.all_pods if pod.replica.role == role):
            shop.report(f"{name}: {metric} reached {counts.get(name, 0)}")
            if name not in counts:
                problems.append(f"Prometheus saw no work by {name}")
    return problems


async def run(
    *, rounds=1, rate=50.0, phases=PHASES, replicas=REPLICAS, controls=(), report=lambda text: None
):
    """Run the update, and return the problems."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        shop = Shop(folder, rate, report)
        started = time.monotonic()
        try:
            async with prometheus(folder, shop.targets_file, rules=RULES, host=HOST) as server:
                if "services" in phases:
                    await update_services(shop, replicas, rounds)
                if "keepers" in phases and rounds:
                    await update_keepers(shop, rounds, server.query)
                await apply_controls(shop, controls)
                await asyncio.sleep(SETTLE_S)
                period = f"{time.monotonic() - started:.0f}s"
                problems = await check(shop, server.query, period)
                problems += await server.rule_problems()
            for pod in sorted(shop.pods, key=lambda each: STOP_ORDER.get(each.replica.role, 1)):
                await shop.stop(pod)
            return problems + shop.problems + shop.log_lines()
        finally:
            for pod in shop.all_pods:
                if pod.process is not None:
                    await shop.kill(pod)


def main():
    parser = argparse.ArgumentParser(
        prog="scripts/soak alerts",
        description="Replace every process under load, while Prometheus evaluates the alerts.",
        formatter_class=argparse.ArgumentDefaultsHelpFormatter,
    )
    parser.add_argument("--rounds", type=int, default=1, help="replacements of each process")
    parser.add_argument("--rate", type=float, default=50.0, help="orders per second and publisher")
    parser.add_argument(
        "--phase",
        dest="phases",
        action="append",
        default=argparse.SUPPRESS,
        choices=PHASES,
        help="run only this phase",
    )
    parser.add_argument(
        "--control",
        dest="controls",
        action="append",
        default=argparse.SUPPRESS,
        choices=("crash", "loss"),
        help="end with a kill -9 or with lost messages, which must fail the run; repeatable",
    )
    options = parser.parse_args()
    if options.rounds < 0 or options.rate <= 0:
        parser.error("--rounds must not be negative, and --rate must be positive")
    if shutil.which("prometheus") is None:
        parser.error("Prometheus is not installed (Debian's package prometheus has it)")
    started = time.monotonic()

    def report(text):
        print(f"[{time.monotonic() - started:6.1f} s] {text}", file=sys.stderr)

    problems = asyncio.run(run(**vars(options), report=report))
    print(
        "\n".join(f"BROKEN: {each}" for each in problems) or "no alert fired, and none is pending"
    )
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
