"""Tells when a job store's messages are at risk, for health, the log, metrics and `status`."""

import logging
import time
from collections import defaultdict
from collections.abc import Collection, Container, Iterator
from itertools import starmap

import attrs

from plumtree_quic.ids import NodeId
from plumtree_quic.messages.builtin_names import subject_of
from plumtree_quic.observe.application import KeptGroupStats
from plumtree_quic.observe.callback_health import HealthIssue
from plumtree_quic.observe.partition import format_members
from plumtree_quic.queues.job_store.retained import READ_RETRY_S, RetainedReader
from plumtree_quic.queues.protocol.job_store.declared import DeclaredGroup
from plumtree_quic.queues.protocol.job_store.directory import (
    MAX_LEDGERS,
    MAX_LEDGERS_PER_IDENTITY,
    Candidate,
    Directory,
)
from plumtree_quic.queues.protocol.job_store.ledger import Ledger
from plumtree_quic.queues.protocol.job_store.offer_planner import SWEEP_INTERVAL_S, OfferPlanner
from plumtree_quic.store.contract import MessageStore

logger = logging.getLogger("plumtree_quic")

# How long a new group has to answer.
UNREACHABLE_S = 10.0
# The share of its time or space that a pending message may use. Also that of the outbox.
WARNING_SHARE = 1 / 3
# How long a refused job degrades health.
REFUSAL_S = 60.0
# How long a failed job does so, unless it is declared.
FAILURE_S = 60.0
# How long a broadcast that had to wait does so.
WAIT_S = 10.0
_FAILED = "has failed jobs; retry or discard them with `plumtree-quic failed`"
_WAITING = (
    "made this node's broadcasts wait, because its jobs filled the outbox; add replicas, or raise "
    "storage.max_messages and storage.max_bytes"
)
_FORGET_GROUP = "forget_group, which deletes a group's pending and failed jobs"


@attrs.define(eq=False, repr=False)
class JobStoreHealth:
    """The health of one job store's groups. Other threads may read the attributes.

    Attributes:
        problems: one for each group name, as the rest of a sentence about that group.
        missing_keepers: the groups that each missing keeper should have a copy of.
        stalled_names: the groups whose pending messages are not expected to finish soon.
        unkept_names: the groups that this publisher has no ledger for, although they have replicas.
        last_stats: the result of `group_stats` at the last `update`.
    """

    _directory: Directory
    _reader: RetainedReader
    _store: MessageStore | None
    _corrupt_names: Collection[str]
    _reduced_names: Container[str]
    _started_at: float
    problems: dict[str, str] = attrs.field(factory=dict)
    missing_keepers: dict[NodeId, list[str]] = attrs.field(factory=dict)
    stalled_names: set[str] = attrs.field(factory=set)
    unkept_names: set[str] = attrs.field(factory=set)
    last_stats: list[KeptGroupStats] = attrs.field(factory=list)
    # For each name and problem, the number of pending messages at which to log it again.
    _next_logs: dict[tuple[str, str], int] = attrs.field(factory=dict)
    _unknown_since: dict[Candidate, float] = attrs.field(factory=dict)
    _may_relay: bool = True

    def update(self, now: float, *, has_published: bool, may_relay: bool) -> None:
        """Find the problems, and log the new ones."""
        directory = self._directory
        self._may_relay = may_relay
        identities = self._identities()
        # By name and identity, so that another member cannot hide a group's problem with its own.
        found: defaultdict[str, dict[str | None, str]] = defaultdict(dict)
        for group in directory.groups:
            ledger = group.ledger
            if problem := self._problem(group, now):
                owner = f"of {ledger.identity} " if len(identities[ledger.name]) > 1 else ""
                found[ledger.name].setdefault(ledger.identity, owner + problem)
        self._unknown_since = {key: self._unknown_since.get(key, now) for key in directory.unknown}
        overdue = [key for key, at in self._unknown_since.items() if now - at > UNREACHABLE_S]
        unkept = [key for key in (*overdue, *directory.refused) if key[0] in directory.advertisers]
        # Another identity must not be able to turn off the outbox for a group of the same name.
        kept = {each.ledger.name for each in directory.groups} | directory.declared.keys()
        self.unkept_names = {subject_of(key[0]) for key in unkept if has_published} - kept
        for (handler, identity), since in sorted(self._unknown_since.items()):
            if has_published and now - since > UNREACHABLE_S:
                name = subject_of(handler)
                declared = directory.declared.get(name)
                is_kept = declared is not None and declared.admits(identity)
                result = "" if is_kept else ", so this node keeps no messages for it"
                found[name][identity] = (
                    f"of {identity} has no replica that this node can reach{result}; allow a "
                    "direct connection"
                )
        for handler, identity in sorted(directory.refused)[:MAX_LEDGERS]:
            found[subject_of(handler)][identity] = (
                f"of {identity} is not kept: the limits are {MAX_LEDGERS_PER_IDENTITY} durable "
                f"groups per identity and {MAX_LEDGERS:,} in total; retire some with "
                f"{_FORGET_GROUP}"
            )
        self.stalled_names = set(found)
        for group in directory.groups:
            ledger = group.ledger
            has_failed = ledger.failed and now < group.failed_at + FAILURE_S
            if has_failed and not (ledger.declared and ledger.declared.failed):
                found[ledger.name]["failed"] = _FAILED
            if now < group.pace.waited_at + WAIT_S:
                found[ledger.name]["waiting"] = _WAITING
        for name, declared in directory.declared.items():
            if problem := "; the group ".join(self._declared_problems(declared, now)):
                found[name][None] = problem
        for name in self._corrupt_names:
            found[name][None] = (
                "has a corrupt record in the outbox, so its work waits and new work is not kept; "
                f"declare it again with keep_for, or retire it with {_FORGET_GROUP}"
            )
        self._report({name: list(found[name].values()) for name in found})
        self._report_missing_keepers()
        self.last_stats = self.group_stats()

    def _report(self, found: dict[str, list[str]]) -> None:
        """Set `problems`. Log each when it is new, and whenever its backlog has grown tenfold."""
        problems = {}
        next_logs = {}
        by_name = self._directory.by_name()
        for name in sorted(found):
            stats = self._stats_of(name, by_name[name])
            pending = stats.pending
            problems[name] = _with_counts("; the group ".join(found[name]), stats)
            for problem in found[name]:
                next_log = self._next_logs.get((name, problem), 0)
                if pending >= next_log:
                    text = _with_counts(problem, stats)
                    logger.warning("group %r %s", name, text, extra={"event": "group.unserved"})
                    next_log = max(100, 10 * pending)
                next_logs[name, problem] = next_log
        self.problems = problems
        self._next_logs = next_logs

    def _report_missing_keepers(self) -> None:
        """Set `missing_keepers`. Log each keeper once, however many groups it has."""
        missing = defaultdict(list)
        for name, declared in sorted(self._directory.declared.items()):
            for keeper in declared.peers.missing if declared.has_publishers else ():
                missing[keeper].append(name)
        for keeper in sorted(missing.keys() - self.missing_keepers.keys()):
            logger.warning(
                "keeper %s has been down, or without this keeper's jobs, for five minutes; repair "
                "or replace it, or remove it with `plumtree-quic forget-keeper`",
                keeper.name,
                extra={"event": "group.unserved"},
            )
        self.missing_keepers = dict(sorted(missing.items()))

    def _identities(self) -> dict[str, set[NodeId]]:
        """Return the identities that use each group name."""
        directory = self._directory
        kept = {(each.ledger.handler, each.ledger.identity) for each in directory.groups}
        identities = defaultdict(set)
        for handler, identity in kept | directory.unknown | directory.refused:
            identities[subject_of(handler)].add(identity)
        return identities

    def _declared_problems(self, declared: DeclaredGroup, now: float) -> Iterator[str]:
        """Yield the problems that its ledgers do not have."""
        assert self._reader.outbox is not None
        served = [group.ledger for group in self._directory.serving(declared) if group.replicas]
        is_settled = now >= self._started_at + SWEEP_INTERVAL_S and not (
            self._directory.ungreeted(declared) or any(not each.is_loaded for each in served)
        )
        is_settled &= declared.is_loaded
        awake = declared.pending.awake
        is_reported = served or any(each.pending.awake for each in declared.ledgers)
        if awake and is_settled and not is_reported:
            patterns = ",".join(declared.declaration.replicas)
            advice = "start one, without durable=False"
            if not declared.ledgers and (others := self._directory.named(declared.name)):
                advice = f"its replicas are {others[0].ledger.identity}"
            yield (
                f"has no replica that matches replicas={patterns}, so messages wait in this node's "
                f"outbox; {advice}"
            )
        elif declared.has_publishers and not self._directory.is_named(declared):
            yield "has replicas that do not name this keeper; add its identity to their keepers="
        elif served and is_settled:
            for stream, seqs in awake.items():
                if not any(each.pending.inside(stream, [(seqs.lowest,) * 2]) for each in served):
                    yield "has pending messages on a topic that its replicas do not subscribe to"
                    break
        if declared.failed:
            yield _FAILED
        is_full = self._reader.outbox.declared_share >= WARNING_SHARE
        if is_full and (declared.pending or declared.failed):
            yield "has work in an outbox that is a third full or more; a full one rejects new work"
        if declared.has_publishers:
            yield from self._copy_problems(declared, now)

    def _copy_problems(self, declared: DeclaredGroup, now: float) -> Iterator[str]:
        peers = declared.peers
        if now < declared.refused_at + REFUSAL_S:
            yield f"had jobs that this keeper refused, because {declared.refusal}"
        if peers.uncopied_count:
            yield (
                "has jobs on other keepers that this one has not copied; unless it is refilling, "
                "check its room and permissions, or retry the failed jobs on another keeper"
            )
        for each in peers.with_other_topics():
            yield f"has other topics on keeper {each.name}, so the two do not share jobs"

    def _can_confirm(self, declared: DeclaredGroup) -> bool:
        outbox = self._reader.outbox
        has_room = outbox is not None and outbox.declared_share < 1
        is_writable = self._store is not None and not self._store.failing
        return has_room and is_writable and self._may_relay and self._directory.is_named(declared)

    def _problem(self, group: OfferPlanner, now: float) -> str:
        problems = []
        if _is_left_to_keepers(group):
            return ""
        is_waiting = group.ledger.pending or not group.ledger.is_loaded
        if is_waiting and now - self._reader.read_failed_at < 3 * READ_RETRY_S:
            problems.append("waits for messages that this node cannot read from its store")
        elif problem := group.problem(now, group.ledger.pending.awake):
            limit = "" if group.ledger.declared else " until they expire"
            if group.ledger.is_replaced:
                problem += f" for {', '.join(map(repr, group.ledger.shape.topics[:3]))}"
            problems.append(f"{problem}, so messages wait in this node's outbox{limit}")
        if self._used(group) >= WARNING_SHARE:
            problems.append(
                "has pending messages that have used a third of their time or space in the outbox"
            )
        if problems and group.replicas:
            problems[-1] += "; check the health of its replicas, or add more"
        elif problems:
            problems[-1] += "; start a replica"
            if not group.ledger.is_declared_work:
                problems[-1] += f", or {self._how_to_end(group.ledger)}"
        if group.ledger.shape.is_named and self._store is not None and not self._may_relay:
            problems.append("names this node in keepers, but the policy does not allow it to relay")
        return "; it ".join(problems)

    def _how_to_end(self, ledger: Ledger) -> str:
        # Other nodes can retire a group only through its notice.
        is_described = (ledger.handler, ledger.identity) in self._directory.described_at
        node = f"a node with the identity {ledger.identity}" if is_described else "this node"
        return f"end the group with `plumtree-quic forget-group {ledger.name}` on {node}"

    def _used(self, group: OfferPlanner) -> float:
        is_at_risk = group.ledger.is_loaded and not _is_left_to_keepers(group)
        # A working group's jobs are the last to be evicted.
        is_working = bool(group.replicas) and group.pace.is_progressing(time.monotonic())
        # A default group's job may run for longer than a short retention.
        held = group.held_sets() if group.ledger.shape.age is not None else ()
        pending = group.ledger.pending
        # A job that was delayed can come before one that has waited longer.
        sets = (pending.awake, pending.untimed) if pending.woken else (pending.awake,)
        oldest = (at for jobs in sets if is_at_risk for at in group.oldest_unconfirmed(held, jobs))
        shares = (self._reader.used(*each, counts_space=not is_working) for each in oldest)
        return max(shares, default=0.0)

    def issues(self) -> list[HealthIssue]:
        """Return the problems for `Node.health`. Thread-safe."""
        problems = self.problems.items()
        return [
            *(HealthIssue(f"group {name!r}", problem=problem) for name, problem in problems),
            *starmap(_missing_keeper_issue, self.missing_keepers.items()),
        ]

    def retired_names(self) -> list[str]:
        """Return the names whose groups were all retired by their own identity. Thread-safe."""
        retired = {subject_of(handler) for handler, _ in list(self._directory.retired)}
        described = {subject_of(handler) for handler, _ in list(self._directory.described_at)}
        return sorted(retired - described)

    def group_stats(self) -> list[KeptGroupStats]:
        """Return the state of the groups, by name."""
        by_name = self._directory.by_name()
        names = set(by_name).union(self.problems, self._directory.declared, self._corrupt_names)
        return [self._stats_of(name, by_name[name]) for name in sorted(names)]

    def _stats_of(self, name: str, groups: list[OfferPlanner]) -> KeptGroupStats:
        declared = self._directory.declared.get(name)
        outbox = self._reader.outbox
        failed = self._directory.jobs_of(name, groups).failed()
        if declared is None or outbox is None:
            current = [group for group in groups if not group.ledger.is_replaced]
            waiting = [group for group in groups if group.ledger.pending.awake] or current
            # Another identity with the same name must not hide an outage.
            replicas = min((len(group.replicas) for group in waiting), default=0)
            sets = [group.ledger.pending for group in groups]
            pending = sum(each.awake.size() for each in sets)
            scheduled = sum(group.ledger.scheduled_count for group in groups)
            used = max(map(self._used, groups), default=0.0)
        else:
            serving = self._directory.serving(declared)
            replicas = sum(len(group.replicas) for group in serving)
            sets = [declared.pending]
            # Its replicas can subscribe to more topics than were declared.
            loaded = (each.pending for each in declared.ledgers if each.is_loaded)
            pending = max(each.awake.size() for each in (declared.pending, *loaded))
            scheduled = len(declared.pending.asleep)
            used = min(1.0, outbox.declared_share)
        ages_s = [
            self._reader.age_s(stream, seqs.lowest)
            for jobs in (failed, *(each.untimed for each in sets))
            for stream, seqs in jobs.items()
        ]
        ages_s += (time.time() - min(each.woken.values()) / 1000 for each in sets if each.woken)
        record = declared if declared is not None and declared.has_publishers else None
        return KeptGroupStats(
            name=name,
            replicas=replicas,
            pending=pending,
            used=round(used, 3),
            problem=self.problems.get(name, ""),
            failed=failed.size(),
            oldest_s=round(max(ages_s, default=0.0), 3),
            is_declared=declared is not None or name in self._corrupt_names,
            has_publishers=record is not None,
            refused=record.refused_count if record else 0,
            uncopied=record.peers.uncopied_count if record else 0,
            missing_keepers=len(record.peers.missing) if record else 0,
            keepers=1 + len(record.peers.known) if record else 0,
            is_reduced=name in self._reduced_names,
            running_keepers=_count_running_keepers(record) if record else 0,
            can_confirm=record is not None and self._can_confirm(record),
            canceled=0 if declared is None else declared.canceled_count,
            scheduled=scheduled,
            next_due_s=min(each.next_due_s for each in sets) if scheduled else None,
        )


def _count_running_keepers(declared: DeclaredGroup) -> int:
    # A peer has no page in the middle of a long comparison.
    pages = (each.page for each in declared.peers.live.values() if each.is_answering)
    return 1 + sum(page is None or page.has_same_topics for page in pages)


def _missing_keeper_issue(keeper: NodeId, names: list[str]) -> HealthIssue:
    if len(names) == 1:
        label = f"group {names[0]!r}"
        verb = "has"
        command = f"`plumtree-quic forget-keeper {names[0]} {keeper.instance}`"
    else:
        label = f"groups {format_members([repr(name) for name in names])}"
        verb = "have"
        command = f"`plumtree-quic forget-keeper GROUP {keeper.instance}` for each group"
    problem = (
        f"{verb} had no copy on keeper {keeper.name} for five minutes; repair or replace that "
        f"keeper, or run {command}"
    )
    return HealthIssue(label, problem=problem)


def _is_left_to_keepers(group: OfferPlanner) -> bool:
    ledger = group.ledger
    return ledger.has_keeper_with_publishers and not (ledger.declared or ledger.shape.is_named)


def _with_counts(problem: str, stats: KeptGroupStats) -> str:
    """Insert the numbers of failed and pending jobs between a problem and its advice."""
    cause, separator, advice = problem.partition("; ")
    counts = {"failed": stats.failed, "pending": stats.pending}
    text = ", ".join(f"{count:,} {kind}" for kind, count in counts.items() if count)
    return f"{cause} ({text}){separator}{advice}" if text else problem
