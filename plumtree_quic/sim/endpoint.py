"""A simulated endpoint and its links, with the same interfaces as the real ones.

Handshakes are not simulated: a dial takes as long as one would, then succeeds or fails. The QUIC
behavior that a driver can observe is modeled: one link per peer, replaced links that drain their
data, and reconnects.
"""

from collections.abc import Callable, Sequence
from random import Random
from typing import Any, Protocol

import attrs

from plumtree_quic import wire
from plumtree_quic.errors import IdentityError, PlumtreeError
from plumtree_quic.frozen import Draft
from plumtree_quic.ids import NodeId
from plumtree_quic.messages import Ack, Chunk, Hello, Lane, Message, Piece, Ping, Record, Wanted
from plumtree_quic.net.engine import PathStats
from plumtree_quic.net.interface import (
    DatagramReceived,
    DialFailed,
    Event,
    Fresh,
    LinkDown,
    LinkReplaced,
    LinkUp,
    Received,
    Writable,
)
from plumtree_quic.net.link import FRESH_EVERY_S, CloseCode
from plumtree_quic.net.reconnect import Wishes
from plumtree_quic.net.settings import NetSettings
from plumtree_quic.security.identity import Alert
from plumtree_quic.sim.keys import SimKey
from plumtree_quic.sim.network import ACK_DELAY_S, End, Network
from plumtree_quic.sim.network import Link as Connection

Address = tuple[str, int]

DATAGRAM_BYTES_MAX = 1_200


class Process(Protocol):
    """The interface that an endpoint needs from its process. `Host` implements it."""

    id: NodeId
    key: SimKey

    def awake(self) -> bool:
        """Whether the process is alive and not paused."""

    def asleep_s(self) -> float:
        """Return how much longer the process stays paused, or 0 if it is running or dead."""

    def dial(self, link: "Link") -> None:
        """Start a handshake."""

    def send(self, end: End, message: Message) -> None:
        """Send a frame on a link."""

    def heard(self, end: End, message: Message) -> None:
        """Report a received frame to the journal."""

    def spend(self) -> None:
        """If the process is slowed down, pause it for the duration of one frame."""

    def read_soon(self) -> None:
        """Have the driver process the endpoint's events after the current callback."""

    def read_late(self, seconds: float) -> None:
        """Have the driver process the endpoint's events after `seconds`."""

    def turn(self) -> None:
        """Run one turn of the driver."""

    def links_changed(self) -> None:
        """Record that a link came up or went down."""


class _PathDraft(Draft, PathStats):
    __slots__ = ()


class _Engine:
    """A stub packet engine. The simulated network always acknowledges immediately."""

    name = "simulated"
    key_exchange = ""

    def acknowledge_now(self) -> None:
        return


@attrs.frozen
class _Policy:
    """The peer that a dial expects, or None to accept any."""

    expected: NodeId | None


class Link:
    """The driver's view of a simulated link. See `LinkProtocol` in net/interface.py.

    Attributes:
        policy: which peer the dial accepts.
        alert: the TLS alert with which the peer rejected this node's certificate.
        has_bulk_in_flight: whether chunks or pieces are unacknowledged.
        end: the local end of the simulated connection, once it is established.
    """

    __slots__ = (
        "_told_fresh_at",
        "address",
        "alert",
        "asleep_s",
        "awake",
        "context",
        "end",
        "ended",
        "endpoint",
        "epoch",
        "features",
        "greeted",
        "id",
        "key_id",
        "machine",
        "peer",
        "policy",
        "replaces",
        "sends_pieces",
        "version",
    )

    end: End
    engine = _Engine()

    def __init__(self, endpoint: "Endpoint", address: Address, expected: NodeId | None) -> None:
        self.endpoint = endpoint
        self.machine = endpoint.machine
        self.id = endpoint.machine.id
        self.awake = endpoint.machine.awake
        self.asleep_s = endpoint.machine.asleep_s
        self.address = address
        self.policy = _Policy(expected)
        self.alert: int | None = None
        self.peer = self.id
        self.key_id = b""
        self.context: object = None
        self.greeted = self.ended = self.sends_pieces = False
        self.replaces: Link | None = None
        self.version = (wire.MAJOR, wire.MINOR)
        self.features = 0
        self.epoch = 0
        self._told_fresh_at = float("-inf")

    # --- for the driver -------------------------------------------------------------------------

    def send(self, message: Message) -> None:
        """Queue a frame. Does nothing if the link is closed."""
        if isinstance(message, Piece | Chunk):
            self.sends_pieces = True
        if self.end.up:
            self.machine.send(self.end, message)

    def send_datagram(self, message: Ping | Ack, expires_at: float) -> None:
        """Send a ping or ack, or drop it if it cannot be sent by `expires_at`."""
        if self.end.up:
            self.end.send_datagram(message, expires_at - self.endpoint.now())

    def room(self, lane: Lane) -> int:
        """Return how many bytes may be queued without waiting for credit."""
        return self.end.room(lane)

    def backlog(self, lane: Lane) -> int:
        """Return how many queued bytes have not been sent yet."""
        return self.end.backlog(lane)

    def progress(self, lane: Lane) -> int:
        """Return a counter that increases as long as the peer consumes data on this lane."""
        return self.end.acknowledged(lane)

    def written(self, lane: Lane) -> int:
        """Return the total number of bytes written to this lane."""
        return self.end.written(lane)

    def acknowledged(self, lane: Lane) -> int:
        """Return the total number of bytes that the peer has acknowledged on this lane."""
        return self.end.acknowledged(lane)

    def hold(self, lane: Lane, held: bool) -> None:
        """Withhold credit from the peer on this lane while `held` is true."""
        self.end.hold(lane, held)

    @property
    def close_code(self) -> int:
        """The close code, or 0 if the link broke."""
        return self.end.link.close_code

    @property
    def fresh_at(self) -> float:
        """When the last acknowledgment arrived."""
        return self.end.acknowledged_at

    def path(self) -> PathStats:
        """Return the path statistics that a QUIC connection would report."""
        end = self.end
        stats: Any = _PathDraft()
        stats.rtt_s, stats.pto_s = end.timing()
        stats.bytes_in_flight = stats.window_bytes = 0
        stats.sent, stats.lost, stats.fresh_at = end.packets, end.lost, end.acknowledged_at
        stats.__class__ = PathStats
        return stats  # type: ignore[no-any-return]

    def close(self, code: int, reason: str, now: float) -> None:  # noqa: ARG002
        """Close the link immediately."""
        self.end.close(reason, code)

    # --- for the simulated network --------------------------------------------------------------

    def frame(self, end: End, message: Message) -> None:
        """Receive a frame."""
        self.machine.heard(end, message)
        self.endpoint.events.append(Received(self, self.peer, message))
        if type(message) is Wanted:
            self.endpoint.on_wanted(self, message.wanted)

    def datagram(self, end: End, message: Ping | Ack) -> None:  # noqa: ARG002
        """Receive a datagram."""
        event = DatagramReceived(self, self.peer, message)
        self.endpoint.events.append(event)
        self.machine.spend()

    def read(self) -> None:
        """Have the driver process what has arrived."""
        self.endpoint.read()

    def fresh(self, end: End) -> None:
        """Handle a new acknowledgment from the peer."""
        now = end.network.time.now
        if now - self._told_fresh_at >= FRESH_EVERY_S:
            self._told_fresh_at = now
            self.endpoint.tell_late(Fresh(self, self.peer))
        if self.sends_pieces and end.acknowledged(Lane.BULK) >= end.written(Lane.BULK):
            # The pacer is waiting for this acknowledgment before it sends the next burst.
            self.sends_pieces = False
            self.endpoint.tell()

    def writable(self, end: End, lane: Lane) -> None:  # noqa: ARG002
        """Handle a full lane becoming writable."""
        self.endpoint.tell(Writable(self, self.peer, lane))

    def down(self, end: End, reason: str) -> None:
        """Handle the link closing at this end."""
        by_peer = end.link.closed_by not in (None, end)
        self.endpoint.on_down(self, reason, by_peer=by_peer)


class Endpoint:
    """Owns the links of one simulated process.

    `process` is the owner, `address` its listen address, and `now` its monotonic clock. The other
    arguments are the same as for `net.endpoint.Endpoint`.
    """

    def __init__(
        self,
        process: Process,
        address: Address,
        now: Callable[[], float],
        settings: NetSettings,
        *,
        rng: Random,
        record: Callable[[], Record],
        yours: Callable[[NodeId], Record | None],
        wanted: Callable[[NodeId], bool],
        judge_hello: Callable[[Hello, float], tuple[Hello, str]],
        admit: Callable[[NodeId, bytes], bool],
        features: int = 0,
        **_unused: Any,
    ) -> None:
        self.machine = process
        self.address = address
        self.now = now
        self.admit = admit
        self.events: list[Event] = []
        self.ends: dict[NodeId, End] = {}
        self._settings = settings
        self._rng = rng
        self._record = record
        self._yours = yours
        self._judge_hello = judge_hello
        self._features = features
        self._links: dict[NodeId, Link] = {}
        # Typed as Any, because it is declared for the real links of `net/link.py`.
        self._wishes: Any = Wishes(process.id, settings, rng, wanted)
        self._closing = False
        # Whether the driver needs a turn even if there are no events.
        self._has_news = False

    # --- for the driver -------------------------------------------------------------------------

    def link(self, peer: NodeId) -> Link | None:
        """Return the link on which to send to `peer`, or None."""
        return self._links.get(peer)

    def links(self) -> list[Link]:
        """Return the link of each peer."""
        return list(self._links.values())

    def poll(self) -> list[Event]:
        """Return the events since the last call."""
        events, self.events = self.events, []
        self._has_news = False
        return events

    @property
    def has_events(self) -> bool:
        """Whether `poll` would return any events."""
        return bool(self.events)

    def receive_all(self, datagrams: object, now: float) -> None:
        """Do nothing: the simulated network queues events directly."""

    def transmit(self, now: float) -> list[Any]:  # noqa: ARG002
        """Return no datagrams: links pass frames to the network as they are sent."""
        return []

    def next_deadline(self) -> float | None:
        """Return when the next dial is due, or None."""
        dial_at: float | None = self._wishes.next_dial_at
        return dial_at

    def settle_timers(self) -> None:
        """Do nothing: `next_deadline` is always exact."""

    def advance(self, now: float) -> None:
        """Start the dials that are due."""
        self._wishes.dial_due(self.dial, self._links, now)

    def dial(self, address: Address, peer: NodeId | None, now: float) -> Link:  # noqa: ARG002
        """Dial `address` once, and accept only `peer` there, or any peer if it is None."""
        link = Link(self, address, peer)
        self.machine.dial(link)
        return link

    def want(self, peer: NodeId, addresses: Sequence[Address], now: float) -> None:
        """Maintain a link to `peer`, redialing whenever it is down."""
        if self._closing or not addresses:
            return
        link = self._links.get(peer)
        is_new = self._wishes.add(peer, addresses, now, is_linked=link is not None)
        if is_new and link is not None:
            link.send(Wanted(True))

    def unwant(self, peer: NodeId, now: float) -> None:  # noqa: ARG002
        """Stop maintaining the link to `peer`, and close it unless the peer still wants it."""
        pending = self._wishes.remove(peer)
        if pending is not None:
            pending.ended = True
        link = self._links.get(peer)
        if link is None:
            return
        if link.end.wanted_by_peer:
            link.send(Wanted(False))
        else:
            link.end.close("not wanted", CloseCode.GOING_AWAY)

    def replace(self, peer: NodeId, now: float) -> bool:
        """Dial a new link to `peer` that replaces the current one."""
        link = self._links.get(peer)
        if link is None or self._closing:
            return False
        self.dial(link.address, peer, now).replaces = link
        return True

    def judge_links(self, now: float) -> None:
        """Do nothing: simulated certificates never expire, and the policy never changes."""

    def use_credentials(self, now: float) -> None:
        """Do nothing: simulated nodes never rotate their keys."""

    def close(self, now: float, code: int, reason: str) -> None:  # noqa: ARG002
        """Close every link and accept no more."""
        self._closing = True
        self._wishes.clear()
        for link in self.links():
            link.end.close(reason, code)

    @property
    def closed(self) -> bool:
        """Whether the endpoint is closed. Simulated links close immediately."""
        return self._closing

    def stats(self) -> dict[str, int]:
        """Return no counters."""
        return {}

    # --- events ---------------------------------------------------------------------------------

    def tell(self, *events: Event) -> None:
        """Queue events for the driver, and schedule a turn."""
        self.events += events
        if not self._has_news:
            self._has_news = True
            self.machine.read_soon()

    def tell_late(self, event: Event) -> None:
        """Queue an event for the driver, to be batched with others for up to one ACK delay."""
        if not self.events:
            self.machine.read_late(ACK_DELAY_S)
        self.events.append(event)

    def read(self) -> None:
        """Run a driver turn if there is anything to process."""
        if self.events or self._has_news:
            self.machine.turn()

    def on_wanted(self, link: Link, wanted: bool) -> None:
        """Record whether the peer wants the link, and close it if neither end does."""
        link.end.wanted_by_peer = wanted
        if not wanted and link.peer not in self._wishes and self._links.get(link.peer) is link:
            link.end.close("not wanted", CloseCode.GOING_AWAY)

    def on_down(self, link: Link, reason: str, *, by_peer: bool) -> None:
        """Report a closed link to the driver, and schedule a reconnect if the peer is wanted."""
        peer = link.peer
        if self._links.get(peer) is not link:
            self._wishes.note_failed_dial(link, self.now())
            return
        del self._links[peer], self.ends[peer]
        self.machine.links_changed()
        self.tell(LinkDown(link, peer, link.close_code, reason, by_peer))
        self._wishes.note_down(link, self.now())

    # --- handshakes -----------------------------------------------------------------------------

    def fail(self, link: Link, error: PlumtreeError, *, is_turned_down: bool = False) -> None:
        """Fail a dial. `is_rejected` means that one end rejected the other's identity."""
        if link.ended:
            return
        link.ended = True
        expected = link.policy.expected
        if expected is None or expected not in self._links:
            self.tell(DialFailed(link.address, expected, error, turned_down=is_turned_down))
        self._wishes.note_failed_dial(link, self.now())

    def greet(self, link: Link, other: "Endpoint", network: Network, window: int) -> None:
        """Complete a handshake and exchange Hello frames, keeping one link per pair of nodes."""
        me, peer = self.machine.id, other.machine.id
        if link.ended:
            return
        if link.policy.expected not in (None, peer):
            self.fail(link, IdentityError(f"unexpected peer {peer}"))
            return
        our_key_id, their_key_id = self.machine.key.key_id, other.machine.key.key_id
        if not (self.admit(peer, their_key_id) and other.admit(me, our_key_id)):
            # The dialer validates first, and gets an alert only if the acceptor rejects it.
            link.alert = Alert.ACCESS_DENIED if self.admit(peer, their_key_id) else None
            self.fail(link, IdentityError("not admitted"), is_turned_down=True)
            return
        ours, theirs = self._links.get(peer), other._links.get(me)
        is_same_link = ours is not None and theirs is not None and ours.end.other is theirs.end
        is_up = is_same_link and ours is not None and ours.end.link.whole()
        link.peer, link.key_id, link.greeted = peer, their_key_id, True
        if is_up and link.replaces is not ours:
            # A simultaneous dial, or a seed address led to a peer that is already connected.
            self._wishes.note_up(link)
            link.ended = True
            self.tell()
            return
        accepted = Link(other, self.address, None)
        accepted.peer, accepted.key_id, accepted.greeted = me, our_key_id, True
        connection = Connection(network, link, accepted, window)
        link.end, accepted.end = connection.dialler, connection.acceptor
        hello, reply = self._make_hello(peer), other._make_hello(me)
        other._take(accepted, hello, None, is_replacement=is_up)
        if link.end.up:
            self._take(link, reply, link.address, is_replacement=is_up)

    def _make_hello(self, peer: NodeId) -> Hello:
        hello = Hello(
            major=wire.MAJOR,
            minor=wire.MINOR,
            features=self._features,
            cluster="sim",
            record=self._record(),
            datagram_bytes_max=DATAGRAM_BYTES_MAX,
            link_id=self._rng.randbytes(16),
            wanted=self._wishes.wants(peer),
            yours=self._yours(peer),
        )
        decoded = wire.decode(Lane.CONTROL, wire.encode(hello))
        assert isinstance(decoded, Hello)
        return decoded

    def _take(
        self, link: Link, hello: Hello, dialed_address: Address | None, *, is_replacement: bool
    ) -> None:
        """Bring a link up, unless the peer's Hello is rejected."""
        peer, epoch = link.peer, hello.record.epoch
        hello, rejection = self._judge_hello(hello, self.now())
        if rejection:
            link.end.close(f"record is {rejection}", CloseCode.IDENTITY_MISMATCH)
            return
        old = self._links.get(peer)
        if old is not None and epoch < old.epoch:
            link.end.close("older epoch", CloseCode.DUPLICATE_LINK)
            return
        link.epoch, link.features = epoch, hello.features
        link.end.wanted_by_peer = hello.wanted
        self._links[peer], self.ends[peer] = link, link.end
        self._wishes.note_up(link)
        self.machine.links_changed()
        if old is not None and is_replacement:
            link.end.notes = old.end.notes
            link.end.network.time.after(self._settings.drain_s, old.end.close, "replaced")
            self.tell(LinkReplaced(link, peer, hello))
            return
        if old is not None:
            # The peer has restarted, or has already closed its end of the old link.
            old.end.up = False
            reason = "peer restarted" if epoch > old.epoch else "silent"
            self.tell(LinkDown(old, peer, CloseCode.DUPLICATE_LINK, reason, by_peer=False))
        self.tell(LinkUp(link, peer, hello, dialed_address))
