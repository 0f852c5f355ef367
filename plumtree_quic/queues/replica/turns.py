"""Makes a durable group's replica take turns with other versions.

See queues/protocol/replica/versions.py.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Iterator
from functools import partial
from math import inf

import attrs

from plumtree_quic.errors import NotAllowed, PlumtreeError
from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.messages.builtin_names import turn_name_for
from plumtree_quic.messages.groups import Process
from plumtree_quic.messages.job_stores import Answer, Shape
from plumtree_quic.queues.protocol.replica.answers import progress_of
from plumtree_quic.queues.protocol.replica.backlog import Entry
from plumtree_quic.queues.protocol.replica.hold import Hold
from plumtree_quic.queues.protocol.replica.replica import Replica
from plumtree_quic.queues.protocol.replica.versions import POLL_INTERVAL_S, Version
from plumtree_quic.queues.replica.members import GroupMembers
from plumtree_quic.queues.replica.parcels import Parcels
from plumtree_quic.rpc.requests import OutgoingRequest, Requests
from plumtree_quic.runtime.supervisor import SupervisedTask
from plumtree_quic.wire.job_stores import pack_answer, pack_offer, read_answer, read_offer

logger = logging.getLogger("plumtree_quic")

CALL_TIMEOUT_S = 3.0
# A rolling update that takes longer has probably stalled.
MAX_WAIT_S = 300.0
MAX_NAMED_REPLICAS = 3


@attrs.define(eq=False, repr=False)
class Turns:
    """Call `update` whenever the members or the replica's peers may have changed.

    Args:
        is_kept, outlives_publisher: see `Replica`.
        before_exchange: brings the replica's sets up to date.
        wake: lets the replica act on a change.

    Attributes:
        waits_for: the replicas of the versions that have the turn.
        is_relieved: whether this version is stopping, and another takes over its whole backlog.
    """

    _name: str
    _shape: Shape
    _is_keyed: bool
    _replica: Replica
    _members: GroupMembers
    _parcels: Parcels
    _requests: Requests
    _is_kept: Callable[[Process], bool]
    _outlives_publisher: Callable[[Process], bool]
    _before_exchange: Callable[[], None]
    _wake: Callable[[], None]
    waits_for: tuple[NodeId, ...] = ()
    is_relieved: bool = False
    _versions: dict[str, Version] = attrs.field(factory=dict)
    _hold: Hold | None = None
    # For each version, the task that calls it, and the replica that this task calls.
    _calls: dict[Version, tuple[SupervisedTask, Process]] = attrs.field(factory=dict)
    _waiting_since: float = inf
    _is_closed: bool = False

    def update(self, now: float) -> None:
        """Follow the member list, and hold or release the replica's jobs."""
        advertised = self._members.other_versions()
        if self._is_closed or not (advertised or self._versions):
            return
        for handler in advertised.keys() - self._versions.keys():
            version = Version(handler, self._shape.topics, self._replica, self._members, now)
            self._versions[handler] = version
        self._versions = {handler: self._versions[handler] for handler in sorted(advertised)}
        for handler, version in self._versions.items():
            version.set_replicas(advertised[handler])
        self._update_calls()
        self._members.set_split_versions(
            handler for handler, each in self._versions.items() if not each.shares_topic
        )
        self._decide(now)
        self._update_relief()

    def _decide(self, now: float) -> None:
        replica = self._replica
        own = tuple(self._members.advertisers())
        is_working = replica.is_version_working
        ahead = [
            each
            for each in self._versions.values()
            if each.has_turn(own, now, is_working=is_working)
        ]
        self._update_hold(ahead, now)
        known = (each for each in ahead if each.topics is not None or not each.is_awaited(now))
        waits_for = tuple(sorted(at for each in known for at in each.replicas.values()))
        was_waiting = bool(self.waits_for)
        self.waits_for = waits_for
        extra = {"event": "group.turn"}
        if waits_for and not was_waiting:
            self._waiting_since = now
            logger.info("group %r %s", self._name, self._describe_wait(), extra=extra)
        elif was_waiting and not waits_for:
            self._waiting_since = inf
            logger.info("group %r takes over from its other version", self._name, extra=extra)

    def _update_hold(self, ahead: list[Version], now: float) -> None:
        hold = self._hold
        if hold is None:
            is_current = not ahead
        else:
            backlog_count = self._replica.backlog.count
            is_current = hold.ahead == ahead and not hold.has_expired(backlog_count, now)
        if not is_current:
            hold = Hold(ahead, self._outlives_publisher, self._is_keyed, now) if ahead else None
            self._hold = hold
            self._replica.hold(None if hold is None else hold.must_wait)
            self._wake()

    # --- calls ------------------------------------------------------------------------------------

    def _update_calls(self) -> None:
        """A call to a replica that has stopped must not delay the last results of another."""
        targets = {each: each.choose() for each in self._versions.values()}
        for version, (task, target) in list(self._calls.items()):
            if targets.get(version) != target:
                task.cancel()
                del self._calls[version]
        for version, chosen in targets.items():
            if chosen is not None and version not in self._calls:
                task = SupervisedTask("group versions", partial(self._poll, version, chosen))
                self._calls[version] = task, chosen

    async def _poll(self, version: Version, target: Process) -> None:
        node_id = version.replicas[target]
        while True:
            self._before_exchange()
            sent_at = time.monotonic()
            offer = version.make_offer(target, sent_at)
            request = OutgoingRequest(
                turn_name_for(version.handler), pack_offer(offer), b"", CALL_TIMEOUT_S
            )
            is_refused = False
            try:
                answer = read_answer(await self._requests.request(node_id, request))
            except NotAllowed:
                version.on_excluded()
            except PlumtreeError:
                version.on_failure(target, time.monotonic())
            else:
                is_refused = not answer.took_bundles
                version.on_answer(target, offer, answer, sent_at, time.monotonic())
                self._wake()
            self.update(time.monotonic())
            await asyncio.sleep(POLL_INTERVAL_S if is_refused else version.delay_s)

    def on_call(self, caller: NodeId, payload: bytes) -> bytes | None:
        """Answer a replica of another version."""
        offer = read_offer(payload)
        replica = self._replica
        if offer.receiver_epoch != replica.process[1]:
            return None
        now = time.monotonic()
        self._before_exchange()
        if (version := self._version_of(caller)) is None:
            self._members.invalidate()
            self.update(now)
        took_bundles = not offer.bundles
        if offer.bundles and not replica.is_standby:
            took_bundles = self._parcels.receive(caller, offer.bundles, now) is not None
            self._wake()
        if offer.bundles and version is not None:
            version.on_bundles(now)
        answer = Answer(
            counter=1,
            room=0,
            is_leaving=replica.is_leaving or replica.is_standby,
            took_bundles=took_bundles,
            progress=progress_of(replica.backlog, offer.questions),
            shape=self._shape if offer.is_greeting else None,
            is_waiting=not replica.is_version_working,
            has_more=version is None or version.has_more,
        )
        return pack_answer(answer)

    def _version_of(self, member: NodeId) -> Version | None:
        key = member_key(member)
        versions = self._versions.values()
        return next((each for each in versions if any(at[0] == key for at in each.replicas)), None)

    # --- status and shutdown ----------------------------------------------------------------------

    def is_joining(self, now: float) -> bool:
        """Whether a waiting replica still expects an answer or jobs from another version."""
        versions = list(self._versions.values())
        return self._replica.is_holding and any(each.is_awaited(now) for each in versions)

    def problems(self, now: float) -> Iterator[str]:
        """See `Group.problems`."""
        if now > self._waiting_since + MAX_WAIT_S:
            yield (
                f"{self._describe_wait()}, and has done so for over five minutes; finish the "
                "deploy, or roll it back"
            )

    def _describe_wait(self) -> str:
        names = ", ".join(map(str, self.waits_for[:MAX_NAMED_REPLICAS]))
        if (other_count := len(self.waits_for) - MAX_NAMED_REPLICAS) > 0:
            names += f" and {other_count} more"
        return f"waits for {names} to stop, whose version has other topics or differs in its key"

    def takes_over(self, entry: Entry) -> bool:
        """Whether another version handles or reports a job, if this one stops without it."""
        return any(each.takes_over(entry) for each in self._versions.values())

    def is_handing_over(self, now: float) -> bool:
        """Whether one of the last replicas should stay for another version."""
        if not (self._versions and self._replica.is_group_stopping):
            return False
        unkept = self._unkept_streams()
        return any(each.needs_more_time(unkept, now) for each in self._versions.values())

    def _update_relief(self) -> None:
        was_relieved = self.is_relieved
        self.is_relieved = self._replica.is_group_stopping and any(
            each.has_all_topics and each.stays_with(self._unkept_streams())
            for each in self._versions.values()
        )
        if was_relieved and not self.is_relieved:
            self._wake()

    def _unkept_streams(self) -> set[Process]:
        streams = self._replica.backlog.streams.items()
        return {key for key, each in streams if each.parcels.held and not self._is_kept(key)}

    def close(self) -> None:
        """Stop all calls."""
        self._is_closed = True
        for task, _ in self._calls.values():
            task.cancel()
