"""Says how a running node does: its members and links, its health, and its counters."""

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
    """The status of one running node.

    Args:
        quic: its identity.
        config: its settings.
        driver: has started.
        delivery: hands messages to the application.
        events: counts what the application was told.
        renewal: reads certificates and policies again.
        store: is open; or None.
        troubles: returns what is wrong with the application's functions.

    Attributes:
        is_joining: whether the first call of `Node.join` waits for a seed.
        has_joined: whether a call of `Node.join` has ended.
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
        """Note what the core has noticed in the cluster."""
        match effect:
            case MemberJoined(record):
                self._lost.come_back(record.node_id)
            case MemberFailed(node_id):
                alive = self._driver.core.table.alive_count()
                self._lost.fail(node_id, alive, time.monotonic())
            case FellBehind(origin):
                self._left_us.note(origin, time.monotonic())

    def note_security(self, kind: str, fields: dict[str, object]) -> None:
        """Note security events that say something about clocks."""
        timestamps = self._delivery.timestamps
        if kind == "signature.refused" and fields["reason"] == Verdict.TOO_NEW.value:
            signer = NodeId(str(fields.get("signer") or fields["peer"]))
            timestamps.refuse(signer, time.monotonic())
        if kind == "clock.jump":
            timestamps.jump(float(str(fields["by_s"])), time.monotonic())

    def look(self) -> None:
        """Note the counters of now, with which `health` and `readiness` compare later ones. Call
        this once a second.
        """
        now = time.monotonic()
        self._recent.look(self._recent_counters(), now)
        self._company.look(self._living_links(), now)

    def tell_losses(self) -> list[Loss]:
        """Tell the application which messages were lost or delayed since the last call, and return
        that.
        """
        losses = self._losses.look(self.stats(), time.monotonic())
        for loss in losses:
            self._events.tell_loss(loss)
        return losses

    def log_lost_members(self) -> None:
        """Log when half of the cluster has failed, and when it is back."""
        table = self._driver.core.table
        gone = (MemberState.LEFT, None)
        self._lost.look(lambda each: table.state_of(member_key(each)) in gone, time.monotonic())
        news = self._lost.news(self._now_lost(), datetime.datetime.now(datetime.UTC))
        if news is not None:
            event, text = news
            logger.warning("%s", text, extra={"event": event, "members": self._lost.count})

    # --- members and links ----------------------------------------------------------------------

    def members(self) -> list[Member]:
        """See `Node.members`."""
        return [
            Member(
                row.node_id,
                state,
                row.addresses,
                row.epoch,
                row.incarnation,
                row.zone,
                row.meta,
                row.handlers,
                row.policy_digest.hex(),
            )
            for row, state in self._driver.core.table.members()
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
            # Of a link that has just ended, the core may not know yet.
            address = version = engine = ""
            rtt_s = crossing_s = 0.0
            if link is not None:
                address, engine = join_address(*link.address[:2]), link.engine.name
                version = "{}.{}".format(*link.version)
                rtt_s, crossing_s = link.path().rtt_s, mean_crossing_s(link)
            record = driver.core.yours(view.node_id)
            peers.append(
                Peer(
                    view.node_id,
                    address,
                    view.eager,
                    rtt_s,
                    1.0 / (1.0 + 2000.0 * crossing_s),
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
        # A node does not dial a seed that it knows already, and one may advertise its name.
        places = {place for each in driver.dialler.places.values() for place in each}
        places.update(driver.dialler.seeds)
        found = {
            record.node_id
            for record, _ in driver.core.table.members()
            if not places.isdisjoint(record.addresses)
        }
        return found | {driver.keys.node_id} if driver.dialler.own_seeds else found

    def unsettled(self, gone: Collection[str] = ()) -> list[str]:
        """See `Node.unsettled`. gone: the names of nodes that are meant to have failed."""
        if self.peer_count() == 0:
            return self._alone(gone)
        driver, lost = self._driver, self._now_lost()
        waits: list[str] = []
        if lost is not None and any(each.name not in gone for each in lost.members):
            waits.append(lost.sentence(datetime.datetime.now(datetime.UTC)))
        suspected = self._in_state(MemberState.SUSPECT)
        if suspected:
            waits.append(f"{len(suspected)} suspected: {', '.join(suspected[:5])}")
        missing = driver.core.overlay.missing()
        if missing:
            last = _last(driver.dialler.dial_error())
            waits.append(f"{len(missing)} links are not up: {', '.join(missing[:5])}{last}")
        if not driver.core.is_informed:
            waits.append("the member table is being compared with the neighbours'")
        if driver.core.broadcasts.is_catching_up(time.monotonic()):
            waits.append("messages that this node has missed are being fetched")
        return waits

    def _alone(self, gone: Collection[str]) -> list[str]:
        """Say why this node knows no living member."""
        driver, lost = self._driver, self._now_lost()
        waits: list[str] = []
        asked = set(driver.dialler.seeds) - driver.dialler.own_seeds
        if asked and not driver.core.seeds.reached(asked):
            last = _last(driver.dialler.last_seed_error)
            waits.append(f"no seed has let us in: {', '.join(sorted(asked)[:5])}{last}")
        former = driver.dialler.not_found()
        if former:
            waits.append(f"nobody from before the restart is found yet: {', '.join(former[:5])}")
        failed = [each for each in self._in_state(MemberState.DEAD) if each.name not in gone]
        if failed:
            wall = datetime.datetime.now(datetime.UTC)
            since = f" {lost.since(wall)}" if lost is not None else ""
            waits.append(
                f"all others have failed{since}, or UDP does not pass between them and this node: "
                f"{', '.join(failed[:5])}"
            )
        return waits

    def _in_state(self, wanted: MemberState) -> list[NodeId]:
        members = self._driver.core.table.members()
        return [record.node_id for record, state in members if state is wanted]

    def _now_lost(self) -> Lost | None:
        alive = self._driver.core.table.alive_count()
        return self._lost.now_lost(alive, time.monotonic())

    def _living_links(self) -> int:
        # The link to a dead member lasts until it times out.
        return sum(each.state in _LIVING for each in self._driver.core.peers())

    def _members_behind(self) -> tuple[NodeId, ...]:
        """Name the living members for which `broadcast` no longer waits. Flow control forgets dead
        members only with the next broadcasts.
        """
        core = self._driver.core
        behind = core.published.left_behind()
        return tuple(each for each in behind if core.table.state_of(member_key(each)) in _LIVING)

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
        grown, within_s = self._recent.growth(self._recent_counters(), now)
        cached, new = tree.cache_messages(), grown["messages"]
        cached_s = cached * within_s / new if new else float("inf")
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
            bundles=grown["bundles"],
            repaired=grown["repaired"],
            grafts_failed=grown["grafts_failed"],
            missing=tree.missing_count(),
            cached=cached,
            cached_bytes_share=tree.cache_bytes_share(),
            cache_max=self._config.message_cache_max_size,
            cached_s=cached_s,
            cache_ttl_s=self._config.message_cache_ttl,
            has_store=self._store is not None,
            unread=self._delivery.readers.unread(now - UNREAD_S),
            store_failing=self._store.failing if self._store is not None else "",
            store_write_errors=grown["store_write_errors"],
            store_read_errors=grown["store_read_errors"],
            store_corrupt=grown["store_corrupt"],
            store_full=grown["store_full"],
            disbelieved=grown["disbelieved"],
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
                each
                for each in (*ahead, *behind)
                if table.state_of(member_key(each)) not in (MemberState.ALIVE, MemberState.SUSPECT)
            ),
            clock_jump_s=timestamps.jumped_s(now),
            why_revoked=self._renewal.why_revoked,
            ca_fault=self._quic.ca_fault,
            is_draining=is_draining,
        )

    def _recent_counters(self) -> dict[str, int]:
        """Return the counters whose growth in the last minute `health` judges."""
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
        eager = sum(each.eager for each in peers)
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
    return f" (last: {error})" if error else ""
