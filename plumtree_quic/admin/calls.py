"""The calls of a node's application under a bounded set of names, for the metrics and `status`."""

from collections.abc import Iterable

from plumtree_quic.node import Node
from plumtree_quic.node.application import ApplicationStatus
from plumtree_quic.observe.calls import MAX_HANDLER_NAMES, MAX_SUBSCRIBER_NAMES, OTHER, CallStats

LabeledCalls = dict[tuple[str, ...], CallStats]


def handlers(node: Node) -> LabeledCalls:
    """Return the calls of the node's handlers, by (name,)."""
    by_name = ApplicationStatus(node).handlers()
    return _merge(
        (((name,), stats) for name, stats in by_name.items()), (OTHER,), MAX_HANDLER_NAMES
    )


def requests(node: Node) -> LabeledCalls:
    """Return the requests of the node and its clients, by (handler name,)."""
    return {(name,): stats for name, stats in ApplicationStatus(node).requests().items()}


def confirmations(node: Node) -> LabeledCalls:
    """Return the `enqueue` and `kept_by` calls of the node and its clients, by (group,)."""
    return {(each.name,): each.calls for each in ApplicationStatus(node).confirmations()}


def subscribers(node: Node) -> LabeledCalls:
    """Return the calls of subscribers by (function, group). Topics stay out of the probe port.

    The node cannot see the calls of iterators and clients, so each kind has one entry without any.
    """
    status = ApplicationStatus(node)
    unmeasured = {"iterator": CallStats({}), "client": status.clients()}
    for each in status.subscribers():
        if each.kind in unmeasured:
            unmeasured[each.kind].backlog += each.backlog
    result = _merge(status.subscriber_calls(), (OTHER, ""), MAX_SUBSCRIBER_NAMES)
    for kind, stats in unmeasured.items():
        result[f"({kind}s)", ""] = stats
    return result


def _merge(
    snapshots: Iterable[tuple[tuple[str, ...], CallStats]], other: tuple[str, ...], limit: int
) -> LabeledCalls:
    """Add up equal labels. Snapshots come in registration order, so each one's labels are fixed."""
    result: LabeledCalls = {}
    for labels, stats in snapshots:
        key = labels if labels in result or len(result) < limit else other
        result.setdefault(key, CallStats.zero(stats.failed)).add(stats)
    return result
