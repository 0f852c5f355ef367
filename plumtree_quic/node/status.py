"""Reports the status of a running node: members, links, health, readiness and counters."""

import datetime
import logging
import time
from collections.abc import Callable, Collection

import attrs

from plumtree_quic.api.members import Branch, Member, Peer
from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.config.addresses import join_address
from plumtree_quic.driver.driver import Driver
from plumtree_quic.driver.link_stats import mean_delay_s
from plumtree_quic.errors import PlumtreeError
from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.messages.signed import MemberState
from plumtree_quic.node.events import Events
from plumtree_quic.node.pubsub.delivery import Delivery
from plumtree_quic.node.reload import Reloader
from plumtree_quic.observe.callback_health import CallbackIssue
from plumtree_quic.observe.health import UNREAD_S, Health, NodeSnapshot, evaluate_health
from plumtree_quic.observe.losses import Loss, LossWatch
from plumtree_quic.observe.partition import Partition, PartitionDetector
from plumtree_quic.observe.readiness import IsolationTracker, evaluate_readiness
from plumtree_quic.observe.windows import WINDOW_S, CounterWindow, RecentNodes
from plumtree_quic.proto.broadcast.plumtree import REPAIR_WINDOW_S
from plumtree_quic.proto.effects import Effect, FellBehind, MemberFailed, MemberJoined
from plumtree_quic.security.cert_cache import SignatureVerdict
from plumtree_quic.security.credentials import QuicConfig
from plumtree_quic.store.contract import MessageStore

logger = logging.getLogger("plumtree_quic")

_LIVE_STATES = (MemberState.ALIVE, MemberState.SUSPECT)


@attrs.define(eq=False, repr=False)
class NodeStatus:
    """Collects the status of a running node from its components.

    Args:
        driver: the node's driver, already started.
        store: the open store, or None.
        health_issues: returns the current problems with handlers, subscribers and background tasks.
        subscriber_stats: returns the counters of subscribers and groups.

    Attributes:
        has_join_started: whether a join has started. It stays set afterward.
        has_join_finished: whether a join has finished, successfully or not.
    """

    _quic: QuicConfig
    _config: PlumtreeConfig
    _driver: Driver
    _delivery: Delivery
    _events: Events
    _reloader: Reloader
    _store: MessageStore | None
    _health_issues: Callable[[float], tuple[CallbackIssue, ...]]
    _subscriber_stats: Callable[[], dict[str, int]]
    has_join_started: bool = False
    has_join_finished: bool = False
    _losses: LossWatch = attrs.field(factory=LossWatch)
    _partitions: PartitionDetector = attrs.field(factory=PartitionDetector)
    # Publishers that stopped waiting for this node, because it was too slow.
    _lagging_behind: RecentNodes = attrs.field(factory=lambda: RecentNodes(WINDOW_S))
    _window: CounterWindow = attrs.field(factory=lambda: CounterWindow(WINDOW_S, time.monotonic()))
    _isolation: IsolationTracker = attrs.field(factory=lambda: IsolationTracker(time.monotonic()))

    # --- inputs ---------------------------------------------------------------------------------

    def on_event(self, effect: Effect) -> None:
        """Record a membership or flow control event from the protocol core."""
        match effect:
            case MemberJoined(record):
                self._partitions.on_alive(record.node_id)
            case MemberFailed(node_id):
                alive_count = self._driver.core.table.alive_count()
                self._partitions.on_failed(node_id, alive_count, time.monotonic())
            case FellBehind(origin):
                self._lagging_behind.add(origin, time.monotonic())

    def on_security_event(self, kind: str, fields: dict[str, object]) -> None:
        """Record the security events that indicate clock skew."""
        clock_skew = self._delivery.clock_skew
        if kind == "signature.refused" and fields["reason"] == SignatureVerdict.TOO_NEW.value:
            signer = NodeId(str(fields.get("signer") or fields["peer"]))
            clock_skew.on_future_timestamp(signer, time.monotonic())
        if kind == "clock.jump":
            clock_skew.on_clock_step(float(str(fields["by_s"])), time.monotonic())

    def sample(self) -> None:
        """Sample the counters that `health` and `readiness` track. Call once a second."""
        now = time.monotonic()
        self._window.sample(self._recent_counters(), now)
        self._isolation.update(self._live_link_count(), now)

    def report_losses(self) -> list[Loss]:
        """Emit and return the message losses and delays since the last call."""
        losses = self._losses.poll(self._message_stats(), time.monotonic())
        for loss in losses:
            self._events.emit_loss(loss)
        return losses

    def log_partition_changes(self) -> None:
        """Log the start and end of a likely partition, in which half of the cluster has failed."""
        table, now = self._driver.core.table, time.monotonic()
        departed = (MemberState.LEFT, None)
        self._partitions.prune(lambda node_id: table.state_of(member_key(node_id)) in departed, now)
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
                record.node_id,
                state,
                record.addresses,
                record.epoch,
                record.incarnation,
                record.zone,
                record.meta,
                record.handlers,
                record.policy_digest.hex(),
            )
            for record, state in self._driver.core.table.members()
        ]

    def peer_count(self) -> int:
        """See `Node.peer_count`."""
        return self._driver.core.table.alive_count() - 1

    def peers(self) -> list[Peer]:
        """See `Node.peers`."""
        driver = self._driver
        peers = []
        for view in driver.core.peers():
            link = driver.endpoint.link(view.node_id)
            # The core may not know yet that the link has closed.
            address = version = engine = ""
            rtt_s = one_way_s = 0.0
            if link is not None:
                address, engine = join_address(*link.address[:2]), link.engine.name
                version = "{}.{}".format(*link.version)
                rtt_s, one_way_s = link.path().rtt_s, mean_delay_s(link)
            record = driver.core.record_of(view.node_id)
            peers.append(
                Peer(
                    view.node_id,
                    address,
                    view.eager,
                    rtt_s,
                    1.0 / (1.0 + 2000.0 * one_way_s),
                    record.zone if record is not None else "",
                    version,
                    driver.reachability.undialable.get(view.node_id, ""),
                    engine,
                    link.engine.key_exchange if link is not None else "",
                )
            )
        return peers

    def tree(self) -> list[Branch]:
        """See `Node.tree`."""
        core, now = self._driver.core, time.monotonic()
        return [
            Branch(origin, tree.parent, tree.children, tree.hops, max(0.0, now - tree.received_at))
            for tree in core.broadcasts.trees.snapshots()
            if (origin := core.node_id_of(tree.origin)) is not None
        ]

    def seeds(self) -> set[NodeId]:
        """See `Node.seeds`."""
        driver = self._driver
        # Match by address, because a seed that is already a known member is never dialed. Match the
        # seeds' hostnames as well as their resolved addresses, since a seed may advertise either.
        addresses = set(driver.dialer.seeds).union(*driver.dialer.seed_addresses.values())
        seed_ids = {
            record.node_id
            for record, _ in driver.core.table.members()
            if not addresses.isdisjoint(record.addresses)
        }
        return seed_ids | {driver.keys.node_id} if driver.dialer.self_seeds else seed_ids

    def unsettled(self, crashed: Collection[str] = ()) -> list[str]:
        """See `Node.unsettled`. The nodes named in `crashed` are expected to have failed."""
        if self.peer_count() == 0:
            return self._isolation_reasons(crashed)
        driver, partition = self._driver, self._current_partition()
        reasons: list[str] = []
        if partition is not None and any(node.name not in crashed for node in partition.members):
            reasons.append(partition.describe(datetime.datetime.now(datetime.UTC)))
        suspected = self._members_in_state(MemberState.SUSPECT)
        if suspected:
            reasons.append(f"{len(suspected)} suspected: {', '.join(suspected[:5])}")
        unlinked = driver.core.overlay.missing_neighbors()
        if unlinked:
            suffix = _last_error_suffix(driver.dialer.dial_error())
            reasons.append(f"{len(unlinked)} links are not up: {', '.join(unlinked[:5])}{suffix}")
        if not driver.core.is_synced:
            reasons.append("the member list is being synchronized with neighbors")
        if driver.core.broadcasts.is_catching_up(time.monotonic()):
            reasons.append("missed messages are being fetched")
        return reasons

    def _isolation_reasons(self, crashed: Collection[str]) -> list[str]:
        driver, partition = self._driver, self._current_partition()
        reasons: list[str] = []
        seeds = set(driver.dialer.seeds) - driver.dialer.self_seeds
        if seeds and not driver.core.seeds.count_reached(seeds):
            suffix = _last_error_suffix(driver.dialer.last_seed_error)
            reasons.append(
                f"no seed has accepted this node: {', '.join(sorted(seeds)[:5])}{suffix}"
            )
        former_peers = driver.dialer.missing_members()
        if former_peers:
            reasons.append(
                f"no peer from before the restart has been found yet: {', '.join(former_peers[:5])}"
            )
        failed = [
            node for node in self._members_in_state(MemberState.DEAD) if node.name not in crashed
        ]
        if failed:
            utc_now = datetime.datetime.now(datetime.UTC)
            since = f" {partition.format_since(utc_now)}" if partition is not None else ""
            reasons.append(
                f"all other members have failed{since}, or UDP to and from them is blocked: "
                f"{', '.join(failed[:5])}"
            )
        return reasons

    def _members_in_state(self, target_state: MemberState) -> list[NodeId]:
        members = self._driver.core.table.members()
        return [record.node_id for record, state in members if state is target_state]

    def _current_partition(self) -> Partition | None:
        alive_count = self._driver.core.table.alive_count()
        return self._partitions.current(alive_count, time.monotonic())

    def _live_link_count(self) -> int:
        # The link to a dead member stays up until it times out.
        return sum(peer.state in _LIVE_STATES for peer in self._driver.core.peers())

    def _members_behind(self) -> tuple[NodeId, ...]:
        """Return the live members that are so slow that `broadcast` no longer waits for them.

        Flow control drops a dead member only at a later broadcast, so filter those out here.
        """
        return tuple(filter(self._is_live, self._driver.core.tracker.lagging_members()))

    def _is_live(self, member: NodeId) -> bool:
        return self._driver.core.table.state_of(member_key(member)) in _LIVE_STATES

    # --- health and counters --------------------------------------------------------------------

    def health(self, *, is_draining: bool) -> Health:
        """See `Node.health`."""
        return evaluate_health(self._snapshot(is_draining=is_draining), self._config.health)

    def readiness(self) -> tuple[str, ...]:
        """See `Node.readiness`."""
        return evaluate_readiness(self._snapshot(is_draining=False))

    def _snapshot(self, *, is_draining: bool) -> NodeSnapshot:
        driver, now = self._driver, time.monotonic()
        utc_now = datetime.datetime.now(datetime.UTC)
        broadcasts, table = driver.core.broadcasts, driver.core.table
        partition, clock_skew = self._current_partition(), self._delivery.clock_skew
        deltas, window_s = self._window.growth(self._recent_counters(), now)
        cached_count, new_messages = broadcasts.cached_message_count(), deltas["messages"]
        cached_s = cached_count * window_s / new_messages if new_messages else float("inf")
        if broadcasts.cache_usage() < 1.0:
            cached_s = max(cached_s, REPAIR_WINDOW_S)
        leaf = self._quic.credentials.leaf
        link_count = self._live_link_count()
        ahead, behind = clock_skew.ahead(now), clock_skew.behind(now)
        stall, flow = driver.publisher.stall, driver.publisher.flow
        return NodeSnapshot(
            links=link_count,
            dial_error=str(driver.dialer.dial_error() or ""),
            alive=self.peer_count(),
            dead=table.known_count() - table.alive_count(),
            partition_summary=partition.describe(utc_now) if partition is not None else "",
            lagging=self._members_behind(),
            lagging_behind=self._lagging_behind.nodes(now),
            stalled_s=stall.seconds(now),
            bottleneck=stall.cause,
            slowest=tuple(flow.receivers.node_ids(flow.slowest)),
            incompatible=tuple(driver.core.legacy.unaware_peers.values()),
            seeds=len(set(driver.dialer.seeds) - driver.dialer.self_seeds),
            is_seed=bool(driver.dialer.self_seeds),
            seed_rejection=str(driver.dialer.seed_rejection() or ""),
            is_joining=self.has_join_started and not self.has_join_finished,
            has_joined=self.has_join_finished,
            is_syncing=driver.member_sync.is_pending,
            isolated_s=self._isolation.update(link_count, now),
            was_linked=self._isolation.was_linked,
            known_members=table.known_count() - 1 + len(driver.dialer.missing_members()),
            undialable_address=driver.signer.address if driver.reachability.is_undialable else "",
            bundles=deltas["bundles"],
            repaired=deltas["repaired"],
            grafts_failed=deltas["grafts_failed"],
            overdue_ranges=broadcasts.grafted_range_count(),
            cached=cached_count,
            cached_bytes_share=broadcasts.cache_usage(),
            max_cached=self._config.message_cache_max_size,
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
            false_claims=deltas["disbelieved"],
            files_error=self._reloader.disk_error,
            callback_issues=self._health_issues(now),
            pause_s=driver.measures.pauses.largest(now),
            local_health=driver.core.swim.health.score,
            not_before=leaf.not_valid_before_utc,
            not_after=leaf.not_valid_after_utc,
            utc_now=utc_now,
            clocks_ahead=ahead,
            clocks_behind=behind,
            non_members=frozenset(node for node in (*ahead, *behind) if not self._is_live(node)),
            clock_jump_s=clock_skew.unconfirmed_step_s(now),
            revocation_reason=self._reloader.revocation_reason,
            ca_error=self._quic.ca_problem,
            is_draining=is_draining,
        )

    def _recent_counters(self) -> dict[str, int]:
        """Return the counters that `health` checks for growth over the last minute."""
        driver = self._driver
        tree_stats, store_stats = driver.core.broadcasts.stats(), driver.persistence.stats()
        return {
            "messages": driver.counters.messages_accepted + self._delivery.delivered,
            "bundles": driver.counters.bundles_delivered,
            "repaired": tree_stats["tree_repaired"],  # retransmitted message batches
            "grafts_failed": tree_stats["grafts_failed"],
            "disbelieved": tree_stats["rows_disbelieved"],  # false claims in anti-entropy digests
            "store_write_errors": store_stats.get("store_commit_errors", 0),
            "store_read_errors": store_stats.get("store_read_errors", 0),
            "store_corrupt": store_stats.get("store_corrupt", 0),
            "store_full": driver.counters.store_full,
        }

    def stats(self) -> dict[str, int]:
        """See `Node.stats`."""
        driver, leaf = self._driver, self._quic.credentials.leaf
        peers = driver.core.peers()
        eager_count = sum(peer.eager for peer in peers)
        swim_counters = attrs.asdict(driver.core.swim.counters)
        return {
            **self._message_stats(),
            "pieces_held_bytes": driver.piece_receiver.reserved_bytes(),  # for large RPC payloads
            **self._events.stats(),
            "topic_keys": len(driver.keyring),
            "sealed_waiting": len(driver.key_client.waiting),  # bundles that wait for a key
            "links": len(peers),
            "links_eager": eager_count,
            "links_lazy": len(peers) - eager_count,
            "graft_retries": driver.measures.grafts.retries,
            "graft_successes": driver.measures.grafts.latency.count,
            "files_unusable": int(bool(self._reloader.disk_error)),
            "certificate_not_before": int(leaf.not_valid_before_utc.timestamp()),
            "certificate_not_after": int(leaf.not_valid_after_utc.timestamp()),
            "members_alive": driver.core.table.alive_count(),
            "members_missing": self._partitions.lost_count,  # lost in a suspected partition
            "members_behind": len(self._members_behind()),  # too slow for broadcast() to wait for
            "local_health": driver.core.swim.health.score,  # Lifeguard's score; 0 is healthy
            "parked_expired": 0,  # this key and the next are always 0, for compatibility
            "rows_unserved": 0,
            **{f"swim_{name}": count for name, count in swim_counters.items()},
            **{f"net_{name}": count for name, count in driver.endpoint.stats().items()},
        }

    def _message_stats(self) -> dict[str, int]:
        """Return the part of `stats` that can indicate a loss. It is polled every second."""
        driver = self._driver
        return {
            **driver.counters.as_dict(),
            **driver.core.broadcasts.stats(),
            **self._delivery.stats(),
            **self._subscriber_stats(),
            # Bundles dropped because they arrived before their publisher's membership record.
            "parked_refused": driver.core.bundles_unknown_origin,
            **driver.admission.stats(),
            **driver.persistence.stats(),
        }


def _last_error_suffix(error: PlumtreeError | None) -> str:
    return f" (last error: {error})" if error else ""
