"""Judges whether other services should rely on a node now, which is what /readyz answers.

A node that reaches no other member is not ready, but only for a while. It may be the first member
of a cluster, or the last; and when a network fails, all nodes are alone at once. If they stayed
unready, an orchestrator that starts members one by one would wait for ever, and a service whose
members all work would have no address left. Reads no clock.
"""

from collections.abc import Iterator

import attrs

from plumtree_quic.observe.health import Facts

# A node without links is unready for this long, after its start and after it lost its last link.
# Guesses: by then, nodes that start at the same time have started, and a switch has restarted.
START_ALONE_S = 30.0
LOST_ALONE_S = 60.0
# A node whose last link is replaced within this time stays ready.
GAP_S = 2.0


def judge(facts: Facts) -> tuple[str, ...]:
    """Say why the node is not ready, one sentence a reason. The result is empty when it is."""
    return (*_certificate(facts), *_store(facts), *_company(facts))


def _certificate(facts: Facts) -> Iterator[str]:
    if facts.wall < facts.not_before:
        yield f"our certificate is not valid before {facts.not_before}"
    if facts.wall > facts.not_after:
        yield f"our certificate ended at {facts.not_after}"
    if facts.why_revoked:
        yield "our certificate is revoked, or denied by our policy"
    if facts.ca_fault:
        yield f"no CA vouches for our certificate any more: {facts.ca_fault}"


def _store(facts: Facts) -> Iterator[str]:
    if facts.store_failing:
        yield f"broadcasts are refused, for they could not be kept: {facts.store_failing}"


def _company(facts: Facts) -> Iterator[str]:
    if facts.links:
        if facts.is_syncing:
            yield "the member list is still being fetched"
        return
    if facts.is_joining:
        yield "no seed has answered yet, and there is time left to"
    elif facts.seed_refusal:
        # No time limit: a seed is alive, so this node is neither the first member nor the last.
        yield f"alone: none of {facts.seeds} seeds lets us in (last: {facts.seed_refusal})"
    elif facts.was_linked:
        if facts.met and GAP_S <= facts.alone_s < LOST_ALONE_S:
            yield (
                f"all {facts.met} other members are silent; after {LOST_ALONE_S:.0f} s alone "
                "this node counts as ready again, for it may be the last one"
            )
    elif (facts.met or (facts.seeds and not facts.is_seed)) and facts.alone_s < START_ALONE_S:
        yield (
            f"no other member answers yet; {START_ALONE_S:.0f} s after its start this node counts "
            "as ready alone, for it may be the first one"
        )


@attrs.define
class Company:
    """Since when a node has been without a link to a living member.

    since: monotonic seconds; at first the node's start. was_linked: whether it ever had a link.
    """

    since: float
    was_linked: bool = False

    def look(self, links: int, now: float) -> float:
        """Return for how many seconds there has been no link; 0 while there is one."""
        if links:
            self.since, self.was_linked = now, True
        return now - self.since
