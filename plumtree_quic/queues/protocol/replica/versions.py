"""The versions of a durable group: its replicas with other topics, or with or without a key.

Versions cannot share work, so of those that have a topic in common, only one works at a time. Each
replica polls one replica of every such version, as a job store would, and follows these rules:

1. Wait for a version that is working. If neither works, the one with the oldest process has the
   turn. If both do, after a partition or a stall, the one with more replicas has it, or else the
   newer one.
2. A waiting version keeps its backlog as usual, and removes the jobs that the working one finishes.
3. The oldest replica of the working version forwards the jobs that the other lacks. So does each
   replica of a version that is stopping.
4. A stopping version leaves a job to another that holds it, and has said since that it stays. They
   therefore never rely on each other. Once that holds for its whole backlog, it starts no more.
5. A waiting version does run the jobs that the working one cannot handle, if no disk keeps them.
   They would pile up in the memory of the processes that a rollback stops. See hold.py.
"""

from collections import deque
from collections.abc import Mapping
from itertools import islice
from math import inf

import attrs

from plumtree_quic.config.patterns import PatternTree, Topic, compile_patterns
from plumtree_quic.ids import NodeId
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.groups import Process
from plumtree_quic.messages.job_stores import MAX_QUESTIONS, Answer, Offer, Progress, Question
from plumtree_quic.messages.signed import Range
from plumtree_quic.queues.protocol.replica.backlog import Entry
from plumtree_quic.queues.protocol.replica.forwarder import FORWARD_DELAY_S, Forwarder
from plumtree_quic.queues.protocol.replica.handover import LINGER_S
from plumtree_quic.queues.protocol.replica.members import ReplicaContext
from plumtree_quic.queues.protocol.replica.replica import Replica
from plumtree_quic.queues.protocol.replica.sets import SeqSets

POLL_INTERVAL_S = 0.25
# While either side stops. A shutdown that is out of time leaves little for the last results.
STOPPING_POLL_INTERVAL_S = 0.05
# How long a new replica waits for a first answer, or for the next page of the backlog.
PATIENCE_S = 10.0


@attrs.define(eq=False, repr=False)
class _Visit:
    """The exchange with one replica.

    Attributes:
        held: the messages that it does not need.
        surveyed_at: when the last complete pass over the backlog began.
        is_staying: whether it has said so since this replica began to leave.
        lacking: the streams with messages that it lacked in that pass.
    """

    target: Process
    held: SeqSets[Process]
    forwarder: Forwarder
    questions: deque[Question] = attrs.field(factory=deque)
    pass_started_at: float = -inf
    surveyed_at: float = -inf
    forwarded_at: float = -inf
    is_after_leave: bool = False
    is_staying: bool = False
    lacking: set[Process] = attrs.field(factory=set)
    lacking_in_pass: set[Process] = attrs.field(factory=set)


@attrs.define(eq=False, repr=False)
class Version:
    """Another version, as one replica sees it. Pass the outcome of each `make_offer` back.

    Attributes:
        topics: its topics, once it has answered.
        shares_topic: false once it is known to have none of `own_topics`, or to reject this node.
        has_all_topics: whether it is known to have all of them.
        is_working: whether any of its replicas works, as of the last answer.
        has_backlog: whether it has sent the jobs that this replica's version lacked.
    """

    handler: str
    _own_topics: tuple[str, ...]
    _replica: Replica
    _members: ReplicaContext
    _progress_at: float
    replicas: Mapping[Process, NodeId] = attrs.field(factory=dict)
    topics: PatternTree[bool] | None = None
    shares_topic: bool = True
    has_all_topics: bool = False
    is_working: bool = False
    has_backlog: bool = False
    _working: set[Process] = attrs.field(factory=set)
    _leaving: set[Process] = attrs.field(factory=set)
    _failed_at: dict[Process, float] = attrs.field(factory=dict)
    _visit: _Visit | None = None
    # The messages that it has finished, which have been looked up in the backlog.
    _examined: SeqSets[Process] = attrs.field(factory=SeqSets)

    def set_replicas(self, replicas: Mapping[Process, NodeId]) -> None:
        """Set its live replicas. There is at least one."""
        self.replicas = replicas
        self._working.intersection_update(replicas)
        self._leaving.intersection_update(replicas)
        self._failed_at = {key: at for key, at in self._failed_at.items() if key in replicas}

    # --- turns ------------------------------------------------------------------------------------

    def has_turn(self, own: tuple[Process, ...], now: float, *, is_working: bool) -> bool:
        """Whether it goes before the version of the `own` replicas, which `is_working` or not."""
        if not self.shares_topic:
            return False
        if self.topics is None and (is_working or self.is_awaited(now)):
            return not is_working
        if self.is_working != is_working:
            return self.is_working
        is_older = min(each[::-1] for each in self.replicas) < min(each[::-1] for each in own)
        if not is_working:
            return is_older
        return len(self.replicas) > len(own) if len(self.replicas) != len(own) else not is_older

    def is_awaited(self, now: float) -> bool:
        """Whether its first answer, or more of its backlog, is still expected."""
        return self.shares_topic and not self.has_backlog and now < self._progress_at + PATIENCE_S

    def on_bundles(self, now: float) -> None:
        """Note that it has forwarded a page of its backlog."""
        self._progress_at = now

    def may_handle(self, topic: str) -> bool:
        """Whether jobs on a topic may be its jobs too."""
        return self.shares_topic and (self.topics is None or bool(self.topics.find(topic)))

    # --- calls ------------------------------------------------------------------------------------

    def choose(self) -> Process | None:
        """Return the replica to call, unless the versions do not take turns."""
        if not self.shares_topic:
            return None
        return min(
            self.replicas,
            key=lambda key: (self._failed_at.get(key, -inf), key in self._leaving, key[::-1]),
        )

    def make_offer(self, target: Process, now: float) -> Offer:
        """Return the next call."""
        if self.topics is None:
            return Offer(receiver_epoch=target[1], is_greeting=True)
        if (visit := self._visit) is None or visit.target != target:
            held: SeqSets[Process] = SeqSets()
            visit = self._visit = _Visit(target, held, Forwarder(self._members, held))
        backlog = self._replica.backlog
        if not visit.questions:
            self._begin_pass(visit, now)
        return Offer(
            receiver_epoch=target[1],
            questions=tuple(islice(visit.questions, MAX_QUESTIONS)),
            bundles=tuple(visit.forwarder.pop_page(backlog, self.replicas[target], now)),
        )

    def _begin_pass(self, visit: _Visit, now: float) -> None:
        streams = self._replica.backlog.streams
        pending = {key: each.parcels.held for key, each in streams.items() if each.parcels.held}
        visit.questions.extend(Question(key, at.lowest, at.highest) for key, at in pending.items())
        visit.pass_started_at = now
        visit.is_after_leave = self._replica.is_leaving
        visit.lacking_in_pass = set()
        for sets in (visit.held, self._examined):
            for stream, seqs in list(sets.items()):
                end = pending[stream].lowest - 1 if stream in pending else seqs.highest
                sets.remove(stream, [(1, end)])

    def on_answer(
        self, target: Process, offer: Offer, answer: Answer, sent_at: float, now: float
    ) -> None:
        """Apply an answer."""
        self._failed_at.pop(target, None)
        if answer.is_leaving:
            self._leaving.add(target)
        if answer.is_waiting:
            self._working.discard(target)
        else:
            self._working.add(target)
        self.is_working = bool(self._working)
        self.has_backlog |= not answer.has_more
        if answer.shape is not None:
            self._on_topics(answer.shape.topics)
        if offer.is_greeting or (visit := self._visit) is None:
            return
        visit.forwarder.finish_page(sent_at, now, is_delivered=answer.took_bundles)
        if offer.bundles:
            visit.forwarded_at = now
        progress = {each.stream: each for each in answer.progress}
        for stream, first, last in offer.questions:
            visit.questions.popleft()
            if (each := progress.get(stream)) is not None and each.first == first:
                self._on_progress(visit, each, now)
                if first <= each.last < last:
                    visit.questions.append(Question(stream, each.last + 1, last))
        if not visit.questions:
            self._end_pass(visit, now)

    def _on_topics(self, topics: tuple[str, ...]) -> None:
        tree = self.topics = compile_patterns(topics)
        self.shares_topic = any(
            tree.find(each) if isinstance(each, Topic) else tree.overlaps(each)
            for each in self._own_topics
        )
        self.has_all_topics = all(
            tree.find(each) if isinstance(each, Topic) else tree.covers(each)
            for each in self._own_topics
        )

    def _on_progress(self, visit: _Visit, progress: Progress, now: float) -> None:
        stream = progress.stream
        visit.held.add(stream, progress.held)
        if (state := self._replica.backlog.streams.get(stream)) is None:
            return
        finished = Intervals.of(at for each in progress.done for at in state.received.within(*each))
        for span in () if self.is_working else progress.dropped:
            finished.remove(*span)  # a waiting version's overflow must not end a job for all
        self._finish(progress, self._examined.missing(stream, finished.ranges()), now)
        self._examined.add(stream, finished.ranges())
        gaps = visit.held.missing(stream, [(progress.first, progress.last)])
        if any(any(self._replica.backlog.between(stream, *each)) for each in gaps):
            visit.lacking_in_pass.add(stream)

    def _finish(self, progress: Progress, ranges: list[Range], now: float) -> None:
        """Its `done` also has all messages on the topics that it lacks."""
        stream = progress.stream
        backlog = self._replica.backlog
        entries = (entry for each in ranges for entry in backlog.between(stream, *each))
        done = Intervals.of((each.seq, each.seq) for each in entries if self.may_handle(each.topic))
        state = backlog.streams[stream]
        for results, target in (
            (progress.dropped, state.dropped),
            (progress.dead_lettered, state.dead_lettered),
        ):
            for span in (part for each in results for part in done.within(*each)):
                target.add(*span)
        self._replica.share_done(stream, done.ranges(), now)

    def _end_pass(self, visit: _Visit, now: float) -> None:
        replica = self._replica
        visit.surveyed_at = visit.pass_started_at
        visit.is_staying = visit.is_after_leave and visit.target not in self._leaving
        visit.lacking = visit.lacking_in_pass
        is_oldest = replica.process == min(replica.alive(), key=lambda each: each[::-1])
        is_sender = replica.is_group_stopping or (is_oldest and replica.is_working)
        if is_sender and visit.lacking and (node_id := self.replicas.get(visit.target)):
            # Gossip has had time to deliver those from before this version was first seen.
            is_urgent = replica.is_leaving or visit.forwarded_at == -inf
            arrived_by = visit.surveyed_at - (0.0 if is_urgent else FORWARD_DELAY_S)
            visit.forwarder.request(replica.backlog, node_id, arrived_by, now)

    def on_failure(self, target: Process, now: float) -> None:
        """Note that a call has failed."""
        self._failed_at[target] = now
        self._visit = None

    def on_excluded(self) -> None:
        """Note that it does not accept this node as a replica, and so does not take turns."""
        self.shares_topic = False

    @property
    def delay_s(self) -> float:
        """How long to wait before the next call."""
        if (visit := self._visit) is None:
            return POLL_INTERVAL_S if self._failed_at else 0.0
        if visit.questions or visit.forwarder.is_busy:
            return 0.0
        is_stopping = self._replica.is_leaving or visit.target in self._leaving
        return STOPPING_POLL_INTERVAL_S if is_stopping else POLL_INTERVAL_S

    @property
    def has_more(self) -> bool:
        """Whether this replica may have more of its backlog to forward to it."""
        visit = self._visit
        return visit is None or visit.surveyed_at == -inf or visit.forwarder.is_busy

    # --- stopping ---------------------------------------------------------------------------------

    def takes_over(self, entry: Entry) -> bool:
        """Whether it handles or reports a job, if this replica's version stops without it."""
        if self.topics is None or not self.may_handle(entry.topic):
            return False
        if (visit := self._visit) is None or not visit.is_staying:
            return False
        is_held = not visit.held.missing(entry.stream, [(entry.seq, entry.seq)])
        return is_held or entry.arrived_at > visit.surveyed_at

    def needs_more_time(self, unkept: set[Process], now: float) -> bool:
        """Whether this replica should stay, for the sake of the jobs in the `unkept` streams."""
        if not self.shares_topic:
            return False
        if (visit := self._visit) is None:
            return bool(unkept) and not self._failed_at
        if now < visit.forwarded_at + LINGER_S:
            return True  # it has yet to ask which of the bundles' other jobs are finished
        return bool(unkept) and not self.stays_with(unkept)

    def stays_with(self, streams: set[Process]) -> bool:
        """Whether it holds this stopping replica's jobs in these streams, and stays."""
        visit = self._visit
        return visit is not None and visit.is_staying and streams.isdisjoint(visit.lacking)
