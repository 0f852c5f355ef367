"""Starts, watches and stops the node processes (worker.py) of a local benchmark."""

import asyncio
import contextlib
import json
import os
import signal
import sys
import tempfile
import time
from collections import deque
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import Any, NoReturn

from plumtree_quic.cli.bench.cleanup import cancel_on_signals, supervise
from plumtree_quic.errors import PlumtreeError
from plumtree_quic.security.certs import DevCa

START_TIMEOUT_S = 60.0
# A worker without a heartbeat for this long, plus a second per node, is frozen.
SILENCE_TIMEOUT_S = 10.0
_WATCH_INTERVAL_S = 0.25
# Lines of stderr to keep per process; enough for a traceback.
MAX_STDERR_LINES = 200


class WorkerProcess:
    """Handle to a worker process: sends it commands and collects its events."""

    def __init__(self, name: str, process: asyncio.subprocess.Process) -> None:
        self.name = name
        self.process = process
        self.address = ""
        self.node_id = ""
        self.delivered = 0
        self.cpu_s = 0.0
        self._sampled_cpu_s = 0.0
        self._sampled_at = time.monotonic()
        self.silent_s = 0.0
        self.killed = False
        self.events: list[dict[str, Any]] = []
        self.stderr_lines: deque[str] = deque(maxlen=MAX_STDERR_LINES)
        self._changed = asyncio.Event()
        self._stdout_task = asyncio.create_task(self._read_events())
        self._stderr_task = asyncio.create_task(self._read_stderr())

    async def _read_events(self) -> None:
        assert self.process.stdout is not None
        async for line in self.process.stdout:
            if not line.endswith(b"\n"):
                break  # the process died while it was writing
            event = json.loads(line)
            self.silent_s = 0.0
            if event["event"] == "progress":
                self.delivered = event["delivered"]
                self.cpu_s = event["cpu_s"]
                self._sampled_cpu_s = event["sampled_cpu_s"]
                self._sampled_at = time.monotonic()
            else:
                self.events.append(event)
            self._changed.set()
        self._changed.set()

    async def _read_stderr(self) -> None:
        """Read stderr continuously, because a full pipe would block the process."""
        assert self.process.stderr is not None
        async for line in self.process.stderr:
            self.stderr_lines.append(line.decode(errors="replace").rstrip())

    def max_sampled_cpu_s(self) -> float:
        """Return the sampled CPU time, assuming full use of a core since the last heartbeat."""
        return self._sampled_cpu_s + time.monotonic() - self._sampled_at

    def send(self, op: str, **fields: Any) -> None:
        """Send a command. The result arrives as an event."""
        assert self.process.stdin is not None
        with contextlib.suppress(ConnectionError):
            self.process.stdin.write(json.dumps({"op": op, **fields}).encode() + b"\n")

    def latest_event(self, *kinds: str) -> dict[str, Any] | None:
        """Return the latest event of any of the given kinds."""
        return next((event for event in reversed(self.events) if event["event"] in kinds), None)

    def clear_events(self, *kinds: str) -> None:
        """Discard past events of the given kinds, so that `wait` sees only new ones."""
        self.events = [event for event in self.events if event["event"] not in kinds]

    async def wait(self, *kinds: str, timeout_s: float | None = START_TIMEOUT_S) -> dict[str, Any]:
        """Wait for an event. Raises PlumtreeError on timeout or if the process exits."""
        try:
            async with asyncio.timeout(timeout_s):
                while (event := self.latest_event(*kinds)) is None:
                    await self.check()
                    self._changed.clear()
                    await self._changed.wait()
        except TimeoutError:
            event_names = " or ".join(kinds)
            raise PlumtreeError(
                f"node process {self.name} did not report {event_names} in {timeout_s:g} s"
            )
        return event

    async def check(self) -> None:
        """Raise PlumtreeError if the process has failed or exited."""
        if aborted := self.latest_event("aborted"):
            raise PlumtreeError(f"node process {self.name} failed: {aborted['error']}")
        if self._stdout_task.done():
            raise PlumtreeError(f"node process {self.name} exited: {await self.exit_reason()}")

    async def exit_reason(self) -> str:
        """Return the signal that ended the process, its last stderr line, or its exit code."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(2.0):
                await asyncio.shield(self._stderr_task)
                if (code := await self.process.wait()) < 0:
                    return f"signal {-code} ({signal.strsignal(-code)})"
                lines = [line for line in self.stderr_lines if line]
                return lines[-1] if lines else f"exit code {code}"
        return "unknown reason"

    async def kill(self) -> None:
        """Simulate a crash with SIGKILL."""
        self.killed = True
        self.send_sigkill()
        await self.process.wait()

    def send_sigkill(self) -> None:
        """Kill the process without waiting for it."""
        if self.process.returncode is None:
            # Process.kill() can reap a process that has just exited, and asyncio then warns.
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.process.pid, signal.SIGKILL)

    async def close(self) -> None:
        """Stop the process gracefully, and kill it if that times out."""
        if self.process.returncode is None:
            self.send("stop")
            try:
                async with asyncio.timeout(12.0):
                    await self.process.wait()
            except TimeoutError:
                self.send_sigkill()
                await self.process.wait()
        self._stdout_task.cancel()
        self._stderr_task.cancel()
        await asyncio.wait((self._stdout_task, self._stderr_task))


class LocalCluster:
    """The worker processes of one benchmark, and their certificates."""

    def __init__(self, directory: Path, preset: str = "lan") -> None:
        self.directory = directory
        self.preset = preset
        self.ca = DevCa.create(directory, trust_domain="cluster")
        self.workers: list[WorkerProcess] = []
        self._options: dict[str, Any] = {}

    async def spawn(
        self,
        name: str,
        *,
        issuer: DevCa | None = None,
        settings: Mapping[str, object] | None = None,
        on_disk: bool = False,
        **options: Any,
    ) -> WorkerProcess:
        """Start a worker and wait until it is listening.

        Args:
            issuer: signs the worker's certificate. Defaults to the cluster's CA.
            settings: protocol settings, by the names that --set uses.
            on_disk: give the node a state directory.
            options: further arguments of the worker.
        """
        issuer = issuer if issuer is not None else self.ca
        if not (issuer.directory / f"{name}.crt").exists():
            issuer.issue(name)
        arguments = {
            "cert": str(issuer.directory / f"{name}.crt"),
            "key": str(issuer.directory / f"{name}.key"),
            "ca": str(issuer.directory / "ca.crt"),
            "listen": "127.0.0.1:0",
            "state_dir": str(self.directory / f"state-{name}") if on_disk else None,
            "settings": {"preset": self.preset, **(settings or {})},
            **options,
        }
        process = await asyncio.create_subprocess_exec(
            sys.executable,
            "-m",
            "plumtree_quic.cli.bench.worker",
            json.dumps(arguments),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            limit=1 << 24,
        )
        worker = WorkerProcess(name, process)
        self.workers.append(worker)
        ready = await worker.wait("ready")
        worker.address = ready["address"]
        worker.node_id = ready["node_id"]
        return worker

    async def start(self, nodes: int, key_type: str = "p256", **options: Any) -> None:
        """Spawn `nodes` workers with `options`, and wait until they have formed a cluster."""
        self._options = options
        names = [f"n{index}" for index in range(nodes)]
        for name in names:
            self.ca.issue(name, key_type=key_type)
            await asyncio.sleep(0)  # RSA keys take seconds, so let a signal interrupt
        await asyncio.gather(*(self.spawn(name, **options) for name in names))
        self.workers.sort(key=lambda worker: int(worker.name[1:]))
        for worker in self.workers:
            self._join(worker)
        await supervise(self.converge(nodes), self.watch())

    async def restart(self, worker: WorkerProcess) -> None:
        """Replace a killed worker, keeping its address and files."""
        self._join(await self.spawn(worker.name, listen=worker.address, **self._options))

    def _join(self, worker: WorkerProcess) -> None:
        seeds = [each.address for each in self.live_workers() if each.address]
        worker.send("join", seeds=seeds[:3])

    async def converge(self, nodes: int) -> None:
        """Wait until every live worker knows `nodes` members and has its links."""
        for worker in self.live_workers():
            worker.clear_events("converged")
            worker.send("converge", nodes=nodes)
        await asyncio.gather(*(worker.wait("converged") for worker in self.live_workers()))

    async def watch(self) -> NoReturn:
        """Raise PlumtreeError when a worker fails, exits or freezes."""
        while True:
            await asyncio.sleep(_WATCH_INTERVAL_S)
            for worker in self.live_workers():
                await worker.check()
                # Count intervals instead of reading the clock, because Ctrl-Z suspends us too.
                worker.silent_s += _WATCH_INTERVAL_S
                if worker.address and worker.silent_s > SILENCE_TIMEOUT_S + len(self.workers):
                    raise PlumtreeError(
                        f"node process {worker.name} has not responded for {worker.silent_s:.0f} s"
                    )

    def live_workers(self) -> list[WorkerProcess]:
        """Return the workers that have not been killed."""
        return [worker for worker in self.workers if not worker.killed]

    async def close(self) -> None:
        """Stop all workers."""
        await asyncio.gather(*(worker.close() for worker in self.workers))


@contextlib.asynccontextmanager
async def local_cluster(preset: str = "lan") -> AsyncIterator[LocalCluster]:
    """Create a `LocalCluster` that leaves no process or private key behind, even after a signal."""
    with cancel_on_signals(), tempfile.TemporaryDirectory(prefix="plumtree-cluster-") as directory:
        cluster = LocalCluster(Path(directory), preset)
        try:
            yield cluster
            await cluster.close()
        except BaseException:
            for worker in cluster.workers:
                worker.send_sigkill()
            await cluster.close()
            raise
