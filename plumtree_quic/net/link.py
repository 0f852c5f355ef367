"""Link: one authenticated connection, from the dial to the last packet.

A link turns what its engine reports into messages, and messages into streams and datagrams. It has
no socket and no clock. `Pairs` decides which of several links with a peer is used.

Life of a link::

    DIALLING --> GREETING --> UP --> DRAINING --> CLOSING --> CLOSED
        \\____________\\_________\\__________________/^

The dialler's handshake is over before the acceptor has judged it. So a link is up only when the
other end's hello has come, and until then it sends nothing but its own hello.
"""

import contextlib
from collections import deque
from collections.abc import Callable
from enum import Enum

import attrs
from cryptography.hazmat.primitives.serialization import Encoding

from plumtree_quic import wire
from plumtree_quic.config.addresses import Address
from plumtree_quic.errors import WireError
from plumtree_quic.ids import NodeId
from plumtree_quic.messages import Ack, Credit, Goodbye, Hello, Lane, Message, Ping, Wanted
from plumtree_quic.net.engine import (
    DATAGRAM_PAYLOAD_BYTES_MAX,
    HANDSHAKE_PACKET_BYTES,
    ConnectionTerminated,
    DatagramFrameReceived,
    Engine,
    HandshakeCompleted,
    HandshakePolicy,
    PathStats,
    PingAcknowledged,
    StreamDataReceived,
    StreamReset,
)
from plumtree_quic.net.interface import DatagramReceived, Event, Fresh, Received, Writable
from plumtree_quic.net.lanes import ReceivingLanes, SendingLanes
from plumtree_quic.net.pmtud import PacketSize
from plumtree_quic.net.settings import NetSettings
from plumtree_quic.security.signatures import key_id_of

DATAGRAMS_MAX = 256
# Credit and farewells that say nothing new. No honest peer sends one.
IDLE_FRAMES_MAX = 64
FRESH_EVERY_S = 0.1
# How long a link has to show that its peer lives, when a newer link wants its place. Longer on slow
# paths.
PROOF_OF_LIFE_S = 1.0
# The PING that asks for it.
_PROOF_UID = 7
# A timer that fires later than this says nothing about the peer.
STOOD_STILL_S = 0.2


class CloseCode:
    """Application close codes (sent in CONNECTION_CLOSE)."""

    GOING_AWAY = 0x10
    DUPLICATE_LINK = 0x11
    CERT_EXPIRED = 0x12
    CERT_REVOKED = 0x13
    IDENTITY_MISMATCH = 0x14
    PROTOCOL_ERROR = 0x15
    LIMIT_EXCEEDED = 0x16
    OVERLOADED = 0x17
    WRONG_CLUSTER = 0x18
    VERSION = 0x19


class LinkState(Enum):
    """Where a link is in its life."""

    DIALLING = "dialling"
    GREETING = "greeting"
    UP = "up"
    DRAINING = "draining"
    CLOSING = "closing"
    CLOSED = "closed"


_MOVES: dict[LinkState, tuple[LinkState, ...]] = {
    LinkState.DIALLING: (LinkState.GREETING, LinkState.CLOSING, LinkState.CLOSED),
    LinkState.GREETING: (LinkState.UP, LinkState.CLOSING, LinkState.CLOSED),
    LinkState.UP: (LinkState.DRAINING, LinkState.CLOSING, LinkState.CLOSED),
    LinkState.DRAINING: (LinkState.CLOSING, LinkState.CLOSED),
    LinkState.CLOSING: (LinkState.CLOSED,),
    LinkState.CLOSED: (),
}


@attrs.define(eq=False, slots=False, repr=False)
class Link:
    """One connection with one peer. `now` is monotonic seconds.

    Attributes:
        address: where its packets go.
        alert: the TLS alert with which the peer refused the handshake, or None.
        announced: whether events go to the driver at once.
        close_code, close_reason, closed_by_peer: how it ended.
        connection_ids: those under which the endpoint knows it.
        context: free for the driver.
        dialled: whether this node dialled.
        ended: whether the endpoint has dealt with its end.
        first_host: the peer's host when the link began.
        greeted: whether it was ever up.
        hello: the peer's hello, once it has come.
        judge_at: when the endpoint must look at `hello` again; `Relief` sets it.
        link_id: names the link in this node's hello.
        peer_wants: whether the peer wants a link with this node.
        peer_wants_changed: whether `peer_wants` came again since the endpoint looked.
        policy: what the handshake demanded of the peer, with this node's credentials of that time.
        proved_alive, failed_to_answer: what came of `ask_for_life`.
        replaces: the `link_id` of the link whose place this one takes.
        timer: when its timer fires; `Timers` sets it.
        show: returns what the peer can read of a message, or None if nothing is left. None for
            peers that read everything.
        told_wanted: whether this node has told the peer that it wants a link.
        undecided: events from before the endpoint chose between this link and an older one.
        version: the wire version of the link, (major, minor); set when greeted.

    `room`, `backlog`, `progress`, `written`, `acknowledged` and `unacknowledged` are methods of
    `SendingLanes`, and `hold` is one of `ReceivingLanes`.
    """

    engine: Engine
    _settings: NetSettings
    policy: HandshakePolicy
    address: Address
    _heard_at: float
    dialled: bool
    context: object = None
    link_id: bytes = b""
    hello: Hello | None = None
    version: tuple[int, int] = (0, 0)
    peer_wants: bool = False
    peer_wants_changed: bool = False
    told_wanted: bool = False
    close_code: int = 0
    close_reason: str = ""
    closed_by_peer: bool = False
    alert: int | None = None
    greeted: bool = False
    announced: bool = False
    ended: bool = False
    undecided: list[Event] = attrs.field(factory=list)
    replaces: bytes = b""
    judge_at: float = float("inf")
    connection_ids: set[bytes] = attrs.field(factory=set)
    timer: float | None = None
    proved_alive: bool = False
    failed_to_answer: bool = False
    show: Callable[[Message], Message | None] | None = None
    _peer: NodeId | None = None
    _datagrams: deque[tuple[float, bytes]] = attrs.field(factory=deque)
    _datagram_expires_at: float = 0.0
    _pinged_until: float = 0.0
    _fresh_told_at: float = 0.0
    _fresh_seen: float = 0.0
    _expires_at: float = float("inf")
    _proof_due: float | None = None
    _proof_asked_at: float = 0.0
    _close_noted: bool = False
    _peer_goodbye: bool = False
    _goodbye_sent: bool = False
    _idle_frames: int = 0

    def __attrs_post_init__(self) -> None:
        engine, settings, dialled = self.engine, self._settings, self.dialled
        self.state = LinkState.DIALLING if dialled else LinkState.GREETING
        self.first_host = self.address[0]
        self._deadline = self._heard_at + settings.handshake_s
        self._packet_size = PacketSize(engine)
        self._receiving = ReceivingLanes(dialled=dialled)
        self._sending = sending = SendingLanes(engine, settings.lane_window, dialled=dialled)
        self.room = sending.room
        self.backlog = sending.backlog
        self.progress = sending.progress
        self.written = sending.written
        self.acknowledged = sending.acknowledged
        self.unacknowledged = sending.unacknowledged
        self.hold = self._receiving.hold

    # --- what the driver uses -------------------------------------------------------------------

    @property
    def peer(self) -> NodeId:
        """The identity that the peer has proved."""
        assert self._peer is not None
        return self._peer

    @property
    def proved(self) -> NodeId | None:
        """What the peer has proved of its name: before its hello the identity alone, if that."""
        return self._peer or self.engine.peer_id

    @property
    def features(self) -> int:
        """What the peer can do: its `messages.Feature`."""
        return 0 if self.hello is None else self.hello.features

    @property
    def key_id(self) -> bytes:
        """Names the certificate that the peer has proved."""
        return key_id_of(self.engine.peer_certificates[0].public_bytes(Encoding.DER))

    def name_peer(self, name: NodeId) -> None:
        """The peer has said which process of its identity it is."""
        self._peer = name

    def send(self, message: Message) -> None:
        """Queue `message` on its lane. After the link has ended this does nothing.

        A peer that takes nothing can make this node keep 4 MiB, of which 1 MiB control frames. Then
        the next flush closes the link with LIMIT_EXCEEDED, and no more is queued until then.
        """
        if self.state in (LinkState.UP, LinkState.DRAINING) and not self._sending.over_limit:
            if self.show is not None:
                shown = self.show(message)
                if shown is None:
                    return
                message = shown
            self._sending.add(message)

    def send_datagram(self, message: Ping | Ack, expires_at: float) -> None:
        """Queue a probe or its echo. It is dropped if it has not left by `expires_at`."""
        if self.state is not LinkState.UP:
            return
        data = wire.encode((self.show and self.show(message)) or message)
        if len(data) > DATAGRAM_PAYLOAD_BYTES_MAX or len(self._datagrams) >= DATAGRAMS_MAX:
            return
        self._datagrams.append((expires_at, data))

    def traffic(self) -> dict[Lane, tuple[int, int, int]]:
        """Frame bytes of each lane that were sent, that were received, and that wait."""
        received = self._receiving.received()
        return {
            lane: (sent, received.get(lane, 0), queued)
            for lane, sent, queued in self._sending.traffic()
        }

    @property
    def fresh_at(self) -> float:
        """When an acknowledgement last advanced, as in `path`."""
        return self.engine.fresh_at

    def path(self) -> PathStats:
        """What the engine knows of the path."""
        return self.engine.path()

    def close(self, code: int, reason: str, now: float) -> None:
        """Close at once with an application close code."""
        if self.state in (LinkState.CLOSING, LinkState.CLOSED):
            return
        self.close_code, self.close_reason = code, reason
        self.engine.close(error_code=code, reason_phrase=reason)
        self._become_closing(now)

    # --- what the endpoint uses -----------------------------------------------------------------

    def greet(self, hello: Hello) -> None:
        """Send this node's hello, before anything else."""
        self.link_id = hello.link_id
        self.told_wanted = hello.wanted
        self._sending.open()
        self._sending.add(hello)

    def become_up(self, now: float) -> None:
        """The endpoint has accepted the peer's hello."""
        self._move(LinkState.UP)
        self.greeted = True
        self._deadline = float("inf")
        self._watch_expiry(now)
        self._heard_at = now
        assert self.hello is not None
        largest = min(self._settings.packet_bytes, self.hello.datagram_bytes_max)
        self._packet_size.begin(largest, self.address[0], now)

    def tell_wanted(self, wanted: bool) -> None:
        """Tell the peer whether this node wants a link with it."""
        self.told_wanted = wanted
        self.send(Wanted(wanted))

    def drain(self, now: float) -> None:
        """Send nothing new. Close when the peer has everything, or after `drain_s`."""
        if self.state is LinkState.UP:
            self._move(LinkState.DRAINING)
            self._deadline = now + self._settings.drain_s

    def close_if_expired(self, now: float) -> None:
        """Close if one of the two certificates has expired by the wall clock."""
        if self.state not in (LinkState.UP, LinkState.DRAINING):
            return
        self._watch_expiry(now)
        if self._expires_at <= now:
            self.close(CloseCode.CERT_EXPIRED, "certificate expired", now)

    def ask_for_life(self, now: float) -> None:
        """Ping the peer; `proved_alive` or `failed_to_answer` is set when that is decided.

        The answer may take three probe time-outs of the path. Before the first round trip was
        measured it may take as long as a handshake, because on a slow path all of a handshake's
        packets count as lost.
        """
        if self._proof_due is None:
            path = self.engine.path()
            patience_s = 3 * path.pto_s if path.rtt_s else self._settings.handshake_s
            self._proof_due = now + max(PROOF_OF_LIFE_S, patience_s)
            self._proof_asked_at = now
            self.proved_alive = self.failed_to_answer = False
            self.engine.ping(_PROOF_UID)

    def inherit(self, older: "Link") -> None:
        """Let those that wait for room on `older` wait for room here."""
        self._sending.inherit(older._sending)
        # Requests that still wait for credit on `older` would be lost when it closes.
        older.hold(Lane.DIRECT, False)

    def take_undecided(self) -> list[Event]:
        """Return the events that were kept until the endpoint chose this link or another."""
        undecided, self.undecided = self.undecided, []
        return undecided

    def release(self) -> None:
        """Free what a closed link used. Its counts and its peer stay known."""
        self.engine.release()
        self._sending.clear()
        self._receiving.clear()
        self._datagrams.clear()
        self.undecided = []

    # --- packets --------------------------------------------------------------------------------

    def receive(self, data: bytes, address: Address, now: float) -> None:
        """Take one UDP datagram."""
        self.engine.receive_datagram(data, address, now)
        if address != self.address and self.engine.get_peer_address() == address:
            self.address = address

    def take_events(self, now: float) -> tuple[list[Event], bool, bool]:
        """Return events for the driver, whether the hello came, and whether the handshake ended.

        Closes the link if the peer broke a rule.
        """
        events: list[Event] = []
        was_greeted = self.hello is not None
        shaken = False
        engine = self.engine
        while (event := engine.next_event()) is not None:
            if isinstance(event, ConnectionTerminated):
                self._note_close(event)
                if self.state is not LinkState.CLOSED:
                    self._move(LinkState.CLOSED)
            elif self.state in (LinkState.CLOSING, LinkState.CLOSED):
                # The peer broke a rule, or was replaced: what came after that is dropped.
                continue
            elif isinstance(event, StreamDataReceived):
                try:
                    self._on_stream(event, events)
                except WireError as error:
                    self.close(CloseCode.PROTOCOL_ERROR, str(error), now)
            elif isinstance(event, DatagramFrameReceived):
                self._on_datagram(event.data, events)
            elif isinstance(event, PingAcknowledged):
                self._on_ping_acknowledged(event.uid)
            elif isinstance(event, HandshakeCompleted):
                shaken = True
                engine = event.engine
                self.engine = self._sending.engine = self._packet_size.engine = engine
                self._peer = engine.peer_id
                self._deadline = now + self._settings.welcome_s
                if self.state is LinkState.DIALLING:
                    self._move(LinkState.GREETING)
            elif isinstance(event, StreamReset):
                self.close(CloseCode.PROTOCOL_ERROR, "a lane was reset", now)
        if engine.ended and self.state not in (LinkState.CLOSING, LinkState.CLOSED):
            # The reason is known now; the event comes when the closing period is over.
            if engine.close_event is not None:
                self._note_close(engine.close_event)
            self._become_closing(now)
        if self.state in (LinkState.UP, LinkState.DRAINING):
            self._take_fresh(events, now)
        # A peer that breaks a rule right after its hello is not greeted any more.
        greeted = self.hello is not None and not was_greeted and self.state is LinkState.GREETING
        return events, greeted, shaken

    def _take_fresh(self, events: list[Event], now: float) -> None:
        """Note new acknowledgements. Other packets may be replayed, and prove no life."""
        fresh = self.engine.fresh_at
        self._heard_at = max(self._heard_at, fresh)
        if self._proof_due is not None and fresh > self._proof_asked_at:
            self._note_alive()
        if (
            self.state is LinkState.UP
            and fresh > self._fresh_seen
            and now - self._fresh_told_at >= FRESH_EVERY_S
        ):
            self._fresh_seen, self._fresh_told_at = fresh, now
            events.append(Fresh(self, self.peer))

    def flush(self, now: float) -> None:
        """Give queued frames to the engine, most urgent lane first, within credit."""
        if self.state not in (LinkState.UP, LinkState.DRAINING, LinkState.GREETING):
            return
        sending = self._sending
        if not sending.over_limit:
            if self.state is not LinkState.GREETING:
                credit = self._receiving.take_credit()
                if credit is not None:
                    sending.add(credit)
            if sending.queued:
                sending.write()
        if sending.over_limit:
            self.close(CloseCode.LIMIT_EXCEEDED, sending.over_limit, now)
            return
        self._write_datagrams(now)
        if self._packet_size.in_use > HANDSHAKE_PACKET_BYTES:
            self._packet_size.watch_losses(now)
        if self.state is LinkState.DRAINING:
            self._finish_draining(now)

    def _write_datagrams(self, now: float) -> None:
        if self.engine.pending_datagrams():
            if self._datagram_expires_at > now:
                return
            self.engine.drop_pending_datagrams()
        while self._datagrams:
            expires_at, data = self._datagrams.popleft()
            if expires_at > now:
                self._datagram_expires_at = expires_at
                self.engine.send_datagram_frame(data)
                return

    @property
    def datagrams_waiting(self) -> bool:
        """Whether the engine can take another datagram after the next transmit."""
        return (
            bool(self._datagrams)
            and self.state is LinkState.UP
            and not self.engine.pending_datagrams()
        )

    def writable(self) -> list[Event]:
        """Return an event for each lane that had no room, and has room again."""
        if not self._sending.is_starved:
            return []
        return [Writable(self, self.peer, lane) for lane in self._sending.writable()]

    @property
    def is_settled(self) -> bool:
        """Whether sending has changed nothing that the endpoint must look at."""
        return self.state is LinkState.UP and not self.engine.ended and not self._sending.is_starved

    # --- time -----------------------------------------------------------------------------------

    def next_deadline(self) -> float:
        """When `advance` has work."""
        deadline = self.engine.get_timer()
        due = min(self._deadline, self.judge_at)
        if deadline is not None:
            due = min(due, deadline)
        if self.state in (LinkState.UP, LinkState.DRAINING):
            heard_at, settings = self._heard_at, self._settings
            ping_at = max(heard_at + settings.ping_s, self._pinged_until)
            due = min(due, ping_at, heard_at + settings.idle_s, self._packet_size.probe_at)
            due = min(due, self._expires_at)
        if self._proof_due is not None:
            due = min(due, self._proof_due)
        return due

    def advance(self, now: float) -> None:
        """Do everything that is due."""
        timer = self.engine.get_timer()
        if timer is not None and timer <= now:
            self.engine.handle_timer(now)
        if self._proof_due is not None and self._proof_due <= now:
            late_s, self._proof_due = now - self._proof_due, None
            if late_s < STOOD_STILL_S:
                self.failed_to_answer = not self.proved_alive
            else:
                # This process stood still, and perhaps so did the peer's.
                self.ask_for_life(now)
        if self._deadline <= now:
            self._fire_deadline(now)
        if self.state in (LinkState.UP, LinkState.DRAINING):
            if self._heard_at + self._settings.idle_s <= now:
                self.close_code, self.close_reason = 0, "idle"
                self._move(LinkState.CLOSED)
                return
            if self._heard_at + self._settings.ping_s <= now and now >= self._pinged_until:
                self._pinged_until = now + 1.0
                self.engine.ping(0)
            if self._packet_size.probe_at <= now:
                self._packet_size.probe(self.address[0], now)
            self.close_if_expired(now)

    def _fire_deadline(self, now: float) -> None:
        match self.state:
            case LinkState.CLOSING:
                self._move(LinkState.CLOSED)
            case LinkState.DRAINING:
                self.close(self.close_code or CloseCode.DUPLICATE_LINK, "replaced", now)
            case LinkState.DIALLING:
                self.close_reason = "no answer"
                self.engine.close(error_code=0, reason_phrase="handshake deadline")
                self._become_closing(now)
            case LinkState.GREETING:
                self.close_reason = self.close_reason or "no hello"
                self.engine.close(error_code=CloseCode.GOING_AWAY, reason_phrase="welcome deadline")
                self._become_closing(now)

    def _watch_expiry(self, now: float) -> None:
        """Set the end of the link to the end of the certificate that expires first."""
        theirs, ours = self.engine.peer_not_after, self.policy.credentials.leaf.not_valid_after_utc
        assert theirs is not None
        remaining = (min(theirs, ours) - self.policy.wall()).total_seconds()
        self._expires_at = now + max(0.0, remaining)

    # --- what the peer sends --------------------------------------------------------------------

    def _on_stream(self, event: StreamDataReceived, events: list[Event]) -> None:
        if event.end_stream:
            raise WireError("a lane was ended")
        peer = self.peer
        for lane, message in self._receiving.read(event.stream_id, event.data):
            if lane is Lane.BULK:
                # The sender waits for it with the next piece.
                self.engine.acknowledge_now()
            elif lane is Lane.CONTROL and self._on_control(message):
                continue
            events.append(Received(self, peer, message))

    def _on_control(self, message: Message) -> bool:
        """Take a frame that is meant for the link itself. True if the driver need not see it."""
        if isinstance(message, Hello):
            if self.hello is not None:
                raise WireError("a second hello")
            self.hello = message
            self.peer_wants = message.wanted
            self._receiving.is_greeted = True
            return True
        if self.hello is None:
            raise WireError("a frame before hello")
        if isinstance(message, Credit):
            if not self._sending.take_credit(message):
                self._note_idle_frame()
            return True
        if isinstance(message, Goodbye):
            if self._peer_goodbye:
                self._note_idle_frame()
            self._peer_goodbye = True
            return True
        if isinstance(message, Wanted):
            self.peer_wants = message.wanted
            self.peer_wants_changed = True
        return False

    def _note_idle_frame(self) -> None:
        """Bound the frames that say nothing, because the driver's quota does not see them."""
        self._idle_frames += 1
        if self._idle_frames > IDLE_FRAMES_MAX:
            raise WireError("frames that say nothing")

    def _on_datagram(self, data: bytes, events: list[Event]) -> None:
        if self.hello is None or self.state not in (LinkState.UP, LinkState.DRAINING):
            return
        # Newer minor versions may have types that this one does not know.
        with contextlib.suppress(WireError):
            message = wire.decode_datagram(data)
            if message is not None:
                events.append(DatagramReceived(self, self.peer, message))

    def _on_ping_acknowledged(self, uid: int) -> None:
        if uid == _PROOF_UID:
            self._note_alive()
        else:
            self._packet_size.on_acknowledged(uid)

    def _note_alive(self) -> None:
        self.proved_alive = True
        self._proof_due = None

    # --- the end --------------------------------------------------------------------------------

    def _move(self, state: LinkState) -> None:
        assert state in _MOVES[self.state], (self.state, state)
        self.state = state

    def _become_closing(self, now: float) -> None:
        if self.state is LinkState.CLOSED:
            return
        self._move(LinkState.CLOSING)
        self._deadline = now + self._settings.close_s

    def _note_close(self, event: ConnectionTerminated) -> None:
        """Remember which end closed the link first, and why."""
        if self._close_noted:
            return
        self._close_noted = True
        code = event.error_code
        ours = self.state is LinkState.CLOSING or self.engine.close_is_due
        if not self.close_code:
            self.close_code = code
            self.close_reason = self.close_reason or event.reason_phrase
            self.closed_by_peer = not ours and self.engine.failure is None
        if 0x100 <= code < 0x200 and not ours:
            self.alert = code - 0x100

    def _finish_draining(self, now: float) -> None:
        """Say goodbye when the peer has everything, and close when it has said so, too."""
        if not self._sending.is_drained():
            return
        if not self._goodbye_sent:
            self._goodbye_sent = True
            self._sending.add(Goodbye(CloseCode.DUPLICATE_LINK, "replaced"))
            self._sending.write()
        elif self._peer_goodbye:
            self.close(CloseCode.DUPLICATE_LINK, "replaced", now)
