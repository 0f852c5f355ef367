"""What commands and the live page show of a node, ready for JSON."""

import time
from typing import Any

import attrs

from plumtree_quic.admin.control_client import check_condition
from plumtree_quic.messages import MemberState
from plumtree_quic.node import HealthStatus, Node, Peer
from plumtree_quic.observe.losses import DELAYS, LOSSES


def status(node: Node) -> dict[str, Any]:
    """Return health, members, links and counters: at least what `plumtree-quic status` shows."""
    return {**_head(node), **members(node), **peers(node), "stats": node.stats()}


def members(node: Node) -> dict[str, Any]:
    """Return every known member, and whether it is a seed of this node."""
    seeds = node.seeds()
    return {
        "members": [
            {
                "node_id": each.node_id,
                "instance": each.node_id.instance,
                "state": each.state.name.lower(),
                "zone": each.zone,
                "addresses": list(each.addresses),
                "epoch": each.epoch,
                "incarnation": each.incarnation,
                "handlers": list(each.handlers),
                "policy_digest": each.policy_digest,
                "data": each.data,
                "seed": each.node_id in seeds,
            }
            for each in node.members()
        ]
    }


def peers(node: Node) -> dict[str, Any]:
    """Return the links of this node."""
    return {"peers": [_peer(each) for each in node.peers()]}


def tree(node: Node) -> dict[str, Any]:
    """Return the node's place in the tree of each origin, the most recently heard first."""
    return {
        "node_id": node.id,
        "branches": [{**attrs.asdict(each), "age_s": round(each.age_s, 3)} for each in node.tree()],
    }


def pulse(node: Node) -> dict[str, Any]:
    """Return the values that change every second, without a list of all members.

    latency: for each upper bound in seconds (None: any), the number of messages since the start
      that took no longer from their signature to this application.
    at: the monotonic clock of this node.
    """
    states = [each.state.name.lower() for each in node.members()]
    stats = node.stats()
    return {
        **_head(node),
        **peers(node),
        "at": time.monotonic(),
        "members": {state: states.count(state) for state in dict.fromkeys(states)},
        "stats": stats,
        "latency": [
            [None if bound == float("inf") else bound, count]
            for bound, count in node.measures().delivery_latency.cumulative()
        ],
        "losses": [
            {"reason": reason, "count": stats[reason], "final": reasons is LOSSES, "what": what}
            for reasons in (LOSSES, DELAYS)
            for reason, what in reasons.items()
            if stats.get(reason)
        ],
    }


def update_order(node: Node) -> list[str]:
    """Return the living members in the order in which a rolling restart disturbs the trees least.

    Members that relay least come first, as far as this node sees: by the number of other origins
    whose messages a member brings here (for this node: forwards), then by the number of trees that
    use the link to it, then by name. Members that this node was given as seeds go last, in the same
    order, so that starting nodes find the others.
    """
    me, seeds = node.id, node.seeds()
    relays: dict[str, int] = {}
    uses: dict[str, int] = {}
    for branch in node.tree():
        relay = me if branch.children else None
        for each in (branch.parent, relay):
            if each is not None and each != branch.origin:
                relays[each] = relays.get(each, 0) + 1
        for each in (branch.parent, *branch.children, me):
            if each is not None:
                uses[each] = uses.get(each, 0) + 1
    living = [
        each.node_id
        for each in node.members()
        if each.state in (MemberState.ALIVE, MemberState.SUSPECT)
    ]
    return sorted(
        living, key=lambda each: (each in seeds, relays.get(each, 0), uses.get(each, 0), each)
    )


def lacks(node: Node, wanted: str) -> list[str]:
    """Return what is missing until the node is `wanted`, one sentence each.

    wanted: "healthy", "ready", "converged" (`Node.unsettled`), or "peers=N" for N other living
      members. Raises ConfigError for anything else.
    """
    check_condition(wanted)
    if wanted == "healthy":
        health = node.health()
        return [] if health.status is HealthStatus.HEALTHY else list(health.reasons)
    if wanted == "ready":
        return list(node.readiness())
    if wanted == "converged":
        return node.unsettled()
    count, there = int(wanted.partition("=")[2]), node.peer_count()
    return [f"{there} of {count} other members are alive"] if there < count else []


def _head(node: Node) -> dict[str, Any]:
    health = node.health()
    return {
        "node_id": node.id,
        "address": node.address,
        "engine": attrs.asdict(node.engine),
        "health": health.status.value,
        "reasons": list(health.reasons),
        "not_ready": list(node.readiness()),
    }


def _peer(peer: Peer) -> dict[str, Any]:
    return {
        "node_id": peer.node_id,
        "address": peer.address,
        "zone": peer.zone,
        "eager": peer.eager,
        "rtt_ms": round(peer.rtt_s * 1000, 3),
        "wire": peer.version,
        "undialable": peer.undialable,
        "engine": peer.engine,
        "key_exchange": peer.key_exchange,
    }
