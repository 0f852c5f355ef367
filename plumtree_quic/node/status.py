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
from plumtree_quic.driver.link_stats import mean_crossing_s
from plumtree_quic.errors import PlumtreeError
from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.messages import MemberState
from plumtree_quic.node.events import Events
from plumtree_quic.node.pubsub.delivery import Delivery
from plumtree_quic.node.reload import Renewal
from plumtree_quic.observe.callback_health import Trouble
from plumtree_quic.observe.health import UNREAD_S, Facts, Health, judge
from plumtree_quic.observe.losses import Loss, LossWatch
from plumtree_quic.observe.partition import Lost, LostMembers
from plumtree_quic.observe.readiness import Company
from plumtree_quic.observe.readiness import judge as judge_readiness
from plumtree_quic.observe.windows import WINDOW_S, Noted, Recent
from plumtree_quic.proto.broadcast.plumtree import REPAIR_S
from plumtree_quic.proto.effects import Effect, FellBehind, MemberFailed, MemberJoined
from plumtree_quic.security.cert_cache import Verdict
from plumtree_quic.security.credentials import QuicConfig
from plumtree_quic.store.contract import MessageStore

logger = logging.getLogger("plumtree_quic")

_LIVING = (MemberState.ALIVE, MemberState.SUSPECT)


@attrs.define(eq=False)
class Status:
    """Collects the status of a running node from its components.

    Args:
        driver: must be started.
        store: the open store, or None.
        health_issues: returns the current problems with handlers, subscribers and background tasks.

    Attributes:
        is_joining: whether a join has started.
        has_joined: whether a join has finished, successfully or not.
    """

    _quic: QuicConfig
    _config: PlumtreeConfig
    _driver: Driver
    _delivery: Delivery
    _events: Events
    _renewal: Renewal
    _store: MessageStore | None
    _troubles: Callable[[float], tuple[Trouble, ...]]
    is_joining: bool = False
    has_joined: bool = False
    _losses: LossWatch = attrs.field(factory=LossWatch)
    _lost: LostMembers = attrs.field(factory=LostMembers)
    # Publishers that no longer wait for this node.
    _left_us: Noted = attrs.field(factory=lambda: Noted(WINDOW_S))
    _recent: Recent = attrs.field(factory=lambda: Recent(WINDOW_S, time.monotonic()))
    _company: Company = attrs.field(factory=lambda: Company(time.monotonic()))

    # --- inputs ---------------------------------------------------------------------------------

    def note_effect(self, effect: Effect) -> None:
        """Record a membership or flow control event from the protocol core."""
        match effect:
            case MemberJoined(record):
                self._lost.come_back(record.node_id)
            case MemberFailed(node_id):
                alive = self._driver.core.table.alive_count()
                self._lost.fail(node_id, alive, time.monotonic())
            case FellBehind(origin):
                self._left_us.note(origin, time.monotonic())

    def note_security(self, kind: str, fields: dict[str, object]) -> None:
        """Record the security events that indicate clock skew."""
        timestamps = self._delivery.timestamps
        if kind == "signature.refused" and fields["reason"] == Verdict.TOO_NEW.value:
            signer = NodeId(str(fields.get("signer") or fields["peer"]))
            timestamps.refuse(signer, time.monotonic())
        if kind == "clock.jump":
            timestamps.jump(float(str(fields["by_s"])), time.monotonic())

    def look(self) -> None:
        """Sample the counters that `health` and `readiness` track. Call once a second."""
        now = time.monotonic()
        self._recent.look(self._recent_counters(), now)
        self._company.look(self._living_links(), now)

    def tell_losses(self) -> list[Loss]:
        """Emit and return the message losses and delays since the last call."""
        losses = self._losses.look(self.stats(), time.monotonic())
        for loss in losses:
            self._events.tell_loss(loss)
        return losses

    def log_lost_members(self) -> None:
        """Log when half of the cluster has failed, and when it recovers."""
        table = self._driver.core.table
        gone = (MemberState.LEFT, None)
        self._lost.look(
            lambda node_id: table.state_of(member_key(node_id)) in gone, time.monotonic()
        )
        change = self._lost.news(self._now_lost(), datetime.datetime.now(datetime.UTC))
        if change is not None:
            event, text = change
            logger.warning("%s", text, extra={"event": event, "members": self._lost.count})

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
                rtt_s, one_way_s = link.path().rtt_s, mean_crossing_s(link)
            record = driver.core.yours(view.node_id)
            peers.append(
                Peer(
                    view.node_id,
                    address,
                    view.eager,
                    rtt_s,
                    1.0 / (1.0 + 2000.0 * one_way_s),
                    record.zone if record is not None else "",
                    version,
                    driver.reach.undialable.get(view.node_id, ""),
                    engine,
                    link.engine.key_exchange if link is not None else "",
                )
            )
        return peers

    def tree(self) -> list[Branch]:
        """See `Node.tree`."""
        core, now = self._driver.core, time.monotonic()
        return [
            Branch(origin, tree.parent, tree.children, tree.hops, max(0.0, now - tree.came_at))
            for tree in core.broadcasts.trees.all()
            if (origin := core.node_id_of(tree.origin)) is not None
        ]

    def seeds(self) -> set[NodeId]:
        """See `Node.seeds`."""
        driver = self._driver
        # Match by address, since known seeds are not dialed. Seeds may also advertise hostnames.
        addresses = {address for resolved in driver.dialler.places.values() for address in resolved}
        addresses.update(driver.dialler.seeds)
        seed_ids = {
            record.node_id
            for record, _ in driver.core.table.members()
            if not addresses.isdisjoint(record.addresses)
        }
        return seed_ids | {driver.keys.node_id} if driver.dialler.own_seeds else seed_ids

    def unsettled(self, gone: Collection[str] = ()) -> list[str]:
        """See `Node.unsettled`. The nodes named in `gone` are expected to have failed."""
        if self.peer_count() == 0:
            return self._alone(gone)
        driver, lost = self._driver, self._now_lost()
        reasons: list[str] = []
        if lost is not None and any(member.name not in gone for member in lost.members):
            reasons.append(lost.sentence(datetime.datetime.now(datetime.UTC)))
        suspected = self._in_state(MemberState.SUSPECT)
        if suspected:
            reasons.append(f"{len(suspected)} suspected: {', '.join(suspected[:5])}")
        missing = driver.core.overlay.missing()
        if missing:
            suffix = _last(driver.dialler.dial_error())
            reasons.append(f"{len(missing)} links are not up: {', '.join(missing[:5])}{suffix}")
        if not driver.core.is_informed:
            reasons.append("the member list is being synchronized with neighbors")
        if driver.core.broadcasts.is_catching_up(time.monotonic()):
            reasons.append("missed messages are being fetched")
        return reasons

    def _alone(self, gone: Collection[str]) -> list[str]:
        driver, lost = self._driver, self._now_lost()
        reasons: list[str] = []
        seeds = set(driver.dialler.seeds) - driver.dialler.own_seeds
        if seeds and not driver.core.seeds.reached(seeds):
            suffix = _last(driver.dialler.last_seed_error)
            reasons.append(
                f"no seed has accepted this node: {', '.join(sorted(seeds)[:5])}{suffix}"
            )
        former = driver.dialler.not_found()
        if former:
            reasons.append(
                f"no peer from before the restart has been found yet: {', '.join(former[:5])}"
            )
        failed = [member for member in self._in_state(MemberState.DEAD) if member.name not in gone]
        if failed:
            wall = datetime.datetime.now(datetime.UTC)
            since = f" {lost.since(wall)}" if lost is not None else ""
            reasons.append(
                f"all other members have failed{since}, or UDP to and from them is blocked: "
                f"{', '.join(failed[:5])}"
            )
        return reasons

    def _in_state(self, target_state: MemberState) -> list[NodeId]:
        members = self._driver.core.table.members()
        return [record.node_id for record, state in members if state is target_state]

    def _now_lost(self) -> Lost | None:
        alive = self._driver.core.table.alive_count()
        return self._lost.now_lost(alive, time.monotonic())

    def _living_links(self) -> int:
        # The link to a dead member stays up until it times out.
        return sum(peer.state in _LIVING for peer in self._driver.core.peers())

    def _members_behind(self) -> tuple[NodeId, ...]:
        """Return the live members that `broadcast` no longer waits for.

        Flow control only drops dead members on later broadcasts, so they are filtered out here.
        """
        core = self._driver.core
        behind = core.published.left_behind()
        return tuple(
            member for member in behind if core.table.state_of(member_key(member)) in _LIVING
        )

    # --- health and counters --------------------------------------------------------------------

    def health(self, *, is_draining: bool) -> Health:
        """See `Node.health`."""
        return judge(self._facts(is_draining=is_draining), self._config.health)

    def readiness(self) -> tuple[str, ...]:
        """See `Node.readiness`."""
        return judge_readiness(self._facts(is_draining=False))

    def _facts(self, *, is_draining: bool) -> Facts:
        driver, now = self._driver, time.monotonic()
        wall = datetime.datetime.now(datetime.UTC)
        tree, table = driver.core.broadcasts, driver.core.table
        lost, timestamps = self._now_lost(), self._delivery.timestamps
        deltas, window_s = self._recent.growth(self._recent_counters(), now)
        cached, new_messages = tree.cache_messages(), deltas["messages"]
        cached_s = cached * window_s / new_messages if new_messages else float("inf")
        if tree.cache_bytes_share() < 1.0:
            cached_s = max(cached_s, REPAIR_S)
        leaf = self._quic.credentials.leaf
        links = self._living_links()
        ahead, behind = timestamps.ahead(now), timestamps.behind(now)
        stall, flow = driver.publisher.stall, driver.publisher.flow
        return Facts(
            links=links,
            dial_error=str(driver.dialler.dial_error() or ""),
            alive=self.peer_count(),
            dead=table.known_count() - table.alive_count(),
            lost=lost.sentence(wall) if lost is not None else "",
            left_behind=self._members_behind(),
            left_us=self._left_us.nodes(now),
            stalled_s=stall.seconds(now),
            bottleneck=stall.cause,
            slowest=tuple(flow.audience.names(flow.slowest)),
            deaf=tuple(driver.core.hearing.deaf.values()),
            seeds=len(set(driver.dialler.seeds) - driver.dialler.own_seeds),
            is_seed=bool(driver.dialler.own_seeds),
            seed_refusal=str(driver.dialler.seed_refusal() or ""),
            is_joining=self.is_joining and not self.has_joined,
            has_joined=self.has_joined,
            is_syncing=driver.member_sync.is_pending,
            alone_s=self._company.look(links, now),
            was_linked=self._company.was_linked,
            met=table.known_count() - 1 + len(driver.dialler.not_found()),
            undialable=driver.author.address if driver.reach.is_undialable else "",
            bundles=deltas["bundles"],
            repaired=deltas["repaired"],
            grafts_failed=deltas["grafts_failed"],
            missing=tree.missing_count(),
            cached=cached,
            cached_bytes_share=tree.cache_bytes_share(),
            cache_max=self._config.message_cache_max_size,
            cached_s=cached_s,
            cache_ttl_s=self._config.message_cache_ttl,
            has_store=self._store is not None,
            unread=self._delivery.readers.unread(now - UNREAD_S),
            store_failing=self._store.failing if self._store is not None else "",
            store_write_errors=deltas["store_write_errors"],
            store_read_errors=deltas["store_read_errors"],
            store_corrupt=deltas["store_corrupt"],
            store_full=deltas["store_full"],
            disbelieved=deltas["disbelieved"],
            files_error=self._renewal.disk_error,
            troubles=self._troubles(now),
            pause_s=driver.measures.pauses.largest(now),
            local_health=driver.core.swim.health.score,
            not_before=leaf.not_valid_before_utc,
            not_after=leaf.not_valid_after_utc,
            wall=wall,
            clocks_ahead=ahead,
            clocks_behind=behind,
            outsiders=frozenset(
                member
                for member in (*ahead, *behind)
                if table.state_of(member_key(member))
                not in (MemberState.ALIVE, MemberState.SUSPECT)
            ),
            clock_jump_s=timestamps.jumped_s(now),
            why_revoked=self._renewal.why_revoked,
            ca_fault=self._quic.ca_fault,
            is_draining=is_draining,
        )

    def _recent_counters(self) -> dict[str, int]:
        """Return the counters whose increase over the last minute `health` evaluates."""
        driver = self._driver
        tree, store = driver.core.broadcasts.stats(), driver.ledger.stats()
        return {
            "messages": driver.counters.messages_accepted + self._delivery.delivered,
            "bundles": driver.counters.bundles_delivered,
            "repaired": tree["tree_repaired"],
            "grafts_failed": tree["grafts_failed"],
            "disbelieved": tree["rows_disbelieved"],
            "store_write_errors": store.get("store_commit_errors", 0),
            "store_read_errors": store.get("store_read_errors", 0),
            "store_corrupt": store.get("store_corrupt", 0),
            "store_full": driver.counters.store_full,
        }

    def stats(self) -> dict[str, int]:
        """See `Node.stats`."""
        driver, leaf = self._driver, self._quic.credentials.leaf
        peers = driver.core.peers()
        eager = sum(peer.eager for peer in peers)
        swim = attrs.asdict(driver.core.swim.counters)
        return {
            **driver.counters.by_name(),
            "pieces_held_bytes": driver.piece_collector.held_bytes(),
            **driver.core.broadcasts.stats(),
            **self._delivery.stats(),
            **self._events.stats(),
            "links": len(peers),
            "links_eager": eager,
            "links_lazy": len(peers) - eager,
            "graft_retries": driver.measures.grafts.retries,
            "graft_successes": driver.measures.grafts.latency.count,
            "files_unusable": int(bool(self._renewal.disk_error)),
            "certificate_not_before": int(leaf.not_valid_before_utc.timestamp()),
            "certificate_not_after": int(leaf.not_valid_after_utc.timestamp()),
            "members_alive": driver.core.table.alive_count(),
            "members_missing": self._lost.count,
            "members_behind": len(self._members_behind()),
            "local_health": driver.core.swim.health.score,
            "parked_expired": 0,
            "rows_unserved": 0,
            "parked_refused": driver.core.bundles_unnamed,
            **{f"swim_{name}": count for name, count in swim.items()},
            **{f"net_{name}": count for name, count in driver.endpoint.stats().items()},
            **driver.admission.stats(),
            **driver.ledger.stats(),
        }


def _last(error: PlumtreeError | None) -> str:
    return f" (last error: {error})" if error else ""
