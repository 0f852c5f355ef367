"""JSON-serializable reports about a node, for the CLI and the live page."""

import time
from typing import Any

import attrs

from plumtree_quic.admin.control_client import check_condition
from plumtree_quic.messages.signed import MemberState
from plumtree_quic.node import HealthStatus, Node, Peer
from plumtree_quic.observe.losses import DELAYS, LOSSES


def status(node: Node) -> dict[str, Any]:
    """Return the node's health, members, links and counters."""
    return {**_summary(node), **members(node), **peers(node), "stats": node.stats()}


def members(node: Node) -> dict[str, Any]:
    """Return every known member, and whether it is a seed of this node."""
    seeds = node.seeds()
    return {
        "members": [
            {
                "node_id": member.node_id,
                "instance": member.node_id.instance,
                "state": member.state.name.lower(),
                "zone": member.zone,
                "addresses": list(member.addresses),
                "epoch": member.epoch,
                "incarnation": member.incarnation,
                "handlers": list(member.handlers),
                "policy_digest": member.policy_digest,
                "data": member.data,
                "seed": member.node_id in seeds,
            }
            for member in node.members()
        ]
    }


def peers(node: Node) -> dict[str, Any]:
    """Return the links of this node."""
    return {"peers": [_peer(peer) for peer in node.peers()]}


def tree(node: Node) -> dict[str, Any]:
    """Return the node's position in each origin's broadcast tree, most recently active first."""
    return {
        "node_id": node.id,
        "branches": [
            {**attrs.asdict(branch), "age_s": round(branch.age_s, 3)} for branch in node.tree()
        ],
    }


def pulse(node: Node) -> dict[str, Any]:
    """Return a sample of the fast-changing values, without the full member list.

    "latency" is a cumulative histogram of the time from signing to delivery since the node started,
    as [upper bound in seconds, count] pairs. The last bound is None. "at" is the node's monotonic
    clock.
    """
    states = [member.state.name.lower() for member in node.members()]
    stats = node.stats()
    return {
        **_summary(node),
        **peers(node),
        "at": time.monotonic(),
        "members": {state: states.count(state) for state in dict.fromkeys(states)},
        "stats": stats,
        "latency": [
            [None if bound == float("inf") else bound, count]
            for bound, count in node.measures().delivery_latency.cumulative()
        ],
        "losses": [
            {
                "reason": reason,
                "count": stats[reason],
                "final": reasons is LOSSES,
                "what": description,
            }
            for reasons in (LOSSES, DELAYS)
            for reason, description in reasons.items()
            if stats.get(reason)
        ],
    }


def update_order(node: Node) -> list[str]:
    """Return the live members in the restart order that disturbs the broadcast trees least.

    Members that relay the least come first, based on this node's view. They are sorted by the
    number of other origins they relay to this node (for this node itself, the number it forwards),
    then by the number of trees that use their link, then by name. This node's seeds come last,
    sorted the same way, so that restarting nodes can find the cluster.
    """
    me, seeds = node.id, node.seeds()
    relay_counts: dict[str, int] = {}
    tree_counts: dict[str, int] = {}
    for branch in node.tree():
        relay = me if branch.children else None
        for node_id in (branch.parent, relay):
            if node_id is not None and node_id != branch.origin:
                relay_counts[node_id] = relay_counts.get(node_id, 0) + 1
        for node_id in (branch.parent, *branch.children, me):
            if node_id is not None:
                tree_counts[node_id] = tree_counts.get(node_id, 0) + 1
    live = [
        member.node_id
        for member in node.members()
        if member.state in (MemberState.ALIVE, MemberState.SUSPECT)
    ]
    return sorted(
        live,
        key=lambda node_id: (
            node_id in seeds,
            relay_counts.get(node_id, 0),
            tree_counts.get(node_id, 0),
            node_id,
        ),
    )


def unmet_conditions(node: Node, condition: str) -> list[str]:
    """Return the reasons why `condition` does not hold yet, one sentence each.

    `condition` is "healthy", "ready", "converged" (see `Node.unsettled`), or "peers=N" for N other
    live members. Anything else raises ConfigError.
    """
    check_condition(condition)
    if condition == "healthy":
        health = node.health()
        return [] if health.status is HealthStatus.HEALTHY else list(health.reasons)
    if condition == "ready":
        return list(node.readiness())
    if condition == "converged":
        return node.unsettled()
    required, alive = int(condition.partition("=")[2]), node.peer_count()
    return [f"{alive} of {required} other members are alive"] if alive < required else []


def _summary(node: Node) -> dict[str, Any]:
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
