"""Endpoint: all links of one node over one UDP address.

It has no socket and no clock: callers bring packets and `now`, and take packets and events. No
exception of a connection gets out of it. Others decide: pairs.py which link to keep, wishes.py when
to dial, trust.py whom to believe.
"""

import datetime
import logging
from collections.abc import Callable, Sequence
from operator import itemgetter
from random import Random
from typing import Any

import attrs

from plumtree_quic.config.addresses import Address, join_address
from plumtree_quic.ids import NodeId
from plumtree_quic.messages import Hello, Lane, Message, Record
from plumtree_quic.net.accept.acceptor import Strangers
from plumtree_quic.net.accept.filter import Shape, Verdict, look
from plumtree_quic.net.black_hole import Relief
from plumtree_quic.net.connector import Connector
from plumtree_quic.net.engine import IsRevoked, utc_now
from plumtree_quic.net.hello import Greeter
from plumtree_quic.net.interface import Counters, DatagramReceived, Event, Received, SecurityEvent
from plumtree_quic.net.link import CloseCode, Link, LinkState
from plumtree_quic.net.peer_links import Pair, Pairs
from plumtree_quic.net.reconnect import Wishes
from plumtree_quic.net.rejections import Refusals
from plumtree_quic.net.revalidation import Trust
from plumtree_quic.net.settings import NetSettings
from plumtree_quic.net.timers import Timers
from plumtree_quic.net.udp import Run
from plumtree_quic.security.credentials import Credentials

logger = logging.getLogger("plumtree_quic")

# How many internal errors the log gets with their tracebacks. Counters have the rest.
TRACEBACKS_MAX = 10
# The events of a link wait until `Pairs` has chosen between it and an older one. Above this number
# all of them are passed on.
UNDECIDED_EVENTS_MAX = 64
_PAYLOAD = itemgetter(0)


class Endpoint:
    """Routes packets and events between the driver and links.

    Args:
        credentials: returns this node's credentials; each handshake asks for them.
        settings: limits and timers.
        me: the node's name; None for the identity of its certificate.
        show: returns what a peer of release 0.1.0 can read of a message.
        rng: for back-off and jitter.
        record: returns this node's own record, for hello.
        yours: returns the newest record that this node has of a peer, for hello.
        wanted: whether this node wants a link with a peer that it was not told to `want`.
        features: what this node does, for hello.
        judge_hello: returns a hello without the parts that the peer has not proved, and why the
            peer's record is refused, or an empty string.
        admit: the admission policy.
        is_revoked: whether a path of certificates or an identity is revoked.
        wall: the wall clock. Only certificates are judged by it.
        meets_self: whether another process with this node's identity gets a link, so that the
            driver can compare the two records.

    Attributes:
        counters: what happened since the start.
    """

    def __init__(
        self,
        credentials: Callable[[], Credentials],
        settings: NetSettings,
        *,
        me: NodeId | None = None,
        show: Callable[[Message], Message | None] = lambda message: message,
        rng: Random,
        record: Callable[[], Record],
        yours: Callable[[NodeId], Record | None],
        wanted: Callable[[NodeId], bool],
        features: int = 0,
        judge_hello: Callable[[Hello, float], tuple[Hello, str]] | None = None,
        admit: Callable[[NodeId, bytes], bool] | None = None,
        is_revoked: IsRevoked | None = None,
        wall: Callable[[], datetime.datetime] = utc_now,
        meets_self: bool = False,
    ) -> None:
        self._settings = settings
        self._by_cid: dict[bytes, Link] = {}
        self._links: dict[Link, None] = {}
        # Links that have something to send. `Pairs` adds to it, so it stays the same object.
        self._touched: dict[Link, None] = {}
        self._fed: dict[Link, None] = {}
        self._fed_at = 0.0
        self._timers = Timers()
        self._events: list[Event] = []
        self._outgoing: list[tuple[bytes, Address]] = []
        self._closing = False
        self.counters = Counters()
        me = me or credentials().node_id
        self._is_plain = me.is_plain
        self._show = show
        self._trust = Trust(me, credentials, rng, wall, admit, is_revoked, meets_self)
        self._connector = Connector(settings, self._trust.policy, record, yours)
        tell = self._events.append
        self._refusals = Refusals(me, credentials, settings.handshake_s, self.counters, tell)
        self._strangers = Strangers(settings, self.counters, self._refusals.note_limit)
        self._wishes = Wishes(me, settings, rng, wanted)
        wants, note_up = self._wishes.wants, self._trust.note_up
        self._pairs = Pairs(me, self.counters, wants, tell, self._touched, note_up)
        # For short: each packet needs them.
        self._pair_of = self._pairs.by_peer
        self._taken_bytes = settings.taken_bytes
        self._relief = Relief(self._touched, self._connector.avoid_large_packets)
        self._greeter = Greeter(credentials, settings, features, record, yours, wants, judge_hello)
        # Bytes that links which are gone had sent and received, by lane.
        self._traffic = dict.fromkeys(Lane, (0, 0))

    # --- links ----------------------------------------------------------------------------------

    def link(self, peer: NodeId) -> Link | None:
        """Return the link on which to send to `peer`, or None. Messages leave with `transmit`."""
        pair = self._pair_of.get(peer)
        if pair is None:
            return None
        self._touched[pair.up] = None
        return pair.up

    def links(self) -> list[Link]:
        """Return the link in use with each peer."""
        return [pair.up for pair in self._pair_of.values()]

    def stats(self) -> dict[str, int]:
        """Return the counters, failed handshakes by reason, and bytes by lane.

        The bytes are those of frames: sent and received since the start, and waiting now.
        """
        stats = {**attrs.asdict(self.counters), "links": len(self._links)}
        stats |= {f"refused_{reason}": count for reason, count in self._refusals.counts.items()}
        living = [link.traffic() for link in self._links]
        for lane, (sent, received) in self._traffic.items():
            name = f"lane_{lane.name.lower()}"
            stats[f"{name}_sent"] = sent + sum(each[lane][0] for each in living)
            stats[f"{name}_received"] = received + sum(each[lane][1] for each in living)
            stats[f"{name}_backlog"] = sum(each[lane][2] for each in living)
        return stats

    def dial(
        self, address: Address, peer: NodeId | None, now: float, *, is_small: bool = False
    ) -> Link:
        """Dial `address` once.

        Args:
            address: where to dial.
            peer: the only identity to accept there; None accepts any.
            now: monotonic seconds.
            is_small: whether large packets are known to get lost on the way there.
        """
        self._look_at_clock(now)
        # The address may be a ReturnAddress of an older link, whose local address may be gone.
        address = (address[0], address[1])
        link = self._connector.dial(address, peer, now, is_small=is_small)
        self.counters.dialled += 1
        self._adopt(link)
        return link

    def want(self, peer: NodeId, addresses: Sequence[Address], now: float) -> None:
        """Keep a link with `peer` from now on: dial while there is none."""
        if self._closing or not addresses:
            return
        pair = self._pair_of.get(peer)
        is_new = self._wishes.add(peer, addresses, now, is_linked=pair is not None)
        if is_new and pair is not None:
            pair.up.tell_wanted(True)
            self._touched[pair.up] = None

    def unwant(self, peer: NodeId, now: float) -> None:
        """Stop keeping a link with `peer`. Its link is closed unless the peer wants it."""
        dialling = self._wishes.remove(peer)
        if dialling is not None:
            # Marked as ended, so that the driver hears of no failed dial.
            dialling.close(CloseCode.GOING_AWAY, "not wanted", now)
            dialling.ended = True
            self._touched[dialling] = None
        pair = self._pair_of.get(peer)
        if pair is None:
            return
        if pair.up.peer_wants:
            pair.up.tell_wanted(False)
            self._touched[pair.up] = None
        else:
            self._close_pair(pair, CloseCode.GOING_AWAY, "not wanted", now)

    def replace(self, peer: NodeId, now: float) -> bool:
        """Dial a second link with `peer` that takes the place of the first. False if there is none.

        The first stays in use until the second is up, and then delivers what it holds. If the dial
        fails, the first stays.
        """
        pair = self._pair_of.get(peer)
        if pair is None or self._closing:
            return False
        self.dial(pair.up.address, peer, now).replaces = pair.up.link_id
        return True

    def use_credentials(self, now: float) -> None:
        """Replace the links that were made under older credentials, a few at a time.

        A link whose peer's certificate no longer leads to our anchors is replaced, too, because the
        peer may have a new certificate. It is cut if that does not help in time.
        """
        self.judge_links(now)
        self._trust.use_credentials(self.links(), now)

    def judge_links(self, now: float) -> None:
        """Cut the links that revocations or the policy forbid now.

        The driver does not get what they brought since the last `poll`.
        """
        for link in tuple(self._links):
            if link.proved is None or link.state in (LinkState.CLOSING, LinkState.CLOSED):
                continue
            verdict = self._trust.judge(link)
            if verdict is None:
                continue
            kind, code, reason = verdict
            self._tell_security(kind, peer=link.proved, address=join_address(*link.address))
            self._events[:] = [
                event
                for event in self._events
                if not (isinstance(event, Received | DatagramReceived) and event.link is link)
            ]
            self._end(link, code, reason, now)

    def _look_at_clock(self, now: float) -> None:
        """After a jump of the wall clock, cut links whose certificates have expired by it.

        A clock that was set back cuts no links.
        """
        jump = self._trust.look_at_clock(now)
        if jump is None:
            return
        self._events.append(jump)
        for link in tuple(self._links):
            link.close_if_expired(now)
            self._touched[link] = None
            if link.state is LinkState.CLOSING:
                self._on_ended(link, now)
        self.judge_links(now)

    def _replace_outdated(self, now: float) -> None:
        """Dial replacements for outdated links, and cut those that had their time."""
        running = sum(
            bool(link.replaces) and link.state in (LinkState.DIALLING, LinkState.GREETING)
            for link in self._links
        )
        to_replace, to_cut = self._trust.due(self.links(), running, now)
        for link in to_cut:
            self._tell_security("link.untrusted", peer=link.peer)
            pair = self._pair_of[link.peer]
            self._close_pair(pair, CloseCode.CERT_REVOKED, "certificate trusted no more", now)
        for link in to_replace:
            self.replace(link.peer, now)

    def close(self, now: float, code: int, reason: str) -> None:
        """Close every link, and make no more. `closed` says when all have told their peers."""
        self._closing = True
        self._wishes.clear()
        for link in tuple(self._links):
            link.close(code, reason, now)
            self._touched[link] = None

    @property
    def closed(self) -> bool:
        """Whether every link has told its peer that it closes."""
        return self._closing and all(
            link.state in (LinkState.CLOSING, LinkState.CLOSED) and not link.engine.close_is_due
            for link in self._links
        )

    # --- datagrams ------------------------------------------------------------------------------

    def receive_all(self, datagrams: list[tuple[Any, Address]], now: float) -> None:
        """Take UDP payloads that came together. Never raises, whatever they contain."""
        for data, address in datagrams:
            if type(data) is bytes:
                self.receive(data, address, now)
            elif not self._feed_run(data, address, now):
                for each in data.cut():
                    self.receive(each, address, now)

    def _feed_run(self, run: Run, address: Address, now: float) -> bool:
        """Give packets that came as one buffer to their link. False if they must be cut first."""
        data = run.data
        link = self._by_cid.get(data[1:9])
        if (
            link is None
            or link.state is not LinkState.UP
            or link.address != address
            or data[0] & 0xC0 != 0x40
            or run.size > self._taken_bytes
        ):
            return False
        self._touched[link] = self._fed[link] = None
        self._fed_at = now
        try:
            # Packets that the engine took before it stopped are duplicates when they come again.
            if not link.engine.receive_run(data, run.size, now):
                return False
        except Exception:
            self._hard_drop(link, now)
        self.counters.datagrams_in += -(-len(data) // run.size)
        self.counters.bytes_in += len(data)
        return True

    def receive(self, data: bytes, address: Address, now: float) -> None:
        """Take one UDP payload. Never raises, whatever it contains."""
        self.counters.datagrams_in += 1
        self.counters.bytes_in += len(data)
        verdict = look(data, self._taken_bytes)
        if verdict.shape is Shape.DROP:
            self.counters.filtered += 1
            return
        link = self._by_cid.get(verdict.destination_cid)
        if link is not None:
            if link.dialled or verdict.shape is not Shape.RETRY:
                self._feed(link, data, address, now)
            return
        if verdict.shape is Shape.INITIAL and not self._closing:
            try:
                self._on_stranger(verdict, data, address, now)
            except Exception:
                self._note_error()
        else:
            self.counters.filtered += 1

    def _on_stranger(self, verdict: Verdict, data: bytes, address: Address, now: float) -> None:
        if len(verdict.destination_cid) < 8:
            self.counters.filtered += 1
            return
        if not verdict.token:
            retry = self._strangers.make_retry(verdict, address, len(data), now)
            if retry is not None:
                self._outgoing.append((retry, address))
            return
        admitted = self._strangers.admit(verdict, address, len(self._links), now)
        if admitted is None:
            return
        first_cid, trip_s, packet_bytes = admitted
        self._look_at_clock(now)
        link = self._connector.accept(
            address,
            first_cid,
            verdict.destination_cid,
            now,
            trip_s=trip_s,
            packet_bytes=packet_bytes,
        )
        self.counters.accepted += 1
        self._adopt(link)
        self._by_cid[verdict.destination_cid] = link
        link.connection_ids.add(verdict.destination_cid)
        self._feed(link, data, address, now)

    def _adopt(self, link: Link) -> None:
        self._links[link] = None
        if not link.dialled:
            self._strangers.add(link)
        self._refresh_cids(link)
        self._touched[link] = None

    def _feed(self, link: Link, data: bytes, address: Address, now: float) -> None:
        self._touched[link] = None
        try:
            changes = link.engine.address_changes
            link.receive(data, address, now)
            if link.engine.address_changes > changes:
                self.counters.moved += 1
                self._tell_security(
                    "link.address_changed", peer=link.proved, address=join_address(*address)
                )
        except Exception:
            self._hard_drop(link, now)
            return
        if link.state is LinkState.UP:
            # Many datagrams come at once, and `_take_fed` takes their events together.
            self._fed[link] = None
            self._fed_at = now
        else:
            self._take(link, now)

    def _take_fed(self) -> None:
        fed, self._fed = self._fed, {}
        for link in fed:
            if link in self._links:
                self._take(link, self._fed_at)

    def transmit(self, now: float) -> list[tuple[bytes, Address]]:
        """Return the packets that links have to send, each with its address."""
        self._take_fed()
        out, self._outgoing = self._outgoing, []
        arm = self._timers.arm
        while self._touched:
            touched = [*self._touched]
            self._touched.clear()
            for link in touched:
                if link not in self._links:
                    continue
                try:
                    link.flush(now)
                    out += link.engine.datagrams_to_send(now)
                    while link.datagrams_waiting:
                        link.flush(now)
                        out += link.engine.datagrams_to_send(now)
                    arm(link)
                except Exception:
                    self._hard_drop(link, now)
                    continue
                pair = self._pair_of.get(link.peer) if link.is_settled else None
                if pair is None or pair.contenders:
                    self._take(link, now)
        self.counters.datagrams_out += len(out)
        self.counters.bytes_out += sum(map(len, map(_PAYLOAD, out)))
        return out

    # --- time -----------------------------------------------------------------------------------

    def next_deadline(self) -> float | None:
        """When `advance` has work, or None."""
        deadline = self._timers.next_deadline()
        for other in (self._wishes.next_dial_at, self._trust.next_deadline()):
            if other is not None and (deadline is None or other < deadline):
                deadline = other
        return deadline

    def settle_timers(self) -> None:
        """Make `next_deadline` exact. Without this it may be too early."""
        self._timers.settle()

    def advance(self, now: float) -> None:
        """Do everything that is due at `now`."""
        self._take_fed()
        self._look_at_clock(now)
        self._timers.settle()
        while (link := self._timers.pop(now)) is not None:
            self._touched[link] = None
            try:
                link.advance(now)
                if link.engine.is_stuck and self._is_in_use(link) and not self._settings.loopback:
                    # Loopback takes packets of any size.
                    self._relief.begin(link, self.dial, now)
                if link.judge_at <= now:
                    (self._on_hello if link.hello is not None else self._on_shaken)(link, now)
            except Exception:
                self._hard_drop(link, now)
                continue
            self._take(link, now)
        dial_at = self._wishes.next_dial_at
        if dial_at is not None and dial_at <= now:
            self._wishes.dial_due(self.dial, self._pair_of, now)
        trust_at = self._trust.next_deadline()
        if trust_at is not None and trust_at <= now and not self._closing:
            self._replace_outdated(now)

    # --- events of links ------------------------------------------------------------------------

    def poll(self) -> list[Event]:
        """Return the events since the last call."""
        self._take_fed()
        events = self._events[:]
        self._events.clear()
        return events

    @property
    def has_events(self) -> bool:
        """Whether `poll` has something to return."""
        return bool(self._events)

    def _take(self, link: Link, now: float) -> None:
        """Take the events of a link. Before its peer is accepted, none gets to the driver."""
        try:
            events, greeted, shaken = link.take_events(now)
            if shaken and link.state is LinkState.GREETING:
                self._on_shaken(link, now)
            self._refresh_cids(link)
            if greeted:
                self._on_hello(link, now)
        except Exception:
            self._hard_drop(link, now)
            return
        pair = self._pair_of.get(link.peer) if link.greeted else None
        if link.state in (LinkState.UP, LinkState.DRAINING) or link.announced:
            if link.announced or len(link.undecided) + len(events) > UNDECIDED_EVENTS_MAX:
                self._events += link.take_undecided()
                self._events += events
            else:
                link.undecided += events
            if link.peer_wants_changed:
                link.peer_wants_changed = False
                self._on_wanted(link, now)
        if pair is not None:
            if pair.up is link:
                self._events += link.writable()
            if pair.contenders:
                self._pairs.choose(pair, now)
        if link.state in (LinkState.CLOSING, LinkState.CLOSED):
            self._on_ended(link, now)

    def _on_shaken(self, link: Link, now: float) -> None:
        """The handshake is complete. The dialler says hello first, so that the other hello can say
        what this node knows of that very process. With older peers the acceptor is first.
        """
        if not link.engine.reads_names:
            if not self._is_plain:
                link.close(CloseCode.VERSION, "instances need wire 1.2", now)
                return
            link.show = self._show
        elif link in self._relief and not self._relief.may_take_over(link, self._end, now):
            return
        if link.dialled == link.engine.dialler_is_first:
            link.greet(self._greeter.make(link))

    def _refresh_cids(self, link: Link) -> None:
        current = link.engine.connection_ids
        known = link.connection_ids
        for cid in current:
            if cid not in known:
                known.add(cid)
                self._by_cid[cid] = link
        if len(known) > len(current) + 2:
            live = set(current)
            for cid in [each for each in known if each not in live]:
                known.discard(cid)
                if self._by_cid.get(cid) is link:
                    del self._by_cid[cid]

    def _on_hello(self, link: Link, now: float) -> None:
        """Use `link` if its peer's hello is acceptable."""
        if not self._greeter.accept(link, now):
            return
        if link in self._relief and not self._relief.may_take_over(link, self._end, now):
            return
        if link.dialled != link.engine.dialler_is_first:
            link.greet(self._greeter.make(link))
        self._strangers.note_greeted(link)
        self.counters.greeted += 1
        link.become_up(now)
        self._wishes.note_up(link)
        self._pairs.add(link, now)

    def _on_wanted(self, link: Link, now: float) -> None:
        peer = link.peer
        if not link.peer_wants and peer not in self._wishes:
            pair = self._pair_of.get(peer)
            if pair is not None and pair.up is link:
                self._close_pair(pair, CloseCode.GOING_AWAY, "not wanted", now)

    def _is_in_use(self, link: Link) -> bool:
        return link.state is LinkState.UP and self._pair_of[link.peer].up is link

    def _end(self, link: Link, code: int, reason: str, now: float) -> None:
        """Close a link, and tell that it has ended."""
        link.close(code, reason, now)
        self._touched[link] = None
        self._on_ended(link, now)

    def _close_pair(self, pair: Pair, code: int, reason: str, now: float) -> None:
        links = pair.links()
        for link in links:
            link.close(code, reason, now)
            self._touched[link] = None
        for link in links:
            self._on_ended(link, now)

    def _on_ended(self, link: Link, now: float) -> None:
        """Tell once that a link has ended, and forget it when it is closed."""
        if link.state is LinkState.CLOSED:
            self._forget(link)
        if link.ended:
            return
        link.ended = True
        self._strangers.note_greeted(link)
        if link.close_code == CloseCode.LIMIT_EXCEEDED and not link.closed_by_peer:
            self._tell_security("limit.hit", peer=link.proved, what=link.close_reason)
        if not link.greeted:
            self._on_never_up(link, now)
            return
        if self._pairs.remove(link, now):
            self._wishes.note_down(link, now)

    def _on_never_up(self, link: Link, now: float) -> None:
        self._refusals.note(link, now)
        if not link.dialled or link in self._relief:
            return
        if link.policy.expected not in self._pair_of:
            self._events.append(self._refusals.dial_failed(link))
        self._wishes.note_failed_dial(link, now)

    def _forget(self, link: Link) -> None:
        if link not in self._links:
            return
        del self._links[link]
        link.timer = None
        for lane, (sent, received, _) in link.traffic().items():
            before = self._traffic[lane]
            self._traffic[lane] = (before[0] + sent, before[1] + received)
        if not link.dialled:
            self._strangers.remove(link)
        for cid in link.connection_ids:
            if self._by_cid.get(cid) is link:
                del self._by_cid[cid]
        link.connection_ids.clear()
        try:
            link.release()
        except Exception:
            # The link may have ended because it raises.
            self._note_error()

    def _hard_drop(self, link: Link, now: float) -> None:
        """End a link that raised an exception, without calling its engine."""
        self._note_error()
        link.state = LinkState.CLOSED
        link.close_reason = link.close_reason or "internal error"
        self._on_ended(link, now)

    def _note_error(self) -> None:
        self.counters.hard_dropped += 1
        if self.counters.hard_dropped <= TRACEBACKS_MAX:
            logger.warning(
                "a connection was dropped after an internal error",
                exc_info=True,
                extra={"event": "net.error"},
            )

    def _tell_security(self, kind: str, **fields: object) -> None:
        self._events.append(SecurityEvent(kind, fields))
