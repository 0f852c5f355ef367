"""The state that a node's components share: its phase, its driver and the resources to release."""

import asyncio
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Literal, Protocol

import attrs

from plumtree_quic import structs
from plumtree_quic.concurrency.loop_thread import running_loop
from plumtree_quic.concurrency.waiters import Waiters
from plumtree_quic.errors import (
    IdentityConflict,
    JoinError,
    LocalProtocolError,
    NodeClosed,
    NotCovered,
)
from plumtree_quic.ids import NodeId
from plumtree_quic.observe.measures import Measures

if TYPE_CHECKING:
    from plumtree_quic.driver.driver import Driver
    from plumtree_quic.messages.groups import Process
    from plumtree_quic.messages.signed import Range
    from plumtree_quic.observe.confirmations import ConfirmationMonitor
    from plumtree_quic.observe.scrapes import Scrapes
    from plumtree_quic.runtime.instance import InstanceSlot
    from plumtree_quic.runtime.supervisor import SupervisedTask
    from plumtree_quic.store.contract import MessageStore

# How long an outgoing RPC waits for the member list while the node is joining.
MEMBER_LIST_TIMEOUT_S = 10.0

Phase = Literal["new", "starting", "running", "draining", "closed"]
"""The phase of a node's lifecycle. The transitions are:

    new -> starting            `start` was called
    starting -> new            startup failed, and can be retried
    starting -> running        the socket is bound, and the components are built
    running -> draining        `drain`, `leave` or `shutdown` was called
    draining -> closed         the last step of the shutdown has begun
    running -> closed          the node was aborted, for example by an identity conflict
    new, starting -> closed    `shutdown` was called before the node ran

`NodeState.is_stopping` and `NodeState.accepts_broadcasts` both change within "draining".
"""


class AcceptanceWaiter(Protocol):
    """What a `Receipt` needs from the job store. See queues/publisher/acceptance.py."""

    async def wait(
        self,
        name: str,
        replicas: Sequence[str],
        topic: str,
        messages: "Callable[[], tuple[Process, int, int]]",
        deadline: float,
    ) -> str:
        """Return "" once group `name` has accepted the messages, or why it has not."""


class ConfirmationWaiter(Protocol):
    """What a `Receipt` needs to ask the keepers. See queues/publisher/confirmations.py."""

    monitor: "ConfirmationMonitor"

    async def wait(
        self,
        keepers: str,
        group: str,
        topic: str,
        messages: "Callable[[], tuple[int, Range]]",
        copies: int,
        deadline: float,
    ) -> None:
        """Return once `copies` keepers have confirmed the messages. Raises NotCovered."""


# No slots, because a forked child replaces this object's class (see concurrency/fork.py).
@structs.define(eq=False, slots=False)
class NodeState:
    """A node's state from startup (by `NodeRuntime`) to shutdown (by `Shutdown`).

    Attributes:
        node_id: with instance="auto", the ID has no instance name until startup.
        slot: the port and state directory reserved for this process.
        address: the advertised "host:port", once the socket is bound.
        acceptance: returns what `Receipt.accepted_by` waits on, and starts the job store if needed.
        confirmations: returns what `Receipt.kept_by` waits on.
        loop: the node's event loop, or None before startup and after shutdown.
        conflict: the error that stopped the node, if another process took over its ID.
        unsent_error: set by the shutdown if broadcasts are lost because the node never joined.
        stranded_error: set by the shutdown if jobs are lost that nobody else has taken.
        measures: the histograms that the node and its driver record.
        scrapes: when its metrics were read, if ever.
        peer_waiters: woken when a link comes up, or a member joins, leaves or fails.
        tasks: background tasks that run until the node closes.
        peers_writer: saves the known peers periodically, and the last files after `links_closed`.
        are_clients_busy: returns True while local clients are still receiving or acking messages.
        stop_clients: makes their subscriptions keep every message that a client has not received.
        accepts_broadcasts: set to False when shutdown starts to flush the accepted broadcasts.
        is_stopping: whether `leave` or `shutdown` was called. `drain` does not set it.
        has_stopped_work: set after step 2 of a shutdown, or by an abort. `drain` does not set it.
        work_allowed: set once application code may run, which waits for the shared maps to load.
        links_closed: set when shutdown has closed the links and the store.
        closed: set when shutdown is complete.
    """

    node_id: NodeId
    slot: "InstanceSlot"
    store: "MessageStore | None" = None
    address: str = ""
    phase: Phase = "new"
    started_driver: "Driver | None" = None
    acceptance: Callable[[], AcceptanceWaiter] | None = None
    confirmations: Callable[[], ConfirmationWaiter] | None = None
    loop: asyncio.AbstractEventLoop | None = None
    conflict: IdentityConflict | None = None
    unsent_error: JoinError | None = None
    stranded_error: NotCovered | None = None
    measures: Measures = attrs.field(factory=Measures)
    scrapes: "Scrapes | None" = None
    peer_waiters: Waiters = attrs.field(factory=Waiters)
    tasks: "list[SupervisedTask]" = attrs.field(factory=list)
    peers_writer: "SupervisedTask | None" = None
    are_clients_busy: Callable[[], bool] = lambda: False
    stop_clients: Callable[[], None] = lambda: None
    accepts_broadcasts: bool = True
    is_stopping: bool = False
    has_stopped_work: bool = False
    work_allowed: asyncio.Event = attrs.field(factory=asyncio.Event)
    links_closed: asyncio.Event = attrs.field(factory=asyncio.Event)
    closed: asyncio.Event = attrs.field(factory=asyncio.Event)

    def is_live(self) -> bool:
        """Return whether the node is running or draining."""
        return self.phase in ("running", "draining") and self.conflict is None

    def awaits_scrape(self) -> bool:
        """Return whether Prometheus has yet to see a change, and is expected soon."""
        return self.scrapes is not None and self.scrapes.is_change_unseen(time.monotonic())

    def is_loop_closed(self) -> bool:
        """Return whether the event loop was closed without shutting the node down."""
        loop = self.loop
        return loop is not None and loop.is_closed()

    def check_loop(self) -> None:
        """Raise LocalProtocolError unless called on the node's event loop."""
        loop = self.loop
        if loop is not None and running_loop() is not loop:
            raise LocalProtocolError(
                "this node runs on a different event loop or thread: use `node.blocking` here, "
                "as in node.blocking.broadcast(...)"
            )

    def driver(self) -> "Driver":
        """Return the running node's driver. Raises NodeClosed or IdentityConflict."""
        if self.conflict is not None:
            raise self.conflict.with_traceback(None)
        if self.started_driver is None or self.phase == "closed":
            raise NodeClosed(
                "the node is not running: use `async with Node(...)` or call start() first"
                if self.phase in ("new", "starting")
                else "the node was shut down"
            )
        return self.started_driver

    def driver_for_broadcast(self, ignores_drain: bool = False) -> "Driver":
        """Like `driver`, but also raise on the wrong event loop or once broadcasts are disabled.

        With `ignores_drain`, they are disabled only once the subscribers have stopped.
        """
        self.check_loop()
        driver = self.driver()
        is_accepted = self.accepts_broadcasts or (ignores_drain and not self.has_stopped_work)
        if not is_accepted:
            raise NodeClosed("the node is draining and no longer accepts broadcasts")
        return driver
