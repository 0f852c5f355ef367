"""Data for the live page (web dashboard): one node's view of the cluster and its recent history.

http.py serves the data and admin/page renders it. The data is bounded in size: above MAX_MEMBERS
members, it lists only this node, its neighbors, and suspect or dead members. A "branch" is this
node's position (parent and children) in one publisher's broadcast tree.
"""

import asyncio
import contextlib
import itertools
import time
from collections import Counter, deque
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import plumtree_quic
from plumtree_quic import structs
from plumtree_quic.admin.application import (
    RATE_INTERVALS,
    ApplicationRecorder,
    failure_counts,
    percentile_ms,
)
from plumtree_quic.admin.reports import notices
from plumtree_quic.api.delegate import ClusterEvent
from plumtree_quic.api.members import Branch, Member, Peer
from plumtree_quic.errors import PlumtreeError, escape
from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.messages.signed import MemberState
from plumtree_quic.node import Node
from plumtree_quic.node.application import ApplicationStatus
from plumtree_quic.node.node import runtime_of
from plumtree_quic.observe.health import expires_soon
from plumtree_quic.observe.losses import LOSSES
from plumtree_quic.runtime.supervisor import SupervisedTask
from plumtree_quic.security.audit import KINDS

MAX_MEMBERS = 100
# The top of the page names up to this many failed, suspect and silent members, and seeds.
MAX_NAMED = 10
MAX_BRANCHES = 50
MAX_ZONES = 20
MAX_EVENTS = 50
MAX_DETAIL_CHARACTERS = 300
# Keep five minutes of history, so that operators can see what happened before they opened the page.
SAMPLE_INTERVAL_S = 2.0
MAX_SAMPLES = 150
# Latency percentiles cover this many of the most recent samples, which is one minute.
LATENCY_SAMPLES = 30

_RATE_COUNTERS = {
    "delivered": "messages_delivered",
    "broadcast": "messages_accepted",
    "bytes_in": "net_bytes_in",
    "bytes_out": "net_bytes_out",
}
# tree_refused, another of the LOSSES, counts the same bundles.
_POLICY_LOSSES = ("bundles_not_allowed", "bundles_plaintext")
_EPOCH_EVENTS = ("on_member_joined", "on_member_updated", "on_member_left", "on_member_failed")
_MEMBER_EVENT_TEXT = {
    "on_member_joined": "joined",
    "on_member_updated": "restarted",  # other updates are not shown
    "on_member_left": "left",
    "on_member_failed": "failed: it stopped responding and did not refute the suspicion",
    "on_member_suspected": "was suspected: it did not respond",
    "on_member_left_behind": "fell behind: this node stopped waiting for it when publishing",
    "on_member_caught_up": "caught up: this node resumed waiting for it",
    "on_fell_behind": "stopped waiting for this node, which had fallen behind",
}


@structs.frozen
class _Sample:
    taken_at: float
    counter_values: tuple[int, ...]  # the counters in _RATE_COUNTERS
    failures: Counter[str]  # from `_count_failures`
    latency_histogram: list[tuple[float, int]]


class HistoryRecorder:
    """Records a node's recent history: its events, and a counter sample every two seconds."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._samples: deque[_Sample] = deque(maxlen=MAX_SAMPLES)
        self._events: deque[dict[str, Any]] = deque(maxlen=MAX_EVENTS)
        self._epochs: dict[NodeId, int] = {}  # of the live members
        self._tasks: list[SupervisedTask] = []
        self.application = ApplicationRecorder(node, time.monotonic())

    def start(self) -> None:
        """Start recording, until `close` is called or the node stops."""
        self._tasks = [
            SupervisedTask("live page", job) for job in (self._record_samples, self._record_events)
        ]

    async def close(self) -> None:
        """Stop recording."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*(job.task for job in self._tasks), return_exceptions=True)

    async def _record_samples(self) -> None:
        with contextlib.suppress(PlumtreeError):  # the node has stopped
            listeners = runtime_of(self._node).running().delivery.topic_listeners
            listeners.append(self.application.count_topics)
            try:
                while True:
                    sample = _take_sample(self._node)
                    self._samples.append(sample)
                    self.application.sample(sample.taken_at)
                    await asyncio.sleep(SAMPLE_INTERVAL_S)
            finally:
                listeners.remove(self.application.count_topics)

    async def _record_events(self) -> None:
        with contextlib.suppress(PlumtreeError):  # the node has stopped
            members = runtime_of(self._node).running().driver.members
            self._epochs = {each.node_id: each.epoch for each in members if each.is_live}
            async for event in self._node.events():
                has_new_epoch = self._update_epoch(event)
                is_routine = event.kind == "on_member_updated" and not has_new_epoch
                if not is_routine and (entry := _format_event(event)) is not None:
                    self._events.appendleft(entry)

    def _update_epoch(self, event: ClusterEvent) -> bool:
        """Return whether the event's member has restarted without having left or failed."""
        if event.node_id is None or event.kind not in _EPOCH_EVENTS:
            return False
        previous = self._epochs.pop(event.node_id, None)
        member = runtime_of(self._node).running().driver.members.get(member_key(event.node_id))
        if member is None or not member.is_live:
            return False
        self._epochs[event.node_id] = member.epoch
        return previous not in (None, member.epoch)

    def events(self) -> list[dict[str, Any]]:
        """Return the events, newest first."""
        return list(self._events)

    def rates(self) -> dict[str, list[float]]:
        """Return the per-second rates between consecutive samples, oldest first."""
        sample_pairs = list(itertools.pairwise(self._samples))
        return {
            name: [
                round(
                    (after.counter_values[index] - before.counter_values[index])
                    / (after.taken_at - before.taken_at),
                    1,
                )
                for before, after in sample_pairs
            ]
            for index, name in enumerate(_RATE_COUNTERS)
        }

    def recent_rates(self, stats: Mapping[str, int], now: float) -> dict[str, float]:
        """Return the per-second rates up to `now`, over the same window as the page's tables."""
        if not self._samples:
            return dict.fromkeys(_RATE_COUNTERS, 0.0)
        start = list(self._samples)[-RATE_INTERVALS - 1 :][0]
        elapsed_s = max(now - start.taken_at, 1.0)
        return {
            name: round((stats[key] - before) / elapsed_s, 2)
            for (name, key), before in zip(
                _RATE_COUNTERS.items(), start.counter_values, strict=True
            )
        }

    def failures_before(self) -> Counter[str]:
        """Return the failures as of the oldest sample, five minutes ago."""
        return self._samples[0].failures if self._samples else Counter()

    def latencies(self) -> list[tuple[float, int]]:
        """Return the cumulative delivery latency histogram for the last minute."""
        if not self._samples:
            return []
        recent_samples = list(self._samples)[-LATENCY_SAMPLES:]
        bucket_pairs = zip(
            recent_samples[0].latency_histogram, recent_samples[-1].latency_histogram, strict=True
        )
        return [(bound, after - before) for (bound, before), (_, after) in bucket_pairs]


def view(node: Node, recorder: HistoryRecorder) -> dict[str, Any]:
    """Return everything that the page shows, as JSON-serializable data.

    Raises:
        NodeClosed: the node is not running.
    """
    health = node.health()
    stats = node.stats()
    now = time.monotonic()
    members = node.members()
    # A link to a member that has failed or left lingers for a few seconds but is unusable.
    gone_ids = {
        each.node_id for each in members if each.state in (MemberState.DEAD, MemberState.LEFT)
    }
    links = {peer.node_id: peer for peer in node.peers() if peer.node_id not in gone_ids}
    branches = node.tree()
    # A link is active if we push messages on it, or if the peer is our parent in a broadcast tree.
    active_ids = {branch.parent for branch in branches} | {key for key in links if links[key].eager}
    local_member = next(member for member in members if member.node_id == node.id)
    replaced = ApplicationStatus(node).replaced_members()
    # A replaced member needs no attention, and would otherwise be shown as failed for an hour.
    members = [member for member in members if member.node_id not in replaced]
    shown_members = _members_to_show(members, links, local_member)
    joiner = runtime_of(node).running().joiner
    silent_seeds, seed_error = ([], "") if joiner.has_found_cluster() else joiner.silent_seeds()
    expires_at = stats["certificate_not_after"]
    lifetime_s = expires_at - stats["certificate_not_before"]
    latencies = recorder.latencies()
    failures = _count_failures(node, stats)
    recent_failures = failures - recorder.failures_before()
    return {
        "version": plumtree_quic.__version__,
        "at": time.time(),
        "id": node.id,
        "name": node.id.name,
        "address": node.address,
        "zone": local_member.zone,
        "health": {"status": health.status.value, "reasons": list(health.reasons)},
        "not_ready": list(node.readiness()),
        "notices": notices(node, members),
        "failures": {
            name: {"total": failures[name], "recent": recent_failures[name]}
            for name in ("calls", "dead_letters")
        },
        "given_up": stats["messages_given_up"],
        "certificate_ends": expires_at,  # when the certificate expires, in Unix time
        "certificate_ends_soon": expires_soon(
            expires_at - time.time(), lifetime_s, node.config.health
        ),
        "crl_not_after": stats.get("crl_not_after"),
        "crl_overdue": stats.get("crl_overdue", 0),
        "members": [
            _format_member(member, links.get(member.node_id), member.node_id in active_ids)
            for member in shown_members
        ],
        "members_alive": len(_ids_in_state(members, MemberState.ALIVE)),
        "members_suspect": _abbreviate(_ids_in_state(members, MemberState.SUSPECT)),
        "members_failed": _abbreviate(_ids_in_state(members, MemberState.DEAD)),
        "members_silent": _abbreviate(joiner.silent_members()),
        "members_left": len(_ids_in_state(members, MemberState.LEFT)),
        "members_known": len(members),
        "silent_seeds": _abbreviate(silent_seeds),
        "seed_error": seed_error,
        "zones": _count_by_zone(members),
        "trees": [_format_branch(branch) for branch in branches[:MAX_BRANCHES]],
        "every_s": SAMPLE_INTERVAL_S,  # the interval between the values in "rates"
        "rates": recorder.rates(),
        "recent_rates": recorder.recent_rates(stats, now),
        "messages_delivered": stats["messages_delivered"],
        "messages_broadcast": stats["messages_accepted"],
        "lost": failures["lost"],
        "lost_lately": recent_failures["lost"],  # in the last five minutes
        "latency_ms": {
            "half": percentile_ms(0.5, latencies),  # p50
            "most": percentile_ms(0.99, latencies),  # p99
        },
        "events": recorder.events(),
        **recorder.application.view(now),
    }


def _take_sample(node: Node) -> _Sample:
    stats = node.stats()
    return _Sample(
        time.monotonic(),
        tuple(stats[key] for key in _RATE_COUNTERS.values()),
        _count_failures(node, stats),
        node.measures().delivery_latency.cumulative(),
    )


def _count_failures(node: Node, stats: Mapping[str, int]) -> Counter[str]:
    counts = failure_counts(node)
    counts["lost"] = sum(stats.get(key, 0) for key in LOSSES if key not in _POLICY_LOSSES)
    return counts


def _ids_in_state(members: Iterable[Member], state: MemberState) -> list[NodeId]:
    return sorted(member.node_id for member in members if member.state is state)


def _abbreviate(names: Sequence[str]) -> dict[str, Any]:
    return {"count": len(names), "first": names[:MAX_NAMED]}


def _members_to_show(
    members: Sequence[Member], links: Mapping[NodeId, Peer], local_member: Member
) -> list[Member]:
    """Return all members or, in a large cluster, this node, its neighbors and failing members."""
    if len(members) <= MAX_MEMBERS:
        return list(members)
    neighbors = [member for member in members if member.node_id in links]
    failing_members = [
        member
        for member in members
        if member.node_id not in links and member.state in (MemberState.SUSPECT, MemberState.DEAD)
    ]
    return [local_member, *neighbors, *failing_members][:MAX_MEMBERS]


def _format_member(member: Member, link: Peer | None, is_active: bool) -> dict[str, Any]:
    address = member.addresses[0] if member.addresses else ""
    link_info = None
    if link is not None:
        address += " (cannot be dialed)" if link.undialable else ""
        # "carries" is whether messages are pushed on this link, in either direction.
        link_info = {"carries": is_active, "rtt_ms": round(link.rtt_s * 1000, 2)}
    return {
        "id": member.node_id,
        "name": member.node_id.name,
        "state": member.state.name.lower(),
        "zone": member.zone,
        "data": member.data,
        "address": address,
        "link": link_info,
    }


def _format_branch(branch: Branch) -> dict[str, Any]:
    return {
        "origin": branch.origin,
        "parent": branch.parent,
        "children": list(branch.children),
        "hops": branch.hops,
        "age_s": round(branch.age_s, 1),
    }


def _count_by_zone(members: Iterable[Member]) -> list[dict[str, Any]]:
    """Count each zone's alive members, and all that have not left. The largest zone is first."""
    known_counts = Counter(each.zone for each in members if each.state is not MemberState.LEFT)
    alive_counts = Counter(member.zone for member in members if member.state is MemberState.ALIVE)
    return [
        {"zone": zone, "known": count, "alive": alive_counts[zone]}
        for zone, count in known_counts.most_common(MAX_ZONES)
    ]


def _format_event(event: ClusterEvent) -> dict[str, Any] | None:
    """Format an event for display, or return None for routine events."""
    member_name = ""
    if event.kind in _MEMBER_EVENT_TEXT:
        assert event.node_id is not None
        kind = "member"
        description = _MEMBER_EVENT_TEXT[event.kind]
        detail = str(event.node_id)
        member_name = event.node_id.name
    elif event.kind == "on_loss":
        kind = "loss" if event.detail["is_final"] else "delay"
        description = str(event.detail["what"])
        count = event.detail["count"]
        detail = "once" if count == 1 else f"{count} times"
    elif event.kind == "on_security_event":
        kind = "security"
        description = KINDS[str(event.detail["kind"])]
        fields = ", ".join(f"{k}={v}" for k, v in event.detail.items() if k != "kind")
        detail = escape(fields, ascii_only=True)
        if len(detail) > MAX_DETAIL_CHARACTERS:
            detail = f"{detail[: MAX_DETAIL_CHARACTERS - 1]}…"
    else:
        return None
    at = time.time() - (time.monotonic() - event.at)  # convert to Unix time
    return {"at": at, "kind": kind, "who": member_name, "what": description, "detail": detail}
