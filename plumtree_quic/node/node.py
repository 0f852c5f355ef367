"""Node, one member of a cluster: applications start it, broadcast with it and subscribe to it.

::

    async with Node(quic, listen="127.0.0.1:7946", seeds=["127.0.0.1:7947"]) as node:
        await node.broadcast(b"payload", topic="orders")
"""

import asyncio
import contextlib
import datetime
import logging
import os
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Iterable,
    Mapping,
    Sequence,
)
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, Self, TypeVar, overload

from plumtree_quic.api.delegate import ClusterEvent, Delegate
from plumtree_quic.api.members import Branch, Member, Peer, check_among
from plumtree_quic.api.results import Reply
from plumtree_quic.api.subscribe import (
    SUBSCRIPTION_BYTES_MAX,
    SUBSCRIPTION_MESSAGES_MAX,
    OnGap,
    Topics,
    Wanted,
    WhenFull,
)
from plumtree_quic.concurrency.fork import Held, NotPicklable, is_disowned, watch
from plumtree_quic.concurrency.user_code import check_decorated, check_handler_decorated, name_of
from plumtree_quic.config import PlumtreeConfig, Settings
from plumtree_quic.config.addresses import (
    advertised_address,
    check_addresses,
    check_seeds,
    parse_address,
)
from plumtree_quic.config.arguments import (
    Payload,
    check_bytes,
    check_count,
    check_instance,
    check_methods,
    check_node_id,
    check_path,
    check_payloads,
    check_text_type,
    check_timeout,
)
from plumtree_quic.errors import (
    ConfigError,
    NoHandler,
    PlumtreeError,
    RemoteError,
    ReplyLost,
    TimedOut,
)
from plumtree_quic.ids import NodeId, check_instance_name
from plumtree_quic.messages import DirectKind
from plumtree_quic.node.pubsub.receipt import Receipt
from plumtree_quic.node.pubsub.subscription import OrderedSubscription, Subscription
from plumtree_quic.node.rpc.handlers import CONCURRENCY, Function
from plumtree_quic.node.run import Main, Service, lifespan, run
from plumtree_quic.observe.health import Health
from plumtree_quic.store.contract import MessageStore

if TYPE_CHECKING:
    from opentelemetry.trace import Tracer

    from plumtree_quic.driver.driver import Driver
    from plumtree_quic.net.engine.selection import Choice
    from plumtree_quic.node.blocking import BlockingNode
    from plumtree_quic.node.pubsub.broadcaster import Numbered
    from plumtree_quic.node.pubsub.subscribers import Function as Listener
    from plumtree_quic.observe.measures import Measures
    from plumtree_quic.security.credentials import Credentials, QuicConfig
    from plumtree_quic.security.policy import Policy

logger = logging.getLogger("plumtree_quic")

_F = TypeVar("_F", bound=Function)
_S = TypeVar("_S", bound="Listener")

# How often `ready` looks whether a reason has passed that no event ends.
READY_LOOK_S = 0.5


class Node(NotPicklable):
    """One member of the cluster.

    `async with` starts the node, and lets it leave at the end. It then finishes running work,
    leaves and closes, all within `shutdown_timeout`. An unhandled SIGTERM skips that; `run`
    handles it. An example without `run`::

        async with Node(quic, listen="127.0.0.1:0", seeds=[node.address]) as shop:
            await shop.broadcast(b"open", topic="shop")

    Args:
        quic: the node's identity, and the CAs that it trusts.
        config: protocol settings; `PlumtreeConfig()` by default.
        listen: the address to bind, "host:port". Port 0 takes a free port. With `instance`, several
            processes can share the setting: one whose port is taken tries the next 15, unless
            `advertise` names another port.
        advertise: the address that other nodes dial, "host" or "host:port". Required when `listen`
            is a wildcard address, as by default.
        seeds: other nodes, "host:port". The node joins them by itself when it starts, and goes on
            trying. It ignores its own address, so all nodes can have the same list. You can
            broadcast at once: the messages leave when the node has joined, or when all seeds were
            dialled in vain for 3.5 s. Members that the node meets later may miss them without
            `since` (`Node.subscribe`).
        instance: needed when several processes share one certificate: a name for each, or "auto"
            for the address that others dial.
        delegate: callbacks.
        policy: who may join, relay and publish: a `Policy`, or the path of a TOML file, which the
            node reads again when it changes. By default, identities may do all of it if their path
            differs from this node's only in the last segment.
        security_log: a file for security events, one JSON object a line, made with mode 0600. It
            grows to 16 MiB, and one older file is kept. The delegate and `logging` get the events,
            too.
        store: keeps delivered messages for members that were away, and for subscriptions with
            `since`, ack="manual" or when_full="wait": a `SqliteStore` or a `MemoryStore`. The node
            opens and closes it. Without one, `config.storage` decides.
        state_dir: a directory for the start epoch, the known peers and the store of
            `config.storage`, made when it is missing. With the epoch a restart counts as later,
            even if the clock was set back by up to a day. The next start dials known peers beside
            its seeds. With `instance`, processes that share one IP address and the same `listen`
            can share the setting: each has files of its own in it.
        tracer: an OpenTelemetry tracer (the extra `tracing`), for spans of broadcasts and
            deliveries that belong to a sampled trace.

    Raises:
        ConfigError: an argument cannot be used. What only the start can find out, `start` raises.
    """

    def __init__(
        self,
        quic: "QuicConfig",
        config: PlumtreeConfig | None = None,
        *,
        listen: str = ":7946",
        advertise: str | None = None,
        seeds: Sequence[str] = (),
        instance: str | None = None,
        delegate: Delegate | None = None,
        policy: "Policy | str | os.PathLike[str] | None" = None,
        security_log: str | os.PathLike[str] | None = None,
        store: MessageStore | None = None,
        state_dir: str | Path | None = None,
        tracer: "Tracer | None" = None,
    ) -> None:
        # A program that only names this class needs no protocol, no QUIC and no certificates.
        from plumtree_quic.node.callbacks import Callbacks
        from plumtree_quic.node.events import Events
        from plumtree_quic.node.lifecycle import Life
        from plumtree_quic.node.reload import Renewal
        from plumtree_quic.node.state_dir import StateDir
        from plumtree_quic.security.credentials import QuicConfig
        from plumtree_quic.security.policy import Policy

        self._quic = check_instance("quic", quic, QuicConfig, "a QuicConfig")
        if config is None:
            config = PlumtreeConfig()
        self.config = check_instance("config", config, PlumtreeConfig, "a PlumtreeConfig")
        if store is not None:
            check_methods("store", store, MessageStore, "a SqliteStore or a MemoryStore")
        spans = None
        if tracer is not None:
            check_methods("tracer", tracer, ("start_as_current_span",), "a Tracer (get_tracer)")
            from plumtree_quic.node.tracing import Spans

            spans = Spans(tracer, quic.node_id)
        address = parse_address(check_text_type("listen", listen))
        if advertise is None and address[0] in ("", "0.0.0.0", "::"):  # noqa: S104
            raise ConfigError(
                f"listen={listen!r} takes every interface, and others cannot dial that: pass "
                "advertise='<address of this host>' (--advertise, PLUMTREE_ADVERTISE_ADDR), or "
                "listen on one address, like 127.0.0.1:7946"
            )
        if advertise is not None:
            advertised_address(check_text_type("advertise", advertise), address[1])
        if instance is not None:
            check_instance_name(instance)
        seeds = check_seeds(seeds)
        callbacks = Callbacks(delegate)
        if policy is not None and not isinstance(policy, Policy):
            policy = check_path("policy", policy)
        renewal = Renewal(quic, policy)
        path = None if security_log is None else Path(check_path("security_log", security_log))
        events = Events(callbacks, path)
        kept: StateDir | None = None
        if state_dir is not None:
            own = quic.credentials
            directory = Path(check_path("state_dir", state_dir))
            kept = StateDir(directory, own.trust_domain, own.cluster)
        self._life = Life(
            quic,
            config,
            address,
            advertise,
            callbacks,
            events,
            renewal,
            kept,
            spans,
            store,
        )
        self._life.name(instance)
        self._life.seeds, self._life.joins_itself = seeds, True
        self._service = Service()
        watch(self, self._after_fork)

    @classmethod
    def from_env(
        cls,
        environ: Mapping[str, str] | None = None,
        *,
        join: bool = False,
        delegate: Delegate | None = None,
        tracer: "Tracer | None" = None,
    ) -> "Node":
        """Build a node from the PLUMTREE_ variables and the file that PLUMTREE_CONFIG names. The
        variables win.

        join: use the seeds among these settings, as `Node(seeds=...)` does. Otherwise pass them to
        `join`, as programs written for 0.1 do.

        Raises:
            ConfigError: a setting is missing or unknown, or one that the node uses is wrong.
        """
        settings = Settings.read(environ)
        return cls.from_settings(settings, join=join, delegate=delegate, tracer=tracer)

    @classmethod
    def from_settings(
        cls,
        settings: Settings,
        *,
        join: bool = False,
        delegate: Delegate | None = None,
        tracer: "Tracer | None" = None,
    ) -> "Node":
        """Build a node from what `plumtree_quic.config.Settings.read` returned.

        join: as in `from_env`.

        Raises:
            ConfigError: as `from_env`.
        """
        own = check_instance("settings", settings, Settings, "what Settings.read() returns").node
        from plumtree_quic.security.credentials import QuicConfig

        quic = QuicConfig.from_settings(settings)
        check_addresses(settings)
        for warning in settings.warnings:
            logger.warning("%s", warning, extra={"event": "settings.warning"})
        node = cls(
            quic,
            settings.config,
            listen=own.listen,
            advertise=own.advertise,
            delegate=delegate,
            policy=own.policy,
            security_log=own.security_log,
            state_dir=own.state_dir,
            tracer=tracer,
        )
        # Not arguments: subclasses may have a constructor without them, or with their own values.
        if not node._life.seeds:
            node._life.seeds, node._life.joins_itself = own.seeds, join
        if node._life.instance is None:
            node._life.name(own.instance)
        node._service.settings = settings
        return node

    # --- life -----------------------------------------------------------------------------------

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if is_disowned(self):
            return
        try:
            if self._life.conflict is None:
                await self.leave()
        finally:
            await self.shutdown()
        if self._life.conflict is not None and exc is None:
            raise self._life.conflict.with_traceback(None)

    def run(self, main: Main | None = None) -> None:
        """Run the node until SIGTERM, Ctrl-C or `plumtree-quic leave`, and then stop it gracefully.

        A node from `from_env` or `from_settings` also serves the probes, metrics, live page and
        control socket that its settings ask for. A server that cannot start is skipped with a
        warning. An `AdminServer` of the application replaces them.

        main: the application's own work, an `async def` without arguments or a coroutine. It begins
        when the node has started. When it ends, the node stops, and `run` raises what it raised.
        When the node stops first, `main` is cancelled, and its cleanup can still use the node.

        Raises:
            LocalProtocolError: as `start`, or this is not the main thread, or an event loop runs
                here already.
            IdentityConflict: the cluster knows a later start under this name, mostly that of
                another process.
            ConfigError, LinkError, StoreError: as `start`.
        """
        run(self, self._life, self._service, main)

    @contextlib.asynccontextmanager
    async def lifespan(self, app: object) -> AsyncIterator[None]:  # noqa: ARG002
        """Run the node as long as a web application: ``FastAPI(lifespan=node.lifespan)``, or
        Starlette's. It serves probes, metrics and commands as `run` does.

        After its end it can be entered again, also on another event loop, as test clients do. The
        node keeps the handlers, subscribers and member data that were added while it did not run.
        """
        if self._life.closed.is_set():
            self._life = self._life.successor()
        self._life.can_restart = True
        async with lifespan(self, self._service):
            yield

    async def start(self) -> None:
        """Start the node. After that, others can dial it. After a ConfigError or a LinkError you
        can try again.

        Raises:
            ConfigError: `state_dir`, a setting or the installation cannot be used.
            LinkError: the address cannot be bound.
            LocalProtocolError: the node was started or shut down before, or two functions of
                `subscriber` acknowledge messages under one name.
            StoreError: the store or its directory cannot be used, or the store does not take the
                name of a `subscriber`.
            NodeClosed: the node was shut down meanwhile.
        """
        await self._life.start()

    def reload_credentials(self) -> bool:
        """Read the certificate, key, CA and revocation files again. Return whether they differ from
        those in use.

        A running node does this by itself once a second. After a new certificate, key or CA it
        replaces its links, a few at a time.

        Raises:
            CredentialsError: the certificate, key or CA cannot be used. The old ones stay in use.
            ConfigError: the credentials came from `QuicConfig.from_pem`.
            NodeClosed: the node is not running.
        """
        return self._life.reload_credentials()

    async def join(self, seeds: Sequence[str], *, timeout: float = 30.0) -> int:  # noqa: ASYNC109
        """Dial all `seeds` ("host:port") at once; return how many have answered.

        The node does not dial a seed at which it knows a living member already.

        Returns once a seed has answered and the member list is complete. The result can be 0 when
        another member has let the node in. It is 0, too, when one of the seeds is this node, and no
        other has answered within 5 s: this node may be the first of its cluster.

        Raises:
            JoinError: no seed has let the node in within `timeout` seconds. The node goes on trying
                in the background.
            ConfigError: a seed is no "host:port" that can be dialled, or there are more than 1,024.
            NodeClosed: the node is not running.
        """
        self._life.check_loop()
        joining, within_s = self._life.running().joining, check_timeout(timeout)
        return await joining.join(check_seeds(seeds), within_s)

    async def ready(self, timeout: float = 30.0) -> None:  # noqa: ASYNC109
        """Wait until the node is ready: see `readiness`.

        Raises:
            TimedOut: it was not ready after `timeout` seconds; the message has the reasons.
            NodeClosed: the node is not running.
        """
        self._life.check_loop()
        self._life.driver()
        within_s = check_timeout(timeout)
        try:
            async with asyncio.timeout(within_s):
                while self.readiness():
                    await self._life.peers.wait(READY_LOOK_S)
                    self._life.driver()
        except TimeoutError:
            # A node without any other is ready after just the default timeout.
            if reasons := self.readiness():
                raise TimedOut(f"not ready after {timeout:g} s: {'; '.join(reasons)}")

    async def wait_for_peers(self, count: int, timeout: float = 30.0) -> None:  # noqa: ASYNC109
        """Wait until at least `count` other members are alive, suspected ones included.

        Raises:
            TimedOut: there were fewer after `timeout` seconds; the message says how many.
            NodeClosed: the node is not running.
        """
        self._life.check_loop()
        driver, within_s = self._life.driver(), check_timeout(timeout)
        count = check_count("count", count, 0, "members")
        try:
            async with asyncio.timeout(within_s):
                while self.peer_count() < count:
                    await self._life.peers.wait()
                    driver = self._life.driver()
        except TimeoutError:
            raise TimedOut(
                f"{self.peer_count()} of {count} peers after {timeout:g} s "
                f"({len(driver.core.peers())} links)"
            )

    async def drain(self) -> bool:
        """Reject new requests to handlers, let running ones finish, and then reject all broadcasts.
        Wait until the peers and the store have the accepted messages.

        The node is still a member: it relays and delivers. Returns False if half of
        `shutdown_timeout` was not enough, or if its broadcasts reached nobody because none of its
        `seeds` has let it in. True does not mean that every member has the messages: ask
        `Receipt.covered` for that. To publish again, start a new node.
        """
        self._life.check_loop()
        return await self._life.drain()

    async def leave(self) -> None:
        """Stop taking new work, let handlers and subscribers finish, flush, and leave the cluster.
        Members that hear this see the node as left, not failed.

        This takes at most 90 % of `shutdown_timeout`. Cancellation is deferred until the call
        completes. A handler or a subscriber can call it, too.
        """
        self._life.check_loop()
        await self._life.leave()

    async def shutdown(self) -> None:
        """Close the node. Call `leave` first: without it, handlers are cancelled and the last
        broadcasts may be lost, and only subscribers finish their work.

        This waits for a `leave` that is in progress. Together they take at most `shutdown_timeout`.
        No handler or subscriber is called afterwards. Subscriptions and `events` end when the
        application has read what they hold. A `broadcast` or `request` that waits raises
        NodeClosed. Cancellation is deferred until the call completes. A handler or a subscriber can
        call it, too.
        """
        self._life.check_loop()
        await self._life.shutdown()

    async def wait_closed(self) -> PlumtreeError | None:
        """Wait until the node has ended. Return None after `shutdown`, or the error that stopped
        the node (`IdentityConflict`). Other calls then raise that error instead of NodeClosed.
        """
        self._life.check_loop()
        life = self._life
        await life.wait_closed()
        return life.conflict

    # --- messages -------------------------------------------------------------------------------

    async def broadcast(
        self,
        payload: Payload,
        topic: str = "",
        *,
        headers: Mapping[str, str] | None = None,
        timeout: float | None = None,  # noqa: ASYNC109
        trace: str | None = None,
    ) -> Receipt:
        """Send `payload` (at most `max_message_size` bytes) to every member.

        When this returns, the message has its number, and the node sends it. Until then the call
        waits

        - while the node joins its `seeds`, if the store is durable, the payload is above 65,536
          bytes, or `message_cache_max_size` messages wait already;
        - while the slowest living member lacks too many messages of this node. One that stays too
          slow is left behind (`Delegate.on_member_left_behind`), and may lose messages;
        - for up to a second each time a link of this node has no room, and for up to 0.25 s after
          the first message, which forms the tree;
        - with a durable store, until the store has written the message. Calls at the same time
          share one write.

        A payload above 65,536 bytes travels in pieces, behind smaller messages, and the call waits
        until the last piece is queued. Large messages are sent one after the other. Once a message
        has its turn, cancelling the call does not stop it.

        headers: short texts beside the payload, signed like it. Receivers find them in
        `Message.headers`. Names have only a-z, 0-9, ".", "_" and "-". All together have at most
        1,024 bytes: names, values, and two bytes for each header.
        timeout: how many seconds the call may wait; None: no limit.
        trace: a W3C ``traceparent``. Receivers find its trace in `Message.trace`. By default a node
        with a tracer takes that of the current span. A text that is no ``traceparent`` is ignored.

        Raises:
            MessageTooLarge: nothing was sent.
            NodeClosed: the node is not running, or was drained.
            ConfigError: an argument is wrong. A topic has at most 255 bytes, and no control
                characters.
            NotAllowed: the policy does not let this node publish under `topic`, or the node signs
                and its certificate is not valid any more.
            StoreError: the store cannot be written just now; nothing was sent.
            TimedOut: `timeout` is over. The error says whether the broadcast is on its way all the
                same.
        """
        payloads = (check_bytes("payload", payload),)
        return await self._life.broadcaster.broadcast(payloads, topic, timeout, trace, headers)

    async def broadcast_many(
        self,
        payloads: Iterable[Payload],
        topic: str = "",
        *,
        headers: Mapping[str, str] | None = None,
        timeout: float | None = None,  # noqa: ASYNC109
        trace: str | None = None,
    ) -> Receipt:
        """Send many messages of one topic, in this order. This costs less than many calls of
        `broadcast`.

        All are checked before the first one is sent. Then the call waits as `broadcast` does. If it
        ends early, the first messages may have left, and the others are not sent; `TimedOut` says
        how many. The receipt has the id of the first message. Its `covered` waits for all of them.

        headers: those of every message.

        Raises:
            ConfigError: as `broadcast`, or `payloads` is empty.
            MessageTooLarge, NodeClosed, NotAllowed, StoreError, TimedOut: as `broadcast`.
        """
        self._life.check_loop()
        return await self._life.broadcaster.broadcast(
            check_payloads(payloads), topic, timeout, trace, headers
        )

    @overload
    def subscribe(
        self,
        topic: Topics | None = None,
        *,
        own: bool = False,
        buffer: int = SUBSCRIPTION_MESSAGES_MAX,
        buffer_bytes: int = SUBSCRIPTION_BYTES_MAX,
        order: Literal["unordered"] = "unordered",
        when_full: WhenFull | None = None,
        since: datetime.datetime | float | None = None,
        ack: Literal["auto", "manual"] = "auto",
        name: str = "default",
        on_gap: OnGap | None = None,
    ) -> Subscription: ...

    @overload
    def subscribe(
        self,
        topic: Topics | None = None,
        *,
        own: bool = False,
        buffer: int = SUBSCRIPTION_MESSAGES_MAX,
        buffer_bytes: int = SUBSCRIPTION_BYTES_MAX,
        order: Literal["fifo"],
        gap_timeout: float | None = None,
        when_full: WhenFull | None = None,
        since: datetime.datetime | float | None = None,
        ack: Literal["auto", "manual"] = "auto",
        name: str = "default",
    ) -> OrderedSubscription: ...

    def subscribe(
        self,
        topic: Topics | None = None,
        *,
        own: bool = False,
        buffer: int = SUBSCRIPTION_MESSAGES_MAX,
        buffer_bytes: int = SUBSCRIPTION_BYTES_MAX,
        order: Literal["unordered", "fifo"] = "unordered",
        gap_timeout: float | None = None,
        when_full: WhenFull | None = None,
        since: datetime.datetime | float | None = None,
        ack: Literal["auto", "manual"] = "auto",
        name: str = "default",
        on_gap: OnGap | None = None,
    ) -> Subscription | OrderedSubscription:
        """Receive the messages of `topic`.

        topic: a topic, a pattern, or a list of them; None stands for all. A message that several of
        them match comes once. In a pattern, ``*`` stands for any characters between two dots, and
        a segment ``**`` for one segment or more: "orders.*" matches "orders.new", "orders.**" also
        "orders.new.urgent", and neither matches "orders". A `Topic` is no pattern.

        own: also receive this node's own broadcasts.

        buffer, buffer_bytes: how many messages, and how many payload bytes, may wait for the
        application. An empty buffer takes one message of any size, and the store may bring more at
        once.

        order: "unordered", as messages come, or "fifo": the messages of each origin in the order in
        which it sent them, with a `Gap` where the node notices that some did not come in time.

        gap_timeout: for how many seconds without news each gap, one after the other, may hold up
        later messages. By default `message_cache_ttl`, because members without a store keep no
        message longer.

        when_full: what happens to a message for which the buffer has no room. "wait": it is read
        from the store later; if that has deleted it, the subscription ends with an error.
        "disconnect", the default: the subscription ends with an error, or drops all that waits if
        it has `on_gap`. "drop_oldest", "drop_newest": messages are dropped, counted
        (`Subscription.dropped`) and logged; not with "fifo". With `since` or ack="manual", "wait"
        is the default and the only choice.

        since: also receive older messages, from this time on: a datetime with a time zone, or
        seconds since 1970 (0: all there are). They come from the store. A node that joined later
        also asks its peers, and may reject what is older than its own retention. The time of a
        message is that of its origin's clock.

        ack: with "manual", a message without a `message.ack()` comes again while the store has it,
        marked `redelivered`, to a later subscription with the same `name`, topics, `own` and
        `since`; with a durable store also after a restart. A name begins where it is first used, so
        a large message that was already arriving may not come again. `since` is exact only at this
        first use. A subscription does not get what this name has acknowledged in this store before
        it opens. Only one such subscription of a name can be open.

        on_gap: called without arguments, by the iteration, where the node notices that messages may
        be missing: after it has joined, was cut off or stood still for long, or when the buffer had
        no room, for example. Read there anew what the messages keep up to date, as with
        ``on_gap=cache.clear``. "fifo" has a `Gap` instead: a message of which nothing arrived is
        noticed only after a later one of the same origin, and a restart of that origin can hide it.

        Raises:
            ConfigError: an argument is out of range, or needs a store that this node does not have.
            LocalProtocolError: with ack="manual", another such subscription of this name is open.
            StoreError: the store takes no more names, or not this one.
            NodeClosed: the node does not run.
        """
        self._life.check_loop()
        return self._life.subscribe(
            Wanted.read(
                topic=topic,
                own=own,
                buffer=buffer,
                buffer_bytes=buffer_bytes,
                order=order,
                gap_timeout=gap_timeout,
                when_full=when_full,
                since=since,
                ack=ack,
                name=name,
                on_gap=on_gap,
            )
        )

    @overload
    def subscriber(
        self,
        topic: Topics | None = None,
        *,
        own: bool = False,
        order: Literal["unordered", "fifo"] = "unordered",
        since: datetime.datetime | float | None = None,
        ack: Literal["auto", "manual"] = "auto",
        name: str = "default",
        on_gap: OnGap | None = None,
    ) -> Callable[[_S], _S]: ...

    @overload
    def subscriber(
        self,
        topic: Topics | None,
        function: _S,
        *,
        own: bool = False,
        order: Literal["unordered", "fifo"] = "unordered",
        since: datetime.datetime | float | None = None,
        ack: Literal["auto", "manual"] = "auto",
        name: str = "default",
        on_gap: OnGap | None = None,
    ) -> _S: ...

    def subscriber(
        self,
        topic: Topics | None = None,
        function: _S | None = None,
        *,
        own: bool = False,
        order: Literal["unordered", "fifo"] = "unordered",
        since: datetime.datetime | float | None = None,
        ack: Literal["auto", "manual"] = "auto",
        name: str = "default",
        on_gap: OnGap | None = None,
    ) -> _S | Callable[[_S], _S]:
        """Call this function with the messages of `topic`.

        ::

            @node.subscriber("prices.*", on_gap=cache.clear)
            async def forget(message):
                cache.pop(message.payload, None)


            await other.broadcast(b"coffee", "prices.new")

        For a method, write `node.subscriber("prices.*", self.forget)`. The function gets one
        message at a time. An `async def` runs on the node's loop, a `def` in a thread; an awaitable
        that it returns is awaited on the loop. Each call gets a copy of the context variables of
        `start`. What it raises is logged and counted (`delegate_errors`), and the next message
        follows.

        on_gap: called when the node notices that messages may be missing, as for `subscribe`, and
        with order="fifo" in place of a `Gap`. A `def` runs where the function does: on the loop, or
        in its thread.

        topic, own, order, since, ack, name: as for `subscribe`.

        Raises:
            ConfigError: as for `subscribe`, or the node cannot call the function.
            LocalProtocolError, StoreError: as for `subscribe`, if the node runs.
            NodeClosed: the node has ended.
        """
        check_decorated("node", topic)
        wanted = Wanted.read(topic=topic, own=own, order=order, since=since, ack=ack, name=name)

        def add(function: _S) -> _S:
            key = (name_of(function), wanted.topic)
            self._life.register(key, lambda life: life.add_subscriber(wanted, function, on_gap))
            return function

        return add if function is None else add(function)

    def forget_reader(self, name: str, *, uid: int | None = None) -> None:
        """Let the store forget this name of subscriptions. Its next use begins anew.

        uid: forget the name of this other local user (see `socket_group`) instead of the node's.

        Raises:
            ConfigError: the node has no store.
            LocalProtocolError: an open subscription acknowledges messages under this name.
            NodeClosed: the node does not run.
        """
        self._life.check_loop()
        uid = None if uid is None else check_count("uid", uid, 0, "(root)")
        self._life.running().delivery.forget(check_text_type("name", name), uid)

    async def send(self, node_id: NodeId | str, payload: Payload) -> None:
        """Send `payload` to one member, whose `Delegate.on_direct` gets it.

        It arrives at most once. The order may change when the node replaces the link. The call
        waits while the link has no room.

        Raises:
            LinkError: nothing was sent: the member is unknown, has failed or left, or could not be
                reached.
            ConfigError: an argument is wrong.
            LocalProtocolError: `node_id` is this node.
            MessageTooLarge: the payload is above `max_message_size` or 65,536 bytes.
            NotAllowed: this node's policy does not let the member serve the empty handler name.
            NodeClosed: the node is not running.
        """
        self._life.check_loop()
        target = check_node_id("node_id", node_id)
        await self._life.direct.send(target, DirectKind.MESSAGE, check_bytes("payload", payload))

    async def request(
        self,
        node_id: NodeId | str,
        payload: Payload,
        timeout: float = 10.0,  # noqa: ASYNC109
        *,
        handler: str = "",
        headers: Mapping[str, str] | None = None,
    ) -> bytes:
        """Send a request to one member, and return the reply of its `handler`, or of its
        `Delegate.on_request` if none is named.

        With `handler`, `timeout` is above 0 and at most 3,600 seconds. An `async def` handler is
        cancelled when the time is over, or with this call. No handler runs twice for one call. A
        node can ask its own handlers, but not its own delegate.

        With `handler`, payload and reply must fit the `max_message_size` of both nodes. Without it,
        they must fit that of their sender, and 65,536 bytes. With `handler`, those above 65,536
        bytes travel in pieces, behind smaller messages, when the other node has room for them.

        headers: short texts beside the payload, as for `broadcast`; they need a `handler`.

        Raises:
            LinkError: the handler has not started, so you can ask again. `NoHandler`: the member
                has none of this name. `HandlerBusy`: it cannot take the request now.
            RemoteError: the handler raised an exception, or its reply was too large or not bytes.
                For a reply that is too large, `kind` is "MessageTooLarge".
            TimedOut: no reply came within `timeout` seconds. The member may have carried out the
                request. `ReplyLost`: the reply will not come, as when the member or the link to it
                went away.
            ConfigError: an argument is out of range; nothing was sent.
            LocalProtocolError: `node_id` is this node, and no `handler` is named.
            MessageTooLarge: the payload is too large for this node or, with `handler`, for the
                other one. The handler has not started.
            NotAllowed: this node's policy does not let the member serve the handler, or the
                member's policy does not let this node call it. The handler has not started.
            NodeClosed: as for `send`.
        """
        self._life.check_loop()
        target = check_node_id("node_id", node_id)
        if handler:
            question = self._life.requests.read(payload, handler, headers, timeout)
            return await self._life.requests.request(target, question)
        if headers:
            raise ConfigError("headers need a handler: Delegate.on_request does not get them")
        within_s = check_timeout(timeout)
        payload = check_bytes("payload", payload)
        try:
            async with asyncio.timeout(within_s):
                return await self._life.direct.request(target, payload)
        except (NoHandler, RemoteError, ReplyLost):
            raise
        except TimeoutError:
            raise TimedOut(
                f"{target} has not replied within {timeout:g} s; the request may have been carried "
                "out there"
            )

    async def request_any(
        self,
        payload: Payload,
        *,
        handler: str,
        among: Iterable[NodeId | str | Member] | None = None,
        own: bool = False,
        timeout: float = 10.0,  # noqa: ASYNC109
        headers: Mapping[str, str] | None = None,
    ) -> bytes:
        """Send a request to one live member that has `handler` and may serve it, and return its
        reply. `request_any_reply` also names that member.

        Of two members at random, the node asks the one that will probably reply first. It asks
        another one only if the handler has not started. While all are busy, the call waits for a
        free place.

        among: only these members, like ``node.members(identity=...)``. own: this node, too, unless
        `among` leaves it out.

        Raises:
            NoHandler: for 1.5 s, or until `timeout`, the node knew no live member with this handler
                that it may ask.
            ConfigError, LinkError, MessageTooLarge, NodeClosed, NotAllowed, RemoteError, TimedOut:
                as `request`.
        """
        self._life.check_loop()
        question = self._life.requests.read(payload, handler, headers, timeout)
        _, reply = await self._life.anybody.one(question, check_among(among), own=own)
        return reply

    async def request_any_reply(
        self,
        payload: Payload,
        *,
        handler: str,
        among: Iterable[NodeId | str | Member] | None = None,
        own: bool = False,
        timeout: float = 10.0,  # noqa: ASYNC109
        headers: Mapping[str, str] | None = None,
    ) -> Reply:
        """Like `request_any`, but return a `Reply`, whose `origin` is the member that answered.

        It raises the same errors, so the reply's `error` is always None.
        """
        self._life.check_loop()
        question = self._life.requests.read(payload, handler, headers, timeout)
        origin, reply = await self._life.anybody.one(question, check_among(among), own=own)
        return Reply(origin, None, reply)

    def request_all(
        self,
        payload: Payload,
        *,
        handler: str,
        among: Iterable[NodeId | str | Member] | None = None,
        own: bool = False,
        timeout: float = 10.0,
        headers: Mapping[str, str] | None = None,
    ) -> AsyncIterator[Reply]:
        """Send a request to every live member that is known here to have `handler` and may serve
        it, or to all of `among`.

        ::

            async for reply in node.request_all(b"", handler="version"):
                print(reply.origin, reply.error or reply.payload)

        No request leaves before the iteration begins. There is one `Reply` for each of these
        members, with the answer or an `error`. Closing the iterator early cancels the open
        requests.

        own: ask this node, too; with `among`, that list alone decides.

        Raises:
            ConfigError, MessageTooLarge, NodeClosed: of this node. What goes wrong with one member
                is in its reply.
        """
        self._life.check_loop()
        question = self._life.requests.read(payload, handler, headers, timeout)
        return self._life.anybody.all(question, check_among(among), own=own)

    @overload
    def handler(self, name: str, *, concurrency: int = CONCURRENCY) -> Callable[[_F], _F]: ...

    @overload
    def handler(self, name: str, function: _F, *, concurrency: int = CONCURRENCY) -> _F: ...

    def handler(
        self, name: str, function: _F | None = None, *, concurrency: int = CONCURRENCY
    ) -> _F | Callable[[_F], _F]:
        """Answer requests to `name` with this function.

        ::

            @node.handler("price")
            async def price(request):
                return b"4.20"


            print(await other.request(node.id, b"coffee", handler="price"))

        For a method, write `node.handler("price", self.price)`. The function gets a `Request` and
        returns the reply, as bytes. An `async def` runs on the node's loop. It is cancelled at the
        deadline, when the asker cancels its call, or when the link to the asker ends. A `def` runs
        in a thread, which nobody can cancel: let it look at `Request.time_left`. Awaitable results
        and context variables are treated as for `subscriber`.

        name: 1 to 63 ASCII letters, digits, dots, underscores and hyphens. All names of a node,
        with a space between them, have at most 512 bytes.

        concurrency: how many requests the function answers at once. 1,000 more may wait until
        their deadline, and others get `HandlerBusy`.

        Raises:
            ConfigError: the name is taken, or an argument cannot be used.
            NodeClosed: the node has ended.
        """
        check_handler_decorated(name)
        if function is None:
            return partial(self._handle, name, concurrency)
        return self._handle(name, concurrency, function)

    def _handle(self, name: str, concurrency: int, function: _F) -> _F:
        self._life.register(name, lambda life: life.handlers.add(name, function, concurrency))
        return function

    @property
    def blocking(self) -> "BlockingNode":
        """This node for other threads, as for ``def`` routes of a web service: each method blocks
        the calling thread until it has its result, like ``node.blocking.broadcast(b"...")``.
        """
        # BlockingNode is built on this class, so it is loaded when it is used.
        from plumtree_quic import BlockingNode

        return BlockingNode.beside(self)

    async def describe(self, /, **data: Any) -> None:
        """Tell all other members these values about this node. They find them in `Member.data`.

        Values that you do not name stay, and None removes one. All together take at most 512 bytes
        of JSON, or less beside very large certificates. Other members know them within a second.
        After a burst of 20 updates, the node sends one every 10 s, with the latest values. You can
        call this before the start, too; if they do not fit beside the certificates, the node starts
        without them, and logs a warning.

        Raises:
            ConfigError: a value has no JSON, or all together are too large.
            NodeClosed: the node has ended.
        """
        self._life.register(set(data), lambda life: life.profile.describe(data))

    # --- queries --------------------------------------------------------------------------------

    @property
    def id(self) -> NodeId:
        """The node's name: the URI in its certificate, and its instance name if it has one. With
        `instance="auto"` it is complete once the node has started.
        """
        return self._life.node_id

    @property
    def address(self) -> str:
        """The address that other nodes dial, "host:port". Known while the node runs."""
        return self._life.driver().author.address

    @property
    def engine(self) -> "Choice":
        """The `name` of this node's packet engine, and the `reason` for it: see the setting
        `engine`.
        """
        return self._life.driver().engine

    def members(self, *, identity: NodeId | str | None = None) -> list[Member]:
        """Return all known members, this node included, in order of their ids.

        identity: only the members with this identity. ``members(identity=node.id)`` returns this
        node and its siblings.
        """
        members = self._life.running().status.members()
        if identity is None:
            return members
        wanted = check_node_id("identity", identity).identity
        return [each for each in members if each.node_id.identity == wanted]

    def peers(self) -> list[Peer]:
        """Return the node's links to other members."""
        return self._life.running().status.peers()

    def tree(self) -> list[Branch]:
        """Return how broadcasts travel through this node: a branch for each origin that it
        remembers, once it has accepted a live message of it. The node's own branch begins when its
        first message has left. The origin heard last is the first.
        """
        return self._life.running().status.tree()

    def peer_count(self) -> int:
        """Return how many other members are alive, suspected ones included."""
        return self._life.running().status.peer_count()

    def seeds(self) -> set[NodeId]:
        """Return the members that advertise the address of a seed of this node, and itself if it is
        one of these seeds.
        """
        return self._life.running().status.seeds()

    def unsettled(self) -> list[str]:
        """Say why the cluster has not converged, as far as this node sees: a link is not up, for
        example.
        """
        return self._life.running().status.unsettled()

    def rebalance(self) -> None:
        """Start the tree of each origin again at this node, with the origin's next message, for
        better paths after links have changed.
        """
        self._life.driver().core.broadcasts.trees.rebalance()

    def health(self) -> Health:
        """Judge the node. `HealthConfig` has thresholds for that."""
        return self._life.health()

    def readiness(self) -> tuple[str, ...]:
        """Say why others should not rely on the node yet. The result is empty when it is ready.

        A node is ready when it has started, its certificate is valid, it takes broadcasts, it
        reaches another member, and it has fetched the member list. A node that reaches none becomes
        ready, too, when its `join` has ended and it has waited up to a minute, unless a link to a
        seed is refused: it may be the first node of its cluster, or the last.
        """
        return self._life.readiness()

    def stats(self) -> dict[str, int]:
        """Return counters since the start, and some values of now, like members_alive. The two
        dates of the certificate are in seconds since 1970.
        """
        return {**self._life.running().status.stats(), **self._life.handlers.stats()}

    def measures(self) -> "Measures":
        """Return what the node measures, mostly as histograms. They go on counting."""
        return self._life.driver().measures

    async def events(self) -> AsyncIterator[ClusterEvent]:
        """Iterate over events of membership, trees, losses and security that happen after the
        iteration has begun.

        The newest 1,024 unread events are kept. The iteration ends when the node is shut down and
        all events are read.

        Raises:
            IdentityConflict: as `run`.
            NodeClosed: the node does not run.
        """
        self._life.driver()
        async with contextlib.aclosing(self._life.events.read()) as events:
            async for event in events:
                yield event

    def _after_fork(self) -> Iterable[Held] | None:
        """Called in a forked child. None: the child may use this node."""
        return () if is_disowned(self._life) or self._life.is_open else None


def driver_of(node: Node) -> "Driver | None":
    """Return the driver of `node`, or None before its start. For this package's own commands."""
    return node._life.parts.driver if node._life.parts is not None else None


def service_of(node: Node) -> Service:
    """Return who serves the operator of `node`. For this package's own servers."""
    return node._service


def wait_for_clients(node: Node, finish: Callable[[], bool]) -> None:
    """Let a graceful stop of `node` wait while `finish` returns True. For `ControlServer`."""
    node._life.finish_clients = finish


def abort(node: Node) -> None:
    """Let `node` close without finishing its work. For plumtree_quic.testing."""
    node._life.abort()


def loop_of(node: Node) -> asyncio.AbstractEventLoop | None:
    """Return the event loop on which `node` runs, or None. For `BlockingNode`."""
    return node._life.loop


def unsettled_but_for(node: Node, gone: Collection[str]) -> list[str]:
    """As `Node.unsettled`, while the nodes with these names are meant to have failed. For
    plumtree_quic.testing.
    """
    return node._life.running().status.unsettled(gone)


def keeps_early(node: Node) -> bool:
    """Whether `node` keeps broadcasts until it has joined. For plumtree_quic.testing."""
    early = node._life.broadcaster.early
    return early is not None and early.waiting > 0


def busy_subscribers(node: Node) -> list[str]:
    """Name the subscribers of `node` that have not returned from all messages that came so far. For
    plumtree_quic.testing.
    """
    return node._life.subscribers.busy()


def hold_calls(
    node: Node, *, meet: Callable[[], Awaitable[None]], settle: Callable[[], Awaitable[None]]
) -> None:
    """Let `node` await `meet` before each request, and `settle` after each broadcast. For
    plumtree_quic.testing.
    """
    node._life.meet, node._life.broadcaster.settle = meet, settle


def directory_of(node: Node) -> Path | None:
    """Return the directory that this process of several has in the state directory that they
    share; None if its identity has one process, or if it has no state directory. For this package's
    own commands.
    """
    own = node._life.place.state_dir
    return None if node._life.instance is None or own is None else own.path


def state_dir_of(node: Node) -> Path | None:
    """Return the directory with the files of `node`, or None. For this package's own servers."""
    own = node._life.place.state_dir
    return None if own is None else own.path


def subscribe_to(node: Node, wanted: Wanted) -> Subscription | OrderedSubscription:
    """Subscribe as `Node.subscribe`, on behalf of `wanted.uid`. For this package's own servers."""
    node._life.check_loop()
    return node._life.subscribe(wanted)


def broadcast_noting(
    node: Node,
    payloads: Sequence[bytes],
    topic: str,
    *,
    headers: object,
    timeout: object,
    trace: str | None,
    numbered: "Numbered",
) -> Awaitable[Receipt]:
    """Broadcast as `Node.broadcast_many`, and tell `numbered` which numbers the messages get. For
    this package's own servers.
    """
    node._life.check_loop()
    return node._life.broadcaster.broadcast(
        check_payloads(payloads), topic, timeout, trace, headers, numbered
    )


def credentials_of(node: Node) -> "Credentials":
    """Return what `node` proves its identity with. For this package's own commands."""
    return node._quic.credentials


async def read_crls_of(node: Node) -> None:
    """Parse the CRLs of `node` in a thread, so that a following reload does not block the loop."""
    await asyncio.shield(node._life.read_crls())
