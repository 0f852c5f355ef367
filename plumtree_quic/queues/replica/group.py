"""Runs one subscriber with `group=`: drives its `Replica`, and sends and receives its reports."""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial
from math import inf
from typing import TYPE_CHECKING

import attrs

from plumtree_quic.api.message import Message
from plumtree_quic.api.retries import FINAL_ERRORS, Failure, Pause
from plumtree_quic.api.subscribe import OnGap, SubscribeOptions, SubscriberFunction, SubscriberInfo
from plumtree_quic.api.work import WorkOptions
from plumtree_quic.api.worker_pool import WorkerPool
from plumtree_quic.concurrency.tasks import spawn
from plumtree_quic.concurrency.user_code import UserCall, isolate
from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.config.patterns import compile_patterns
from plumtree_quic.driver.clocks import wall_ms
from plumtree_quic.errors import GiveUp, NodeClosed, NotAllowed, PlumtreeError
from plumtree_quic.ids import MemberKey, NodeId, member_key
from plumtree_quic.messages.builtin_names import (
    GROUP_PREFIX,
    ImpliedName,
    keep_name_for,
    replica_name,
    topics_digest,
    turn_name_for,
)
from plumtree_quic.messages.delays import due_ms_of
from plumtree_quic.messages.groups import ForwardedBundle, Process, Report, Suspicion
from plumtree_quic.observe.application import DROP_REASONS, GroupStats
from plumtree_quic.observe.callback_health import STUCK_S
from plumtree_quic.observe.windows import WINDOW_S
from plumtree_quic.pubsub.broadcaster import Broadcaster
from plumtree_quic.pubsub.delivery import Delivery
from plumtree_quic.pubsub.subscriber import NodeSubscriber
from plumtree_quic.queues.protocol.replica.answers import Answers
from plumtree_quic.queues.protocol.replica.backlog import Entry, Parcel
from plumtree_quic.queues.protocol.replica.isolation import Isolation
from plumtree_quic.queues.protocol.replica.members import InTransit
from plumtree_quic.queues.protocol.replica.replica import Replica
from plumtree_quic.queues.protocol.replica.sleepers import REFUSE_SHARE, next_attempt_ms
from plumtree_quic.queues.replica.arrivals import GroupArrivals
from plumtree_quic.queues.replica.deferred import DeferredJobs
from plumtree_quic.queues.replica.description import Description
from plumtree_quic.queues.replica.due_retries import DueRetries
from plumtree_quic.queues.replica.feed import Feed
from plumtree_quic.queues.replica.held import HeldJobs
from plumtree_quic.queues.replica.history import History
from plumtree_quic.queues.replica.members import GroupMembers, split_problem
from plumtree_quic.queues.replica.offers import Offers
from plumtree_quic.queues.replica.parcels import Parcels
from plumtree_quic.queues.replica.skipped import SkippedJobs
from plumtree_quic.queues.replica.turns import Turns
from plumtree_quic.rates import poll_interval
from plumtree_quic.rpc.builtins import Builtin
from plumtree_quic.rpc.requests import OutgoingRequest, Requests
from plumtree_quic.runtime.callbacks import Callbacks
from plumtree_quic.runtime.state import NodeState
from plumtree_quic.store.factory import max_message_age_s
from plumtree_quic.wire.groups import pack_report, read_report

if TYPE_CHECKING:
    from plumtree_quic.api.spans import SpanFactory
    from plumtree_quic.queues.service import QueueService

logger = logging.getLogger("plumtree_quic")

REPORT_TIMEOUT_S = 5.0
POLL_INTERVAL_S = 0.1
# No event reports that a member has added a group. A new replica also announces itself.
RESCAN_INTERVAL_S = 1.0
KEY_RETRY_INTERVAL_S = 1.0
# Added to the maximum age of gossip, for clock skew in both directions.
MEMORY_MARGIN_S = 180.0
# The `dead-letter.error` of a poison message.
POISON_ERROR = "ReplicaFailed"
_DROP_CAUSES = {
    "overflow": "the backlog exceeds group_max_messages or group_max_bytes",
    "abandoned": "no replica has been allowed to read it for a day",
}
_NO_ROOM_TO_SLEEP = (
    "the jobs that wait for a later time fill a quarter of group_max_messages or group_max_bytes"
)
_SLEEPER_DROP_CAUSES = {
    "overflow": _NO_ROOM_TO_SLEEP,
    "declined": "an older replica cannot accept it, and would start no later job until it is due",
}

_Job = tuple[Entry, Message, Suspicion]


class Group(NodeSubscriber):
    """A subscriber that is one replica of a group. It needs `attach` before it is started.

    Attributes:
        handler: the name of its built-in handler. It has a hash of the topics and of whether there
            is a key, because replicas that differ in these cannot share work. See turns.py.
        builtins: that handler, and for a durable group the one that job stores call.
        unadvertised: for a durable group, the handler that its other versions call.
        may_be_declared: whether a declaration can apply to its jobs.
    """

    def __init__(
        self,
        options: SubscribeOptions,
        work: WorkOptions,
        function: SubscriberFunction,
        on_gap: OnGap | None,
        callbacks: Callbacks,
        broadcaster: Broadcaster,
        spans: "SpanFactory | None" = None,
    ) -> None:
        super().__init__(options, work, function, on_gap, callbacks, broadcaster, spans)
        assert self.work.group is not None
        self.name = self.work.group
        topic = self.options.topic
        self._patterns = ("**",) if topic is None else (topic,) if isinstance(topic, str) else topic
        digest = topics_digest(self._patterns, has_key=self.work.key is not None)
        self.handler = replica_name(GROUP_PREFIX, self.name, digest)
        self.keep_handler = keep_name_for(self.handler)
        self.builtins = {
            self.handler: Builtin(self._is_allowed, self._on_report, attracts_work=True)
        }
        self.unadvertised: dict[str, Builtin] = {}
        if self.work.is_durable_group:
            turn = Builtin(self._is_allowed, self._on_other_version)
            self.unadvertised[turn_name_for(self.handler)] = turn
            keep = Builtin(lambda _: True, self._on_offer, attracts_work=True)
            name_type = ImpliedName if self.work.is_default_group else str
            self.builtins[name_type(self.keep_handler)] = keep
        self._description: Description | None = None
        self.may_be_declared = self.work.is_durable_group and not self.work.is_default_group
        self._offers: Offers | None = None
        self._turns: Turns | None = None
        self._sending: dict[asyncio.Task[None], None] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = inf
        self._rescan_at = -inf
        self._key_retry_at = -inf
        self._held_up_origins: set[MemberKey] = set()
        self._has_joined = False
        self._is_closed = False
        self._is_memory_use_logged = False
        self._drop_count = 0
        self._abandoned_count = 0
        self._retrying_count = 0
        # The jobs whose tasks are about to release them, and the `due_ms` of each.
        self._released: dict[Entry, int] = {}
        # During the wait for maps, the other replicas that have had all of this one's messages.
        # None until a message arrives.
        self._fully_informed: set[Process] | None = None

    def attach(
        self,
        state: NodeState,
        config: PlumtreeConfig,
        delivery: Delivery,
        requests: Requests,
        isolation: Isolation,
        is_node_ready: Callable[[], bool],
        queues: "QueueService",
    ) -> None:
        """Connect the group to a running node."""
        driver = state.driver()
        options = self.options
        topics = compile_patterns(self._patterns)
        is_durable = self.work.is_durable_group
        replicas = compile_patterns(self.work.replicas, "/")
        self._members = GroupMembers(driver, self.name, self.handler, replicas, is_durable)
        self._state = state
        self._requests = requests
        self._queues = queues
        self._subscriptions = delivery.subscriptions
        self._loop = asyncio.get_running_loop()
        self._attached_at = time.monotonic()
        self._is_node_ready: Callable[[], bool] | None = is_node_ready
        self._arrivals = GroupArrivals(
            driver, delivery.streams, self._in_transit, delivery.awaits_chunks
        )
        self.replica = Replica(
            self._members,
            concurrency=self.work.concurrency,
            max_messages=config.group_max_messages,
            max_bytes=config.group_max_bytes,
            memory_s=max_message_age_s(config, state.store) + MEMORY_MARGIN_S,
            is_keyed=self.work.key is not None,
            is_fifo=options.is_ordered,
            arrivals=self._arrivals,
            is_durable=is_durable,
            is_kept=self._is_kept,
            isolation=isolation,
            on_drop=self._log_drop,
            is_in_outbox=self._is_in_outbox,
            is_declared=lambda stream: (
                self._offers is not None and self._offers.is_declared(stream)
            ),
            has_history=lambda: self._description is None or self._description.has_history(),
            outlives_publisher=self._outlives_publisher,
            add_spares=self._add_spares,
            max_retrying=self.work.max_retrying,
            is_paused=lambda: self.pool.is_paused,
            max_attempts=inf if self.work.retry_for_s else self.work.retries + 1,
            wall_ms=wall_ms,
        )
        self._due_retries = DueRetries(self.replica, self._may_retry, self._wake)

        def matches(topic: str) -> bool:
            return options.topic is None or bool(topics.find(topic))

        self._skipped = SkippedJobs(driver, self.name)
        self._held = HeldJobs(self.name, self.replica)
        self.history = History(
            driver, self.name, matches, is_durable, started_ms=wall_ms(), skipped=self._skipped
        )
        self._parcels = Parcels(
            driver.trust,
            delivery,
            self._callbacks,
            self.replica,
            matches,
            self.key_of,
            group=self.name,
            is_durable=is_durable,
            is_declared=self.history.is_declared,
        )
        if is_durable:
            self.retrier.is_kept = self._is_listed_if_failed
            self._description = Description.of(
                queues, self.keep_handler, tuple(self._patterns), self.work, wall_ms()
            )
            self._deferred = DeferredJobs(self.replica, self._members, self._is_kept)
            self._offers = Offers(
                driver=driver,
                name=self.name,
                handler=self.keep_handler,
                description=self._description,
                keepers=compile_patterns(self.work.keepers, "/") if self.work.keepers else None,
                replica=self.replica,
                answers=Answers(self.replica, self.work.concurrency, self._members.has_declared),
                parcels=self._parcels,
                wake=self._wake,
                keep_order=self._keep_order,
                waits_for=partial(queues.waits_for, self.name),
            )
            self._turns = Turns(
                name=self.name,
                shape=self._description.shape,
                is_keyed=self.work.key is not None,
                replica=self.replica,
                members=self._members,
                parcels=self._parcels,
                requests=requests,
                is_kept=self._is_kept,
                outlives_publisher=self._outlives_publisher,
                before_exchange=self._skip_other_topics,
                wake=self._wake,
            )
        feed = partial(
            Feed,
            history=self.history,
            make_parcel=self._parcels.make,
            hold=self._hold,
            receive=self._receive,
            skip=self.replica.skip,
            is_needed=self.replica.is_gap,
            received_through=self.replica.received_through,
            on_held=self.replica.reserve_keys,
            is_fifo=options.is_ordered,
            is_owed_history=is_durable and not self.work.is_default_group,
        )
        info = SubscriberInfo(self.handler, is_builtin=False, has_on_gap=self.on_gap is not None)
        self.options = attrs.evolve(
            options, own=True, is_ordered=True, factory=feed, subscriber=info
        )
        self._schedule()

    # --- the subscriber ---------------------------------------------------------------------------

    def _make_pool(self) -> WorkerPool[_Job]:
        return WorkerPool(
            self.work.concurrency + self.work.max_retrying,  # the replica limits the calls
            self._take,
            lambda: isolate(self.base_context),
            self._process,
            self._finish,
        )

    @property
    def backlog(self) -> int:
        """The number of messages that wait for this replica."""
        return self.replica.waiting_count

    @property
    def is_busy(self) -> bool:
        """Whether the group has messages, or this replica is leaving and has not handed over."""
        replica = self.replica
        if self._is_redundant:
            return False
        if super().is_busy or self._is_closed:
            return super().is_busy
        if not replica.is_leaving:
            return bool(replica.backlog.entries or self._held.count)
        now = time.monotonic()
        if self._turns is not None and self._turns.is_handing_over(now):
            return True
        return not replica.may_stop(self._held_back(), now, is_stopped=self.is_stopped)

    def describe_stuck(self, now: float, *, has_backlog: bool) -> str:
        """Also count the due retries, and the jobs that would wait if they had not been lent."""
        has_backlog = has_backlog or self.replica.has_lent or bool(self._due_retries.waiting)
        # Keep the report steady while other slots finish calls between the loans.
        if not has_backlog and now - (lent_at := self.replica.loans.lent_at) < STUCK_S:
            has_backlog = bool(super().describe_stuck(lent_at, has_backlog=True))
        return super().describe_stuck(now, has_backlog=has_backlog)

    def _expects_calls(self) -> bool:
        if self._turns is not None and self._turns.is_relieved:
            return False
        return self.backlog > 0 and not self.replica.leaves_backlog_to_job_stores(time.monotonic())

    @property
    def _is_redundant(self) -> bool:
        """Whether this replica still waits for maps, and another has had all of its messages."""
        return not self._state.work_allowed.is_set() and bool(self._find_fully_informed())

    def _is_replaced(self) -> bool:
        """Whether the hand-over has ended, and another replica receives the group's messages."""
        if not self._is_closed:
            return False
        self._members.invalidate()  # the periodic rescan has stopped
        return bool(self._other_replicas())

    def _other_replicas(self) -> set[Process]:
        return set(self._members.advertisers()) - {self.replica.process}

    def _find_fully_informed(self) -> set[Process]:
        """A replica that joins gets the backlog of those that are already there."""
        others = self._other_replicas()
        is_unbroken = self._fully_informed is None or others & self._fully_informed
        return others if is_unbroken else set()

    def _is_kept(self, stream: Process, since: tuple[int, int] | None = None) -> bool:
        return self._offers is not None and self._offers.is_kept(stream, since)

    def _is_offered_again(self, stream: Process) -> bool:
        """Whether a job that this replica leaves behind will reach a later one."""
        ends_with_node = stream == self.replica.process and not self._outlives_publisher(stream)
        return self._is_kept(stream) and not ends_with_node

    def _is_declared(self, message: Message) -> bool:
        """Whether a job is in an outbox, even if this replica has never met its publisher."""
        state = self.replica.backlog.streams.get((member_key(message.origin), message.epoch))
        parcel = None if state is None else state.parcels.find(message.seq)
        return parcel is not None and parcel.is_declared

    def _is_listed_if_failed(self, message: Message) -> bool:
        if self._is_declared(message):
            return True
        stream = (member_key(message.origin), message.epoch)
        return self._offers is not None and self._offers.is_listed_if_failed(stream, message.origin)

    def is_kept_by_publisher(self, stream: Process) -> bool:
        """Whether a stream's publisher offers each job until it is done, or reports its loss."""
        offers = self._offers
        return offers is not None and (offers.has_outbox(stream) or offers.is_on_disk(stream))

    def has_keeper_with_publishers(self, stream: Process) -> bool:
        """See `Offers.has_keeper_with_publishers`."""
        return self._offers is not None and self._offers.has_keeper_with_publishers(stream)

    def _is_in_outbox(self, stream: Process) -> bool:
        return self._offers is not None and self._offers.may_be_in_outbox(stream)

    def _outlives_publisher(self, stream: Process) -> bool:
        return self._offers is not None and self._offers.outlives_publisher(stream)

    def _in_transit(self) -> list[InTransit]:
        return self.subscription.in_transit() if isinstance(self.subscription, Feed) else []

    def _held_back(self) -> Collection[Parcel]:
        return self.subscription.held_back if isinstance(self.subscription, Feed) else ()

    def _skip_other_topics(self) -> None:
        """Bring the replica's sets up to date, before they are compared with anyone else's."""
        if isinstance(self.subscription, Feed):
            self._subscriptions.skip_other_topics(self.subscription)

    def _keep_order(self, now: float) -> None:
        awaited = self._parcels.keyless_from + self._skipped.barriers(self.replica.backlog, now)
        self._held_up_origins = self.replica.wait_behind(self._held_back(), now, awaited)

    def _hold(self, parcel: Parcel, now: float) -> bool:
        is_history = self.work.keepers and self.history.is_old(parcel.stream, parcel.sent_at)
        if not (is_history and self._held.hold(parcel, now)):
            return False
        self._wake()
        return True

    def _receive(self, parcel: Parcel) -> None:
        if self._is_replaced():
            return  # nobody would report it as done, so it would be counted as lost
        if not self._state.work_allowed.is_set():
            self._fully_informed = self._find_fully_informed()
        now = time.monotonic()
        origin = parcel.stream[0]
        if self._offers is not None and self.replica.defer(parcel, now):
            if not self._outlives_publisher(parcel.stream):
                self._deferred.add(parcel)
            if origin not in self._held_up_origins:
                self._keep_order(now)
            return
        if origin not in self._held_up_origins and self._skipped.needs_barrier(origin):
            self._keep_order(now)
        self.replica.receive(parcel, now, held_s=now - parcel.arrived_at)
        if origin in self._held_up_origins:
            self._schedule(-inf)
        self._wake()

    def _add_spares(self, sender: NodeId, spares: Sequence[ForwardedBundle], now: float) -> None:
        self._parcels.add_spares(sender, spares, now)

    def _take(self) -> tuple[Entry, _Job] | None:
        is_relieved = self._turns is not None and self._turns.is_relieved
        if is_relieved or (item := self.replica.take(time.monotonic())) is None:
            self._schedule()  # there may be claims to announce
            return None
        entry, level = item
        message = attrs.evolve(entry.message, redelivered=True) if level else entry.message
        if entry.attempts:
            message = attrs.evolve(message, attempt=entry.attempts + 1)
        return entry, (entry, message, level)

    async def _process(self, job: _Job) -> bool:
        """Return True once a message is handled or given up, or False to give it back or on."""
        entry, message, level = job
        retrier = self.retrier
        is_letter = message.topic == self.work.dead_letter
        may_be_own = is_letter and self._members.is_allowed(message.origin)
        if may_be_own and await retrier.skip_own_dead_letter(message):
            return True
        entry.is_dropped = True  # the pool finishes the entry if anything below raises
        entry.is_dead_lettered = False
        if level is Suspicion.POISON:
            return self._give_up(entry, message, is_final=await self._give_up_poison(message))
        if level is Suspicion.SUSPECT and self._failures.should_log(f"suspect of {self.label}"):
            logger.warning(
                "group %r runs message %s alone, because it may have crashed a replica; the "
                "node's other messages wait meanwhile",
                *(self.name, message.id),
                extra={"event": "group.suspect"},
            )
        failure = await retrier.run_attempts(message)
        if failure is None:
            self.replica.loans.on_attempt(entry, time.monotonic(), has_failed=False)
            entry.is_dropped = False
            return True
        try:
            if failure.is_moved:
                return self._release(entry, failure, due_ms=0)
            if due_ms := self._plan_long_retry(entry, failure):
                return self._release(entry, failure, due_ms)
            self.replica.loans.on_attempt(entry, time.monotonic(), has_failed=True)
            return await self._on_failure(entry, message, failure)
        finally:
            del failure  # see concurrency/user_code.py

    def _is_final(self, error: BaseException) -> bool:
        """With `retry_for`, a payload that this worker cannot decode may suit a newer one."""
        return isinstance(error, GiveUp if self.work.retry_for_s else FINAL_ERRORS)

    def _plan_long_retry(self, entry: Entry, failure: Failure) -> int | None:
        """Return the time of a failed job's next attempt, if `retry_for` allows one."""
        message = failure.message
        window_ms = int(1000 * self.work.retry_for_s)
        is_final = not window_ms or entry.is_done or self._is_final(failure.error)
        if is_final or self.is_stopped or self.replica.is_leaving:
            return None
        began_ms = max(entry.sent_at, due_ms_of(message.headers))
        now_ms = wall_ms()
        if not (due_ms := next_attempt_ms(began_ms, now_ms, window_ms, self.retrier.rng.random())):
            return None
        if not self.replica.has_room_to_sleep():
            logger.warning(
                "group %r cannot retry job %s, because %s",
                *(self.name, message.id, _NO_ROOM_TO_SLEEP),
                extra={"event": "subscriber.retry"},
            )
            return None
        self.retrier.report_retry(message, failure.error, (due_ms - now_ms) / 1000)
        self.replica.on_failed(entry, time.monotonic())
        self._log_retry_in_memory(entry.stream, message.origin)
        return due_ms

    def _log_retry_in_memory(self, stream: Process, publisher: NodeId) -> None:
        offers = self._offers
        if not self._is_memory_use_logged and offers and offers.is_only_in_memory(stream):
            self._is_memory_use_logged = True
            logger.warning(
                "group %r has retry_for, but the jobs of %s wait only in memory, so a deploy of "
                "that node and the workers loses them; use keepers, or set storage.enabled and "
                "state_dir on that node",
                *(self.name, publisher),
                extra={"event": "queue.sleeps_in_memory"},
            )

    def _release(self, entry: Entry, failure: Failure, due_ms: int) -> bool:
        """End a job's task before its next attempt. It may succeed elsewhere, so count it now."""
        if not entry.is_counted:
            entry.is_counted = True
            self.retrier.report_released(failure)
        entry.is_dropped = False
        self._released[entry] = due_ms
        return False

    async def _on_failure(self, entry: Entry, message: Message, failure: Failure) -> bool:
        retrier = self.retrier
        replica = self.replica
        if self.is_stopped and not replica.is_leaving:
            return False  # the node was aborted
        if self._is_canceled(entry):
            retrier.report_canceled(failure)
            entry.is_dropped = False
            return True
        # The shutdown can cause any error, for example by closing the application's database.
        if replica.is_leaving and not self._is_final(failure.error):
            is_cut_short = failure.is_interrupted or not self._state.accepts_broadcasts
            # A job store that is offline may return, and offer it to the next replica.
            may_succeed_later = is_cut_short or self.work.is_durable_group
            would_be_dropped = may_succeed_later and retrier.dead_letter_topic(message) is None
            has_taker = replica.has_other_owner(entry) or self._is_offered_again(entry.stream)
            if would_be_dropped or has_taker or self._is_declared(message):
                logger.info(
                    "subscriber %s raised %s while its node was stopping; giving message %s back",
                    *(self.label, type(failure.error).__name__, message.id),
                    extra={"event": "group.given_back"},
                )
                return False
        is_final = await retrier.give_up(failure.message, failure.error)
        return self._give_up(entry, message, is_final=is_final)

    def _is_canceled(self, entry: Entry) -> bool:
        """Whether a running job was closed elsewhere. Replicas are not told why."""
        if not (entry.is_done and self.work.is_durable_group):
            return False
        state = self.replica.backlog.streams.get(entry.stream)
        return state is None or not state.dropped.covers(entry.seq, entry.seq)

    def _give_up(self, entry: Entry, message: Message, *, is_final: bool) -> bool:
        """Return whether a failed message is done. It is not final if its letter was rejected."""
        if not is_final and self.replica.is_leaving:
            return False
        entry.is_dropped = not is_final or self.retrier.dead_letter_topic(message) is None
        return True

    async def publish(self, message: Message, topic: str, headers: dict[str, str]) -> None:
        """See `retries.Caller`. A letter can expire unread, so its job may have to stay listed."""
        receipt = await self._publish_letter(message, topic, headers)
        if self._offers is not None:
            task = asyncio.current_task()
            assert task is not None
            entry = self.pool.tasks[task]
            entry.is_dead_lettered = True
            with contextlib.suppress(NodeClosed):
                is_taken = await self._queues.is_letter_taken(self.name, receipt)
                entry.is_dead_lettered = not is_taken

    async def pause(self, seconds: float) -> Pause:
        """See `retries.Caller`. With `max_retrying`, other jobs may use the slot meanwhile."""
        task = asyncio.current_task()
        assert task is not None
        entry = self.pool.tasks[task]
        self.replica.on_failed(entry, time.monotonic())
        self._retrying_count += 1
        try:
            if self._is_canceled(entry):
                return Pause.STOPPED
            if is_resting := self.replica.rest(entry):
                self._wake()
            is_due = await self._sleep(entry, seconds)
            if is_due and self.replica.can_move(entry, time.monotonic()):
                return Pause.MOVED
            if is_due and is_resting:
                is_due = await self._due_retries.wait_for_slot(entry)
            return Pause.DUE if is_due and not self._is_canceled(entry) else Pause.STOPPED
        finally:
            self._retrying_count -= 1

    def _may_retry(self, entry: Entry) -> bool:
        """A leaving replica retries only what no other one can take."""
        if not self._stopping.is_set():
            return True
        # A publisher without a disk may be stopping too, so a default group does not rely on it.
        is_safe = not self.work.is_default_group or self._outlives_publisher(entry.stream)
        if self.is_stopped or (is_safe and self._is_offered_again(entry.stream)):
            return False
        return not (self.replica.has_other_owner(entry) and self.replica.is_held_elsewhere(entry))

    async def _sleep(self, entry: Entry, seconds: float) -> bool:
        deadline = time.monotonic() + seconds
        if await super().pause(seconds) is Pause.DUE:
            return True
        while self._may_retry(entry):
            if (remaining_s := deadline - time.monotonic()) <= 0:
                return True
            await asyncio.sleep(min(POLL_INTERVAL_S, remaining_s))
        return False

    async def _give_up_poison(self, message: Message) -> bool:
        topic = self.retrier.dead_letter_topic(message)
        action = "dropping it" if topic is None else "dead-lettering it"
        extra = {"event": "group.poison"}
        if topic is None and self._is_listed_if_failed(message):
            action = "it stays with its publisher or keepers, as a failed job"
            extra["outcome"] = "kept"
        logger.error(
            "three replicas of group %r failed on message %s, the last while it ran alone; %s",
            *(self.name, message.id, action),
            extra=extra,
        )
        return topic is None or await self.retrier.publish(message, topic, POISON_ERROR)

    def _log_drop(self, entry: Entry, reason: str) -> None:
        causes = _SLEEPER_DROP_CAUSES if entry.is_asleep else _DROP_CAUSES
        if self.retrier.is_kept(entry.message):
            logger.warning(
                "group %r gave up job %s because %s; it stays with its publisher or keepers, as a "
                "failed job",
                *(self.name, entry.message.id, causes[reason]),
                extra={"event": "group.failed", "outcome": "kept"},
            )

    def _finish(self, entry: Entry, is_handled: bool) -> None:
        if entry in self._released:
            self.replica.release(entry, time.monotonic(), self._released.pop(entry))
        else:
            self.replica.finish(entry, time.monotonic(), is_handled=is_handled)
        if self._due_retries.waiting:
            self._due_retries.grant_slots()
        self._schedule()

    # --- shutdown ---------------------------------------------------------------------------------

    def leave(self) -> None:
        """Begin to hand over."""
        self._held.release(time.monotonic())
        self.replica.leave(time.monotonic())
        self.retrier.is_handing_over = True
        self._stopping.set()
        self._due_retries.on_stopping()
        self._schedule(-inf)

    def close_subscription(self) -> None:
        """Start no later messages. Keep receiving them, because a joining replica may lack them."""
        self.replica.ignore_later_messages(time.monotonic(), self._held_back())

    def stop(self) -> None:
        """Start no more calls. Hand over the held-back messages that a joining replica lacks."""
        super().stop()
        self.replica.stop_calls()
        self._due_retries.on_stopping()
        self._schedule()
        if isinstance(self.subscription, Feed) and self.replica.is_leaving:
            peers = self.replica.active_peers()
            self.subscription.release(
                lambda parcel: any(peer.has_missed(parcel.stream, parcel.first) for peer in peers)
            )

    def report_unprocessed(self, call_count: int = 0, *, is_bookmarked: bool = False) -> None:
        """Do nothing, because another replica may still take them. See `end_handover`."""

    def cancel_calls(self, exempt: Collection[UserCall]) -> None:
        """Cancel the running calls except `exempt`, which gives their messages back."""
        tasks = [task for task, call in self.calls().items() if task and call not in exempt]
        for task in tasks:
            task.cancel()
        if tasks:
            logger.warning(
                "subscriber %s had not finished when the node left; raise shutdown_timeout",
                self.label,
                extra={"event": "subscriber.unfinished"},
            )

    def _count_abandoned(self) -> None:
        """Count the messages that no other replica will handle, unless they are counted already."""
        if self._is_redundant or self._is_replaced():
            return
        self._skip_other_topics()
        count = self.replica.count_lost(self._arrivals.in_transit(), self._is_taken_over)
        self.replica.counts["abandoned"] += max(0, count - self._abandoned_count)
        self._abandoned_count = max(count, self._abandoned_count)

    def _is_taken_over(self, entry: Entry) -> bool:
        """Whether a keeper has a job, even one that has stopped, or another version takes it."""
        offers = self._offers
        is_kept = self.replica.backlog.streams[entry.stream].is_kept(entry.seq)
        # A sleeping job outlasts every drain, so each test that has one would end with an alarm.
        if is_kept and offers and (entry.is_asleep or not offers.has_keeper_in_memory()):
            return True
        return self._turns is not None and self._turns.takes_over(entry)

    def end_handover(self) -> None:
        """Count the losses, and stop sending reports and updating the replica's peers.

        Nobody reports to a node that has left, so it would mistake finished messages for lost ones
        once their holders seemed to be gone.
        """
        self._held.release(time.monotonic())  # an aborted node has not called `leave`
        self._count_abandoned()
        if self._offers is not None and not self._is_closed:
            self._offers.results.warn_if_last()
        self.replica.end_handover(time.monotonic())
        self._is_closed = True
        if self._turns is not None:
            self._turns.close()
        if self._timer is not None:
            self._timer.cancel()

    def close(self) -> None:
        """Count any further losses, and cancel the reports in flight."""
        self.end_handover()
        for task in self._sending:
            task.cancel()

    # --- status -----------------------------------------------------------------------------------

    @property
    def awaits_key(self) -> bool:
        """Whether this replica is joining, and still fetches a key for the forwarded backlog."""
        return not self._has_joined and bool(self._parcels.keyless_from)

    @property
    def awaits_other_version(self) -> bool:
        """See `Turns.is_joining`."""
        return self._turns is not None and self._turns.is_joining(time.monotonic())

    def problems(self, now: float) -> Iterator[str]:
        """Yield what degrades the group, as sentences without a subject. Thread-safe."""
        if (member := self._members.split_from) is not None:
            yield split_problem(member)
        if problem := self._key_problem(now):
            yield problem
        if self._offers is not None:
            yield from self._offers.problems()
        if self._turns is not None:
            yield from self._turns.problems(now)
        if not self.replica.has_room_to_sleep(REFUSE_SHARE):
            yield (
                "has so many scheduled jobs that enqueue refuses delays, and at twice as many, "
                "jobs fail instead of waiting; raise group_max_messages and group_max_bytes"
            )
        if (topic := self.replica.ownerless_topic) is not None:
            yield (
                f"holds messages on {topic!r} that no replica can handle; restore this node's "
                "read permission, or they are lost after a day or when the node stops"
            )
        if now - self.replica.blocked_since > WINDOW_S:
            yield (
                "has waited for over a minute for another replica to handle messages that this one "
                "cannot decrypt or accept; check that replica, and shut it down if it is draining"
            )

    def _key_problem(self, now: float) -> str:
        for peer in list(self.replica.peers.values()):
            if now - peer.disagreed_at < WINDOW_S:
                return (
                    f"disagreed with {peer.node_id} on the key of a message, so messages can run "
                    "twice or never; use the same `key` on all replicas, without hash()"
                )
        return ""

    def stats(self) -> GroupStats:
        """Return the group's current state."""
        replica = self.replica
        oldest = replica.backlog.oldest
        asleep = replica.backlog.asleep
        return GroupStats(
            name=self.name,
            replicas=len(replica.active_peers()) + (not replica.is_standby),
            backlog=len(replica.backlog.entries) + self._held.count,
            oldest_s=0.0 if oldest is None else round(time.monotonic() - oldest.arrived_at, 3),
            handled=replica.counts["handled"],
            taken_over=replica.counts["taken_over"],
            dropped={reason: replica.counts[reason] for reason in DROP_REASONS},
            is_durable=self.work.is_durable_group,
            lent=replica.counts["lent"],
            borrowed=replica.counts["borrowed"],
            retrying=self._retrying_count,
            waits_for=tuple(map(str, self._turns.waits_for if self._turns else ())),
            scheduled=len(asleep.entries),
            next_due_s=max(0.0, (asleep.next_ms - wall_ms()) / 1000) if asleep.entries else None,
        )

    # --- the protocol -----------------------------------------------------------------------------

    def on_members_changed(self) -> None:
        """Look for new and departed replicas soon."""
        self._members.invalidate()
        self._rescan_at = -inf
        self._schedule(-inf)

    def on_policy_changed(self) -> None:
        """Reassign the messages, since other replicas may be readers now."""
        self.replica.on_policy_changed(self._parcels.pop_revealed_topics())
        self._schedule()

    def _wake(self) -> None:
        replica = self.replica
        if self._held.count:
            self._held.check(time.monotonic())
        if self._due_retries.waiting:
            self._due_retries.grant_slots()
        self.pool.wake()
        replica.lend(time.monotonic())
        self._schedule()
        counts = replica.counts
        if (count := counts["overflow"] + counts["poison"] + counts["declined"]) > self._drop_count:
            self._drop_count = count
            self.gap_pending.set()

    def _schedule(self, at: float = inf) -> None:
        at = min(at, self.replica.deadline)
        if at < self._timer_at and not self._is_closed:
            if self._timer is not None:
                self._timer.cancel()
            delay_s = max(0.0, at - time.monotonic())
            self._timer_at = at
            self._timer = self._loop.call_later(delay_s, self._advance)

    def _advance(self) -> None:
        # A timer can fire slightly early.
        now = max(time.monotonic(), self._timer_at)
        self._timer_at = inf
        self._skip_other_topics()
        if not self.replica.is_ready or now >= self._rescan_at:
            self._rescan_at = now + RESCAN_INTERVAL_S
            self._members.invalidate()
            if self._offers is not None:
                self._describe()
                self._offers.check(now)
                self._deferred.check(now)
                self.history.scan(wall_ms())
                if self._offers.has_keeper():
                    self._held.on_keeper_greeting(now)
                if self.replica.is_ready:
                    self._skipped.check(self.replica.backlog, now)
        if not self._parcels.keyless_from:
            self._has_joined |= self.replica.is_ready and not self.replica.awaits_large_message
        elif now >= self._key_retry_at:
            self._key_retry_at = now + KEY_RETRY_INTERVAL_S
            self._parcels.retry_keyless(now)
        if self._fully_informed and not self._state.work_allowed.is_set():
            self._fully_informed = self._find_fully_informed()
        if self._is_node_ready is not None and self._is_node_ready():
            self._is_node_ready = None
            self.replica.start(now)
        self._update_turns(now)
        if self._held_up_origins:
            self._keep_order(now)
        had_joined = self.replica.has_started
        for receiver, report in self.replica.advance(now):
            task = spawn(self._send(receiver, report), name=self.handler, loop=self._loop)
            self._sending[task] = None
            task.add_done_callback(partial(self._on_sent, receiver, report))
        if self._description is not None and not had_joined and self.replica.has_started:
            self._describe()
        self._wake()
        if self._is_node_ready is not None:
            self._schedule(now + poll_interval(POLL_INTERVAL_S, now - self._attached_at))

    def _update_turns(self, now: float) -> None:
        if self._turns is not None and self._is_node_ready is None:
            self._turns.update(now)

    def _describe(self) -> None:
        assert self._description is not None
        self._members.advertisers()  # which updates `is_declared`
        has_joined = self.replica.has_started
        self._description.update(is_declared=self._members.is_declared, has_joined=has_joined)
        self.may_be_declared = self._description.may_be_declared

    async def _send(self, receiver: NodeId, report: Report) -> None:
        request = OutgoingRequest(self.handler, pack_report(report), b"", REPORT_TIMEOUT_S)
        await self._requests.request(receiver, request)

    def _on_sent(self, receiver: NodeId, report: Report, task: asyncio.Task[None]) -> None:
        del self._sending[task]
        is_delivered = False
        with contextlib.suppress(PlumtreeError, asyncio.CancelledError):
            if isinstance(task.exception(), NotAllowed):
                self.replica.on_excluded(receiver)
            task.result()
            is_delivered = True
        self.replica.on_sent(receiver, report, time.monotonic(), is_delivered=is_delivered)
        self._wake()

    def _is_allowed(self, member: NodeId) -> bool:
        return self._members.is_allowed(member)

    def _on_other_version(self, caller: NodeId, payload: bytes) -> bytes | None:
        assert self._turns is not None
        return self._turns.on_call(caller, payload)

    def _on_offer(self, caller: NodeId, payload: bytes) -> bytes | None:
        assert self._offers is not None
        self._skip_other_topics()
        return self._offers.on_offer(caller, payload)

    def _on_report(self, sender: NodeId, payload: bytes) -> bytes | None:
        report = read_report(payload)
        now = time.monotonic()
        if not self.replica.accepts(sender, report):
            return None
        self._skip_other_topics()
        bundles = [each for each in report.bundles if not each.is_spare]
        ranges = self._parcels.receive(sender, bundles, now, sender_epoch=report.epoch)
        if ranges is None:
            return None
        spares = [each for each in report.bundles if each.is_spare]
        self._parcels.keep_spares(sender, report.epoch, spares, now)
        if report.bundles:
            self._keep_order(now)
        had_key_problem = bool(self._key_problem(now))
        self.replica.on_report(sender, report, now)
        self._update_turns(now)
        for each in ranges:
            self.replica.decline(sender, report, each)
        if not had_key_problem and (problem := self._key_problem(now)):
            logger.warning("group %r %s", self.name, problem, extra={"event": "group.key_mismatch"})
        self._wake()
        return b""
