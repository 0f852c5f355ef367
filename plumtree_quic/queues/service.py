"""The entry point through which the lifecycle and the shutdown drive queue groups and keepers.

Both callers must keep to this order:

1. The driver takes its own outbox values before `restore`. Otherwise, those values would start a
   keeper that has no work.
2. The node calls `prepare`, sets its driver and phase, calls `start`, and then starts its maps and
   subscribers. It never awaits in between.
3. `on_bundle` sees each bundle before the subscribers do.
4. The replicas hand over first, then the keeper, and only then does the node announce its leave.
5. `save_and_report` precedes the last loss report and the closing of the store. A simulated crash
   skips it.
6. `release` finishes before the state directory is unlocked.
"""

import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import attrs

from plumtree_quic.api.subscribe import OnGap, SubscribeOptions, SubscriberFunction
from plumtree_quic.api.work import WorkOptions
from plumtree_quic.concurrency.fork import setup_lock
from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.driver.driver import Driver
from plumtree_quic.errors import ConfigError, NodeClosed, NotAllowed
from plumtree_quic.ids import NodeId
from plumtree_quic.instance_dirs import has_store, instance_directories
from plumtree_quic.observe.callback_health import HealthIssue
from plumtree_quic.observe.losses import Loss
from plumtree_quic.pubsub.broadcaster import Broadcaster
from plumtree_quic.pubsub.delivery import Delivery
from plumtree_quic.queues.adoption.siblings import Siblings
from plumtree_quic.queues.discovery import Discovery, preload_job_store
from plumtree_quic.queues.replica.registry import Groups
from plumtree_quic.rpc.service import RpcService
from plumtree_quic.runtime.callbacks import Callbacks
from plumtree_quic.runtime.state import NodeState
from plumtree_quic.runtime.state_dir import StateDir
from plumtree_quic.runtime.supervisor import SupervisedTask
from plumtree_quic.store.contract import MessageStore, Recovered, StoredBundle
from plumtree_quic.store.outbox import OutboxContents

if TYPE_CHECKING:
    from plumtree_quic.api.queue_jobs import Route
    from plumtree_quic.messages.job_stores import Declaration
    from plumtree_quic.queues.adoption.ignored import IgnoredOutboxes
    from plumtree_quic.queues.replica.group import Group
    from plumtree_quic.runtime.tracing import Spans


@attrs.define(eq=False, repr=False)
class QueueService:
    """A node's replicas and its keeper. Iterating yields the groups once the node is running.

    Args:
        root_dir: the configured state directory, which instances may share.
        given_store: the store that the application has passed to the node, if any.

    Attributes:
        discovery: owns the keeper, which it starts on demand. Set by `prepare`.
    """

    _state: NodeState
    _config: PlumtreeConfig
    _rpc: RpcService
    _broadcaster: Broadcaster
    _root_dir: StateDir | None
    _given_store: MessageStore | None
    has_durable_group: bool = False
    discovery: Discovery = attrs.field(init=False)
    _groups: Groups = attrs.field(init=False)
    _declarations: dict[str, "Declaration"] = attrs.field(factory=dict)
    _outbox_contents: OutboxContents | None = None  # only during startup
    _ignored: "IgnoredOutboxes | None" = None

    def __attrs_post_init__(self) -> None:
        self._groups = Groups(self._rpc.handlers)

    def __iter__(self) -> Iterator["Group"]:
        return iter(self._groups)

    # --- registration -----------------------------------------------------------------------------

    def add(
        self,
        options: SubscribeOptions,
        work: WorkOptions,
        function: SubscriberFunction,
        on_gap: OnGap | None,
        callbacks: Callbacks,
        spans: "Spans | None",
    ) -> "Group":
        """Create and register a group's subscriber. Raises ConfigError or NodeClosed."""
        from plumtree_quic.queues.replica.group import Group

        if self._state.phase == "draining":
            raise NodeClosed("the node is draining, so it cannot join a group")
        group = Group(options, work, function, on_gap, callbacks, self._broadcaster, spans)
        self._groups.add(group)
        self.has_durable_group |= work.is_durable_group
        return group

    def check_store(self) -> None:
        """Raise ConfigError unless the node's store can keep the work of declared groups."""
        from plumtree_quic.queues.job_store.declarations import check_store

        has_state_dir = self._root_dir is not None
        check_store(self._given_store, self._config.storage, has_state_dir=has_state_dir)

    def declare(self, declaration: "Declaration") -> None:
        """See `Node.keep_for`."""
        if self._declarations.get(declaration.name, declaration) != declaration:
            raise ConfigError(
                f"group {declaration.name!r} is already declared with other topics or replicas, "
                "or other publishers; list them all in one call"
            )
        if self._state.started_driver is not None:
            self.discovery.declare(declaration)
        self._declarations[declaration.name] = declaration

    def declare_queue(self, route: "Route", *, may_declare: bool) -> None:
        """Make sure that this node keeps its own jobs of a queue, in memory if it has no store."""
        job_store = self.discovery.job_store
        declared = None if job_store is None else job_store.directory.declared.get(route.group)
        if declared is not None:
            from plumtree_quic.queues.protocol.job_store.ledger import admits

            workers = NodeId(f"spiffe://{self._state.node_id.trust_domain}{route.workers}")
            if declared.topics.find(route.topic) and admits(declared.declaration.replicas, workers):
                return
        from plumtree_quic.queues.job_store.declarations import parse_declaration

        new = parse_declaration(route.group, route.topic, route.workers)
        if job_store is not None and declared is not None:
            old = declared.declaration
            # An earlier call may have mistyped the workers, who then never came.
            is_served = any(each.replicas for each in job_store.directory.serving(declared))
            is_similar = attrs.evolve(old, replicas=new.replicas) == new
            if route.group in self._declarations or is_served or not is_similar:
                raise ConfigError(
                    f"this node has declared group {route.group!r} with other topics or replicas "
                    f"({','.join(old.topics)} for {','.join(old.replicas)}) than the queue's "
                    f"({route.topic} for {route.workers}); correct the queue, or replace the "
                    "declaration with its `keep` or `plumtree-quic queue settings`"
                )
        if not may_declare:
            raise NotAllowed(
                f"only the node's own user may declare queue {route.topic!r} on it; add the "
                "output of `plumtree-quic queue settings` to the node's settings"
            )
        self.discovery.declare(new)

    def refuses_delays(self, route: "Route") -> bool:
        """Return whether a worker of a queue has reported that too many of its jobs sleep."""
        job_store = self.discovery.job_store
        return job_store is not None and any(
            each.ledger.identity.path == route.workers and each.refuses_delays(time.monotonic())
            for each in job_store.directory.named(route.group)
        )

    def check_disk(self, instance: str | None, others: Iterable["Declaration"] = ()) -> None:
        """Raise ConfigError if a group has `publishers`, and the disk could count twice. Blocks."""
        if any(each.publishers for each in (*self._declarations.values(), *others)):
            from plumtree_quic.queues.job_store.declarations import check_own_disk

            root = self._root_dir if self._given_store is None else None
            own = self._state.slot.state_dir
            check_own_disk(instance, root.path if root else None, own.path if own else None)

    def forget(self, name: str) -> int:
        """See `Node.forget_group`."""
        lost_count = self.discovery.forget(name)
        job_store = self.discovery.job_store
        if job_store is not None and name not in job_store.directory.declared:
            self._declarations.pop(name, None)
        self.discovery.scan()  # so that the next scrape shows the retirement
        if self._state.scrapes is not None:
            self._state.scrapes.on_change(time.monotonic())
        return lost_count

    # --- startup ----------------------------------------------------------------------------------

    def restore(self, recovered: Recovered, outbox: OutboxContents, instance: str | None) -> None:
        """Take the outbox, load the keeper's code if needed, and mark the directory. Blocks."""
        self._outbox_contents = outbox if outbox.rows or outbox.values else None
        has_recovered = recovered.ledgers or self._outbox_contents
        if has_recovered or self._declarations or self.has_durable_group:
            with setup_lock:
                preload_job_store()
            self._check_stored(outbox, instance)
        if (siblings := self._siblings()) is not None:
            siblings.mark()
        elif self._root_dir is not None and has_store(self._root_dir.path):
            self._check_ignored(self._root_dir.path)

    def _check_stored(self, outbox: OutboxContents, instance: str | None) -> None:
        from plumtree_quic.queues.job_store.declarations import check_stored

        self.check_disk(instance, check_stored(outbox, self._declarations))

    def _check_ignored(self, root: Path) -> None:
        with setup_lock:
            from plumtree_quic.queues.adoption.ignored import IgnoredOutboxes

        own = self._state.slot.state_dir
        # An instance's siblings may only be restarting.
        overdue = [own.path] if own and self._state.node_id.instance else instance_directories(root)
        self._ignored = IgnoredOutboxes(root, overdue)
        self._ignored.check()

    def _siblings(self) -> Siblings | None:
        """Return the other instances' directories, if each has a store of its own."""
        own = self._state.slot.state_dir
        if self._root_dir is None or own is None or self._state.store is self._given_store:
            return None
        return Siblings(self._root_dir.path, own.path, self._state.node_id, own.cluster)

    def prepare(self, driver: Driver, recovered: Recovered) -> None:
        """Create `discovery`, without starting it."""
        self.discovery = Discovery(
            state=self._state,
            driver=driver,
            streams=driver.streams,
            requests=self._rpc.requests,
            handlers=self._rpc.handlers,
            config=self._config,
            ledgers=recovered.ledgers,
            contents=self._outbox_contents,
            set_outbox_limit=partial(setattr, self._broadcaster, "outbox_limit"),
            set_outbox_wait=partial(setattr, self._broadcaster, "outbox_wait"),
            calling_group=self._groups.calling_group,
        )
        self._outbox_contents = None

    def start(self, delivery: Delivery, is_node_ready: Callable[[], bool]) -> None:
        """Start the keeper if it has work, then adoption, and then the replicas."""

        def attach(group: "Group") -> None:
            group.attach(
                self._state,
                self._config,
                delivery,
                self._rpc.requests,
                self._groups.isolation,
                is_node_ready,
                self.discovery,
            )

        self.discovery.start(self._declarations.values())
        if (siblings := self._siblings()) is not None:
            self.discovery.watch(siblings)
        if self._ignored is not None:
            self._state.tasks.append(SupervisedTask("outbox check", self._ignored.run))
        self._groups.start(attach)

    # --- runtime ----------------------------------------------------------------------------------

    def tick(self, has_member_list: Callable[[], bool]) -> None:
        """Do the periodic work. Call this every second."""
        self.discovery.tick()
        job_store = self.discovery.job_store
        # Without the member list, a keeper would conclude that it is the only one.
        if job_store is not None and job_store.comparisons.readiness() and has_member_list():
            job_store.comparisons.update_readiness()

    def on_bundle(self, stored: StoredBundle) -> None:
        """Show the keeper a bundle that is about to be delivered."""
        discovery = self.discovery
        if not (discovery.has_published or stored.link) and stored.origin == self._state.node_id:
            discovery.on_published()
        job_store = discovery.job_store
        if job_store is not None and (job_store.directory.groups or job_store.directory.declared):
            job_store.indexer.on_bundle(stored)

    def on_members_changed(self) -> None:
        """Look for new and departed replicas."""
        self.discovery.on_members_changed()
        for group in self._groups:
            group.on_members_changed()

    def on_losses(self, losses: Iterable[Loss]) -> None:
        """Note the losses that have just been reported."""
        job_store = self.discovery.job_store
        if job_store is not None and any(each.reason == "kept_expired" for each in losses):
            job_store.on_expiry_reported()

    def readiness(self) -> tuple[str, ...]:
        """Return why the groups are not ready."""
        return self._groups.readiness()

    def keeper_readiness(self) -> tuple[str, ...]:
        """Return why a keeper may not have the other keepers' jobs yet. Thread-safe."""
        job_store = self.discovery.job_store
        return () if job_store is None else job_store.comparisons.readiness()

    def health_issues(self, now: float) -> tuple[HealthIssue, ...]:
        """Return the issues of the replicas, the keeper, `kept_by` and adoption. Thread-safe."""
        monitor = self.discovery.confirmation_monitor
        job_store = self.discovery.job_store
        adoption = self.discovery.adoption
        return (
            *self._groups.health_issues(now),
            *(job_store.health.issues() if job_store else ()),
            *(monitor.issues(now) if monitor else ()),
            *(adoption.issues if adoption else ()),
            *(self._ignored.issues if self._ignored else ()),
        )

    def confirms_jobs(self) -> bool:
        """Return whether a group is declared with `publishers`. Thread-safe."""
        job_store = self.discovery.job_store
        declared = list(job_store.directory.declared.values()) if job_store else []
        return any(each.has_publishers for each in declared)

    def stats(self) -> dict[str, int]:
        """Return the loss counters, and the gauges of the outbox."""
        return self._groups.stats() | self.discovery.stats()

    # --- shutdown ---------------------------------------------------------------------------------

    def end_replica_handover(self) -> None:
        """End the replicas' handover."""
        for group in self._groups:
            group.end_handover()

    def begin_job_store_handover(self) -> None:
        """Prepare the keeper for its own handover."""
        self.discovery.scan()  # a short-lived publisher may not have opened its ledgers yet

    def is_job_store_handing_over(self) -> bool:
        """See `Departure.is_handing_over`."""
        job_store = self.discovery.job_store
        return job_store is not None and job_store.departure.is_handing_over()

    def is_job_store_saving_jobs(self) -> bool:
        """See `Departure.is_saving_jobs`."""
        job_store = self.discovery.job_store
        return job_store is not None and job_store.departure.is_saving_jobs()

    def end_job_store_handover(self) -> None:
        """See `Departure.end_handover`."""
        if (job_store := self.discovery.job_store) is not None:
            job_store.departure.end_handover()

    def close(self) -> None:
        """Stop the replicas, and then the keeper."""
        for group in self._groups:
            group.close()
        self.discovery.close()

    def save_and_report(self) -> None:
        """See `JobStore.save_and_report`."""
        if (job_store := self.discovery.job_store) is not None:
            self._state.stranded_error = job_store.save_and_report()

    async def release(self, deadline: float) -> None:
        """See `Adoption.close`."""
        if (adoption := self.discovery.adoption) is not None:
            await adoption.close(deadline)
