"""What an endpoint tells its driver: events, and counters. Values only.

What a driver asks of a link, an endpoint and a socket.

`Link`, `Endpoint` and `UdpSocket` answer it with QUIC; the simulator brings its own.
"""

# ruff: noqa: D102 - those three describe their members.
from collections.abc import Callable, Collection, Sequence
from random import Random
from typing import Any, Protocol

import attrs
from cryptography import x509

from plumtree_quic.config.addresses import Address
from plumtree_quic.errors import PlumtreeError
from plumtree_quic.ids import NodeId
from plumtree_quic.messages import Ack, Hello, Lane, Message, Ping, Record
from plumtree_quic.net.engine import PathStats
from plumtree_quic.net.settings import NetSettings

OnDatagrams = Callable[[list[tuple[Any, Address]]], None]
"""Gives what a socket has read to the driver, which passes it to `receive_all` of its endpoint and
looks at everything that is due. An empty list is a call to look.
"""


class EngineFace(Protocol):
    """What a driver asks of the connection below a link."""

    @property
    def name(self) -> str:
        """Which packet engine it is."""

    @property
    def key_exchange(self) -> str:
        """The TLS group that the handshake negotiated."""

    def acknowledge_now(self) -> None:
        """Acknowledge what has arrived with the next packet, without the usual delay."""


class LinkFace(Protocol):
    """A connection to one peer. `Link` describes the members. context: free for the driver."""

    context: object

    @property
    def peer(self) -> NodeId: ...
    @property
    def key_id(self) -> bytes: ...
    @property
    def address(self) -> Address: ...
    @property
    def version(self) -> tuple[int, int]: ...
    @property
    def features(self) -> int: ...
    @property
    def engine(self) -> EngineFace: ...
    @property
    def fresh_at(self) -> float: ...
    @property
    def greeted(self) -> bool: ...
    @property
    def ended(self) -> bool: ...
    def send(self, message: Message) -> None: ...
    def send_datagram(self, message: Ping | Ack, expires_at: float) -> None: ...
    def room(self, lane: Lane) -> int: ...
    def backlog(self, lane: Lane) -> int: ...
    def progress(self, lane: Lane) -> int: ...
    def written(self, lane: Lane) -> int: ...
    def acknowledged(self, lane: Lane) -> int: ...
    def hold(self, lane: Lane, held: bool) -> None: ...
    def path(self) -> PathStats: ...
    def close(self, code: int, reason: str, now: float) -> None: ...


class EndpointFace(Protocol):
    """All links of one node. `Endpoint` describes the members."""

    @property
    def closed(self) -> bool: ...
    @property
    def has_events(self) -> bool: ...
    def link(self, peer: NodeId) -> LinkFace | None: ...
    def links(self) -> Collection[LinkFace]: ...
    def dial(self, address: Address, peer: NodeId | None, now: float) -> LinkFace: ...
    def want(self, peer: NodeId, addresses: Sequence[Address], now: float) -> None: ...
    def unwant(self, peer: NodeId, now: float) -> None: ...
    def replace(self, peer: NodeId, now: float) -> object: ...
    def use_credentials(self, now: float) -> None: ...
    def judge_links(self, now: float) -> None: ...
    def receive_all(self, datagrams: list[tuple[Any, Address]], now: float) -> None: ...
    def transmit(self, now: float) -> list[tuple[bytes, Address]]: ...
    def next_deadline(self) -> float | None: ...
    def settle_timers(self) -> None: ...
    def advance(self, now: float) -> None: ...
    def poll(self) -> "list[Event]": ...
    def stats(self) -> dict[str, int]: ...
    def close(self, now: float, code: int, reason: str) -> None: ...


class MakeEndpoint(Protocol):
    """Makes a node's endpoint. `Endpoint` describes the arguments."""

    def __call__(
        self,
        settings: NetSettings,
        *,
        me: NodeId,
        show: Callable[[Message], Message | None],
        rng: Random,
        record: Callable[[], Record],
        yours: Callable[[NodeId], Record | None],
        wanted: Callable[[NodeId], bool],
        features: int,
        judge_hello: Callable[[Hello, float], tuple[Hello, str]],
        admit: Callable[[NodeId, bytes], bool],
        is_revoked: Callable[[Sequence[x509.Certificate], NodeId], bool],
    ) -> EndpointFace: ...


class SocketFace(Protocol):
    """A bound socket. `UdpSocket` describes the members."""

    joins: bool

    @property
    def address(self) -> Address: ...
    @property
    def is_loopback(self) -> bool: ...
    def send(self, datagrams: list[tuple[bytes, Address]]) -> None: ...
    def close(self) -> None: ...


OpenSocket = Callable[[str, int, OnDatagrams], SocketFace]
"""Binds (host, port)."""


@attrs.frozen
class LinkUp:
    """A peer that had no link has one. dialled_address: where this node dialled it, if it did."""

    link: "LinkFace"
    peer: NodeId
    hello: Hello
    dialled_address: tuple[str, int] | None


@attrs.frozen
class LinkReplaced:
    """Messages to `peer` go to `link` from now on. The older link delivers what it holds."""

    link: "LinkFace"
    peer: NodeId
    hello: Hello


@attrs.frozen
class LinkDown:
    """The peer has no link any more. Messages on their way may be lost."""

    link: "LinkFace"
    peer: NodeId
    code: int
    reason: str
    by_peer: bool


@attrs.frozen
class DialFailed:
    """A dial failed.

    Attributes:
        address: where this node dialled.
        peer: the identity that it dialled, or None for any.
        error: what went wrong, and what to do.
        refused: whether the peer rejected this node's certificate.
        turned_down: whether a node answered, and one end rejects the other's certificate, cluster
            or version.
    """

    address: tuple[str, int]
    peer: NodeId | None
    error: PlumtreeError
    refused: bool = False
    turned_down: bool = False


@attrs.frozen
class Received:
    """A message. Those of one lane come in the order in which they were sent."""

    link: "LinkFace"
    peer: NodeId
    message: Message


@attrs.frozen
class DatagramReceived:
    """A probe or its echo, which may come in any order, or never."""

    link: "LinkFace"
    peer: NodeId
    message: Ping | Ack


@attrs.frozen
class Writable:
    """A lane that had no room has half of its window again."""

    link: "LinkFace"
    peer: NodeId
    lane: Lane


@attrs.frozen
class Fresh:
    """The peer has acknowledged something new. Told at most ten times a second."""

    link: "LinkFace"
    peer: NodeId


@attrs.frozen
class SecurityEvent:
    """A line for the security log. Text from peers in `fields` is escaped and cut."""

    kind: str
    fields: dict[str, object]


Event = (
    LinkUp
    | LinkReplaced
    | LinkDown
    | DialFailed
    | Received
    | DatagramReceived
    | Writable
    | Fresh
    | SecurityEvent
)


@attrs.define
class Counters:
    """What happened at one UDP address since the endpoint began."""

    datagrams_in: int = 0
    datagrams_out: int = 0
    bytes_in: int = 0
    bytes_out: int = 0
    filtered: int = 0
    retries: int = 0
    bad_tokens: int = 0
    over_budget: int = 0
    accepted: int = 0
    dialled: int = 0
    rejected: int = 0
    greeted: int = 0
    moved: int = 0
    hard_dropped: int = 0
    replaced: int = 0
    links_over_pair: int = 0
