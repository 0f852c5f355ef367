"""`plumtree-quic cluster-member`: one node of a benchmark cluster on several machines.

The members ask each other how far they are; none of them leads. Each prints its counts as one line
of JSON, and `plumtree-quic cluster --merge` adds them up. worker.py does the counting.
"""

import asyncio
import json
import signal
import sys
import time
from functools import partial
from typing import Any

import attrs
import click

from plumtree_quic.cli.bench.cluster import (
    FULL_MESH_MEMBERS_MAX,
    STALL_TIMEOUT_S,
    Run,
    run_flags,
    shares,
)
from plumtree_quic.cli.bench.worker import Tally, publish
from plumtree_quic.cli.flags import read_settings, settings_flags
from plumtree_quic.config import Settings
from plumtree_quic.errors import ConfigError, JoinError, LinkError, PlumtreeError
from plumtree_quic.ids import NodeId
from plumtree_quic.messages import MemberState
from plumtree_quic.node import Delegate, Node, Subscription

# The stage of a member. It answers every request with this and its monotonic clock.
_STARTING, _COUNTING, _DONE = range(3)
_ASK_AGAIN_S = 0.25
# Of this many answers the fastest one gives the best estimate of a clock.
_CLOCK_QUESTIONS = 20
# Settings that `plumtree-quic node` needs beside running a node.
_NOT_SERVED = (
    "log_format",
    "log_level",
    "tracing",
    "http",
    "http_probes",
    "http_names",
    "socket_group",
)


@click.command("cluster-member")
@partial(settings_flags, without=_NOT_SERVED)
@click.option("--nodes", type=click.IntRange(2, 256), required=True, help="Members in all.")
@run_flags
def member(
    nodes: int, messages: int, size: int, rate: float | None, publishers: int, **flags: Any
) -> None:
    """Run one node of an encrypted benchmark cluster on several machines.

    Start --nodes of them, all with the same --messages, --size, --rate and --publishers. The
    settings are those of `plumtree-quic node`, but there is no HTTP and no admin socket. Each waits
    for the others, publishes if it is among the first --publishers by name, and prints one line
    when all members have all messages. `plumtree-quic cluster --merge` adds the lines up.
    """
    if publishers > nodes:
        raise ConfigError(f"--publishers {publishers} of --nodes {nodes}: at most all can publish")
    run = Run(messages=messages, size=size, publishers=publishers, rate=rate)
    asyncio.run(_run(nodes, run, read_settings(flags)))


async def _run(nodes: int, run: Run, settings: Settings) -> None:
    task = asyncio.current_task()
    assert task is not None
    # A signal without a handler does not end the first process of a container.
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    try:
        await _Member(nodes, run, settings).take_part()
    except asyncio.CancelledError:
        sys.exit(128 + signal.SIGTERM)


@attrs.frozen
class _Clock:
    """The clock of another member. ahead_ns: how far it is ahead of this one. error_ns: the
    possible error.
    """

    ahead_ns: int
    error_ns: int


class _Member(Delegate):
    def __init__(self, nodes: int, run: Run, settings: Settings) -> None:
        self.nodes = nodes
        self.run = run
        self.stage = _STARTING
        self.seeds = settings.node.seeds
        self.node = Node.from_settings(settings, delegate=self)

    def on_request(self, sender: NodeId, payload: bytes) -> bytes:  # noqa: ARG002  (the contract's)
        return json.dumps([self.stage, time.monotonic_ns()]).encode()

    async def take_part(self) -> None:
        """Join, count, and print the report."""
        began = time.monotonic()
        async with self.node as node:
            _say(f"{node.id} listens on {node.address} and waits for {self.nodes} members")
            joining = asyncio.create_task(self._join())
            try:
                await self._converge()
            finally:
                joining.cancel()
            publishers = self._everybody()[: self.run.publishers]
            counts, warm = shares(self.run, publishers)
            clocks = {each: await self._clock_of(each) for each in publishers if each != node.id}
            ahead_ns: dict[str, int] = {each: clock.ahead_ns for each, clock in clocks.items()}
            tally = Tally(counts, {}, warm, ahead_ns)
            reading = asyncio.create_task(self._read(node.subscribe(), tally))
            tally.begin(node)
            self.stage = _COUNTING
            await self._until_others(_COUNTING)
            startup_s = time.monotonic() - began
            _say(f"all {self.nodes} members are here after {startup_s:.1f} s")
            rate = self.run.rate / self.run.publishers if self.run.rate else None
            publishing = asyncio.create_task(
                publish(node, counts.get(node.id, 0), self.run.size, rate)
            )
            try:
                await self._until_complete(tally)
                await publishing
                # Ask now, because these members are still waiting for this one.
                again = {each: await self._clock_of(each) for each in clocks}
                self.stage = _DONE
                await self._until_others(_DONE)
            finally:
                publishing.cancel()
                reading.cancel()
            errors = [
                clock.error_ns + again[each].error_ns + abs(clock.ahead_ns - again[each].ahead_ns)
                for each, clock in clocks.items()
            ]
            line = {
                "event": "member",  # first: `cluster --merge` knows the line by it
                "node_id": node.id,
                "nodes": self.nodes,
                "run": attrs.asdict(self.run),
                "startup_s": round(startup_s, 3),
                "elapsed_s": max(0.0, tally.last_at - tally.first_sent_at),
                "clock_error_ms": round(max(errors, default=0) / 1e6, 3),
                **tally.report(),
            }
        click.echo(json.dumps(line))

    async def _join(self) -> None:
        """Report why no seed answers. The node goes on trying them."""
        while True:
            try:
                await self.node.join(self.seeds)
            except JoinError as error:
                _say(f"warning: {error}")
            else:
                return

    async def _converge(self) -> None:
        full = self.nodes <= FULL_MESH_MEMBERS_MAX
        links = self.nodes - 1 if full else min(self.nodes - 1, 8)
        while self.node.peer_count() < self.nodes - 1 or len(self.node.peers()) < links:
            await asyncio.sleep(_ASK_AGAIN_S)
        if self.node.peer_count() >= self.nodes:
            raise ConfigError(
                f"there are {self.node.peer_count() + 1} members, and --nodes is {self.nodes}: "
                "give each run a cluster of its own (PLUMTREE_CLUSTER)"
            )

    def _everybody(self) -> list[NodeId]:
        """Return all living members in an order that is the same everywhere."""
        lives = (MemberState.ALIVE, MemberState.SUSPECT)
        return sorted(each.node_id for each in self.node.members() if each.state in lives)

    async def _read(self, messages: Subscription, tally: Tally) -> None:
        async with messages:
            async for message in messages:
                tally.count(message)

    async def _until_complete(self, tally: Tally) -> None:
        """Return when everything has arrived, or when nothing has arrived for a long time."""
        delivered, moved_at = 0, time.monotonic()
        while tally.delivered < tally.due:
            if tally.delivered > delivered:
                delivered, moved_at = tally.delivered, time.monotonic()
            elif time.monotonic() - moved_at > STALL_TIMEOUT_S:
                _say(f"warning: {tally.due - delivered} messages did not come")
                return
            await asyncio.sleep(0.05)

    async def _until_others(self, stage: int) -> None:
        """Wait until all other members have reached `stage`. Members that left have seen that all
        were done.
        """
        for other in self._everybody():
            while other != self.node.id:
                answer = await self._ask(other)
                if answer is None and stage != _DONE:
                    raise PlumtreeError(f"{other} went away before the run began")
                if answer is None or answer[0] >= stage:
                    break
                await asyncio.sleep(_ASK_AGAIN_S)

    async def _ask(self, other: NodeId) -> tuple[int, int] | None:
        """Return the stage of `other` and its clock in ns; None if it is no member any more."""
        while other in self._everybody():
            try:
                stage, clock_ns = json.loads(await self.node.request(other, b""))
            except (TimeoutError, LinkError):
                continue  # a link that is being replaced, or a busy machine
            return int(stage), int(clock_ns)
        return None

    async def _clock_of(self, other: NodeId) -> _Clock:
        """Compare clocks: the other member wrote its answer between the question and its arrival
        here.
        """
        best = _Clock(0, 1 << 62)
        for _ in range(_CLOCK_QUESTIONS):
            asked_ns = time.monotonic_ns()
            answer = await self._ask(other)
            answered_ns = time.monotonic_ns()
            if answer is None:
                raise PlumtreeError(f"{other}, which publishes, went away before all was delivered")
            error_ns = (answered_ns - asked_ns) // 2
            if error_ns < best.error_ns:
                best = _Clock(answer[1] - asked_ns - error_ns, error_ns)
        return best


def _say(text: str) -> None:
    click.echo(text, err=True)
