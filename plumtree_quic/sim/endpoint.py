"""An endpoint and its links on the simulated network, with the methods of the real ones.

Handshakes are not simulated: a dial takes as long as one, and then succeeds or fails. Everything
that a driver notices of QUIC is here: one link for each peer, replaced links that deliver what they
hold, and repeated dials.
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
from plumtree_quic.sim.network import Link as Wire

Address = tuple[str, int]

DATAGRAM_BYTES_MAX = 1_200


class Process(Protocol):
    """What an endpoint needs of the simulated process that has it. `Host` is one."""

    id: NodeId
    key: SimKey

    def awake(self) -> bool:
        """Whether the process lives and runs."""

    def asleep_s(self) -> float:
        """Return how much longer the process stands still; 0 if it runs or has ended."""

    def dial(self, link: "Link") -> None:
        """Begin a handshake."""

    def send(self, end: End, message: Message) -> None:
        """Send a message on a link."""

    def heard(self, end: End, message: Message) -> None:
        """Note a message that has arrived on a link."""

    def spend(self) -> None:
        """Let a slow process stand still after a frame."""

    def read_soon(self) -> None:
        """Let the driver take the endpoint's events after the current callback."""

    def read_late(self, seconds: float) -> None:
        """Let the driver take the endpoint's events in so many seconds."""

    def turn(self) -> None:
        """Let the driver do everything that is due."""

    def links_changed(self) -> None:
        """A link has come up or gone down."""


class _PathDraft(Draft, PathStats):
    __slots__ = ()


class _Engine:
    """Acknowledges every packet at once."""

    name = "simulated"
    key_exchange = ""

    def acknowledge_now(self) -> None:
        return


@attrs.frozen
class _Policy:
    """expected: the only peer that a dial accepts; None accepts any."""

    expected: NodeId | None


class Link:
    """One end of a simulated link. `LinkFace` (net/interface.py) explains most members.

    policy: which peer the dial accepts. alert: why the peer has rejected this node's certificate.
    sends_pieces: whether pieces of large messages are on their way. key_id: names the peer's key.
    end: this end of the link on the simulated network, once it is up.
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
        """Queue a message. Does nothing after the link has ended."""
        if isinstance(message, Piece | Chunk):
            self.sends_pieces = True
        if self.end.up:
            self.machine.send(self.end, message)

    def send_datagram(self, message: Ping | Ack, expires_at: float) -> None:
        """Send a probe or its answer, or drop it if it cannot leave in time."""
        if self.end.up:
            self.end.send_datagram(message, expires_at - self.endpoint.now())

    def room(self, lane: Lane) -> int:
        """Return how many bytes may be queued without waiting for credit."""
        return self.end.room(lane)

    def backlog(self, lane: Lane) -> int:
        """Return how many bytes have not left yet."""
        return self.end.backlog(lane)

    def progress(self, lane: Lane) -> int:
        """Return a number that grows while the peer takes bytes of this lane."""
        return self.end.acknowledged(lane)

    def written(self, lane: Lane) -> int:
        """Return how many bytes were queued since the link began."""
        return self.end.written(lane)

    def acknowledged(self, lane: Lane) -> int:
        """Return how many of them the peer has acknowledged."""
        return self.end.acknowledged(lane)

    def hold(self, lane: Lane, held: bool) -> None:
        """Give the peer no more credit for this lane while `held`."""
        self.end.hold(lane, held)

    @property
    def close_code(self) -> int:
        """The close code; 0 if the link broke."""
        return self.end.link.close_code

    @property
    def fresh_at(self) -> float:
        """When an acknowledgement last advanced."""
        return self.end.acknowledged_at

    def path(self) -> PathStats:
        """Return what a QUIC connection would know about its path."""
        end = self.end
        made: Any = _PathDraft()
        made.rtt_s, made.pto_s = end.timing()
        made.bytes_in_flight = made.window_bytes = 0
        made.sent, made.lost, made.fresh_at = end.packets, end.lost, end.acknowledged_at
        made.__class__ = PathStats
        return made  # type: ignore[no-any-return]

    def close(self, code: int, reason: str, now: float) -> None:  # noqa: ARG002
        """Close at once."""
        self.end.close(reason, code)

    # --- for the simulated network --------------------------------------------------------------

    def frame(self, end: End, message: Message) -> None:
        """A frame arrived."""
        self.machine.heard(end, message)
        self.endpoint.events.append(Received(self, self.peer, message))
        if type(message) is Wanted:
            self.endpoint.on_wanted(self, message.wanted)

    def datagram(self, end: End, message: Ping | Ack) -> None:  # noqa: ARG002
        """A datagram arrived."""
        event = DatagramReceived(self, self.peer, message)
        self.endpoint.events.append(event)
        self.machine.spend()

    def read(self) -> None:
        """Let the driver take what has arrived."""
        self.endpoint.read()

    def fresh(self, end: End) -> None:
        """Acknowledgements advanced."""
        now = end.network.time.now
        if now - self._told_fresh_at >= FRESH_EVERY_S:
            self._told_fresh_at = now
            self.endpoint.tell_late(Fresh(self, self.peer))
        if self.sends_pieces and end.acknowledged(Lane.BULK) >= end.written(Lane.BULK):
            # The driver waits for this acknowledgement with the next piece.
            self.sends_pieces = False
            self.endpoint.tell()

    def writable(self, end: End, lane: Lane) -> None:  # noqa: ARG002
        """A lane that was full has room again."""
        self.endpoint.tell(Writable(self, self.peer, lane))

    def down(self, end: End, reason: str) -> None:
        """The link has ended at this end."""
        by_peer = end.link.closed_by not in (None, end)
        self.endpoint.on_down(self, reason, by_peer=by_peer)


class Endpoint:
    """All links of one simulated process.

    machine: the process. address: where it listens. now: its monotonic clock. The other arguments
    are those of `net.endpoint.Endpoint`.
    """

    def __init__(
        self,
        machine: Process,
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
        **_others: Any,
    ) -> None:
        self.machine = machine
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
        # Any, because its links are typed as those of `net/link.py`.
        self._wishes: Any = Wishes(machine.id, settings, rng, wanted)
        self._closing = False
        # Whether the driver must take a turn even if there is no event.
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
        """Whether `poll` has something to return."""
        return bool(self.events)

    def receive_all(self, datagrams: object, now: float) -> None:
        """Do nothing: the simulated network adds events by itself."""

    def transmit(self, now: float) -> list[Any]:  # noqa: ARG002
        """Return nothing: frames leave when they are sent."""
        return []

    def next_deadline(self) -> float | None:
        """Return when the next dial is due, or None."""
        dial_at: float | None = self._wishes.next_dial_at
        return dial_at

    def settle_timers(self) -> None:
        """Do nothing: `next_deadline` is always exact."""

    def advance(self, now: float) -> None:
        """Make the dials that are due."""
        self._wishes.dial_due(self.dial, self._links, now)

    def dial(self, address: Address, peer: NodeId | None, now: float) -> Link:  # noqa: ARG002
        """Dial `address` once, and accept only `peer` there, or any peer if it is None."""
        link = Link(self, address, peer)
        self.machine.dial(link)
        return link

    def want(self, peer: NodeId, addresses: Sequence[Address], now: float) -> None:
        """Keep a link with `peer` from now on: dial while there is none."""
        if self._closing or not addresses:
            return
        link = self._links.get(peer)
        is_new = self._wishes.add(peer, addresses, now, is_linked=link is not None)
        if is_new and link is not None:
            link.send(Wanted(True))

    def unwant(self, peer: NodeId, now: float) -> None:  # noqa: ARG002
        """Stop keeping a link with `peer`. The link is closed unless the peer wants it."""
        dialling = self._wishes.remove(peer)
        if dialling is not None:
            dialling.ended = True
        link = self._links.get(peer)
        if link is None:
            return
        if link.end.wanted_by_peer:
            link.send(Wanted(False))
        else:
            link.end.close("not wanted", CloseCode.GOING_AWAY)

    def replace(self, peer: NodeId, now: float) -> bool:
        """Dial a second link with `peer` that replaces the first."""
        link = self._links.get(peer)
        if link is None or self._closing:
            return False
        self.dial(link.address, peer, now).replaces = link
        return True

    def judge_links(self, now: float) -> None:
        """Do nothing: certificates do not expire in a simulation, and the policy stays."""

    def use_credentials(self, now: float) -> None:
        """Do nothing: nodes keep their keys."""

    def close(self, now: float, code: int, reason: str) -> None:  # noqa: ARG002
        """Close every link and accept no more."""
        self._closing = True
        self._wishes.clear()
        for link in self.links():
            link.end.close(reason, code)

    @property
    def closed(self) -> bool:
        """Whether every link has told its peer that it closes."""
        return self._closing

    def stats(self) -> dict[str, int]:
        """Return no counters."""
        return {}

    # --- events ---------------------------------------------------------------------------------

    def tell(self, *events: Event) -> None:
        """Give events to the driver, in a turn of its own."""
        self.events += events
        if not self._has_news:
            self._has_news = True
            self.machine.read_soon()

    def tell_late(self, event: Event) -> None:
        """Give an event to the driver, with others, after the delay of acknowledgements."""
        if not self.events:
            self.machine.read_late(ACK_DELAY_S)
        self.events.append(event)

    def read(self) -> None:
        """Let the driver take a turn, if it has not taken the events yet."""
        if self.events or self._has_news:
            self.machine.turn()

    def on_wanted(self, link: Link, wanted: bool) -> None:
        """The peer wants the link, or does not want it any more."""
        link.end.wanted_by_peer = wanted
        if not wanted and link.peer not in self._wishes and self._links.get(link.peer) is link:
            link.end.close("not wanted", CloseCode.GOING_AWAY)

    def on_down(self, link: Link, reason: str, *, by_peer: bool) -> None:
        """A link has ended: tell the driver, and plan the next dial if the peer is wanted."""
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
        """A dial failed. is_turned_down: a node answered, and one end rejects the other."""
        if link.ended:
            return
        link.ended = True
        expected = link.policy.expected
        if expected is None or expected not in self._links:
            self.tell(DialFailed(link.address, expected, error, turned_down=is_turned_down))
        self._wishes.note_failed_dial(link, self.now())

    def greet(self, link: Link, other: "Endpoint", network: Network, window: int) -> None:
        """Complete a handshake. Both ends greet each other, and each pair keeps one link."""
        me, peer = self.machine.id, other.machine.id
        if link.ended:
            return
        if link.policy.expected not in (None, peer):
            self.fail(link, IdentityError(f"{peer} is there"))
            return
        mine_id, their_id = self.machine.key.key_id, other.machine.key.key_id
        if not (self.admit(peer, their_id) and other.admit(me, mine_id)):
            # The dialler judges first. Only the peer's judgement reaches it as an alert.
            link.alert = Alert.ACCESS_DENIED if self.admit(peer, their_id) else None
            self.fail(link, IdentityError("not admitted"), is_turned_down=True)
            return
        mine, theirs = self._links.get(peer), other._links.get(me)
        is_pair = mine is not None and theirs is not None and mine.end.other is theirs.end
        is_whole = is_pair and mine is not None and mine.end.link.whole()
        link.peer, link.key_id, link.greeted = peer, their_id, True
        if is_whole and link.replaces is not mine:
            # Both ends have dialled, or the address of a seed has led to a peer with a link.
            self._wishes.note_up(link)
            link.ended = True
            self.tell()
            return
        back = Link(other, self.address, None)
        back.peer, back.key_id, back.greeted = me, mine_id, True
        wire_link = Wire(network, link, back, window)
        link.end, back.end = wire_link.dialler, wire_link.acceptor
        hello, answer = self._make_hello(peer), other._make_hello(me)
        other._take(back, hello, None, is_replacement=is_whole)
        if link.end.up:
            self._take(link, answer, link.address, is_replacement=is_whole)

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
        self, link: Link, hello: Hello, dialled: Address | None, *, is_replacement: bool
    ) -> None:
        """Use a link whose peer has greeted, unless the driver rejects the greeting."""
        peer, epoch = link.peer, hello.record.epoch
        hello, refusal = self._judge_hello(hello, self.now())
        if refusal:
            link.end.close(f"record is {refusal}", CloseCode.IDENTITY_MISMATCH)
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
            # The peer has restarted, or its end of the old link has ended.
            old.end.up = False
            reason = "peer restarted" if epoch > old.epoch else "silent"
            self.tell(LinkDown(old, peer, CloseCode.DUPLICATE_LINK, reason, by_peer=False))
        self.tell(LinkUp(link, peer, hello, dialled))
