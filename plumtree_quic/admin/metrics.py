"""The counters of a node as metrics for Prometheus::

    body, content_type = render(node)                       # one scrape
    prometheus_client.REGISTRY.register(NodeMetrics(node))  # beside an application's own metrics

docs/monitoring.md explains each metric.
"""

import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping

import attrs
from prometheus_client import CollectorRegistry, ProcessCollector
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)
from prometheus_client.exposition import choose_encoder
from prometheus_client.registry import Collector

from plumtree_quic.driver.counters import END_REASONS
from plumtree_quic.errors import PlumtreeError
from plumtree_quic.messages import Lane, MemberState
from plumtree_quic.net.rejections import REFUSAL_REASONS
from plumtree_quic.node import HealthStatus, Node
from plumtree_quic.observe.histogram import Histogram
from plumtree_quic.observe.losses import DELAYS, LOSSES
from plumtree_quic.observe.measures import Measures

__all__ = ["NodeMetrics", "render"]

_HEALTH = {HealthStatus.HEALTHY: 0, HealthStatus.DEGRADED: 1, HealthStatus.UNHEALTHY: 2}
_LANES = tuple(lane.name.lower() for lane in Lane)


@attrs.frozen
class _Reading:
    """One metric that is read from `Node.stats()`.

    source: the key there, or one key for each value of `label`.
    """

    name: str
    help: str
    source: str | Mapping[str, str]
    label: str = ""

    def family(self, stats: Mapping[str, int] | None) -> Metric:
        """Return the metric with its values; without any if `stats` is None."""
        labels = [self.label] if self.label else None
        kind = CounterMetricFamily if self.name.endswith("_total") else GaugeMetricFamily
        family = kind(self.name, self.help, labels=labels)
        sources = {"": self.source} if isinstance(self.source, str) else self.source
        # Without a store, leave out its metrics. A label that has not occurred yet is a 0.
        if stats is None or not any(key in stats for key in sources.values()):
            return family
        for value, key in sources.items():
            family.add_metric((value,) if self.label else (), stats.get(key, 0))
        return family


_READINGS = (
    # --- messages
    _Reading(
        "plumtree_messages_broadcast_total",
        "Messages that this node broadcast",
        "messages_accepted",
    ),
    _Reading(
        "plumtree_messages_delivered_total",
        "Messages of others that were delivered here",
        "messages_delivered",
    ),
    _Reading(
        "plumtree_messages_received_total",
        "Copies of messages that came: pushed, in pieces, or asked for",
        {"gossip": "copies_gossip", "bulk": "copies_bulk", "sync": "copies_repair"},
        "lane",
    ),
    _Reading(
        "plumtree_messages_duplicate_total",
        "Copies of messages that were here already",
        "messages_duplicate",
    ),
    _Reading(
        "plumtree_losses_total",
        "What was not given to the application, or not to all of it",
        {reason: reason for reason in LOSSES},
        "reason",
    ),
    _Reading(
        "plumtree_delays_total",
        "What has to come a second time, or late",
        {reason: reason for reason in DELAYS},
        "reason",
    ),
    # --- requests
    _Reading(
        "plumtree_requests_total",
        "Requests of others to this node's handlers",
        {
            "answered": "requests_answered",
            "refused": "requests_refused",
            "abandoned": "requests_abandoned",
        },
        "result",
    ),
    _Reading(
        "plumtree_request_pieces_total",
        "Pieces of large requests and replies",
        {"sent": "pieces_sent", "received": "pieces_received", "dropped": "pieces_dropped"},
        "result",
    ),
    _Reading(
        "plumtree_request_pieces_stalled_total",
        "Large requests and replies whose pieces stopped",
        "pieces_stalled",
    ),
    _Reading(
        "plumtree_request_pieces_bytes",
        "Bytes of large requests and replies that arrive or wait",
        "pieces_held_bytes",
    ),
    _Reading("plumtree_handlers_running", "Requests that handlers work on", "handlers_running"),
    _Reading("plumtree_handlers_waiting", "Requests that wait for a place", "handlers_waiting"),
    _Reading("plumtree_handler_errors_total", "Handlers that raised", "handler_errors"),
    _Reading(
        "plumtree_handlers_overdue_total",
        "Handlers that went on for 5 s without an asker",
        "handlers_overdue",
    ),
    # --- flow control
    _Reading(
        "plumtree_members_behind",
        "Members that this node publishes without, for they are too slow",
        "members_behind",
    ),
    _Reading(
        "plumtree_members_left_behind_total",
        "Times that this node stopped waiting for a member",
        "members_left_behind",
    ),
    _Reading(
        "plumtree_members_caught_up_total",
        "Times that this node began to wait for a member again",
        "members_caught_up",
    ),
    _Reading(
        "plumtree_fell_behind_total",
        "Times that a publisher stopped waiting for this node",
        "fell_behind",
    ),
    # --- the tree
    _Reading(
        "plumtree_gossip_sent_total",
        "Bundles pushed, one for each link",
        "bundles_sent",
    ),
    _Reading("plumtree_ihave_sent_total", "Announcements sent", "announcements_sent"),
    _Reading("plumtree_ihave_received_total", "Announcements received", "announcements_received"),
    _Reading("plumtree_graft_sent_total", "Grafts sent", "grafts_sent"),
    _Reading("plumtree_graft_received_total", "Grafts received", "grafts_received"),
    _Reading(
        "plumtree_graft_success_total",
        "Ranges of messages that were asked for and came",
        "graft_successes",
    ),
    _Reading(
        "plumtree_graft_failed_total",
        "Ranges that every announcer was asked for in vain; anti-entropy goes on with them",
        "grafts_failed",
    ),
    _Reading("plumtree_graft_retries_total", "Ranges that were asked for again", "graft_retries"),
    _Reading("plumtree_graft_refused_total", "Grafts that a peer did not serve", "grafts_refused"),
    _Reading("plumtree_prune_sent_total", "Prunes sent", "prunes_sent"),
    _Reading("plumtree_prune_received_total", "Prunes received", "prunes_received"),
    _Reading(
        "plumtree_peer_promotions_total",
        "Links that began to carry a tree",
        "eager_promotions",
    ),
    _Reading(
        "plumtree_peer_demotions_total",
        "Links that ended to carry any tree",
        "eager_demotions",
    ),
    _Reading(
        "plumtree_parent_changes_total",
        "Times that another link became the one that brings an origin's messages",
        "parents_changed",
    ),
    _Reading("plumtree_peer_count", "Links that are up", "links"),
    _Reading("plumtree_eager_peers", "Links on which something is pushed", "links_eager"),
    _Reading("plumtree_lazy_peers", "Links on which all is only announced", "links_lazy"),
    _Reading("plumtree_pending_grafts", "Ranges announced and not here", "missing_ranges"),
    _Reading(
        "plumtree_ihave_queue_size", "Announcements that wait for their batch", "announcements_owed"
    ),
    _Reading("plumtree_cache_size", "Messages that can be served", "cache_messages"),
    _Reading("plumtree_cache_bytes", "Bytes of them", "cache_bytes"),
    _Reading(
        "plumtree_seen_map_size",
        "Streams (a sender in one of its lives) whose seen messages are remembered",
        "streams",
    ),
    # --- packing
    _Reading(
        "plumtree_compression_messages_total",
        "Messages broadcast here that were compressed",
        "packed_messages",
    ),
    _Reading("plumtree_compression_bytes_in_total", "Their bytes before that", "packed_bytes_in"),
    _Reading("plumtree_compression_bytes_saved_total", "Bytes that it saved", "packed_bytes_saved"),
    # --- links
    _Reading("plumtree_peer_added_total", "Links that came up", "links_up"),
    _Reading("plumtree_peer_removed_total", "Links that went down", "links_down"),
    _Reading(
        "plumtree_quic_disconnections_total",
        "Links that went down, by why",
        {reason: f"links_down_{reason}" for reason in END_REASONS},
        "reason",
    ),
    _Reading("plumtree_quic_connections", "Connections, also those on their way", "net_links"),
    _Reading("plumtree_quic_bytes_sent_total", "Bytes of UDP payload sent", "net_bytes_out"),
    _Reading("plumtree_quic_bytes_received_total", "Bytes of UDP payload received", "net_bytes_in"),
    _Reading("plumtree_quic_datagrams_sent_total", "UDP datagrams sent", "net_datagrams_out"),
    _Reading(
        "plumtree_quic_datagrams_received_total", "UDP datagrams received", "net_datagrams_in"
    ),
    _Reading(
        "plumtree_quic_migrations_total",
        "Times that the address of a peer changed under a link",
        "net_moved",
    ),
    _Reading(
        "plumtree_handshakes_begun_total",
        "Handshakes begun, by us or by others",
        {"dialled": "net_dialled", "accepted": "net_accepted"},
        "side",
    ),
    _Reading(
        "plumtree_handshakes_total", "Handshakes after which both ends were content", "net_greeted"
    ),
    _Reading(
        "plumtree_handshakes_refused_total",
        "Handshakes that were refused, by this node or by the peer",
        {reason: f"net_refused_{reason}" for reason in REFUSAL_REASONS},
        "reason",
    ),
    _Reading(
        "plumtree_dials_failed_total",
        "Dials that came to nothing",
        {"refused": "dials_refused", "unreachable": "dials_failed"},
        "reason",
    ),
    _Reading(
        "plumtree_refusals_total",
        "What strangers and peers sent in vain",
        {
            "filter": "net_filtered",
            "retry": "net_bad_tokens",
            "budget": "net_over_budget",
            "links_of_one_peer": "net_links_over_pair",
            "quota": "frames_throttled",
            "signature": "gate_refused",
            "policy": "bundles_not_allowed",
        },
        "reason",
    ),
    _Reading(
        "plumtree_quota_pauses_total",
        "Times that a peer's requests exceeded its quota, so its credit was withheld",
        "lanes_paused",
    ),
    _Reading(
        "plumtree_lane_sent_bytes_total",
        "Bytes of frames sent, by lane",
        {lane: f"net_lane_{lane}_sent" for lane in _LANES},
        "lane",
    ),
    _Reading(
        "plumtree_lane_received_bytes_total",
        "Bytes of frames received, by lane",
        {lane: f"net_lane_{lane}_received" for lane in _LANES},
        "lane",
    ),
    _Reading(
        "plumtree_lane_backlog_bytes",
        "Bytes of frames that wait for room, by lane",
        {lane: f"net_lane_{lane}_backlog" for lane in _LANES},
        "lane",
    ),
    # --- signatures and credentials
    _Reading(
        "plumtree_signatures_checked_total",
        "Signatures that were verified",
        "keys_signatures_checked",
    ),
    _Reading(
        "plumtree_signature_verdicts_total",
        "What was thought of what somebody signed",
        {
            verdict: f"keys_{verdict}"
            for verdict in (
                "good",
                "unknown_key",
                "bad_signature",
                "untrusted",
                "out_of_dates",
                "too_new",
                "too_old",
                "revoked",
                "unsigned",
            )
        },
        "verdict",
    ),
    _Reading(
        "plumtree_certificate_issued_timestamp_seconds",
        "From when on this node's certificate is valid, in seconds since 1970",
        "certificate_not_before",
    ),
    _Reading(
        "plumtree_certificate_expiry_timestamp_seconds",
        "When this node's certificate ends, in seconds since 1970",
        "certificate_not_after",
    ),
    _Reading(
        "plumtree_files_unusable",
        "1 when a certificate, list or policy file that is on the disk now cannot be used",
        "files_unusable",
    ),
    _Reading("plumtree_strikes_total", "Strikes against peers that broke a rule", "strikes"),
    # --- sync and store
    _Reading(
        "plumtree_sync_digests_total",
        "Comparisons of what was seen",
        {"sent": "digests_sent", "received": "digests_received"},
        "direction",
    ),
    _Reading(
        "plumtree_sync_repairs_sent_total",
        "Bundles sent to who asked, from the cache or the store",
        {"cache": "repairs_sent", "store": "repairs_from_store"},
        "source",
    ),
    _Reading("plumtree_store_messages", "Messages in the store", "store_messages"),
    _Reading("plumtree_store_bytes", "Bytes of them", "store_bytes"),
    _Reading("plumtree_store_waiting", "Changes that wait for the disk", "store_waiting"),
    _Reading("plumtree_store_commits_total", "Transactions written", "store_commits"),
    _Reading(
        "plumtree_store_errors_total",
        "Times that the disk failed",
        {"commit": "store_commit_errors", "read": "store_read_errors"},
        "operation",
    ),
    _Reading(
        "plumtree_store_evicted_total",
        "Messages that the store let go, by age or for room",
        "store_evicted",
    ),
    # --- failure detection
    _Reading(
        "plumtree_probes_total",
        "Probes sent to neighbours, and failed",
        {"sent": "swim_pings_sent", "failed": "swim_probes_failed"},
        "result",
    ),
    _Reading(
        "plumtree_accusations_total", "Members accused of silence here", "swim_accusations_made"
    ),
    _Reading(
        "plumtree_refutations_total",
        "Accusations of this node that it refuted",
        "swim_refutations",
    ),
    _Reading(
        "plumtree_members_failed_total", "Members declared failed here", "swim_members_failed"
    ),
    _Reading(
        "plumtree_members_missing",
        "Members that failed together, as half of the cluster or more, and have not returned",
        "members_missing",
    ),
    _Reading(
        "plumtree_local_health_score", "Lifeguard's local health: 0 well, 8 worst", "local_health"
    ),
    # --- the process
    _Reading(
        "plumtree_errors_total",
        "Errors of the node itself, of the application's delegate, and of the security log's file",
        {"node": "errors", "delegate": "delegate_errors", "security_log": "security_log_errors"},
        "where",
    ),
)

_HISTOGRAMS: dict[str, tuple[str, Callable[[Measures], Histogram]]] = {
    "plumtree_delivery_latency_seconds": (
        "From the broadcast, by its origin's clock, to the delivery here",
        lambda measures: measures.delivery_latency,
    ),
    "plumtree_message_hops": (
        "Links that delivered messages had crossed",
        lambda measures: measures.message_hops,
    ),
    "plumtree_message_size_bytes": (
        "Payload of the messages broadcast here",
        lambda measures: measures.message_size,
    ),
    "plumtree_ihave_batch_size": (
        "Announcements in a frame that was sent",
        lambda measures: measures.ihave_batch_size,
    ),
    "plumtree_graft_latency_seconds": (
        "From the first graft for a range until it came",
        lambda measures: measures.grafts.latency,
    ),
    "plumtree_loop_lag_seconds": (
        "How late the event loop ran a timer of this node",
        lambda measures: measures.loop_lag,
    ),
}


class NodeMetrics(Collector):
    """The metrics of one node, for a registry of `prometheus_client` that has no other node."""

    def __init__(self, node: Node) -> None:
        self._node = node

    def describe(self) -> list[Metric]:
        """Return every metric without values."""
        return [_health(), *_families(None, None, None)]

    def collect(self) -> Iterator[Metric]:
        """Return every metric with its current values. A node that does not run has only its
        health.
        """
        node = self._node
        health = _health()
        health.add_metric((), _HEALTH[node.health().status])
        yield health
        try:
            stats, measures = node.stats(), node.measures()
            states = Counter(each.state for each in node.members())
        except PlumtreeError:
            return
        yield from _families(stats, measures, states)


def _health() -> GaugeMetricFamily:
    text = "0 healthy, 1 degraded, 2 unhealthy; Node.health() says why"
    return GaugeMetricFamily("plumtree_health_status", text)


def _families(
    stats: Mapping[str, int] | None,
    measures: Measures | None,
    states: Mapping[MemberState, int] | None,
) -> Iterator[Metric]:
    """Return all metrics but health, without values for None."""
    for reading in _READINGS:
        yield reading.family(stats)
    members = GaugeMetricFamily(
        "plumtree_members", "Members that are known, this node included", labels=["state"]
    )
    if states is not None:
        for state in MemberState:
            members.add_metric((state.name.lower(),), states[state])
    yield members
    pause = GaugeMetricFamily(
        "plumtree_loop_pause_seconds",
        "The longest time in the last minute for which the event loop stood still, if above 0.1 s",
    )
    if measures is not None:
        pause.add_metric((), measures.pauses.largest(time.monotonic()))
    yield pause
    for name, (text, of) in _HISTOGRAMS.items():
        family = HistogramMetricFamily(name, text)
        if measures is not None:
            histogram = of(measures)
            buckets = [(_le(bound), count) for bound, count in histogram.cumulative()]
            family.add_metric((), buckets, histogram.total)
        yield family


def _le(bound: float) -> str:
    """Write a bound as prometheus_client does, so that each bucket has one name."""
    return "+Inf" if bound == float("inf") else repr(float(bound))


def render(node: Node, accept: str = "") -> tuple[bytes, str]:
    """Answer one scrape: return the body and its content type.

    A node that does not run reports that in `plumtree_health_status`. The process's own metrics
    (`process_`) come with those of the node, if the system provides them.

    accept: the Accept header of the request. Prometheus chooses its text format or OpenMetrics with
      it. An unknown value gets the text format.
    """
    registry = CollectorRegistry()
    registry.register(NodeMetrics(node))
    ProcessCollector(registry=registry)
    try:
        encode, content_type = choose_encoder(accept)
    except (TypeError, ValueError):
        # prometheus_client 0.26 fails for a version that is no number, and anybody may send one.
        encode, content_type = choose_encoder("")
    return encode(registry), content_type
