"""Dials the seeds through which a node joins, and reports how far each has got."""

from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING

import attrs

from plumtree_quic import structs
from plumtree_quic.config.node import MAX_SEEDS
from plumtree_quic.errors import PlumtreeError
from plumtree_quic.ids import NodeId

if TYPE_CHECKING:
    from plumtree_quic.driver.components import Components


@structs.frozen(kw_only=True)
class JoinProgress:
    """A snapshot of a node's join, and of its dials to some seeds.

    Attributes:
        own_seeds: the seeds that have turned out to be this node.
        has_connected: whether any link has ever come up.
        never_connected: whether the node dials seeds other than itself, but has never had a link.
        seeks_former_peers: whether it is still trying to reach members from before its restart.
        is_first_sync_pending: whether it waits for its initial member list before it is ready.
        is_fetching_members: whether it has a link, but lacks the member list or some records.
        last_error: the error of the most recent failed dial.
        others: the given seeds, without duplicates and those known to be this node.
        are_resolved: whether the DNS lookup of every given seed has succeeded or failed.
        has_response: whether one of them or a former peer responded, or they are all this node.
        is_retrying: whether one that is a live member is being redialed after a rejection.
        unresponsive: those of `others` that have not responded, each with its last error.
    """

    own_seeds: frozenset[str]
    has_dialed: bool
    has_connected: bool
    never_connected: bool
    seeks_former_peers: bool
    link_count: int
    is_first_sync_pending: bool
    is_fetching_members: bool
    last_error: PlumtreeError | None
    others: list[str]
    is_only_seed: bool
    are_resolved: bool
    has_response: bool
    is_retrying: bool
    accepted_count: int
    unresponsive: dict[str, PlumtreeError | None]


@attrs.define(eq=False, repr=False)
class Seeds:
    """The seeds of a started driver. Each is a "host:port", and may be the node's own address."""

    _driver: "Components"

    def dial(self, seeds: Collection[str], *, configured: Collection[str]) -> list[str]:
        """Start dialing these seeds, and return them without the node's advertised address."""
        dialer = self._driver.dialer
        others = [seed for seed in dict.fromkeys(seeds) if seed != self._driver.signer.address]
        dialer.self_seeds.update(set(seeds).difference(others))
        if others:
            dialer.dial_seeds(others)
        # An application may keep calling `join` with new addresses, so evict the oldest.
        permanent = set(configured)
        extra_seeds = [address for address in dialer.seeds if address not in permanent]
        for seed in extra_seeds[:-MAX_SEEDS]:
            dialer.drop_seed(seed)
        return others

    def dial_remembered(self, peers: Sequence[tuple[NodeId, Sequence[str]]]) -> None:
        """Also dial the members that this node knew before it restarted."""
        self._driver.dialer.dial_remembered(peers)

    def dialed(self) -> list[str]:
        """Return the seeds that the node dials, whether configured or passed to `join`."""
        return list(self._driver.dialer.seeds)

    def progress(self, seeds: Collection[str] = ()) -> JoinProgress:
        """Return the state of the node's join, and of its dials to `seeds`."""
        driver = self._driver
        dialer = driver.dialer
        tracker = driver.core.seeds
        own_addresses = {driver.signer.address, *dialer.self_seeds}
        others = [seed for seed in dict.fromkeys(seeds) if seed not in own_addresses]
        dialing = list(filter(dialer.is_dialing, seeds))
        has_connected = driver.counters.links_up > 0
        link_count = len(driver.core.peers())
        is_only_seed = dialer.self_seeds.issuperset(seeds)
        return JoinProgress(
            own_seeds=frozenset(dialer.self_seeds),
            has_dialed=bool(dialer.seeds),
            has_connected=has_connected,
            never_connected=not has_connected and not own_addresses.issuperset(dialer.seeds),
            seeks_former_peers=bool(dialer.missing_members()),
            link_count=link_count,
            is_first_sync_pending=driver.member_sync.is_pending,
            is_fetching_members=link_count > 0 and not driver.core.is_synced,
            last_error=dialer.seed_rejection() or dialer.last_seed_error,
            others=others,
            is_only_seed=is_only_seed,
            are_resolved={*dialer.seed_addresses, *dialer.seed_errors}.issuperset(seeds),
            has_response=tracker.count_reached(seeds) > 0 or is_only_seed or dialer.has_rejoined,
            is_retrying=tracker.count_reached(dialing) > tracker.count_accepted(dialing),
            accepted_count=tracker.count_accepted(seeds),
            unresponsive={
                seed: dialer.seed_errors.get(seed)
                for seed in others
                if not tracker.count_reached([seed])
            },
        )
