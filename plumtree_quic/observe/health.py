"""Judges the health of a node: one rule for each concern, and each reason says what to do.

Rules look at the last minute only, so that a fault that is over worries nobody. The thresholds are
those of `HealthConfig`.
"""

import datetime
from collections.abc import Callable, Iterator
from enum import Enum
from operator import itemgetter

import attrs

from plumtree_quic.config import HealthConfig
from plumtree_quic.ids import NodeId
from plumtree_quic.observe.callback_health import Trouble
from plumtree_quic.observe.partition import named
from plumtree_quic.observe.publish_stall import Bottleneck
from plumtree_quic.proto.membership.local_health import SCORE_MAX

# With fewer grafts or bundles than this, a share of them means nothing.
GRAFTS_MIN = 10
BUNDLES_MIN = 50
# At this score the node takes seven times as long to notice that others have failed. A guess: one
# refutation, or a callback of half a second, is no reason to call an operator.
LOCAL_HEALTH_DEGRADED = 6
# Certificates that are valid for hours are also renewed hours before their end: cert-manager renews
# with a third of their life left, SPIRE with half. A warning at these fractions is never too early.
LIFE_DEGRADED = 4
LIFE_UNHEALTHY = 20
# A subscription is reported when its buffer is this full and its oldest message is UNREAD_S old.
# That is long before the buffer overflows, and a burst that fills a small buffer for a moment is no
# reason. Guesses.
UNREAD_DEGRADED = 0.05
UNREAD_S = 2.0
# Broadcasts may wait this long without any success. Shorter waits are ordinary backpressure.
STALLED_S = 3.0


class HealthStatus(Enum):
    """DEGRADED: something may need attention. UNHEALTHY: the node has a serious fault."""

    HEALTHY = "healthy"
    DEGRADED = "degraded"
    UNHEALTHY = "unhealthy"


@attrs.frozen
class Health:
    """What `Node.health` found. The worst reasons come first.

    Example::

        health = node.health()
        if health.status is not HealthStatus.HEALTHY:
            print("; ".join(health.reasons))
    """

    status: HealthStatus
    reasons: tuple[str, ...]


@attrs.frozen(kw_only=True)
class Facts:
    """What is known of a running node.

    Texts are "" when there is nothing to say.

    - Links: `links` to living members. dial_error: why the last dial to a living member without a
      link failed. undialable: this node's address, if no peer can dial it there.
    - Other members: `alive` and `dead`. lost: which have failed, if they were half of the cluster.
      left_behind: those for which `broadcast` no longer waits. left_us: the publishers that no
      longer wait for this node. deaf: those that cannot hear it.
    - stalled_s: how long broadcasts have waited without any success. bottleneck: for what.
      slowest: the members that confirm messages last.
    - Seeds: how many (`seeds`) the node was given, without itself. is_seed: whether it is one of
      them, so that the cluster may begin with it. seed_refusal: why a seed that answered refused
      this node, or was refused by it. is_joining: the first call of `join` has not ended.
      has_joined: a call has ended. is_syncing: the node is still fetching its first member list.
    - alone_s: for how long the node has had no link. was_linked: whether it had one since its
      start. met: how many members it has met, also before its restart, that have not left.
    - In the last minute: `bundles` were delivered; `repaired` of them were asked for and not
      pushed. grafts_failed: ranges that no peer served. disbelieved: how often a peer did not serve
      what it claimed to have. missing: ranges that are late now.
    - The cache has `cached` of `cache_max` messages, and `cached_bytes_share` of the bytes that it
      may have. At the present rate messages stay for `cached_s` seconds, and they should stay for
      `cache_ttl_s`.
    - store_failing: why the store cannot be written now. In the last minute: store_write_errors,
      store_read_errors, damaged bundles (store_corrupt), and how often the store held links back
      (store_full).
    - files_error: why a file that is on the disk now cannot be used.
    - unread: each subscription whose oldest message has waited for UNREAD_S: what it reads, and how
      full its buffer is, 0 to 1.
    - troubles: what is wrong with functions of the application.
    - pause_s: the longest time in the last minute for which the event loop stood still.
      local_health: Lifeguard's score now.
    - not_before, not_after: the dates of the certificate. wall: the date now. ca_fault: why no CA
      vouches for the certificate any more.
    - clocks_ahead, clocks_behind: nodes whose clock differs from this machine's by more than a
      minute. outsiders: those of them that are no living members. clock_jump_s: by how much this
      machine's clock was set ahead; negative: back.
    """

    links: int = 0
    dial_error: str = ""
    alive: int = 0
    dead: int = 0
    lost: str = ""
    left_behind: tuple[NodeId, ...] = ()
    left_us: tuple[NodeId, ...] = ()
    deaf: tuple[NodeId, ...] = ()
    stalled_s: float = 0.0
    bottleneck: Bottleneck = "links"
    slowest: tuple[NodeId, ...] = ()
    seeds: int = 0
    is_seed: bool = False
    seed_refusal: str = ""
    is_joining: bool = False
    has_joined: bool = True
    is_syncing: bool = False
    alone_s: float = 0.0
    was_linked: bool = False
    met: int = 0
    undialable: str = ""
    bundles: int = 0
    repaired: int = 0
    grafts_failed: int = 0
    missing: int = 0
    cached: int = 0
    cached_bytes_share: float = 0.0
    cache_max: int = 1
    cached_s: float = float("inf")
    cache_ttl_s: float = 0.0
    has_store: bool = False
    store_failing: str = ""
    store_write_errors: int = 0
    store_read_errors: int = 0
    store_corrupt: int = 0
    store_full: int = 0
    disbelieved: int = 0
    files_error: str = ""
    unread: tuple[tuple[str, float], ...] = ()
    troubles: tuple[Trouble, ...] = ()
    pause_s: float = 0.0
    local_health: int = 0
    not_before: datetime.datetime
    not_after: datetime.datetime
    wall: datetime.datetime
    clocks_ahead: tuple[NodeId, ...] = ()
    clocks_behind: tuple[NodeId, ...] = ()
    outsiders: frozenset[NodeId] = frozenset()
    clock_jump_s: float = 0.0
    why_revoked: str = ""
    ca_fault: str = ""
    is_draining: bool = False


_SEE_DIALS = ": run `plumtree-quic connect` with the address of a member that has no link"

_Found = tuple[HealthStatus, str]
_BAD, _POOR = HealthStatus.UNHEALTHY, HealthStatus.DEGRADED


def _connectivity(facts: Facts, limits: HealthConfig) -> Iterator[_Found]:
    """The first node of a cluster is alone and healthy: no seed has refused it, or `join` still
    tries them.
    """
    alive, links = facts.alive - len(facts.deaf), facts.links
    last = f" (last: {facts.dial_error})" if facts.dial_error else ""
    if links == 0 and alive + facts.dead > 0:
        others = "1 other member lives" if alive == 1 else f"{alive} other members live"
        who = others if alive else "it knew others, all silent by now"
        yield (
            _BAD,
            f"no link, though {who}: see whether UDP passes between them and this node, "
            f"and what `plumtree-quic connect` says of its certificate{last}",
        )
    elif links < min(limits.min_peers_degraded, alive):
        yield (
            _POOR,
            f"links to {links} of {alive} other members, and min_peers_degraded is "
            f"{limits.min_peers_degraded}{last or _SEE_DIALS}",
        )
    elif alive == 0 and facts.has_joined and facts.seed_refusal:
        yield _POOR, f"alone: none of {facts.seeds} seeds lets us in (last: {facts.seed_refusal})"


def _reach(facts: Facts, _limits: HealthConfig) -> Iterator[_Found]:
    if facts.undialable:
        yield (
            _POOR,
            f"no other member can dial this node at {facts.undialable}, which it advertises, so a "
            "member that it cannot dial either stays without a link: advertise an address that "
            "leads here (PLUMTREE_ADVERTISE_ADDR)",
        )


def _hearing(facts: Facts, _limits: HealthConfig) -> Iterator[_Found]:
    """Old members and this node have no link, and both work on with the others."""
    if facts.deaf:
        yield (
            _POOR,
            f"{named(facts.deaf)} cannot hear this node, whose name release 0.1.0 cannot read: "
            "upgrade them",
        )


def _split(facts: Facts, _limits: HealthConfig) -> Iterator[_Found]:
    """`_connectivity` reports a node that has lost all others."""
    if facts.lost and facts.alive:
        yield (
            _POOR,
            f"{facts.lost}, so this may be one side of a split cluster: see whether UDP passes "
            "between them and this node, and start those that have stopped",
        )


def ends_soon(left_s: float, life_s: float, limits: HealthConfig) -> bool:
    """Whether a certificate should have been renewed by now.

    left_s: how long it is still valid. life_s: how long it was valid when it was issued.
    """
    return left_s < min(limits.certificate_degraded, life_s / LIFE_DEGRADED)


def _certificate(facts: Facts, limits: HealthConfig) -> Iterator[_Found]:
    if facts.why_revoked:
        why = facts.why_revoked.replace("; ", ": ")
        yield _BAD, f"this node's certificate is revoked or denied, and others cut it: {why}"
    if facts.ca_fault:
        yield _BAD, "no CA vouches for this node's certificate any more: replace the CA"
    left_s = (facts.not_after - facts.wall).total_seconds()
    life_s = (facts.not_after - facts.not_before).total_seconds()
    fix = "put a new one in its place, which is taken while the node runs"
    date = f"{facts.not_after:%Y-%m-%d %H:%M} UTC"
    if left_s <= 0:
        yield _BAD, f"this node's certificate has ended, on {date}: {fix}"
    elif left_s < min(limits.certificate_unhealthy, life_s / LIFE_UNHEALTHY):
        yield _BAD, f"this node's certificate ends in {left_s / 60:.0f} minutes, on {date}: {fix}"
    elif ends_soon(left_s, life_s, limits):
        left = f"{left_s / 86_400:.1f} days" if left_s >= 86_400 else f"{left_s / 3600:.1f} hours"
        yield _POOR, f"this node's certificate ends in {left}, on {date}: {fix}"


def _files(facts: Facts, _limits: HealthConfig) -> Iterator[_Found]:
    """The node goes on with what it read from the files before."""
    if facts.files_error:
        yield _POOR, f"a file on the disk is unusable: {facts.files_error}"


def _store(facts: Facts, _limits: HealthConfig) -> Iterator[_Found]:
    if facts.store_failing:
        yield _BAD, facts.store_failing
    elif errors := facts.store_write_errors + facts.store_read_errors:
        counts = {
            "`store.failing`": facts.store_write_errors,
            "`store.unreadable`": facts.store_read_errors,
        }
        events = " and ".join(event for event, count in counts.items() if count)
        yield (
            _POOR,
            f"the store's disk failed {errors} times in the last minute, and works again: see "
            f"{events} in the log",
        )
    if facts.store_corrupt:
        yield (
            _POOR,
            f"{facts.store_corrupt} bundles in the store were found damaged in the last minute: "
            "look after its disk",
        )
    if facts.store_full:
        yield (
            _POOR,
            "the store's disk was so far behind in the last minute that links were held back: a "
            'quicker disk, or storage.synchronous="normal"',
        )


def _flow(facts: Facts, _limits: HealthConfig) -> Iterator[_Found]:
    if facts.stalled_s >= STALLED_S:
        members = named(facts.slowest) or "other members"
        cause = {
            "seeds": "no seed has answered yet; check the seeds' names and DNS",
            "store": "the store's disk is too slow, or does not respond",
            "members": f"backpressure from {members}; check the CPU, disk and network there",
            "links": "the links are congested; check bandwidth and packet loss",
        }[facts.bottleneck]
        yield (
            _POOR,
            f"every broadcast() has blocked or timed out for {facts.stalled_s:.0f} s: {cause}",
        )
    if facts.left_behind:
        yield (
            _POOR,
            f"broadcast() no longer waits for {named(facts.left_behind)}, too slow to take all "
            "messages of this node: see whether it has enough CPU and a quick disk, and whether "
            "links are lossy",
        )
    if facts.left_us:
        yield (
            _POOR,
            f"in the last minute this node was too slow for {named(facts.left_us)}, who published "
            "on without waiting for it: give it more CPU, or a better path to the others",
        )


def _grafts(facts: Facts, limits: HealthConfig) -> Iterator[_Found]:
    asked = facts.grafts_failed + facts.repaired
    share = facts.grafts_failed / asked if asked >= GRAFTS_MIN else 0.0
    if share > limits.graft_failure_rate_degraded:
        yield (
            _BAD if share > limits.graft_failure_rate_unhealthy else _POOR,
            f"{share:.0%} of what was asked for in the last minute nobody had: others let messages "
            "go too early (message_cache_ttl, message_cache_max_size, a store), or links are lossy",
        )
    if facts.missing > limits.pending_grafts_degraded:
        yield (
            _POOR,
            f"{facts.missing} announced ranges have not arrived: this node or its neighbours have "
            "too little CPU, or links are lossy",
        )


def _tree(facts: Facts, limits: HealthConfig) -> Iterator[_Found]:
    share = facts.repaired / facts.bundles if facts.bundles >= BUNDLES_MIN else 0.0
    if share > limits.repair_rate_degraded:
        yield (
            _POOR,
            f"{share:.0%} of what came in the last minute had to be asked for: this node is "
            "catching up, or the tree does not hold, for want of CPU or for lossy links",
        )


def _cache(facts: Facts, limits: HealthConfig) -> Iterator[_Found]:
    """With a store a full cache is no reason, because the store keeps the messages."""
    by_number, by_bytes = facts.cached / facts.cache_max, facts.cached_bytes_share
    share = max(by_number, by_bytes)
    cure = (
        "raise message_cache_max_size, or use a store" if by_number >= by_bytes else "use a store"
    )
    if share > limits.cache_utilization_degraded and not facts.has_store:
        kept = f", so messages go after {facts.cached_s:.0f} s" if facts.cached_s < 1e6 else ""
        yield (
            _POOR,
            f"the message cache is {share:.0%} full{kept}, and message_cache_ttl is "
            f"{facts.cache_ttl_s:g} s: {cure}",
        )


def _sync(facts: Facts, _limits: HealthConfig) -> Iterator[_Found]:
    if facts.disbelieved:
        yield (
            _POOR,
            f"{facts.disbelieved} times in the last minute, a peer did not serve what it claims to "
            "have; this node asks other peers",
        )


def _readers(facts: Facts, _limits: HealthConfig) -> Iterator[_Found]:
    """Name only the fullest buffer: an application may have thousands of subscriptions."""
    behind = [each for each in facts.unread if each[1] >= UNREAD_DEGRADED]
    if behind:
        what, share = max(behind, key=itemgetter(1))
        others = f" (and {len(behind) - 1} more)" if len(behind) > 1 else ""
        yield (
            _POOR,
            f"the application does not keep up with its subscription to {what}{others}, which is "
            f"{share:.0%} full: read it faster, or close it with close()",
        )


def _functions(facts: Facts, _limits: HealthConfig) -> Iterator[_Found]:
    for each in facts.troubles:
        if each.raised:
            yield (
                _POOR,
                f"{each.said} raises again and again, last {each.raised}: the log has the "
                "traceback",
            )
        if each.blocked_s:
            yield (
                _POOR,
                f"{each.said} blocked the event loop for {each.blocked_s:.1f} s in the last "
                "minute: write it as `def`, which runs in a thread",
            )
        if each.is_stuck:
            yield _POOR, f"{each.said} does not return: give what it waits for a time-out"
        if each.waiting:
            yield (
                _POOR,
                f"{each.said} has no free place: {each.places} requests are at work and "
                f"{each.waiting} wait; start more members, or raise its `concurrency`",
            )


def _loop(facts: Facts, limits: HealthConfig) -> Iterator[_Found]:
    if facts.pause_s > limits.loop_lag_degraded:
        yield (
            _POOR,
            f"the event loop stood still for {facts.pause_s:.1f} s in the last minute: something "
            "in this process blocks it (run that in a thread), or the machine gives it no CPU",
        )
    if facts.local_health >= LOCAL_HEALTH_DEGRADED:
        score = facts.local_health
        yield (
            _POOR,
            f"this process was late, asleep or cut off: its local health is {score} of "
            f"{SCORE_MAX} (0 is well), and it takes {1 + score} times as long to doubt others",
        )


def _clock(facts: Facts, _limits: HealthConfig) -> Iterator[_Found]:
    """If all other clocks disagree with this machine's, this machine's is wrong."""
    ahead, behind = facts.clocks_ahead, facts.clocks_behind
    if facts.clock_jump_s and not ahead and not behind:
        where = "ahead" if facts.clock_jump_s > 0 else "back"
        yield (
            _POOR,
            f"this machine's clock was set {where} by {abs(facts.clock_jump_s):.0f} s, and no "
            "message has come since that agrees with it: see whether it is right (`timedatectl`), "
            "for nodes refuse what is dated more than a minute in the future",
        )
    if ahead:
        is_ours = _are_all(ahead, facts)
        whose = "this machine's clock is behind" if is_ours else "one of the clocks is wrong"
        yield (
            _BAD if is_ours else _POOR,
            f"this node refuses what {named(ahead)} sends, which is dated more than a minute in "
            f"the future: {whose}; set it right (`timedatectl` shows whether it is synchronized)",
        )
    if behind:
        is_ours = _are_all(behind, facts)
        whose = "this machine's clock is ahead" if is_ours else "one of the clocks is wrong"
        yield (
            _BAD if is_ours else _POOR,
            f"messages of {named(behind)} are more than a minute old when they arrive: {whose}, "
            "and where this one is ahead, others refuse what this node sends; set it right "
            "(`timedatectl` shows whether it is synchronized)",
        )


def _are_all(nodes: tuple[NodeId, ...], facts: Facts) -> bool:
    """Whether these are two nodes at least, and every living member is among them."""
    return len(nodes) > 1 and len(set(nodes) - facts.outsiders) >= facts.alive


def _ending(facts: Facts, _limits: HealthConfig) -> Iterator[_Found]:
    if facts.is_draining:
        yield _POOR, "draining: this node takes no new work until it is restarted"


RULES: dict[str, Callable[[Facts, HealthConfig], Iterator[_Found]]] = {
    "connectivity": _connectivity,
    "reach": _reach,
    "hearing": _hearing,
    "split": _split,
    "certificate": _certificate,
    "files": _files,
    "store": _store,
    "flow": _flow,
    "grafts": _grafts,
    "tree": _tree,
    "cache": _cache,
    "sync": _sync,
    "readers": _readers,
    "functions": _functions,
    "loop": _loop,
    "clock": _clock,
    "draining": _ending,
}
"""The rules, in the order of their reasons."""


def judge(facts: Facts, limits: HealthConfig) -> Health:
    """Apply all rules. The result has the worst status that any of them found."""
    found = [each for rule in RULES.values() for each in rule(facts, limits)]
    bad = tuple(reason for status, reason in found if status is _BAD)
    poor = tuple(reason for status, reason in found if status is _POOR)
    status = _BAD if bad else _POOR if poor else HealthStatus.HEALTHY
    return Health(status, bad + poor)
