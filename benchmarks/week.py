"""A week with 100,000 short-lived instances of one identity, at one node, in virtual time.

    python -m benchmarks.week                      a day, then a week
    python -m benchmarks.week --senders 10000 --json

It tells how much memory the node needs for them, and whether it delivers a message twice. The node
is a core object without signatures. Each instance runs for 20 s and broadcasts three messages.
Half of them leave, a quarter crash, and a quarter crash before the node has met them. It has a link
to every fifth of the others, and hears of the rest from a peer, which lives all the time. They take
their names from 20,000 addresses, so names return. One in twenty has a clock that is an hour
behind. Once a day the node's own clock is an hour behind, too, for an hour. All the while a peer
that keeps messages for longer brings old ones again. Exits with 1 if a message is delivered twice.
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
from plumtree_quic.driver.auth.signing import INSTANCE_VALID_MS
from plumtree_quic.ids import MemberKey, NodeId, instance_of, member_key
from plumtree_quic.messages import (
    Ack,
    Bundle,
    Gossip,
    Hello,
    MemberState,
    Ping,
    Record,
    Records,
    StateUpdate,
    StateUpdates,
)
from plumtree_quic.proto.core import Core
from plumtree_quic.proto.effects import Deliver, Effect, SendDatagram
from plumtree_quic.wire import build_bundle, build_record, build_update, parse_bundle

DAY_S = 86_400.0
HOUR_S = 3_600.0
BEGIN_MS = 1_700_000_000_000
LIVES_S = 20.0
MESSAGES = 3
ADDRESSES = 20_000
# How long an honest node accepts messages, and how many old ones its peer brings for each new one.
KEEPS_S = 300.0
REPEATS = 2
OLD_MAX = 10_000
IDENTITY = NodeId("spiffe://bench/job")
ME, PEER = NodeId("spiffe://bench/node/me"), NodeId("spiffe://bench/node/peer")
# Members are probed rarely, so that most of the time goes to instances.
CONFIG = PlumtreeConfig.lan(
    probe_interval=30.0, probe_timeout=10.0, suspicion_timeout=60.0, maintenance_interval=60.0
)


@attrs.frozen
class Week:
    """What it came to.

    refused: new messages that the node took for old ones. twice: messages that were delivered
    again. origins_most, members_most: how many senders and members the node knew at most, dead ones
    included. held_mb: memory of the node at the end.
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
    """One process. is_met: the node knows it as a member. is_linked: it has a link to it."""

    record: Record
    ends_at: float
    leaves: bool
    is_met: bool
    is_linked: bool


def _record(node_id: NodeId, epoch: int, signed_ms: int) -> Record:
    return build_record(
        node_id=node_id,
        epoch=epoch,
        incarnation=0,
        addresses=("10.0.0.1:7946",),
        valid_until=signed_ms + INSTANCE_VALID_MS,
        signed_at=signed_ms,
        minor=2,
    )


def _fact(
    subject: MemberKey,
    epoch: int,
    incarnation: int,
    state: MemberState,
    signer: MemberKey | None = None,
) -> StateUpdate:
    return build_update(
        subject=subject, epoch=epoch, incarnation=incarnation, state=state, signer=signer or subject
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
        self.delivered = self.refused = self.twice = self.origins_most = self.members_most = 0
        self.core = Core(
            _record(ME, 1, BEGIN_MS),
            CONFIG,
            self._rng,
            make_record=lambda incarnation: attrs.evolve(
                _record(ME, 1, self.wall_ms()), incarnation=incarnation
            ),
            make_update=lambda *about: _fact(*about, self.core.key),
            wall_ms=self.wall_ms,
            decode=parse_bundle,
            max_age_s=KEEPS_S,
        )
        self.core.start(0.0)
        self.core.broadcasts.baseline.mark_rejoined()
        self._perform(self.core.link_up(PEER, _hello(_record(PEER, 1, BEGIN_MS)), 0.0))

    def wall_ms(self) -> int:
        """The node's clock, which is an hour behind in the third hour of each day."""
        behind_s = HOUR_S if self.now % DAY_S // HOUR_S == 2 else 0.0
        return BEGIN_MS + int(1000 * (self.now - behind_s))

    def _perform(self, effects: Iterable[Effect]) -> None:
        """Note what is delivered, and answer probes for the processes that live."""
        for effect in effects:
            if isinstance(effect, Deliver):
                bundle = effect.bundle
                message = (bundle.origin, bundle.epoch, bundle.first)
                self.delivered += 1
                self.twice += message in self._seen
                self._seen.add(message)
            elif isinstance(effect, SendDatagram) and isinstance(effect.message, Ping):
                self._answer(effect.peer, effect.message)

    def _answer(self, peer: NodeId, ping: Ping) -> None:
        if peer in self._alive:
            self._perform(self.core.receive(peer, Ack(ping.nonce), self.now))

    def run(self, until: float) -> None:
        """Let the time pass, and the processes end whose time is over."""
        while True:
            deadline = self.core.next_deadline()
            end = self._jobs[0].ends_at if self._jobs else until
            self.now = max(self.now, min(until, end, until if deadline is None else deadline))
            self._perform(self.core.advance(self.now))
            if self._jobs and end <= self.now:
                self._end(self._jobs.popleft())
            elif self.now >= until:
                return

    def begin(self) -> None:
        """One more process starts, and broadcasts its messages."""
        rng, number = self._rng, self._rng.randrange(ADDRESSES)
        node_id = IDENTITY.with_instance(instance_of(f"10.0.{number >> 8}.{number & 255}:7946"))
        if node_id in self._alive:
            return
        signed_ms = BEGIN_MS + int(1000 * self.now)
        if rng.random() < 0.05:
            signed_ms -= int(1000 * HOUR_S)
        # It begins above the newest record of this name that the node shows it.
        former = self.core.record_of(node_id)
        record = _record(node_id, max(signed_ms, former.epoch + 1 if former else 1), signed_ms)
        leaves = rng.random() < 0.5
        is_met = leaves or rng.random() < 0.5
        job = _Job(record, self.now + LIVES_S, leaves, is_met, is_met and rng.random() < 0.2)
        self._jobs.append(job)
        self._alive[node_id] = None
        if job.is_linked:
            self._perform(self.core.link_up(node_id, _hello(record), self.now))
        elif job.is_met:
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
            taken = self._bring(node_id if job.is_linked else PEER, node_id, bundle)
            self.refused += not taken
            self._old.append((node_id, bundle))
        for origin, bundle in rng.choices(self._old, k=REPEATS * MESSAGES):
            self._bring(PEER, origin, bundle)
        while len(self._old) > OLD_MAX:
            self._old[rng.randrange(len(self._old))] = self._old.pop()
        self.origins_most = max(self.origins_most, len(self.core.broadcasts.streams.origins))

    def _bring(self, peer: NodeId, origin: NodeId, bundle: Bundle) -> bool:
        """Return whether the node delivers it."""
        before = self.delivered
        self.core.add_origin(origin)
        self._perform(self.core.receive(peer, Gossip(1, bundle), self.now))
        return self.delivered > before

    def _end(self, job: _Job) -> None:
        node_id = job.record.node_id
        del self._alive[node_id]
        if not job.is_met:
            return
        about = (member_key(node_id), job.record.epoch, 0)
        if job.leaves:
            facts = [_fact(*about, MemberState.LEFT)]
        else:
            # Its monitors notice that it is silent.
            near = [each for each in self._alive if self.core.overlay.is_monitor(each, node_id)]
            facts = [_fact(*about, MemberState.SUSPECT, member_key(each)) for each in near[:3]]
        self._perform(self.core.receive(PEER, StateUpdates(tuple(facts)), self.now))
        if job.is_linked:
            self._perform(self.core.link_down(node_id, self.now, had_in_flight=False))
        if len(self._seen) % 64 == 0:
            self.members_most = max(self.members_most, sum(1 for _ in self.core.table))

    def held_bytes(self) -> int:
        """The memory of the node, without that of the processes around it."""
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


def live(days: float, senders: int) -> Week:
    """Let so many processes come and go, at equal distances."""
    began = time.process_time()
    world = World()
    for number in range(senders):
        world.run((number + 1) * days * DAY_S / senders)
        world.begin()
    cpu_s = time.process_time() - began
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
    """Run both, and print them."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--senders", type=int, default=100_000, help="in a week")
    parser.add_argument("--json", action="store_true", help="one JSON object a line")
    args = parser.parse_args()
    twice = 0
    for days in (1, 7):
        week = live(days, args.senders * days // 7)
        twice += week.twice
        if args.json:
            print(json.dumps(attrs.asdict(week)), flush=True)
            continue
        print(
            f"{week.days} days, {week.senders:,} senders: {week.delivered:,} messages delivered, "
            f"{week.twice} of them twice, {week.refused} refused as old; {week.origins_most:,} "
            f"senders and {week.members_most:,} members known at most; {week.held_mb:.1f} MB held; "
            f"{week.cpu_s:.0f} s of CPU",
            flush=True,
        )
    return 1 if twice else 0


if __name__ == "__main__":
    sys.exit(main())
