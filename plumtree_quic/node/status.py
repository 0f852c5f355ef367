"""Reports the status of a running node: members, links, health, readiness and counters."""

import datetime
import logging
import time
from collections.abc import Callable, Collection, Iterator

import attrs

from plumtree_quic.api.members import Branch, Member, Peer
from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.driver.driver import Driver
from plumtree_quic.driver.status import DriverStatus
from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.messages.signed import MemberState
from plumtree_quic.net.engine.selection import EngineChoice
from plumtree_quic.node.access import AccessMonitor
from plumtree_quic.node.events import Events
from plumtree_quic.observe.callback_health import HealthIssue
from plumtree_quic.observe.catch_up import CatchUpMonitor
from plumtree_quic.observe.health import (
    CONNECT_GRACE_S,
    UNREAD_S,
    Health,
    NodeSnapshot,
    evaluate_health,
    expires_soon,
    isolation_cause,
)
from plumtree_quic.observe.losses import Loss
from plumtree_quic.observe.partition import Partition, PartitionDetector
from plumtree_quic.observe.publish_stall import PublishStall
from plumtree_quic.observe.readiness import IsolationTracker, evaluate_readiness
from plumtree_quic.observe.rejected_signers import RejectedSigners
from plumtree_quic.observe.replacements import Replacements
from plumtree_quic.observe.slow_member import Persistent, SlowMemberDetector
from plumtree_quic.observe.windows import WINDOW_S, CounterWindow, RecentNodes
from plumtree_quic.proto.broadcast.plumtree import REPAIR_WINDOW_S
from plumtree_quic.proto.effects import (
    Effect,
    FellBehind,
    MemberFailed,
    MemberJoined,
    MemberLeft,
    MemberSuspected,
    MemberUpdated,
)
from plumtree_quic.pubsub.delivery import Delivery
from plumtree_quic.resume.alarms import Alarms
from plumtree_quic.runtime.expiry import ca_expiries, crl_expiries
from plumtree_quic.runtime.feature import Feature, Tick
from plumtree_quic.runtime.reload import Reloader
from plumtree_quic.security.cert_cache import SignatureVerdict
from plumtree_quic.security.pki.credentials import QuicConfig
from plumtree_quic.security.pki.crl import format_name
from plumtree_quic.security.private.key_wrap import NO_ML_KEM
from plumtree_quic.store.contract import MessageStore
from plumtree_quic.system import certificate_time

logger = logging.getLogger("plumtree_quic")

_LIVE_STATES = (MemberState.ALIVE, MemberState.SUSPECT)
# Refusals that say nothing about a member's certificate: of late messages, and by the policy.
_ROUTINE_REFUSALS = (SignatureVerdict.TOO_OLD.value, SignatureVerdict.NOT_ALLOWED.value)


def _counts_against_peer(refusal: dict[str, object]) -> bool:
    """Whether the peer's own signature is at fault. A relay could frame any other signer."""
    return refusal["signer"] == refusal["peer"] and refusal["reason"] not in _ROUTINE_REFUSALS


def _start_time(epoch: int, now: float) -> float:
    """Return the monotonic time at which the process with this epoch started."""
    return now - max(0.0, time.time() - epoch / 1000)


@attrs.define(eq=False, repr=False)
class NodeStatus(Feature):
    """Collects the status of a running node from its components.

    Args:
        driver: the node's driver, already started.
        store: the open store, or None.
        find_issues: returns the current problems with handlers, subscribers and background tasks.
        subscriber_stats: returns the counters of subscribers and groups.
        confirms_jobs: returns whether the node declares a group with `publishers`.
        on_losses: is told of the losses that a tick has reported.

    Attributes:
        has_join_started: whether a join has started. It stays set afterward.
        has_join_finished: whether a join has finished, successfully or not.
    """

    _quic: QuicConfig
    _config: PlumtreeConfig
    _driver: Driver
    _driver_status: DriverStatus
    _delivery: Delivery
    _events: Events
    _reloader: Reloader
    _store: MessageStore | None
    _stall: PublishStall
    _find_issues: Callable[[float], tuple[HealthIssue, ...]]
    _subscriber_stats: Callable[[], dict[str, int]]
    _confirms_jobs: Callable[[], bool]
    _on_losses: Callable[[list[Loss]], None]
    alarms: Alarms
    has_join_started: bool = False
    has_join_finished: bool = False
    _partitions: PartitionDetector = attrs.field(factory=PartitionDetector)
    _replacements: Replacements = attrs.field(factory=Replacements)
    _newcomers: RecentNodes = attrs.field(factory=lambda: RecentNodes(CONNECT_GRACE_S))
    _catch_up: CatchUpMonitor = attrs.field(factory=CatchUpMonitor)
    _slow: SlowMemberDetector = attrs.field(factory=SlowMemberDetector)
    _late: Persistent[NodeId] = attrs.field(factory=Persistent)
    _late_members: tuple[NodeId, ...] = ()
    _links_up: int = 0
    _started_at: float = attrs.field(init=False)
    # Publishers that stopped waiting for this node, because it was too slow.
    _lagging_behind: RecentNodes = attrs.field(factory=lambda: RecentNodes(WINDOW_S))
    _rejected_signers: RejectedSigners = attrs.field(factory=RejectedSigners)
    _window: CounterWindow = attrs.field(factory=lambda: CounterWindow(WINDOW_S, time.monotonic()))
    _isolation: IsolationTracker = attrs.field(factory=lambda: IsolationTracker(time.monotonic()))
    access: AccessMonitor = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self.access = AccessMonitor(
            self._driver,
            self._delivery.key_client,
            self._reloader,
            self._delivery.subscriptions,
            self.alarms.consumers.need_key,
        )
        self._started_at = time.monotonic()
        # This node may itself replace a member whose crash has not been detected yet.
        self._replacements.on_joined(self._driver_status.node_id, self._started_at)

    # --- inputs ---------------------------------------------------------------------------------

    def on_event(self, effect: Effect) -> None:
        """Record a membership or flow control event from the protocol core."""
        now = time.monotonic()
        if isinstance(effect, MemberFailed | MemberLeft):
            self._note_own_restart(now)
        match effect:
            case MemberJoined(record):
                self._newcomers.add(record.node_id, now)
                self._catch_up.on_connected(now)
                self._partitions.on_alive(record.node_id)
                started_at = _start_time(record.epoch, now)
                if predecessor := self._replacements.on_joined(record.node_id, started_at):
                    self._partitions.on_alive(predecessor)
            case MemberSuspected(node_id):
                self._replacements.on_suspected(node_id, now)
            case MemberUpdated(record):
                if self._replacements.on_updated(record.node_id):
                    self._catch_up.on_connected(now)
            case MemberFailed(node_id):
                self._replacements.on_failed(node_id, now)
                if node_id not in self._replacements.replaced and not self._is_removed(node_id):
                    self._partitions.on_failed(node_id, self._driver_status.alive_count(), now)
            case MemberLeft(node_id):
                self._replacements.on_left(node_id, now)
            case FellBehind(origin):
                self._lagging_behind.add(origin, now)

    def _note_own_restart(self, now: float) -> None:
        """Record that this node replaces its own earlier process, and not another instance."""
        if (epoch := self._driver_status.previous_epoch) is not None:
            self._replacements.on_restarted(self._driver_status.node_id, _start_time(epoch, now))

    def on_security_event(self, kind: str, fields: dict[str, object]) -> None:
        """Record the security events that indicate clock skew or a rejected publisher."""
        if kind == "signature.refused" and fields["what"] == "forwarded bundle":
            # A group's backlog can predate its signer's current certificate and clock by a day.
            return
        clock_skew = self._delivery.clock_skew
        if kind == "signature.refused" and fields["reason"] == SignatureVerdict.TOO_NEW.value:
            signer = NodeId(str(fields.get("signer") or fields["peer"]))
            clock_skew.on_future_timestamp(signer, time.monotonic())
        elif kind == "signature.refused" and _counts_against_peer(fields):
            self._rejected_signers.add(NodeId(str(fields["peer"])), time.monotonic())
        if kind == "clock.jump":
            clock_skew.on_clock_step(float(str(fields["by_s"])), time.monotonic())
        if kind in ("publish.refused", "plaintext.refused") and fields["origin"]:
            origin = NodeId(str(fields["origin"]))
            self.access.on_rejected(kind.removesuffix(".refused"), str(fields["topic"]), origin)
        if kind == "key.refused" and fields["reason"] == NO_ML_KEM:
            self.access.on_rejected("grant", str(fields["topic"]), NodeId(str(fields["peer"])))

    def due_ticks(self) -> Iterator[Tick]:
        """Report losses, and sample what `health` and `readiness` track."""
        yield self._check_losses
        if self._partitions.is_active:
            yield self._log_partition_changes
        yield self.sample
        if self.access.is_active:
            yield self.access.update
        if self._stall.is_held_by_peers or self._slow.is_active or self._late.is_active:
            yield self._sample_slow_members
        if self._delivery.backpressure.is_active:
            yield self._delivery.backpressure.sample
        if self._rejected_signers:
            yield self._expire_rejected_signers

    def sample(self) -> None:
        """Sample the counters and the links."""
        now = time.monotonic()
        counters = self._driver_status.health_counters()
        self._update_catch_up(counters, now)
        self._window.sample(self._recent_counters(counters), now)
        self._replacements.on_heard(self._driver_status.heard_at())
        self._replacements.prune(self._state_of, now)
        self._isolation.update(self._driver_status.live_link_count(), now)

    def _sample_slow_members(self) -> None:
        is_held = self._stall.is_held_by_peers
        self._slow.sample(self._driver_status.only_member_behind() if is_held else None)
        late_members = self._driver.backlog_gate.late_members() if is_held else []
        self._late_members = self._late.sample(late_members)

    def _expire_rejected_signers(self) -> None:
        received_at = {origin: tree.received_at for origin, tree in self._driver_status.trees()}
        self._rejected_signers.expire(received_at, time.monotonic())

    def _check_losses(self) -> None:
        if losses := self.report_losses():
            self._on_losses(losses)

    def _update_catch_up(self, counters: dict[str, int], now: float) -> None:
        if counters["links_up"] != self._links_up:
            self._links_up = counters["links_up"]
            self._catch_up.on_connected(now)
        is_fetching = self._catch_up.is_active and self._driver_status.is_catching_up(now)
        self._catch_up.update(
            counters["bundles"], counters["repaired"], now, is_fetching=is_fetching
        )

    def report_losses(self) -> list[Loss]:
        """Emit and return the message losses and delays since the last call.

        Once the node has closed, this reports every known loss at once.
        """
        now = time.monotonic()
        is_last = self._delivery.is_closed
        if is_last:
            self._delivery.streams.count_open_gaps(now, self._store)
        losses = self.alarms.poll(self._message_stats(), now, is_last=is_last)
        for loss in losses:
            self._events.emit_loss(loss)
        return losses

    def _log_partition_changes(self) -> None:
        """Log the start and end of a likely partition, in which half of the cluster has failed."""
        now = time.monotonic()
        self._partitions.prune(self._is_removed, now)
        utc_now = datetime.datetime.now(datetime.UTC)
        change = self._partitions.poll_transition(self._current_partition(), utc_now)
        if change is not None:
            event, text = change
            logger.warning(
                "%s", text, extra={"event": event, "members": self._partitions.lost_count}
            )

    # --- members and links ----------------------------------------------------------------------

    def members(self) -> list[Member]:
        """See `Node.members`."""
        return [
            Member(
                node_id=record.node_id,
                state=state,
                addresses=record.addresses,
                epoch=record.epoch,
                incarnation=record.incarnation,
                zone=record.zone,
                meta=record.meta,
                handlers=record.handlers,
                policy_digest=record.policy_digest.hex(),
            )
            for record, state in self._driver.members.members()
        ]

    def replaced_members(self) -> frozenset[NodeId]:
        """Return the dead members that another instance of their identity has replaced."""
        replaced = tuple(self._replacements.replaced)
        return frozenset(each for each in replaced if self._state_of(each) is MemberState.DEAD)

    def peer_count(self) -> int:
        """See `Node.peer_count`."""
        return self._driver_status.alive_count() - 1

    def peers(self) -> list[Peer]:
        """See `Node.peers`."""
        return [
            Peer(
                node_id=link.node_id,
                address=link.address,
                eager=link.is_eager,
                rtt_s=link.rtt_s,
                score=1.0 / (1.0 + 2000.0 * link.one_way_s),
                zone=link.zone,
                version=link.version,
                undialable=link.undialable,
                engine=link.engine,
                key_exchange=link.key_exchange,
            )
            for link in self._driver_status.links()
        ]

    @property
    def engine(self) -> EngineChoice:
        """See `Node.engine`."""
        return self._driver_status.engine

    def seed_ids(self) -> set[NodeId]:
        """See `Node.seeds`."""
        return self._driver_status.seed_ids()

    def tree(self) -> list[Branch]:
        """See `Node.tree`."""
        now = time.monotonic()
        return [
            Branch(origin, tree.parent, tree.children, tree.hops, max(0.0, now - tree.received_at))
            for origin, tree in self._driver_status.trees()
        ]

    def unsettled(self, crashed: Collection[str] = ()) -> list[str]:
        """See `Node.unsettled`. The nodes named in `crashed` are expected to have failed."""
        if self.peer_count() == 0:
            return self._isolation_reasons(crashed)
        partition = self._current_partition()
        reasons: list[str] = []
        if partition is not None and any(node.name not in crashed for node in partition.members):
            reasons.append(partition.describe(datetime.datetime.now(datetime.UTC)))
        suspected = self._members_in_state(MemberState.SUSPECT)
        if suspected:
            reasons.append(f"{len(suspected)} suspected: {', '.join(suspected[:5])}")
        return reasons + self._driver_status.unsettled_reasons(time.monotonic())

    def is_fetching_history(self) -> bool:
        """See `DriverStatus.is_fetching_history`."""
        return self._driver_status.is_fetching_history(time.monotonic())

    def lacks_history(self) -> bool:
        """See `DriverStatus.lacks_history`."""
        return self._driver_status.lacks_history()

    def _isolation_reasons(self, crashed: Collection[str]) -> list[str]:
        partition = self._current_partition()
        reasons = self._driver_status.isolation_reasons()
        failed = [
            node
            for node in self._members_in_state(MemberState.DEAD)
            if node.name not in crashed and node not in self._replacements.replaced
        ]
        if failed and (cause := isolation_cause(self._snapshot(is_draining=False))):
            reasons.append(f"all other members are unreachable: {cause}")
        elif failed:
            utc_now = datetime.datetime.now(datetime.UTC)
            since = f" {partition.format_since(utc_now)}" if partition is not None else ""
            reasons.append(
                f"all other members have failed{since}, or UDP to and from them is blocked: "
                f"{', '.join(failed[:5])}"
            )
        return reasons

    def _members_in_state(self, target_state: MemberState) -> list[NodeId]:
        members = self._driver.members.members()
        return [record.node_id for record, state in members if state is target_state]

    def _current_partition(self) -> Partition | None:
        alive_count = self._driver_status.alive_count()
        return self._partitions.current(alive_count, time.monotonic())

    def _state_of(self, node_id: NodeId) -> MemberState | None:
        member = self._driver.members.get(member_key(node_id))
        return None if member is None else member.state

    def _is_removed(self, node_id: NodeId) -> bool:
        """Whether a member has left, was revoked or is forgotten, so no partition explains it."""
        member = self._driver.members.get(member_key(node_id))
        if member is None or member.state is MemberState.LEFT:
            return True
        return self._driver.trust.is_revoked(member.record)

    def _is_live(self, node_id: NodeId) -> bool:
        return self._state_of(node_id) in _LIVE_STATES

    # --- health and counters --------------------------------------------------------------------

    def health(self, *, is_draining: bool) -> Health:
        """See `Node.health`."""
        return evaluate_health(self._snapshot(is_draining=is_draining), self._config.health)

    def readiness(self) -> tuple[str, ...]:
        """See `Node.readiness`."""
        return evaluate_readiness(self._snapshot(is_draining=False))

    def _snapshot(self, *, is_draining: bool) -> NodeSnapshot:
        now = time.monotonic()
        utc_now = certificate_time()
        wall_now = datetime.datetime.now(datetime.UTC)
        driver = self._driver_status.snapshot(now)
        partition = self._current_partition()
        clock_skew = self._delivery.clock_skew
        counters = self._recent_counters(self._driver_status.health_counters())
        deltas, window_s = self._window.growth(counters, now)
        new_messages = deltas["messages"]
        cached_s = driver.cached * window_s / new_messages if new_messages else float("inf")
        if driver.cached_bytes_share < 1.0:
            cached_s = max(cached_s, REPAIR_WINDOW_S)
        credentials = self._quic.credentials
        cert = credentials.first_to_expire if self._is_chain_overdue(utc_now) else credentials.leaf
        ahead = clock_skew.ahead(now)
        behind = clock_skew.behind(now)
        slow_member = self._slow.member
        return NodeSnapshot(
            **attrs.asdict(driver, recurse=False),
            replaced=len(self.replaced_members()),
            connecting=self._count_connecting(now),
            partition_summary=partition.describe(wall_now) if partition is not None else "",
            lagging_behind=self._lagging_behind.nodes(now),
            stalled_s=self._stall.seconds(now),
            bottleneck=self._stall.cause,
            slow_member=slow_member if slow_member and self._is_live(slow_member) else None,
            late_members=tuple(filter(self._is_live, self._late_members)),
            slow_readers=self._delivery.backpressure.slow_readers,
            is_joining=self.has_join_started and not self.has_join_finished,
            has_joined=self.has_join_finished,
            isolated_s=self._isolation.update(driver.links, now),
            was_linked=self._isolation.was_linked,
            is_catching_up=self._catch_up.is_active,
            fetching_s=self._catch_up.fetching_s(now),
            bundles=deltas["bundles"],
            repaired=deltas["repaired"],
            caught_up=deltas["caught_up"],
            grafts_failed=deltas["grafts_failed"],
            max_cached=self._config.message_cache_max_size or float("inf"),
            cached_s=cached_s,
            cache_ttl_s=self._config.message_cache_ttl,
            has_store=self._store is not None,
            unread=self._delivery.subscriptions.lagging(now - UNREAD_S),
            unacked=self._delivery.subscriptions.unacked(),
            store_error=self._store.failing if self._store is not None else "",
            store_write_errors=deltas["store_write_errors"],
            store_read_errors=deltas["store_read_errors"],
            store_corrupt=deltas["store_corrupt"],
            store_full=deltas["store_full"],
            confirms_jobs=self._confirms_jobs(),
            false_claims=deltas["disbelieved"],
            files_error=self._reloader.disk_error,
            callback_issues=self._find_issues(now),
            access_problems=self.access.problems,
            not_before=cert.not_valid_before_utc,
            not_after=cert.not_valid_after_utc,
            expiring_ca=format_name(cert.subject) if cert != credentials.leaf else "",
            other_cas=ca_expiries(credentials, self._config.health.certificate_degraded),
            crls=crl_expiries(credentials, self._config.health.crl_degraded, utc_now),
            rejected_signers=self._linked_rejected_signers(),
            utc_now=utc_now,
            clocks_ahead=ahead,
            clocks_behind=behind,
            non_members=frozenset(node for node in (*ahead, *behind) if not self._is_live(node)),
            clock_jump_s=clock_skew.unconfirmed_step_s(now),
            revocation_reason=self._reloader.revocation_reason,
            ca_error=self._quic.ca_problem,
            is_draining=is_draining,
        )

    def _is_chain_overdue(self, utc_now: datetime.datetime) -> bool:
        """Whether the first certificate to expire is overdue for renewal."""
        cert = self._quic.credentials.first_to_expire
        remaining_s = (cert.not_valid_after_utc - utc_now).total_seconds()
        lifetime_s = (cert.not_valid_after_utc - cert.not_valid_before_utc).total_seconds()
        return expires_soon(remaining_s, lifetime_s, self._config.health)

    def _linked_rejected_signers(self) -> tuple[NodeId, ...]:
        members = self._rejected_signers.members()
        linked = {link.node_id for link in self._driver_status.links()} if members else set()
        return tuple(member for member in members if member in linked)

    def _count_connecting(self, now: float) -> int:
        newcomers = {each for each in self._newcomers.nodes(now) if self._is_live(each)}
        return len(newcomers.difference(self._driver_status.heard_at())) if newcomers else 0

    def _recent_counters(self, driver_counters: dict[str, int]) -> dict[str, int]:
        """Return the counters that `health` checks for growth over the last minute."""
        counters = dict(driver_counters)
        counters["messages"] += self._delivery.delivered
        counters["bundles"] = self._catch_up.bundles
        counters["repaired"] = self._catch_up.repaired
        counters["caught_up"] = self._catch_up.caught_up
        return counters

    def stats(self) -> dict[str, int]:
        """See `Node.stats`."""
        cert = self._quic.credentials.first_to_expire
        return {
            **self._message_stats(),
            **self._events.stats(),
            **self._driver_status.stats(),
            **self._stall.stats(time.monotonic()),
            "files_unusable": int(bool(self._reloader.disk_error)),
            "certificate_not_before": int(cert.not_valid_before_utc.timestamp()),
            "certificate_not_after": int(cert.not_valid_after_utc.timestamp()),
            **self._crl_stats(),
            "members_missing": self._partitions.lost_count,  # lost in a suspected partition
            "members_replaced": len(self._replacements.replaced),
            "uptime_s": int(time.monotonic() - self._started_at),
        }

    def _crl_stats(self) -> dict[str, int]:
        now = certificate_time()
        crls = crl_expiries(self._quic.credentials, self._config.health.crl_degraded, now)
        if not crls:
            return {}
        return {
            "crl_not_after": int(crls[0].not_after.timestamp()),
            "crl_overdue": sum(crl.is_overdue(now) for crl in crls),
        }

    def _message_stats(self) -> dict[str, int]:
        """Return the part of `stats` that can indicate a loss. It is polled every second."""
        driver_stats = self._driver_status.message_stats()
        return (
            driver_stats | self._delivery.stats() | self._subscriber_stats() | self.alarms.stats()
        )
