"""A node process of a local benchmark, controlled by JSON lines on stdin.

Started by processes.py. Each command has an "op", and the worker reports back with JSON events on
stdout. Times are on the monotonic clock, which all processes on a host share.
"""

import asyncio
import json
import sys
import time
from collections.abc import Awaitable, Mapping
from pathlib import Path
from typing import Any, NoReturn

import attrs

from plumtree_quic.cli.bench.cleanup import supervise
from plumtree_quic.cli.bench.participant import Participant
from plumtree_quic.cli.bench.tally import STALL_TIMEOUT_S
from plumtree_quic.cli.bench.workload import Workload
from plumtree_quic.config import NodeSettings, RawValue, Settings
from plumtree_quic.errors import PlumtreeError
from plumtree_quic.ids import NodeId
from plumtree_quic.node import Delegate
from plumtree_quic.pubsub.subscription import Subscription

_HEARTBEAT_INTERVAL_S = 0.5


def _emit(event: str, **fields: Any) -> None:
    print(json.dumps({"event": event, **fields}), flush=True)


class _Worker(Delegate):
    def __init__(
        self,
        *,
        settings: Mapping[str, object],
        private: bool = False,
        requests: bool = False,
        sample_path: str | None = None,
        **node_settings: Any,
    ) -> None:
        arguments = {path: RawValue(value, path) for path, value in settings.items()}
        self.participant = Participant(
            attrs.evolve(Settings.read({}, arguments), node=NodeSettings(**node_settings)),
            self,
            private=private,
            requests=requests,
            sample=Path(sample_path).read_bytes() if sample_path else b"",
        )
        self.node = self.participant.node
        self.victims_exited = asyncio.Event()
        self.unread_subscriptions: list[Subscription] = []

    def on_member_suspected(self, node_id: NodeId) -> None:
        _emit("suspected", node_id=node_id, at=time.monotonic())

    def on_member_failed(self, node_id: NodeId) -> None:
        _emit("failed", node_id=node_id, at=time.monotonic())

    def on_security_event(self, kind: str, fields: Mapping[str, object]) -> None:
        if kind == "credentials.rotated":
            _emit("rotated", at=time.monotonic(), leaf_sha256=fields["leaf_sha256"])

    async def run(self) -> None:
        async with self.node:
            try:
                await self.participant.run(supervise(self._serve(), self._send_heartbeats()))
            except* PlumtreeError as group:
                # Report it now, because shutting down can take seconds.
                _emit("aborted", error=str(group.exceptions[0]))

    async def _send_heartbeats(self) -> NoReturn:
        while True:
            await asyncio.sleep(_HEARTBEAT_INTERVAL_S)
            cpu_s = time.process_time() - self.participant.startup_cpu_s
            sampled_cpu_s = self.participant.sampled_cpu_s().get("own", cpu_s)
            delivered = self.participant.tally.delivered
            _emit("progress", delivered=delivered, cpu_s=cpu_s, sampled_cpu_s=sampled_cpu_s)

    async def _serve(self) -> None:
        """Run each command in its own task, until the "stop" command or the end of stdin."""
        reader = asyncio.StreamReader(limit=1 << 22)
        await asyncio.get_running_loop().connect_read_pipe(
            lambda: asyncio.StreamReaderProtocol(reader), sys.stdin
        )
        _emit("ready", address=self.node.address, node_id=self.node.id)
        tasks = []
        async with asyncio.TaskGroup() as group:
            async for line in reader:
                request = json.loads(line)
                if request["op"] == "stop":
                    break
                tasks.append(group.create_task(self._handle_command(request)))
            for task in tasks:
                task.cancel()

    def _request_kill(self) -> Awaitable[object]:
        self.victims_exited.clear()
        _emit("kill_due")
        return self.victims_exited.wait()

    async def _handle_command(self, request: dict[str, Any]) -> None:
        node = self.node
        participant = self.participant
        match request["op"]:
            case "join":
                try:
                    await node.join(request["seeds"], timeout=request.get("timeout", 30.0))
                except PlumtreeError as error:
                    _emit("join_failed", error=str(error))
            case "converge":
                await participant.converge(request["nodes"])
                _emit("converged")
            case "expect":
                participant.begin_round(request["base"])
                _emit("expecting")
            case "publish":
                workload = Workload(**request["workload"])
                sent = await participant.send(
                    workload,
                    request.get("position", 0),
                    request.get("start_at", time.monotonic()),
                    self._request_kill if workload.kill else None,
                )
                _emit("published", **sent)
            case "resume":
                self.victims_exited.set()
            case "receive":
                tally = participant.tally
                stall_s = request.get("stall_s", STALL_TIMEOUT_S)
                missing = await tally.wait_for(request["sent"], stall_s)
                _emit("stalled" if missing else "done", at=tally.last_delivery_at)
            case "report":
                _emit("report", **participant.report(), stats=node.stats())
            case "stick":
                # Simulate a stuck application, which subscribes but never reads.
                stuck = node.subscribe(buffer=request["buffer"], when_full=request["when_full"])
                self.unread_subscriptions.append(stuck)
                _emit("stuck")
            case "status":
                _emit("status", peers=[peer.node_id for peer in node.peers()])
            case other:
                raise PlumtreeError(f"unknown op {other!r}")


def main() -> int:
    """Run a worker with the JSON options in argv[1] until it is told to stop."""
    try:
        asyncio.run(_Worker(**json.loads(sys.argv[1])).run())
    except PlumtreeError as error:
        _emit("aborted", error=str(error))
        return 1
    except KeyboardInterrupt:
        return 130
    return 0


if __name__ == "__main__":
    sys.exit(main())
