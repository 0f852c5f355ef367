"""Dials seeds and members, looks up their names, and remembers why dials failed.

The core decides whom to dial. Peers that the node wants a link with are dialled by the endpoint, as
soon as their addresses are known here.
"""

import logging
from collections.abc import Callable, Hashable, Iterable, Sequence
from functools import partial

import attrs

from plumtree_quic.config.addresses import Address, join_address, numeric_address
from plumtree_quic.driver.clocks import Loop, Timer
from plumtree_quic.driver.counters import Counters
from plumtree_quic.driver.resolver import Lookup
from plumtree_quic.errors import IdentityError, LinkError, PlumtreeError
from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.messages import MemberState
from plumtree_quic.net.interface import DialFailed, EndpointFace, LinkFace
from plumtree_quic.proto.core import Core
from plumtree_quic.proto.effects import Effect
from plumtree_quic.proto.membership.seeds import DEAD_MEMORY_S

logger = logging.getLogger("plumtree_quic")

# Wait this long before dialling a seed again that rejected the node's certificate. The same as for
# members, in net/settings.py.
REFUSED_FLOOR_S = 30.0
# More than the dials between two to the same seed, at one a second. A guess.
FAILURES_MAX = 256
# Starting a handshake takes about 2 ms of CPU. After this many, the remaining seeds wait for
# DIAL_PAUSE_S, so that a long list does not block the event loop.
DIAL_BURST = 16
DIAL_PAUSE_S = 0.02
# Retry a member's name after this time if its lookup failed.
LOOKUP_RETRY_S = 5.0


@attrs.define(eq=False)
class Dialler:
    """The dials of one node.

    Args:
        core: decides whom to dial, and is told what came of it.
        endpoint: makes the links.
        loop: the event loop.
        own_addresses: where the node itself can be dialled.
        make_lookup: makes what finds the addresses of a name, given a function that is called with
            names that take long.
        perform: carries out effects of the core.
        seed_found: called when `join` has to look again, for a seed has answered.
        ask_for_turn: makes the driver send soon what was queued here.
        note_error: logs an exception.
        counters: counts the dials that failed.

    Attributes:
        own_seeds: seeds that have turned out to be the node itself.
        places: the addresses that each seed's name had when it was looked up last.
        last_seed_error: why the last dial to a seed failed.
        seed_errors: the same for each of `seeds`.
        dials: dials to seeds that have no outcome yet, for `settle`.
    """

    _core: Core
    _endpoint: EndpointFace
    _loop: Loop
    _own_addresses: Sequence[Address | None]
    _make_lookup: Callable[[Callable[[str, LinkError], None]], Lookup]
    _perform: Callable[[Iterable[Effect], float], None]
    _seed_found: Callable[[], None]
    _ask_for_turn: Callable[[], None]
    _note_error: Callable[[str], None]
    _counters: Counters
    _lookup: Lookup = attrs.field(init=False)
    _seeds: dict[str, None] = attrs.field(factory=dict)
    own_seeds: set[str] = attrs.field(factory=set)
    places: dict[str, tuple[str, ...]] = attrs.field(factory=dict)
    last_seed_error: PlumtreeError | None = None
    seed_errors: dict[str, PlumtreeError] = attrs.field(factory=dict)
    dials: dict[LinkFace, str] = attrs.field(factory=dict)
    # The same dials, by seed.
    _dials_to: dict[str, set[LinkFace]] = attrs.field(factory=dict)
    # Seeds that wait for the next burst, with their addresses.
    _queue: dict[str, list[Address]] = attrs.field(factory=dict)
    _queue_timer: Timer | None = None
    _burst: int = 0
    _pause_ends: float = float("-inf")
    _remembered: list[tuple[NodeId, Sequence[str]]] = attrs.field(factory=list)
    _remembered_at: float = 0.0
    # Whether the last process that was met with this node's identity was this one.
    _was_this: bool = False
    # How the last dial to each address failed, the newest at the end; none once a link is up.
    _failures: dict[str, DialFailed] = attrs.field(factory=dict)
    # Members whose names will be looked up again.
    _retries: dict[NodeId, Timer] = attrs.field(factory=dict)

    def __attrs_post_init__(self) -> None:
        self._lookup = self._make_lookup(self._on_slow_name)

    # --- whom to look for -----------------------------------------------------------------------

    @property
    def seeds(self) -> list[str]:
        """The addresses that the node was told to join, without its own; the latest at the end."""
        return list(self._seeds)

    def dial_seeds(self, addresses: Sequence[str]) -> None:
        """Dial these seeds now, and again until they answer."""
        for address in addresses:
            self._seeds.pop(address, None)
            self._seeds[address] = None
        now = self._loop.time()
        self._perform(self._core.dial_seeds(addresses, now), now)
        self._ask_for_turn()

    def drop_seed(self, seed: str) -> None:
        """Stop dialing a seed."""
        for table in (self._seeds, self._queue, self.places, self.seed_errors):
            table.pop(seed, None)
        self._forget(seed)
        self._core.seeds.remove(seed)

    def remember(self, peers: Sequence[tuple[NodeId, Sequence[str]]]) -> None:
        """Look for members that the node knew before its restart, until it has met them."""
        self._remembered += peers
        now = self._remembered_at = self._loop.time()
        self._perform(self._core.remember(peers, now), now)
        self._ask_for_turn()

    def begin_again(self, core: Core, now: float) -> None:
        """Dial the seeds again without backoff, and look for former members. core: may be new."""
        self._core = core
        self._perform(core.dial_seeds(self.seeds, now), now)
        self._perform(core.remember(self._remembered, now), now)

    def is_dialling(self, seed: str) -> bool:
        """Whether a handshake with this seed is in progress."""
        return seed in self._dials_to

    def not_found(self) -> list[NodeId]:
        """Return the remembered members that the node looks for. There are none once it has met a
        member: from then on the member table tells who is missing.
        """
        is_over = self._loop.time() - self._remembered_at >= DEAD_MEMORY_S
        if self._counters.links_up or is_over:
            return []
        return [node_id for node_id, _ in self._remembered if node_id != self._core.me]

    @property
    def is_rejoined(self) -> bool:
        """Whether the node is in the cluster again because it remembered a member's address."""
        return bool(self._remembered) and self._core.table.alive_count() > 1

    # --- dialling -------------------------------------------------------------------------------

    def want(self, peer: NodeId, addresses: Sequence[str], now: float) -> None:
        """Let the endpoint keep a link to `peer`."""
        numeric = [each for each in map(numeric_address, addresses) if each is not None]
        if numeric:
            self._endpoint.want(peer, numeric, now)

        def want(found: list[Address]) -> None:
            numeric.extend(found)
            # The core may have changed its mind while the name was looked up.
            if self._core.overlay.wants(peer):
                self._endpoint.want(peer, numeric, self._loop.time())

        for address in addresses:
            if numeric_address(address) is None:
                unknown = partial(self._note_unknown, address, peer)
                self._find(address, ("link", peer), want, unknown)

    def _note_unknown(self, address: str, peer: NodeId, error: LinkError) -> None:
        """The name that a member advertises has no address."""
        self._keep_failure(address, DialFailed((address, 0), peer, error))
        if peer not in self._retries:
            at = self._loop.time() + LOOKUP_RETRY_S
            self._retries[peer] = self._loop.call_at(at, self._retry_lookup, peer)

    def _retry_lookup(self, peer: NodeId) -> None:
        del self._retries[peer]
        record = self._core.yours(peer)
        if record is not None and self._core.overlay.wants(peer):
            self.want(peer, record.addresses, self._loop.time())

    def dial_member(self, peer: NodeId) -> bool:
        """Dial a member once, whether the core wants the link or not; False when it is unknown."""
        record = self._core.yours(peer)
        if record is None:
            return False

        def dial(found: list[Address]) -> None:
            for numeric in found:
                self._endpoint.dial(numeric, peer, self._loop.time())

        for address in record.addresses:
            self._find(address, ("member", peer), dial)
        self._ask_for_turn()
        return True

    def dial_seed(self, address: str) -> None:
        """Dial whatever is at `address`: a seed, a dead member, or a member that others name."""

        def failed(error: LinkError) -> None:
            self._note_seed_error(address, error)
            # The name has no address any more, so earlier refusals there mean nothing.
            for place in self.places.get(address, ()):
                self._failures.pop(place, None)
            now = self._loop.time()
            self._core.seeds.failed(address, now)

        self._find(address, "seed", partial(self._enqueue, address), failed, urgent=True)

    def _enqueue(self, address: str, found: list[Address]) -> None:
        self._queue[address] = found
        if self._queue_timer is None:
            self._dial_queued()

    def _dial_queued(self) -> None:
        """Dial queued seeds until the burst is used up, and schedule the next burst."""
        if self._loop.time() >= self._pause_ends:
            self._burst = 0
        while self._queue and self._burst < DIAL_BURST:
            address = next(iter(self._queue))
            found = self._queue.pop(address)
            self._burst += len(found)
            try:
                self._dial_found(address, found)
            except Exception:
                self._note_error("an address could not be used; going on")
            self._pause_ends = self._loop.time() + DIAL_PAUSE_S
        if self._queue:
            self._queue_timer = self._loop.call_at(self._pause_ends, self._next_burst)

    def _next_burst(self) -> None:
        self._queue_timer, self._burst = None, 0
        self._dial_queued()
        self._ask_for_turn()

    def _dial_found(self, address: str, found: list[Address]) -> None:
        # Members choose the addresses that others dial, and how many, so only seeds are kept here.
        is_seed = address in self._seeds
        if is_seed:
            self.places[address] = tuple(join_address(*each[:2]) for each in found)
        others = [each for each in found if each not in self._own_addresses]
        if not others:
            if is_seed:
                # All nodes may have the same list of seeds, with their own names in it.
                self.own_seeds.add(address)
                if numeric_address(address) is None:
                    # Others may get an address of this name later.
                    self._core.seeds.failed(address, self._loop.time())
            self._seed_found()
        # Of the addresses of a name, dial those of nodes that are not known yet.
        is_name = numeric_address(address) is None
        strangers = [
            each
            for each in others
            if not (is_name and self._core.seeds.is_served(join_address(*each[:2])))
        ]
        now = self._loop.time()
        if others and not strangers:
            self._core.seeds.answered(address, now)
        for numeric in strangers:
            link = self._endpoint.dial(numeric, None, now)
            self.dials[link] = address
            self._dials_to.setdefault(address, set()).add(link)

    def _find(
        self,
        address: str,
        caller: Hashable,
        use: Callable[[list[Address]], None],
        failed: Callable[[LinkError], None] | None = None,
        *,
        urgent: bool = False,
    ) -> None:
        """Call `use` with the numeric forms of `address`: at once, or when DNS has answered.

        caller: if it asks for the same name again before that, it gets one call.
        """
        numeric = numeric_address(address)
        if numeric is not None:
            use([numeric])
            return

        def then(found: list[Address] | LinkError) -> None:
            try:
                if not isinstance(found, LinkError):
                    use(found)
                elif failed is not None:
                    failed(found)
            except Exception:
                self._note_error("an address could not be used; going on")
            self._ask_for_turn()

        self._lookup.find(address, caller, then, urgent=urgent)

    def _on_slow_name(self, name: str, error: LinkError) -> None:
        if name in self._seeds:
            self._note_seed_error(name, error)

    def _note_seed_error(self, seed: str, error: PlumtreeError) -> None:
        self.last_seed_error = error
        # Members choose the addresses of others that are dialled like seeds.
        if seed in self._seeds:
            self.seed_errors[seed] = error

    # --- what came of a dial --------------------------------------------------------------------

    def settle(self, now: float) -> None:
        """Look for dials that were answered by peers that have another link already."""
        for link, seed in tuple(self.dials.items()):
            if link.greeted and link.peer == self._core.me:
                self.met_itself(link, now, is_this=self._was_this)
            elif link.greeted and link in self.dials:
                self._forget(seed)
                self._core.seeds.answered(seed, now)
                self._seed_found()

    def met_itself(self, link: LinkFace, now: float, *, is_this: bool = False) -> None:
        """A node with the same identity is at the other end. Was it dialled as a seed?

        is_this: it is this very process, under an address that it does not know as its own.
        """
        self._was_this = is_this
        if link not in self.dials:
            return
        seed = self._end_dial(link)
        if is_this:
            self.own_seeds.add(seed)
            self._seed_found()
        else:
            where = join_address(*link.address[:2])
            error = IdentityError(
                f"{where} has our own identity: it is this node, or give every node a certificate "
                "of its own"
            )
            self._note_seed_error(seed, error)
        if seed not in self._dials_to:
            self._core.seeds.failed(seed, now)

    def link_up(self, link: LinkFace) -> str | None:
        """Forget why dials to this peer failed. Return the seed that was dialled with `link`."""
        at = join_address(*link.address[:2])
        self._failures = {
            place: each
            for place, each in self._failures.items()
            if place != at and each.peer != link.peer
        }
        seed = self.dials.get(link)
        if seed is not None:
            self._forget(seed)
        return seed

    def _forget(self, seed: str) -> None:
        """One address of the seed has answered, so the dials to its others don't matter."""
        self.own_seeds.discard(seed)
        for link in self._dials_to.pop(seed, ()):
            del self.dials[link]

    def _end_dial(self, link: LinkFace) -> str:
        """Forget one dial, and return its seed."""
        seed = self.dials.pop(link)
        self._dials_to[seed].remove(link)
        if not self._dials_to[seed]:
            del self._dials_to[seed]
        return seed

    def dial_failed(self, event: DialFailed, now: float) -> None:
        """Remember why, and tell the core."""
        address, peer, error = event.address, event.peer, event.error
        shown = join_address(*address[:2])
        if event.refused:
            self._counters.dials_refused += 1
        else:
            self._counters.dials_failed += 1
        self._keep_failure(shown, event)
        dial = next((each for each in self.dials if each.ended and each.address == address), None)
        if dial is not None:
            seed = self._end_dial(dial)
            self.own_seeds.discard(seed)
            self._note_seed_error(seed, error)
            if event.turned_down:
                self._core.seeds.rejected(seed)
            if seed not in self._dials_to:
                floor_s = REFUSED_FLOOR_S if event.refused else 0.0
                self._core.seeds.failed(seed, now, floor_s)
        if peer is not None:
            self._perform(self._core.unreachable(peer, now), now)

    def _keep_failure(self, shown: str, event: DialFailed) -> None:
        """Remember and log why a dial to the address `shown` failed."""
        before = self._failures.pop(shown, None)
        self._failures[shown] = event
        if len(self._failures) > FAILURES_MAX:
            del self._failures[next(iter(self._failures))]
        # Silence may end by itself; a refusal stays until an operator acts.
        is_news = event.turned_down and (before is None or str(before.error) != str(event.error))
        logger.log(
            logging.WARNING if is_news else logging.INFO,
            "dial failed: %s: %s",
            shown,
            event.error,
            extra={"event": "dial.failed", "peer": event.peer, "address": shown},
        )

    def seed_refusal(self) -> PlumtreeError | None:
        """Return why a seed that answered and this node don't link; None when all are silent."""
        places = {place for each in self._seeds for place in self.places.get(each, ())}
        for address, failure in reversed(self._failures.items()):
            if failure.turned_down and address in places:
                return failure.error
        return None

    def dial_error(self) -> PlumtreeError | None:
        """Return why the last dial to a living member failed, if no link has come up since."""
        table = self._core.table
        for failure in reversed(self._failures.values()):
            state = table.state_of(member_key(failure.peer)) if failure.peer is not None else None
            if state in (MemberState.ALIVE, MemberState.SUSPECT):
                return failure.error
        return None

    def close(self) -> None:
        """Look up no more names, and dial no more seeds."""
        if self._queue_timer is not None:
            self._queue_timer.cancel()
        for timer in self._retries.values():
            timer.cancel()
        self._lookup.close()
