"""Runs one node: reads its socket, and carries out what its endpoint and its core decide.

The endpoint (net/endpoint.py) has all links, and the core (proto/core.py) is the protocol. A turn
reads everything that the socket holds, gives the endpoint's events to the core, carries out the
core's effects, sends once for each link, and sets one timer. Nothing in a turn awaits. This is the
only place where a core meets links.

Says what makes the driver of a node. Tests replace it, to run nodes without sockets.
"""

import asyncio
import logging
import os
import socket
from collections.abc import Callable, Iterable
from contextvars import ContextVar
from functools import partial
from math import inf
from random import Random
from typing import Any

import attrs

from plumtree_quic import wire
from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.config.addresses import (
    Address,
    advertised_address,
    join_address,
    numeric_address,
)
from plumtree_quic.driver.auth.admission import Admission
from plumtree_quic.driver.auth.keys import Keys
from plumtree_quic.driver.auth.penalties import Offences
from plumtree_quic.driver.auth.signing import Author
from plumtree_quic.driver.clocks import Clocks, Loop, Timer, wall_ms
from plumtree_quic.driver.compat import Shown
from plumtree_quic.driver.counters import Counters
from plumtree_quic.driver.dialer import Dialler
from plumtree_quic.driver.direct.channel import DirectLane, KeptLinks
from plumtree_quic.driver.direct.piece_receiver import Collecting, PieceCollector
from plumtree_quic.driver.direct.piece_sender import PieceSender
from plumtree_quic.driver.drain import Farewell
from plumtree_quic.driver.epochs import STEP_S, Epochs
from plumtree_quic.driver.link_stats import ACKNOWLEDGED_WITHIN_S, LinkMeter
from plumtree_quic.driver.member_sync import MemberSync
from plumtree_quic.driver.persistence import LEDGER_EFFECTS, Ledger
from plumtree_quic.driver.publish.backpressure import Pressure
from plumtree_quic.driver.publish.publisher import Publisher
from plumtree_quic.driver.reachability import Reach
from plumtree_quic.driver.resolver import Lookup
from plumtree_quic.driver.timer import Alarm
from plumtree_quic.errors import ConfigError
from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.messages import (
    LANE_OF,
    SINCE,
    Ack,
    Bundle,
    Chunk,
    Direct,
    DirectKind,
    Feature,
    Gossip,
    Graft,
    GraftRefused,
    Hello,
    IHave,
    Lane,
    Message,
    Piece,
    Record,
    RefusedReason,
    Repair,
    Undialable,
)
from plumtree_quic.net.engine.selection import choose_engine
from plumtree_quic.net.interface import (
    DatagramReceived,
    DialFailed,
    Event,
    Fresh,
    LinkDown,
    LinkFace,
    LinkReplaced,
    LinkUp,
    MakeEndpoint,
    OpenSocket,
    Received,
    SecurityEvent,
    Writable,
)
from plumtree_quic.net.link import CloseCode
from plumtree_quic.net.rejections import TOO_MANY_INSTANCES
from plumtree_quic.net.settings import NetSettings
from plumtree_quic.net.udp import UdpSocket, loopback_bytes
from plumtree_quic.observe.measures import Measures
from plumtree_quic.proto.core import Core
from plumtree_quic.proto.effects import (
    Covered,
    Deliver,
    DialSeed,
    Effect,
    Equivocated,
    Greeted,
    Link,
    Push,
    Relink,
    Send,
    SendDatagram,
    Strike,
    Superseded,
    TurnAway,
    Unlink,
)
from plumtree_quic.security.policy import Policy
from plumtree_quic.store.contract import Committed, Kept, MessageStore, Recovered
from plumtree_quic.store.factory import accepted_age_s

logger = logging.getLogger("plumtree_quic")

# How many bytes of repairs may wait on one link. The node answers further requests with "busy".
REPAIR_BACKLOG_BYTES = 262_144
# A constant, because making a union of types costs as much as the check itself.
_BUNDLES = (Gossip, Chunk, Repair)


@attrs.frozen(kw_only=True)
class Sink:
    """The functions of the node that the driver calls. None may block, and only `deliver` may
    raise.

    deliver: a bundle for the application: a new one, or this node's own. Raises WireError if it is
      malformed.
    fact: something happened in the cluster or in a tree.
    paused: for so many seconds the process or its machine stood still, or no link brought anything.
    direct: a message for this node alone.
    link_up: a link is up, the member list is complete, or a seed has turned out to be this node.
    link_down: the link to this member went down.
    security_event: an event for the security log.
    epoch_raised: the node has replaced its start epoch. The new one can be lower.
    superseded: another process speaks under this node's name, so stop.
    """

    deliver: Callable[[Kept], None]
    fact: Callable[[Effect], None]
    direct: Callable[[NodeId, Direct], None]
    link_up: Callable[[], None]
    link_down: Callable[[NodeId], None]
    security_event: Callable[[str, dict[str, object]], None]
    epoch_raised: Callable[[int], None]
    superseded: Callable[[Superseded], None]
    paused: Callable[[float], None] = lambda _seconds: None


@attrs.frozen(kw_only=True)
class Machine:
    """What a driver needs of its machine. The defaults are for a real one.

    open_socket: binds a socket.
    loop: the event loop; None for the one that runs at the start. Only `async` methods need all of
      asyncio's.
    clocks: detect that the machine slept, or that its wall clock was set.
    wall_ms: the wall clock for signatures, in milliseconds since 1970.
    rng: the source of randomness.
    make_lookup: makes a `Lookup`, which finds the addresses of names.
    """

    open_socket: OpenSocket = attrs.field(factory=lambda: UdpSocket.bind)
    loop: Loop | None = None
    clocks: Clocks = attrs.field(factory=Clocks)
    wall_ms: Callable[[], int] = wall_ms
    rng: Random = attrs.field(factory=lambda: Random(int.from_bytes(os.urandom(16), "big")))
    make_lookup: Callable[..., Lookup] = Lookup


class Driver:
    """Runs one node, or one of the simulator.

    Args:
        keys: the node's identity, its signer, and the verifier of other signatures.
        config: the settings of the protocol.
        make_endpoint: makes the endpoint, which has all links.
        listen: ``(host, port)`` to bind. Port 0 takes a free one.
        advertise: the ``host:port`` for others to dial; None for the bound address.
        sink: the functions of the node.
        epoch: the start epoch in milliseconds, see MessageId.
        judge: called before the node forwards a bundle of a known origin. False rejects the bundle.
        policy: who may join, relay and publish; None for Policy.default.
        store: an open store, and `recovered`, the result of its `open`.
        machine: where it runs; None for this machine.
        make_core: makes a `Core`.

    Attributes:
        closed: whether it does nothing: before its start, and after its end.
        core, endpoint and others: its parts, which their classes describe. They exist from `start`
            on, but for `keys`, `author`, `admission`, `offences`, `counters` and `measures`.
    """

    def __init__(
        self,
        keys: Keys,
        config: PlumtreeConfig,
        *,
        make_endpoint: MakeEndpoint,
        listen: tuple[str, int],
        advertise: str | None,
        sink: Sink,
        epoch: int,
        judge: Callable[[Bundle], bool] | None = None,
        policy: Policy | None = None,
        store: MessageStore | None = None,
        recovered: Recovered | None = None,
        machine: Machine | None = None,
        make_core: Callable[..., Core] = Core,
    ) -> None:
        self._new_core = make_core
        self.keys = keys
        self._make_endpoint = make_endpoint
        self._machine = machine or Machine()
        self._config = config
        self._listen = listen
        self._advertise = advertise
        self._sink = sink
        self._recovered = recovered or Recovered()
        self.author = Author(keys, config, epoch, self._recovered, self._machine.wall_ms)
        self._epochs = Epochs(self._machine.wall_ms)
        self._store = store
        # When any link has brought something.
        self._heard_at = inf
        self.counters = Counters()
        self.offences = Offences(keys, self.counters, sink.security_event, self._name_of)
        self.admission = Admission(
            keys,
            policy if policy is not None else Policy.default(keys.node_id),
            judge,
            # The core is replaced when the epoch must rise.
            lambda: self.core,
            self.offences,
            self.counters,
            self._perform,
            lambda peer, lane, until: self._pressure.pause(peer, lane, until),  # noqa: PLW0108
        )
        self.measures = Measures()
        self.member_sync = MemberSync()
        self.closed = True
        self._closing = False
        # Whether a link has been up under this epoch.
        self._was_up = False
        self._scheduled: Timer | None = None
        # The peer that sent the bundle which the core handles now.
        self._source: NodeId | None = None
        # Whether this turn has handled a repair.
        self._has_repaired = False
        # Whether this turn reads datagrams, and whether they had direct messages, and others.
        self._is_reading = self._has_direct = self._has_other = False

    @property
    def rng(self) -> Random:
        """The source of randomness."""
        return self._machine.rng

    # --- life -----------------------------------------------------------------------------------

    def bind(self) -> None:
        """Bind the socket, so that the node has an address. Raises LinkError if it is in use."""
        self._loop: Loop = self._machine.loop or asyncio.get_running_loop()
        self._socket = self._machine.open_socket(*self._listen, self._on_datagrams)
        try:
            self.author.address = _address_to_dial(self._advertise, self._socket.address)
        except BaseException:
            self.unbind()
            raise

    def unbind(self) -> None:
        """Give the address up again, instead of `start`."""
        self._socket.close()

    def start(self) -> None:
        """Begin. Call `bind` before."""
        try:
            self._socket.joins = True
            self._make_links()
            self._make_parts()
        except BaseException:
            self.unbind()
            raise
        self.closed = False
        now = self._loop.time()
        self._perform(self.core.start(now), now)
        self._turn()

    def _make_links(self) -> None:
        """Make the endpoint, and what depends on it alone."""
        self.engine = choose_engine(self._config.engine)
        is_loopback = self._socket.is_loopback
        settings = NetSettings(
            lane_window=self._config.lane_window,
            loopback=is_loopback,
            datagram_bytes_max=loopback_bytes(self._socket.address) if is_loopback else None,
            engine="aioquic" if self.engine.name == "aioquic" else self._config.engine,
        )
        self.endpoint = self._make_endpoint(
            settings,
            me=self.keys.node_id,
            show=Shown(lambda: self.core).show,
            rng=self._machine.rng,
            record=lambda: self.core.record,
            # Not bound methods, because the core is replaced when the epoch must rise.
            yours=lambda peer: self.core.yours(peer),  # noqa: PLW0108
            wanted=lambda peer: self.core.overlay.wants(peer),  # noqa: PLW0108
            features=Feature.PIECES
            | Feature.AUTHORIZATION
            | Feature.GOAWAY
            | (0 if self.keys.signer is not None else Feature.UNSIGNED),
            judge_hello=self.admission.judge_hello,
            admit=lambda peer, key: self.admission.may_link(peer, key, self._loop.time()),
            is_revoked=self.keys.is_revoked,
        )
        self.direct = DirectLane(self.endpoint, self._schedule_turn)
        self.piece_sender = PieceSender(self.endpoint, self._schedule_turn, self.counters)
        self.piece_collector = PieceCollector(
            self._config.max_message_size, self._ask_for_pieces, self.counters
        )
        self.kept_links = KeptLinks(lambda: self.core, self.endpoint, self._schedule_turn)
        self.reach = Reach(
            self.author.address, self.endpoint, lambda *told: self._send(Send(*told))
        )
        self._pressure = Pressure(self.endpoint, self.counters)
        self._alarm = Alarm(
            self._loop,
            self._machine.clocks,
            lambda: self.core,
            self.endpoint,
            settings.idle_s,
            self.measures,
            due=self._next_deadline,
            ring=self._on_timer,
            paused=self._sink.paused,
            stepped=self._on_clock_step,
        )

    def _ask_for_pieces(self, wanted: Collecting) -> None:
        which = bytes((wanted.is_reply,))
        self.direct.send(wanted.peer, Direct(DirectKind.PIECES_WANTED, wanted.seq, which))

    def _make_parts(self) -> None:
        """Make the core, and the parts that work with it."""
        self.ledger = Ledger(
            self._store,
            self.keys,
            lambda: self.core.broadcasts,
            self.endpoint,
            loop=self._loop,
            wall_ms=self._machine.wall_ms,
            deliver=self._sink.deliver,
            offences=self.offences,
        )
        self.core = self._make_core()
        self.publisher = Publisher(
            self._config,
            self.author,
            self.core.published.flow,
            self._pressure,
            self.endpoint,
            self._loop,
            publish=self._publish,
            ask_for_turn=self._schedule_turn,
            counters=self.counters,
            measures=self.measures,
        )
        # The name localhost may mean ::1 first, which an IPv4 socket cannot reach.
        is_ipv6 = ":" in self._socket.address[0]
        family = socket.AF_UNSPEC if is_ipv6 else socket.AF_INET
        self.dialler = Dialler(
            self.core,
            self.endpoint,
            self._loop,
            own_addresses=(self._socket.address, numeric_address(self.author.address)),
            make_lookup=partial(self._machine.make_lookup, self._loop, family),
            perform=self._perform,
            seed_found=self._sink.link_up,
            ask_for_turn=self._schedule_turn,
            note_error=self._note_error,
            counters=self.counters,
        )
        self.farewell = Farewell(
            lambda: self.core,
            self.endpoint,
            self.publisher,
            self.ledger,
            self._loop,
            perform=self._perform,
            ask_for_turn=self._schedule_turn,
        )
        self.ledger.attach(self._recovered, self._on_commit)

    def _make_core(self) -> Core:
        core = self._new_core(
            self.author.record(0),
            self._config,
            self._machine.rng,
            make_record=self.author.record,
            make_fact=self.author.fact,
            wall_ms=self._machine.wall_ms,
            decode=wire.parse_bundle,
            judge=self.admission.may_spread,
            is_safe=lambda origin, epoch, *run: not self.ledger.is_pending((origin, epoch), run),
            keeps_s=accepted_age_s(self._config, self._store),
        )
        core.broadcasts.set_relaying(self.admission.policy.may_relay(self.keys.node_id))
        return core

    def _name_of(self, key: MemberKey) -> NodeId | None:
        return self.core.node_id_of(key)

    def use_policy(self, policy: Policy) -> None:
        """Use another policy for who may join, relay and publish."""
        self.admission.use_policy(policy)
        relays = policy.may_relay(self.keys.node_id)
        self._perform(self.core.broadcasts.set_relaying(relays), self._loop.time())
        self.judge_again()

    def use_policy_digest(self, digest: bytes) -> None:
        """Put `digest` into the node's record."""
        if digest != self.author.policy_digest:
            self.author.policy_digest = digest
            self.renew_record()

    def judge_again(self) -> None:
        """Close links that the policy, revocation lists or dates do not allow any more."""
        self.admission.judge_again()
        self.endpoint.judge_links(self._loop.time())
        self._schedule_turn()

    def use_credentials(self) -> None:
        """Sign and verify with the new certificate, key and CA from now on."""
        now = self._loop.time()
        # Messages that were accepted under the old key leave with its signature.
        self.publisher.flush()
        has_new_key = self.keys.use_credentials()
        self.admission.judge_again()
        if has_new_key:
            self.core.swim.renew(now)
        self.endpoint.use_credentials(now)
        self._schedule_turn()

    def renew_record(self) -> None:
        """Make a new record of the node, and spread it."""
        self.core.swim.renew(self._loop.time())
        self._schedule_turn()

    def leave(self) -> None:
        """Tell the cluster that the node leaves."""
        now = self._loop.time()
        self.publisher.flush()
        self._perform(self.core.leave(now), now)
        self._schedule_turn()

    async def close(self, timeout_s: float) -> None:
        """Close all links with GOING_AWAY, wait until that is sent, and close the socket."""
        if self.closed:
            return
        now = self._loop.time()
        self._closing = True
        self.dialler.close()
        self.endpoint.close(now, CloseCode.GOING_AWAY, "shutdown")
        try:
            self._turn()
            deadline = now + timeout_s
            while not self.endpoint.closed and self._loop.time() < deadline:
                await asyncio.sleep(0.01)
                self._turn()
        finally:
            self.closed = True
            self._alarm.close()
            self._socket.close()
            self.publisher.close()
            self.farewell.close()
            self.direct.close()

    def disown(self) -> int:
        """Do nothing any more in a forked child. Return the port that its parent still uses."""
        self.closed = True
        return self._socket.address[1]

    # --- messages of this node, and those for its application ------------------------------------

    def _publish(self, bundle: Bundle, is_safe: Callable[[], None], now: float) -> None:
        """Send a bundle of this node, and call `is_safe` once the store has it."""
        self._perform(self.core.broadcast(bundle, now), now)
        self.ledger.broadcast(bundle, is_safe)

    def want_past(self) -> None:
        """Fetch messages that are older than this node's membership."""
        now = self._loop.time()
        self._perform(self.core.broadcasts.arrival.want_past(now), now)
        self._schedule_turn()

    def _on_commit(self, commit: Committed) -> None:
        try:
            self.ledger.committed(commit)
        except Exception:
            self._note_error("what is safe could not be handed over; going on")
            if self.ledger.has_due:
                self._loop.call_soon(self._on_commit, commit)
        self._schedule_turn()

    # --- a turn ---------------------------------------------------------------------------------

    def _schedule_turn(self) -> None:
        if self._scheduled is None and not self.closed:
            self._scheduled = self._loop.call_soon(self._turn)

    def _on_datagrams(self, datagrams: list[tuple[Any, tuple[str, int]]]) -> None:
        if self.closed:
            return
        now = self._loop.time()
        self.endpoint.receive_all(datagrams, now)
        self._has_repaired = self._has_direct = self._has_other = False
        self._is_reading = True
        self._turn()
        self._is_reading = False
        if self._has_repaired:
            # The time includes the work on packets, and other processes that had the processor.
            self.core.broadcasts.wants.rests.worked(self._loop.time() - now)

    def _on_timer(self) -> None:
        self._try(self._ring, self._loop.time())

    def _ring(self, now: float) -> None:
        if not self._closing:
            self._alarm.look_at_clocks(now)
        if self._alarm.rang(now) or self.publisher.is_pressed or self.piece_sender.busy:
            self._turn()
        else:
            # The timer's reason has passed: a packet was acknowledged in time, for instance.
            self._alarm.set()

    def _turn(self) -> None:
        if self.closed:
            return
        now = self._loop.time()
        self.counters.turns += 1
        # This turn serves everybody who has asked for one.
        scheduled, self._scheduled = self._scheduled, None
        self._try(self._decide, now)
        if self._is_reading and self._has_direct and not self._has_other:
            # Only requests and replies have come. The application answers first, and the packets
            # with its answers acknowledge what has come, too.
            if self._scheduled is None:
                self._scheduled = scheduled or self._loop.call_soon(self._wait_for_answers)
                return
        else:
            self._try(self._transmit, now)
            self._try(self._set_alarm, now)
        if scheduled is not None:
            scheduled.cancel()

    def _set_alarm(self, _now: float) -> None:
        self._alarm.set()

    def _wait_for_answers(self) -> None:
        """The handlers have run. The loop notes their results before it calls the next turn."""
        self._scheduled = self._loop.call_soon(self._turn)

    def _try(self, step: Callable[[float], None], now: float) -> None:
        try:
            step(now)
        except Exception:
            # Nothing that a peer sends may end the node. An exception here is a bug.
            self._alarm.pause(now)
            self._note_error("a turn of the driver failed; going on")

    def _note_error(self, text: str) -> None:
        self.counters.errors += 1
        logger.exception(text, extra={"event": "driver.error"})

    def _decide(self, now: float) -> None:
        if not self._closing:
            self._alarm.look_at_clocks(now)
        endpoint = self.endpoint
        deadline = endpoint.next_deadline()
        if deadline is not None and deadline <= now:
            endpoint.advance(now)
        events = endpoint.poll()
        if self._closing:
            # The application has gone, so nobody wants the answers.
            return
        for event in events:
            try:
                self._on_event(event, now)
            except Exception:
                self._note_error("an event could not be handled; going on")
        if self.dialler.dials:
            self.dialler.settle(now)
        if self.reach.dials:
            self.reach.settle()
        self.admission.advance(now)
        core = self.core
        deadline = core.next_deadline()
        if deadline is not None and deadline <= now:
            self._perform(core.advance(now), now)
        if self.member_sync.is_pending:
            self._sync_members(now)
        if self._pressure.due <= now:
            for peer, lane in self._pressure.judge(now):
                core.broadcasts.links.mark_full(peer, lane)
        self.publisher.advance(now)
        if self.piece_sender.busy or self.piece_sender.arriving:
            self.piece_sender.advance(now)
        if self.piece_collector.due <= now:
            self.piece_collector.advance(now)
        if self.ledger.is_full != self._pressure.is_disk_full:
            self._pressure.hold_all(self.ledger.is_full)
        self.ledger.advance(now)

    def _sync_members(self, now: float) -> None:
        self.member_sync.advance(self.core, now, is_dialling=bool(self.dialler.dials))
        if not self.member_sync.is_pending:
            self._sink.link_up()

    def _transmit(self, now: float) -> None:
        datagrams = self.endpoint.transmit(now)
        if datagrams:
            self._socket.send(datagrams)
        if self.endpoint.has_events:
            # For example, a link ended while it was flushed.
            self._schedule_turn()
        self.publisher.wake()
        if self.farewell.turns.futures:
            self.farewell.turns.wake()

    def _next_deadline(self, now: float) -> float:
        """Return when the next turn is due if nothing happens until then."""
        deadline = min(
            self._pressure.due, self.publisher.next_deadline(now), self.piece_collector.due
        )
        if self.piece_sender.busy:
            deadline = min(deadline, self.piece_sender.next_deadline(now))
        if self.member_sync.is_pending:
            deadline = min(deadline, self.member_sync.next_deadline())
        for when in (
            self.endpoint.next_deadline(),
            self.core.next_deadline(),
            self.admission.next_deadline(),
        ):
            if when is not None and when < deadline:
                deadline = when
        return deadline

    # --- events of the endpoint -----------------------------------------------------------------

    def _on_event(self, event: Event, now: float) -> None:
        match event:
            case Received(link, peer, message) | DatagramReceived(link, peer, message):
                if peer != self.keys.node_id:
                    # Else it is another process with this certificate, or this node itself.
                    self._on_message(link, peer, message, now)
            case Fresh(link, peer):
                self._heard(link, peer, now)
            case Writable(_, peer, lane):
                if lane is Lane.DIRECT:
                    self.direct.wake(peer)
                elif self._pressure.note_room(peer, lane):
                    self.core.broadcasts.links.mark_drained(peer, lane)
            case LinkUp():
                self._on_link_up(event, now)
            case LinkReplaced(link, peer, _):
                link.context = LinkMeter()
                self._pressure.apply(link)
                self.admission.link_replaced(link)
            case LinkDown():
                self._on_link_down(event, now)
            case DialFailed():
                self.dialler.dial_failed(event, now)
            case SecurityEvent(kind, fields):
                if kind == "clock.jump":
                    self.judge_again()
                    # Others may have refused the record for its time.
                    self.renew_record()
                self._sink.security_event(kind, fields)

    def _on_link_down(self, event: LinkDown, now: float) -> None:
        link, peer, code, reason = event.link, event.peer, event.code, event.reason
        logger.info(
            "link down: %s",
            peer,
            extra={"event": "link.down", "peer": peer, "code": code, "reason": reason},
        )
        self.counters.link_ended(code)
        self.admission.link_down(event, now)
        self.reach.link_down(peer)
        self.ledger.link_down(peer)
        self._pressure.link_down(peer)
        self.piece_sender.link_down(peer)
        self.direct.wake(peer)
        self._sink.link_down(peer)
        owed, had_all_until = False, None
        if isinstance(link.context, LinkMeter):
            owed, had_all_until = link.context.last_words(
                link, code, reason, now, by_peer=event.by_peer
            )
        self._perform(self.core.link_down(peer, now, owed=owed, had_all_until=had_all_until), now)

    def _on_message(self, link: LinkFace, peer: NodeId, message: Message, now: float) -> None:
        meter = link.context
        if type(meter) is LinkMeter:
            meter.frame_came(link, now)
        for each in self.admission.admit(link, peer, message, now):
            if isinstance(each, _BUNDLES):
                self._on_bundle(peer, each, now)
            elif isinstance(each, Direct):
                if each.kind is not DirectKind.PIECES_WANTED:
                    self._has_direct = True
                    self._sink.direct(peer, each)
                    continue
                self.piece_sender.want(peer, each.payload == b"\x01", each.seq)
            elif isinstance(each, Piece):
                if not self.piece_collector.take(peer, each, now):
                    self._perform([Strike(peer, "a piece of another length than announced")], now)
            elif isinstance(each, Undialable):
                self.reach.told(peer, each)
            else:
                self._perform(self.core.receive(peer, each, now), now)
            self._has_other = True
        self._heard(link, peer, now)

    def _on_bundle(self, peer: NodeId, message: Gossip | Chunk | Repair, now: float) -> None:
        bundle, tree = message.bundle, self.core.broadcasts.counters
        self.admission.name_origin(bundle)
        self._source = peer
        if isinstance(message, Repair):
            self._has_repaired = True
            self.measures.grafts.came(bundle.origin, bundle.epoch, bundle.first, now)
        duplicates = tree.tree_duplicates + tree.tree_repairs_late
        try:
            self._perform(self.core.receive(peer, message, now), now)
        finally:
            self._source = None
            if tree.tree_duplicates + tree.tree_repairs_late > duplicates:
                self.counters.messages_duplicate += bundle.count

    def _heard(self, link: LinkFace, peer: NodeId, now: float) -> None:
        meter = link.context
        if type(meter) is LinkMeter and now >= meter.report_at:
            silent_s, self._heard_at = now - self._heard_at, now
            if silent_s > 3 * self._config.probe_interval:
                self._sink.paused(silent_s)
            self.core.heard(peer, now, *meter.report(link, now))

    def _on_link_up(self, event: LinkUp, now: float) -> None:
        link, peer, hello = event.link, event.peer, event.hello
        if peer == self.keys.node_id:
            self._on_own_identity(link, hello.record, event.dialled_address is not None, now)
            return
        if not self._check_epoch(hello, now):
            return
        self._was_up = True
        self.counters.links_up += 1
        link.context = LinkMeter()
        self._pressure.apply(link)
        self.admission.link_up(link)
        address = join_address(*link.address[:2])
        logger.info(
            "link up: %s", peer, extra={"event": "link.up", "peer": peer, "address": address}
        )
        if self.core.is_joining and not self.core.peers():
            self.member_sync.begin(now)
        self._perform(self.core.link_up(peer, hello, now, self.dialler.link_up(link)), now)
        if event.dialled_address is None:
            self.reach.accepted(peer, address, hello.record, now)
        self._sink.link_up()

    def _on_own_identity(
        self, link: LinkFace, record: Record, is_dialler: bool, now: float
    ) -> None:
        """Handle a link to a process with this node's identity: another one, or this node itself.

        If the two know nobody else, only they can detect it. The later start goes on.
        """
        theirs, ours = (record.epoch, record.addresses), self.author.start
        self.dialler.met_itself(link, now, is_this=theirs == ours)
        if theirs == ours:
            # Both ends of the link are in this node. The end that dialled closes it, because that
            # end is the last to learn this.
            if is_dialler:
                link.close(CloseCode.GOING_AWAY, "that is this node", now)
            return
        address = next(iter(record.addresses), "")
        if theirs > ours:
            self._sink.superseded(Superseded(record.epoch, address))
            return
        # The other process gets this node's greeting, and closes the link when it stops.
        self._sink.security_event(
            "identity.conflict", {"address": address, "epoch": record.epoch, "stops": "that one"}
        )

    # --- the start epoch ------------------------------------------------------------------------

    def _on_clock_step(self, stepped_s: float) -> None:
        """Peers may have rejected this node for its clock, so dial them again now."""
        self._epochs.stepped_s += stepped_s
        if abs(stepped_s) <= STEP_S:
            return
        self.renew_record()
        now = self._loop.time()
        if self.core.table.alive_count() == 1:
            # Without signatures a link comes up although both ends reject each other's records.
            self._close_links("clock stepped", now)
        self.dialler.begin_again(self.core, now)

    def _check_epoch(self, hello: Hello, now: float) -> bool:
        """Return whether a new link can be used. If not, the node restarts its core, or stops."""
        members = (row.epoch for row in self.core.table if row.key != self.core.key)
        epoch = self._epochs.correct(self.author.epoch, hello, members)
        if epoch is not None:
            logger.warning(
                "the node started with a wrong clock and rejoins under a new epoch; the %d "
                "messages that it has broadcast so far may not reach other members",
                self.publisher.last_seq,
                extra={"event": "clock.corrected", "epoch": epoch},
            )
            self._restart(epoch, now)
            return False
        if self._was_up:
            return True
        latest, past = self._epochs.latest(hello), hello.yours
        if past is None or past.epoch > latest or not self.author.is_past(past):
            # Messages of others are deleted only if this node has seen its clock being corrected.
            streams, own_only = self.core.broadcasts.streams, self._epochs.abandoned is None
            self._perform(streams.forget_after(latest, own_only=own_only), now)
            return True
        if self.publisher.has_begun:
            # This epoch already has messages, so only the newer start may go on.
            self._sink.superseded(Superseded(past.epoch, next(iter(past.addresses), "")))
        else:
            # This node's clock went back, or its state is lost.
            self._restart(past.epoch + 1, now)
        return False

    def _restart(self, epoch: int, now: float) -> None:
        """Replace the core with one for this epoch, and join again."""
        self.publisher.flush()
        self._close_links("newer epoch", now)
        for row in self.core.table:
            if self.core.overlay.wants(row.node_id):
                self.endpoint.unwant(row.node_id, now)
        former, self.author.epoch, self._was_up = self.core.broadcasts, epoch, False
        self._sink.epoch_raised(epoch)
        self.core = self._make_core()
        self.publisher.restart(self.core.published.flow)
        self._perform(self.core.broadcasts.streams.take_over(former.streams), now)
        if self._recovered.joined:
            self.core.broadcasts.arrival.returned()
        self._perform(self.core.start(now), now)
        self.dialler.begin_again(self.core, now)

    def _close_links(self, reason: str, now: float) -> None:
        for link in tuple(self.endpoint.links()):
            link.close(CloseCode.GOING_AWAY, reason, now)

    # --- effects of the core --------------------------------------------------------------------

    def _perform(self, effects: Iterable[Effect], now: float) -> None:
        for effect in effects:
            try:
                self._perform_one(effect, now)
            except Exception:
                # The effects after this one concern other peers.
                self._note_error("an effect could not be performed; going on")

    def _perform_one(self, effect: Effect, now: float) -> None:
        kind = type(effect)
        if kind is Push:
            self._push(effect, now)  # type: ignore[arg-type]
        elif kind is Deliver:
            self._deliver(effect)  # type: ignore[arg-type]
        elif kind is Send:
            self._send(effect)  # type: ignore[arg-type]
        elif kind is SendDatagram:
            link = self.endpoint.link(effect.peer)  # type: ignore[union-attr]
            if link is None:
                pass
            elif type(effect.message) is Ack and not effect.message.facts:  # type: ignore[union-attr]
                # An acknowledgement by QUIC proves as much as an answer.
                link.engine.acknowledge_now()
            else:
                link.send_datagram(effect.message, now + self._config.probe_timeout)  # type: ignore[union-attr,arg-type]
        elif kind is Link:
            self.dialler.want(effect.peer, effect.addresses, now)  # type: ignore[union-attr]
        elif kind is Unlink:
            self.kept_links.unlink(effect.peer, now)  # type: ignore[union-attr]
        elif kind is Relink:
            self.endpoint.replace(effect.peer, now)  # type: ignore[union-attr]
        elif kind is TurnAway:
            link = self.endpoint.link(effect.peer)  # type: ignore[union-attr]
            if link is not None:
                reason = TOO_MANY_INSTANCES if effect.is_surplus else "too many links"  # type: ignore[union-attr]
                link.close(CloseCode.OVERLOADED, reason, now)
        elif kind is DialSeed:
            self.dialler.dial_seed(effect.address)  # type: ignore[union-attr]
        elif kind is Strike:
            self.offences.strike(effect, self.endpoint.link(effect.peer), now)  # type: ignore[union-attr,arg-type]
        elif kind is Equivocated:
            self.admission.equivocated(effect, now)  # type: ignore[arg-type]
        elif kind is Covered:
            self.farewell.covered(effect)  # type: ignore[arg-type]
        elif kind in LEDGER_EFFECTS:
            self.ledger.note(effect)  # type: ignore[arg-type]
            if kind is Greeted:
                self._sink.fact(effect)
        elif kind is Superseded:
            self._sink.superseded(effect)  # type: ignore[arg-type]
        else:
            self._sink.fact(effect)

    def _deliver(self, effect: Deliver) -> None:
        self.counters.bundles_delivered += 1
        origin = self.core.node_id_of(effect.bundle.origin)
        assert origin is not None  # the core drops bundles of unknown origins
        self.ledger.delivered(effect, origin)

    def _send(self, effect: Send) -> None:
        link = self.endpoint.link(effect.peer)
        if link is None:
            return
        message = effect.message
        if link.version < SINCE.get(type(message), link.version):
            # An older node would close the link.
            return
        if isinstance(message, Repair) and link.backlog(Lane.SYNC) > REPAIR_BACKLOG_BYTES:
            bundle = message.bundle
            run = (bundle.first, bundle.last)
            self.counters.grafts_busy += 1
            link.send(GraftRefused(bundle.origin, bundle.epoch, (run,), RefusedReason.BUSY))
            return
        link.send(message)
        if type(message) is IHave:
            self.measures.ihave_batch_size.observe(len(message.announcements))
        elif type(message) is Graft:
            self.measures.grafts.asked(message, self._loop.time())

    def _push(self, effect: Push, now: float) -> None:
        lane = LANE_OF[type(effect.message)]
        for peer in effect.peers:
            link = self.endpoint.link(peer)
            if link is None:
                continue
            meter = link.context
            if type(meter) is LinkMeter and now - meter.looked_at > ACKNOWLEDGED_WITHIN_S:
                meter.look_before_push(link, now)
            link.send(effect.message)
            self.counters.bundles_sent += 1
            if link.room(lane) <= 0:
                self._pressure.note_full(link, lane, self._source, now)


def _address_to_dial(advertise: str | None, bound: Address) -> str:
    """Return where others can dial this node."""
    if advertise is not None:
        return advertised_address(advertise, bound[1])
    if bound[0] in ("0.0.0.0", "::"):  # noqa: S104 - the very thing that is refused here
        raise ConfigError(
            f"listening on {bound[0]}:{bound[1]} needs an address that others can dial: "
            "pass advertise='10.0.0.5' (or PLUMTREE_ADVERTISE_ADDR)"
        )
    return join_address(*bound)


make_driver: ContextVar[Callable[..., Driver]] = ContextVar("make_driver", default=Driver)
"""Takes the arguments of `Driver`. A node asks for it when it starts."""
