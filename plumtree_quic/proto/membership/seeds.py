"""Dials seeds and dead members again and again, until they answer.

Every partition heals through this: a node tries lost members for as long as it remembers them. The
same goes for members that a former process of the node knew (`Seeds.remember`).
"""

from collections.abc import Callable, Iterable, Sequence
from random import Random

import attrs

from plumtree_quic.ids import NodeId
from plumtree_quic.proto.effects import DialSeed
from plumtree_quic.proto.membership.context import Timer
from plumtree_quic.proto.membership.directory import Directory

# The waits between two dials of a seed, while the node knows no member. The longest is a guess.
SEED_BACKOFF_MIN_S = 1.0
SEED_BACKOFF_MAX_S = 30.0
# A member of a cluster tries a seed, or looks up its name again, more rarely the more members there
# are. So all members together try it equally often, and a partition heals within half a minute. The
# factor is a guess.
SEED_BACKOFF_PER_MEMBER_S = 3.0
SEED_BACKOFF_JOINED_MAX_S = 300.0
# If no result of a dial is reported, it is repeated after this long: more than any handshake takes.
DIAL_LOST_S = 30.0
DEAD_BACKOFF_MIN_S = 5.0
DEAD_BACKOFF_MAX_S = 300.0
# Nodes that would not be neighbours of a dead member dial it, too: its neighbours-to-be may have
# come later and not know it. They do so rarely, because there may be a thousand of them.
DEAD_BACKOFF_FAR_S = 3_600.0
# One dial a second to all seeds and dead members together.
DIAL_INTERVAL_S = 1.0
# As long as a record is valid: after that the member is forgotten everywhere.
DEAD_MEMORY_S = 24 * 3600.0
# As many as a member table holds, so that none is forgotten before its time.
DEAD_MAX = 10_000
# Of one identity a node remembers this many dead instances. Most of them never come back, and one
# that answers is enough to heal a partition. Each node chooses at random, so all nodes together
# remember more. A guess.
INSTANCES_MAX = 8
# How often a joiner that was turned away tries another address, and how many it keeps. Guesses.
REFERRED_S = (0.1, 0.4)
REFERRED_MAX_S = 5.0
REFERRED_FACTOR = 1.3
REFERRED_MAX = 64
# Of the members of a former process this many are dialled at once, like seeds.
REMEMBERED_AT_ONCE = 3


@attrs.define
class _Seed:
    """due: when to dial next; None while it rests. served: a member was at this address once.

    rejected: a node answered there, and one end rejected the other. A later link clears this.
    """

    due: float | None
    attempts: int = 0
    answered: bool = False
    served: bool = False
    rejected: bool = False


@attrs.define
class _Dead:
    """due: when to look at it next. far_due: when to dial it though it would be no neighbour."""

    addresses: tuple[str, ...]
    since: float
    due: float
    far_due: float
    attempts: int = 0
    dials: int = 0


class _Referrals:
    """Addresses that a joiner tries after a seed without room has turned it away.

    It tries those that it knows itself, and those that it was told of, in turn. So whatever a seed
    tells it, nothing takes the place of what it knew.
    """

    def __init__(self, rng: Random, timer: Timer) -> None:
        self._rng = rng
        self._timer = timer
        # Those tried last are at the end.
        self._known: dict[str, None] = {}
        self._told: dict[str, None] = {}
        self._tries = 0
        self.due: float | None = None

    def add(self, address: str, others: list[str], now: float) -> None:
        """`address` has no room, and names these others."""
        if address not in self._told and len(self._known) < REFERRED_MAX:
            self._known[address] = None
        self._rng.shuffle(others)
        for each in others:
            if each not in self._known and len(self._told) < REFERRED_MAX:
                self._told[each] = None
        if self.due is None:
            self._try_later(now)

    def clear(self) -> None:
        """The node has joined."""
        self._known.clear()
        self._told.clear()
        self._tries = 0
        self.due = None

    def _try_later(self, now: float) -> None:
        wait_s = self._rng.uniform(*REFERRED_S) * REFERRED_FACTOR ** min(self._tries, 16)
        self._tries += 1
        self.due = self._timer.set(now + min(wait_s, REFERRED_MAX_S))

    def advance(self, now: float) -> list[DialSeed]:
        """Dial the address that was not tried for the longest time."""
        if self.due is None or self.due > now:
            return []
        is_told = bool(self._told) and (self._tries % 2 == 1 or not self._known)
        addresses = self._told if is_told else self._known
        address = next(iter(addresses))
        del addresses[address]
        addresses[address] = None
        self._try_later(now)
        return [DialSeed(address)]


class Seeds:
    """The addresses that one node dials beside those of its neighbours.

    Args:
        own_addresses: never dialled.
        rng: for the jitter.
        directory: members that are known from the start.
        is_neighbour: whether a dead member would be a neighbour of this node if it lived. Then the
            node is one of those that look for it.
    """

    def __init__(
        self,
        own_addresses: Iterable[str],
        rng: Random,
        directory: Directory | None = None,
        is_neighbour: Callable[[NodeId], bool] = lambda _node_id: True,
    ) -> None:
        self._own = frozenset(own_addresses)
        self._rng = rng
        self._is_neighbour = is_neighbour
        self._timer = Timer()
        self._seeds: dict[str, _Seed] = {}
        # The addresses of living members, and how many members are at each.
        self._alive: dict[NodeId, tuple[str, ...]] = {}
        self._served: dict[str, int] = {}
        self._shares = directory is not None
        if directory is not None:
            self._alive, self._served = directory.addresses, directory.served
        self._dead: dict[NodeId, _Dead] = {}
        # Those of them that are instances, by identity.
        self._instances: dict[NodeId, list[NodeId]] = {}
        self._referrals = _Referrals(rng, self._timer)
        # No second try of anything before this time.
        self._next_dial_at = float("-inf")

    # --- seeds ----------------------------------------------------------------------------------

    def add(self, addresses: Sequence[str], now: float) -> list[DialSeed]:
        """Dial all of these at once but the node's own; later again until they answer."""
        effects: list[DialSeed] = []
        for address in addresses:
            if address in self._own:
                continue
            seed = self._seeds.setdefault(address, _Seed(due=now))
            seed.attempts = 0
            # The node that answered an earlier call may be gone.
            seed.answered = seed.answered and address in self._served
            seed.served = seed.served or address in self._served
            effects += self._dial(address, seed, now)
            if seed.rejected and address in self._served:
                # The cause may have been fixed.
                effects.append(DialSeed(address))
        return effects

    def remove(self, address: str) -> None:
        """Stop dialing a seed."""
        self._seeds.pop(address, None)

    def answered(self, address: str, now: float) -> None:
        """Somebody greeted this node at a seed's address."""
        seed = self._seeds.get(address)
        if seed is None:
            return
        seed.answered = True
        seed.rejected = False
        seed.attempts = 0
        seed.due = None
        if address not in self._served:
            # It may be a name, whose addresses change and may lie behind a partition.
            seed.due = self._timer.set(now + SEED_BACKOFF_JOINED_MAX_S * self._rng.uniform(0.5, 1))

    def failed(self, address: str, now: float, floor_s: float = 0.0) -> None:
        """A dial to a seed failed: wait longer before the next one, and at least `floor_s`."""
        seed = self._seeds.get(address)
        if seed is None or address in self._served:
            return
        longest = max(SEED_BACKOFF_MAX_S, SEED_BACKOFF_PER_MEMBER_S * len(self._alive))
        longest = min(longest, SEED_BACKOFF_JOINED_MAX_S)
        top = min(longest, SEED_BACKOFF_MIN_S * 2.0 ** min(seed.attempts, 16))
        wait_s = self._rng.uniform(SEED_BACKOFF_MIN_S, top)
        # Many nodes may have met the same refusal, so a floor needs jitter of its own.
        seed.due = self._timer.set(now + (wait_s if wait_s > floor_s else floor_s + wait_s))

    def rejected(self, address: str) -> None:
        """A node answered at a seed's address, and one end rejected the other."""
        if address in self._seeds:
            self._seeds[address].rejected = True

    def turned_away(self, address: str, others: Sequence[str], now: float) -> None:
        """The node at `address` has no room for this one: try it again, and these `others`."""
        fresh = [each for each in dict.fromkeys(others) if each not in self._own]
        self._referrals.add(address, fresh, now)

    def joined(self) -> None:
        """This node has joined: it needs no other address to try."""
        self._referrals.clear()

    # --- members ----------------------------------------------------------------------------------

    def remember(self, peers: Iterable[tuple[NodeId, Sequence[str]]], now: float) -> list[DialSeed]:
        """Look for members that a former process knew, as if they had just died.

        A few are dialled at once, the others later. The search for a member ends when it turns out
        to live or to have left.
        """
        unknown = [
            (node_id, tuple(addresses))
            for node_id, addresses in peers
            if addresses and node_id not in self._alive and node_id not in self._dead
        ]
        # So that not all nodes begin with the same member.
        self._rng.shuffle(unknown)
        effects: list[DialSeed] = []
        for number, (node_id, addresses) in enumerate(unknown[: DEAD_MAX - len(self._dead)]):
            late = max(0, number + 1 - REMEMBERED_AT_ONCE)
            dead = self._bury(node_id, addresses, now, now + late * DIAL_INTERVAL_S)
            if not late:
                effects += self._dial_dead(dead, now)
        return effects

    def member_alive(self, node_id: NodeId, addresses: Sequence[str]) -> None:
        """A member lives at these addresses: seeds among them need no dial."""
        self._forget_dead(node_id)
        if self._alive.get(node_id) == tuple(addresses):
            return
        self._forget_alive(node_id)
        self._alive[node_id] = tuple(addresses)
        for address in addresses:
            self._served[address] = self._served.get(address, 0) + 1
            seed = self._seeds.get(address)
            if seed is not None:
                seed.due = None
                seed.attempts = 0
                seed.served = True

    def linked(self, node_id: NodeId) -> None:
        """A link to this member is up, so a seed at its address has greeted this node."""
        for address in self._alive.get(node_id, ()):
            if address in self._seeds:
                self._seeds[address].rejected = False

    def member_dead(self, node_id: NodeId, now: float) -> None:
        """A member died: try its addresses now and then, for it may come back there."""
        addresses = self._alive.get(node_id, ())
        self._forget_alive(node_id)
        if addresses:
            if len(self._dead) >= DEAD_MAX:
                self._forget_dead(next(iter(self._dead)))
            wait_s = self._rng.uniform(DEAD_BACKOFF_MIN_S / 2, DEAD_BACKOFF_MIN_S)
            self._bury(node_id, addresses, now, now + wait_s)
        self._wake_seeds(now)

    def member_left(self, node_id: NodeId, now: float) -> None:
        """A member left on purpose: do not look for it."""
        self._forget_alive(node_id)
        self._forget_dead(node_id)
        self._wake_seeds(now)

    # --- queries --------------------------------------------------------------------------------

    def reached(self, addresses: Iterable[str]) -> int:
        """How many of these have answered, or are a living member's."""
        return sum(
            address in self._served or (address in self._seeds and self._seeds[address].answered)
            for address in addresses
        )

    def greeted(self, addresses: Iterable[str]) -> int:
        """As `reached`, without live members whose last handshake with this node was rejected."""
        found = [(each, self._seeds[each]) for each in addresses if each in self._seeds]
        return sum(
            seed.answered or (address in self._served and not seed.rejected)
            for address, seed in found
        )

    def is_served(self, address: str) -> bool:
        """Whether a living member is at this address."""
        return address in self._served

    # --- deadlines ------------------------------------------------------------------------------

    @property
    def wake_at(self) -> float | None:
        """When `advance` has work, or None."""
        return self._timer.wake_at

    def advance(self, now: float) -> list[DialSeed]:
        """Dial the address that is due for the longest time; one a second."""
        if self.wake_at is None or self.wake_at > now:
            return []
        effects = self._fire_due(now) if self._next_dial_at <= now else []
        effects += self._referrals.advance(now)
        waits = [seed.due for seed in self._seeds.values() if seed.due is not None]
        waits += [dead.due for dead in self._dead.values()]
        self._timer.wake_at = max(min(waits), self._next_dial_at) if waits else None
        if self._referrals.due is not None:
            self._timer.set(self._referrals.due)
        return effects

    def _fire_due(self, now: float) -> list[DialSeed]:
        for node_id in [n for n, d in self._dead.items() if now - d.since > DEAD_MEMORY_S]:
            self._forget_dead(node_id)
        due: list[tuple[float, str, bool]] = [
            (seed.due, address, False)
            for address, seed in self._seeds.items()
            if seed.due is not None and seed.due <= now
        ]
        due += [(dead.due, each, True) for each, dead in self._dead.items() if dead.due <= now]
        for _, key, is_dead in sorted(due):
            if is_dead:
                effects = self._fire_dead(NodeId(key), now)
            else:
                effects = self._dial(key, self._seeds[key], now)
            if effects:
                self._next_dial_at = now + DIAL_INTERVAL_S
                return effects
        return []

    def _dial(self, address: str, seed: _Seed, now: float) -> list[DialSeed]:
        if address in self._served:
            seed.due = None
            return []
        seed.attempts += 1
        seed.due = self._timer.set(now + DIAL_LOST_S)
        return [DialSeed(address)]

    def _bury(self, node_id: NodeId, addresses: tuple[str, ...], now: float, due: float) -> _Dead:
        if node_id.instance:
            others = self._instances.setdefault(node_id.identity, [])
            if len(others) >= INSTANCES_MAX:
                self._forget_dead(self._rng.choice(others))
            others.append(node_id)
        far_due = now + self._rng.uniform(0.0, DEAD_BACKOFF_FAR_S)
        dead = self._dead[node_id] = _Dead(addresses, now, self._timer.set(due), far_due)
        return dead

    def _forget_dead(self, node_id: NodeId) -> None:
        if self._dead.pop(node_id, None) is not None and node_id.instance:
            self._instances[node_id.identity].remove(node_id)

    def _fire_dead(self, node_id: NodeId, now: float) -> list[DialSeed]:
        """Dial a dead member if it is this node's to look for; otherwise look again later."""
        dead = self._dead[node_id]
        if dead.far_due <= now:
            dead.far_due = now + DEAD_BACKOFF_FAR_S * self._rng.uniform(0.5, 1.0)
        elif not self._is_neighbour(node_id):
            self._put_off(dead, now)
            return []
        return self._dial_dead(dead, now)

    def _dial_dead(self, dead: _Dead, now: float) -> list[DialSeed]:
        address = dead.addresses[dead.dials % len(dead.addresses)]
        dead.dials += 1
        self._put_off(dead, now)
        # If another member lives there now, there is nothing to find.
        if address in self._served or address in self._own:
            return []
        return [DialSeed(address)]

    def _put_off(self, dead: _Dead, now: float) -> None:
        dead.attempts += 1
        top = min(DEAD_BACKOFF_MAX_S, DEAD_BACKOFF_MIN_S * 2.0 ** min(dead.attempts, 16))
        dead.due = self._timer.set(now + self._rng.uniform(top / 2, top))

    def _forget_alive(self, node_id: NodeId) -> None:
        """Forget the addresses of a living member. After this call both tables may be changed."""
        if self._shares:
            self._alive, self._served = self._alive.copy(), self._served.copy()
            self._shares = False
        for address in self._alive.pop(node_id, ()):
            self._served[address] -= 1
            if not self._served[address]:
                del self._served[address]

    def _wake_seeds(self, now: float) -> None:
        """Try seeds again that rested because a living member was at their address.

        No member is ever at a seed that is a name. Such a seed is looked up now and then once it
        has answered, and soon when this node is alone. The member behind it is looked for under its
        own address.
        """
        for address, seed in self._seeds.items():
            if address in self._served:
                continue
            if self._alive and (seed.due is not None or (seed.answered and not seed.served)):
                continue
            soon = now + self._rng.uniform(1.0, 2.0) * SEED_BACKOFF_MIN_S
            if seed.due is None or seed.due > soon:
                seed.due = self._timer.set(soon)
