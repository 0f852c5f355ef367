"""One node sees 100,000 short-lived instances of one identity over a week of virtual time.

    python -m benchmarks.week                      a day, then a week
    python -m benchmarks.week --senders 10000 --json

Reports the node's memory use, and exits with 1 if it delivers any message twice. The node is a Core
object without signatures.

Each instance runs for 20 s and broadcasts three messages. Half of them leave, a quarter crash, and
a quarter crash before the node discovers them. The node has a link to a fifth of those it
discovers, and learns of the rest through a permanent peer. Names derive from 20,000 addresses, so
they recur. One instance in twenty has a clock that is an hour behind, and so does the node itself
for one hour each day. Throughout, a peer with longer retention replays old messages.
"""

import argparse
import gc
import json
import sys
import time
from collections import deque
from collections.abc import Iterable
from random import Random
from types import FunctionType, ModuleType

import attrs

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.driver.auth.signing import INSTANCE_RECORD_VALID_MS
from plumtree_quic.ids import MemberKey, NodeId, instance_from_address, member_key
from plumtree_quic.messages.broadcast import Gossip
from plumtree_quic.messages.link import Hello
from plumtree_quic.messages.membership import Ack, Ping, Records, StateUpdates
from plumtree_quic.messages.signed import Bundle, MemberState, Record, StateUpdate
from plumtree_quic.proto.core import Core
from plumtree_quic.proto.effects import Deliver, Effect, SendDatagram
from plumtree_quic.wire import build_bundle, build_record, build_update, parse_bundle

DAY_S = 86_400.0
HOUR_S = 3_600.0
START_MS = 1_700_000_000_000
LIFETIME_S = 20.0
MESSAGES = 3
ADDRESSES = 20_000
# How long the node accepts a message, and how many old ones are replayed per new one.
MAX_AGE_S = 300.0
REPLAYS = 2
MAX_OLD = 10_000
IDENTITY = NodeId("spiffe://bench/job")
ME = NodeId("spiffe://bench/node/me")
PEER = NodeId("spiffe://bench/node/peer")
# Probe rarely, so that most of the run time goes to the instances.
CONFIG = PlumtreeConfig.lan(
    probe_interval=30.0, probe_timeout=10.0, suspicion_timeout=60.0, maintenance_interval=60.0
)


@attrs.frozen
class Week:
    """The results.

    Attributes:
        refused: New messages that the node rejected as old.
        twice: Duplicate deliveries.
        origins_most, members_most: Peak numbers of known origins and members, including dead ones.
        held_mb: The node's memory use at the end.
    """

    days: float
    senders: int
    delivered: int
    refused: int
    twice: int
    origins_most: int
    members_most: int
    held_mb: float
    cpu_s: float


@attrs.frozen
class _Job:
    """One instance. `is_known`: the node has its record. `is_linked`: the node has a link to it."""

    record: Record
    ends_at: float
    leaves: bool
    is_known: bool
    is_linked: bool


def _record(node_id: NodeId, epoch: int, signed_ms: int) -> Record:
    return build_record(
        node_id=node_id,
        epoch=epoch,
        incarnation=0,
        addresses=("10.0.0.1:7946",),
        valid_until=signed_ms + INSTANCE_RECORD_VALID_MS,
        signed_at=signed_ms,
        minor=2,
    )


def _update(
    subject: MemberKey,
    epoch: int,
    incarnation: int,
    state: MemberState,
    signer: MemberKey | None = None,
) -> StateUpdate:
    return build_update(
        target=subject, epoch=epoch, incarnation=incarnation, state=state, signer=signer or subject
    )


def _hello(record: Record) -> Hello:
    return Hello(1, 2, 0, "", record, 1_200, bytes(16), wanted=True)


class World:
    """One node, and the processes around it."""

    def __init__(self) -> None:
        self.now = 0.0
        self._rng = Random(1)
        self._jobs: deque[_Job] = deque()
        self._alive: dict[NodeId, None] = {PEER: None}
        self._old: list[tuple[NodeId, Bundle]] = []
        self._seen: set[tuple[MemberKey, int, int]] = set()
        self.delivered = 0
        self.refused = 0
        self.twice = 0
        self.origins_most = 0
        self.members_most = 0
        self.core = Core(
            _record(ME, 1, START_MS),
            CONFIG,
            self._rng,
            make_record=lambda incarnation: attrs.evolve(
                _record(ME, 1, self.wall_ms()), incarnation=incarnation
            ),
            make_update=lambda *fields: _update(*fields, self.core.key),
            wall_ms=self.wall_ms,
            decode=parse_bundle,
            max_age_s=MAX_AGE_S,
        )
        self.core.start(0.0)
        self.core.broadcasts.baseline.mark_rejoined()
        self._perform(self.core.link_up(PEER, _hello(_record(PEER, 1, START_MS)), 0.0))

    def wall_ms(self) -> int:
        """The node's clock, which is an hour behind in the third hour of each day."""
        behind_s = HOUR_S if self.now % DAY_S // HOUR_S == 2 else 0.0
        return START_MS + int(1000 * (self.now - behind_s))

    def _perform(self, effects: Iterable[Effect]) -> None:
        """Record deliveries, and ack probes on behalf of live instances."""
        for effect in effects:
            if isinstance(effect, Deliver):
                bundle = effect.bundle
                message = (bundle.origin, bundle.epoch, bundle.first)
                self.delivered += 1
                self.twice += message in self._seen
                self._seen.add(message)
            elif isinstance(effect, SendDatagram) and isinstance(effect.message, Ping):
                self._ack_probe(effect.peer, effect.message)

    def _ack_probe(self, peer: NodeId, ping: Ping) -> None:
        if peer in self._alive:
            self._perform(self.core.receive(peer, Ack(ping.nonce), self.now))

    def run(self, until: float) -> None:
        """Advance time to `until`, ending the instances whose lifetime is over."""
        while True:
            deadline = self.core.next_deadline()
            end = self._jobs[0].ends_at if self._jobs else until
            self.now = max(self.now, min(until, end, deadline))
            self._perform(self.core.advance(self.now))
            if self._jobs and end <= self.now:
                self._end(self._jobs.popleft())
            elif self.now >= until:
                return

    def start_job(self) -> None:
        """Start one more instance, and broadcast its messages."""
        rng = self._rng
        number = self._rng.randrange(ADDRESSES)
        node_id = IDENTITY.with_instance(
            instance_from_address(f"10.0.{number >> 8}.{number & 255}:7946")
        )
        if node_id in self._alive:
            return
        signed_ms = START_MS + int(1000 * self.now)
        if rng.random() < 0.05:
            signed_ms -= int(1000 * HOUR_S)
        # Its epoch exceeds that of the newest record that the node has for this name.
        previous = self.core.record_of(node_id)
        record = _record(node_id, max(signed_ms, previous.epoch + 1 if previous else 1), signed_ms)
        leaves = rng.random() < 0.5
        is_known = leaves or rng.random() < 0.5
        job = _Job(record, self.now + LIFETIME_S, leaves, is_known, is_known and rng.random() < 0.2)
        self._jobs.append(job)
        self._alive[node_id] = None
        if job.is_linked:
            self._perform(self.core.link_up(node_id, _hello(record), self.now))
        elif job.is_known:
            self._perform(self.core.receive(PEER, Records((record,), ()), self.now))
        for seq in range(1, MESSAGES + 1):
            bundle = build_bundle(
                origin=member_key(node_id),
                instance=node_id.instance,
                epoch=record.epoch,
                first=seq,
                messages=[("", b"done")],
                signed_at=signed_ms,
            )
            accepted = self._receive(node_id if job.is_linked else PEER, node_id, bundle)
            self.refused += not accepted
            self._old.append((node_id, bundle))
        for origin, bundle in rng.choices(self._old, k=REPLAYS * MESSAGES):
            self._receive(PEER, origin, bundle)
        while len(self._old) > MAX_OLD:
            self._old[rng.randrange(len(self._old))] = self._old.pop()
        self.origins_most = max(self.origins_most, len(self.core.broadcasts.streams.origins))

    def _receive(self, peer: NodeId, origin: NodeId, bundle: Bundle) -> bool:
        """Pass a bundle to the node, and return whether it was delivered."""
        before = self.delivered
        self.core.add_origin(origin)
        self._perform(self.core.receive(peer, Gossip(1, bundle), self.now))
        return self.delivered > before

    def _end(self, job: _Job) -> None:
        node_id = job.record.node_id
        del self._alive[node_id]
        if not job.is_known:
            return
        fields = (member_key(node_id), job.record.epoch, 0)
        if job.leaves:
            updates = [_update(*fields, MemberState.LEFT)]
        else:
            # Its monitors suspect it.
            monitors = [each for each in self._alive if self.core.overlay.is_monitor(each, node_id)]
            updates = [
                _update(*fields, MemberState.SUSPECT, member_key(each)) for each in monitors[:3]
            ]
        self._perform(self.core.receive(PEER, StateUpdates(tuple(updates)), self.now))
        if job.is_linked:
            self._perform(self.core.link_down(node_id, self.now, had_in_flight=False))
        if len(self._seen) % 64 == 0:
            self.members_most = max(self.members_most, sum(1 for _ in self.core.table))

    def held_bytes(self) -> int:
        """Return the memory use of the node, excluding the simulated instances."""
        counted = {id(each): each for each in (self, *vars(self).values())}
        del counted[id(self.core)]
        left: list[object] = [self.core]
        size = 0
        while left:
            each = left.pop()
            if id(each) not in counted and not isinstance(each, type | ModuleType | FunctionType):
                counted[id(each)] = each
                size += sys.getsizeof(each)
                left += gc.get_referents(each)
        return size


def simulate(days: float, senders: int) -> Week:
    """Run `senders` instances, evenly spaced over `days`."""
    started_at = time.process_time()
    world = World()
    for number in range(senders):
        world.run((number + 1) * days * DAY_S / senders)
        world.start_job()
    cpu_s = time.process_time() - started_at
    return Week(
        days=days,
        senders=senders,
        delivered=world.delivered,
        refused=world.refused,
        twice=world.twice,
        origins_most=world.origins_most,
        members_most=world.members_most,
        held_mb=world.held_bytes() / 1e6,
        cpu_s=cpu_s,
    )


def main() -> int:
    """Simulate a day and a week, and print the results."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--senders", type=int, default=100_000, help="instances per week")
    parser.add_argument("--json", action="store_true", help="one JSON object per line")
    args = parser.parse_args()
    twice = 0
    for days in (1, 7):
        week = simulate(days, args.senders * days // 7)
        twice += week.twice
        if args.json:
            print(json.dumps(attrs.asdict(week)), flush=True)
            continue
        print(
            f"{week.days} days, {week.senders:,} senders: {week.delivered:,} messages delivered, "
            f"{week.twice} of them twice, {week.refused} rejected as old; {week.origins_most:,} "
            f"senders and {week.members_most:,} members known at most; {week.held_mb:.1f} MB held; "
            f"{week.cpu_s:.0f} s of CPU",
            flush=True,
        )
    return 1 if twice else 0


if __name__ == "__main__":
    sys.exit(main())
