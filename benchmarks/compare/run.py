"""Starts and controls the processes of one system, and measures their cost."""

import array
import asyncio
import contextlib
import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

import attrs

from benchmarks.compare import keys
from benchmarks.compare.servers import server

HERE = Path(__file__).parent
ENVIRONMENTS = HERE.parents[1] / "build/compared"
WARM_UP = {"count": 300, "size": 100, "rate": 300.0}
DELIVERY_TIMEOUT_S = 60.0
REPLY_TIMEOUT_S = 180.0
TICKS_PER_S = os.sysconf("SC_CLK_TCK")


@attrs.frozen
class System:
    """A system under test. `package` lists the requirements of its own virtual environment."""

    title: str
    module: str
    package: str = ""
    options: dict[str, object] = attrs.field(factory=dict)


@attrs.frozen
class Case:
    """A workload. `rate` is in messages per second, or None for full speed."""

    size: int
    count: int
    rate: float | None = None

    def __str__(self) -> str:
        speed = "full speed" if self.rate is None else f"{self.rate:,.0f} a second"
        return f"{self.size:,} B, {speed}"


@attrs.frozen
class Result:
    """Results over all processes, including any server. `last_ms` is the slowest subscriber's."""

    cpu_us: float
    deliveries_per_s: float
    last_ms_p50: float
    last_ms_p99: float
    lost: int
    twice: int


def median(results: list[Result]) -> Result:
    """Return the median of each metric, and the sum of lost and duplicated messages."""
    rows = [attrs.asdict(each) for each in results]
    columns = {name: [row[name] for row in rows] for name in rows[0]}
    return Result(
        **{
            name: sum(values) if name in ("lost", "twice") else statistics.median(values)
            for name, values in columns.items()
        }
    )


class Process:
    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process

    @classmethod
    async def start(cls, system: System, role: str, options: dict[str, object]) -> "Process":
        command = (python_of(system), str(HERE / "member.py"), system.module, role)
        pipe = asyncio.subprocess.PIPE
        return cls(
            await asyncio.create_subprocess_exec(
                *command, json.dumps(options | system.options), stdin=pipe, stdout=pipe
            )
        )

    async def receive(self, key: str) -> object:
        async with asyncio.timeout(REPLY_TIMEOUT_S):
            line = await self._process.stdout.readline()
        if not line:
            status = await self._process.wait()
            raise SystemExit(f"error: a process exited with status {status}; see its output above")
        return json.loads(line)[key]

    def send(self, command_name: str, **fields: object) -> None:
        self._process.stdin.write(json.dumps({"do": command_name, **fields}).encode() + b"\n")

    async def stop(self) -> None:
        self._process.stdin.close()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(10):
                await self._process.wait()
        if self._process.returncode is None:
            self._process.kill()
            await self._process.wait()

    @property
    def pid(self) -> int:
        return self._process.pid


def cpu_s(pid: int) -> float:
    """Return the user and system CPU time of all threads of a process."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].split()
    return (int(fields[11]) + int(fields[12])) / TICKS_PER_S


def python_of(system: System) -> str:
    """Return the interpreter for this system, creating its environment if necessary."""
    if not system.package:
        return sys.executable
    home = ENVIRONMENTS / system.package.replace(" ", "+")
    python = home / "bin/python"
    if not python.exists():
        print(f"installing {system.package}", file=sys.stderr)
        pip = [python, "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
        try:
            subprocess.run([sys.executable, "-m", "venv", "--clear", home], check=True)
            subprocess.run([*pip, *system.package.split()], check=True)
        except BaseException:  # a partial environment would later look complete
            shutil.rmtree(home, ignore_errors=True)
            raise
    return str(python)


async def measure(system: System, readers: int, cases: list[Case]) -> list[Result]:
    names = ["publisher", *(f"reader{number}" for number in range(readers))]
    with tempfile.TemporaryDirectory() as scratch:
        directory = Path(scratch)
        make_keys(system, directory, names)
        async with server(system.module, directory) as (servers, server_options):
            members: list[Process] = []
            address = None
            try:
                for name in names:
                    role = "reader" if members else "publisher"
                    member_options = server_options | {
                        "certs": scratch,
                        "name": name,
                        "address": address,
                    }
                    members.append(await Process.start(system, role, member_options))
                    at = await members[-1].receive("address")
                    address = address or at
                pids = [*servers, *(each.pid for each in members)]
                for each in members:
                    each.send("settle", others=readers)
                    await each.receive("settled")
                await run_case(members, [], Case(**WARM_UP), directory)
                return [await run_case(members, pids, each, directory) for each in cases]
            finally:
                await asyncio.gather(*(each.stop() for each in members))


def make_keys(system: System, directory: Path, names: list[str]) -> None:
    if system.module == "plumtree":
        from plumtree_quic.security.certs import DevCa

        ca = DevCa.create(directory / "ca")
        for name in names:
            ca.issue(name)
        for each in (directory / "ca").iterdir():
            each.rename(directory / each.name)
    elif system.module == "zeromq":
        make = "import sys, zmq.auth; zmq.auth.create_certificates(*sys.argv[1:])"
        for name in names:
            subprocess.run([python_of(system), "-c", make, directory, name], check=True)
    else:
        keys.issue(directory, [*names, "server"])


async def run_case(members: list[Process], pids: list[int], case: Case, directory: Path) -> Result:
    publisher, *readers = members
    for each in readers:
        each.send("expect", count=case.count)
        await each.receive("expecting")
    before = sum(map(cpu_s, pids))
    publisher.send("publish", **attrs.asdict(case))
    await publisher.receive("published")
    for each in readers:
        each.send("arrived", within_s=DELIVERY_TIMEOUT_S)
    counted = [await each.receive("counted") for each in readers]
    spent_s = sum(map(cpu_s, pids)) - before
    times = []
    for each in members:
        each.send("times", path=str(directory / "times"))
        await each.receive("written")
        times.append(array.array("d", (directory / "times").read_bytes()))
    sent, *received = times
    # Latency to the last subscriber is undefined for a message that one of them missed.
    arrived = [(sent_at, *at) for sent_at, *at in zip(sent, *received, strict=True) if all(at)]
    last = sorted(max(at) - sent_at for sent_at, *at in arrived)
    deliveries = case.count * len(readers)
    return Result(
        cpu_us=1e6 * spent_s / deliveries,
        deliveries_per_s=deliveries / (max(map(max, received)) - sent[0]),
        last_ms_p50=1e3 * statistics.median(last),
        last_ms_p99=1e3 * last[int(0.99 * len(last))],
        lost=sum(each["lost"] for each in counted),
        twice=sum(each["twice"] for each in counted),
    )
