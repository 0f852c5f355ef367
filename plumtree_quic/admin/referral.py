"""Tells an operator where a group's jobs are listed, if this node is the wrong one to ask."""

from collections.abc import Iterable

from plumtree_quic.node.node import Node, runtime_of
from plumtree_quic.queues.protocol.job_store.ledger import admits

_MAX_NAMED_IDENTITIES = 5


def referral(node: Node, name: str) -> str:
    """Return where to ask for a group's pending and failed jobs, or "" if this node is right."""
    runtime = runtime_of(node)
    queues = runtime.running().queues
    directory = queues.informed_job_store().directory
    jobs = directory.jobs_of(name)
    declared = jobs.declared
    if declared is not None and declared.has_publishers:
        return ""
    worker = next((each for each in queues if each.name == name), None)
    ledgers = jobs.ledgers if declared is None else declared.ledgers
    named = {pattern for each in ledgers for pattern in each.shape.keepers}
    patterns = tuple(sorted(named.union(worker.work.keepers if worker else ())))
    # Any member can claim to be a keeper, so the workers have the last word once they are known.
    is_described = bool(ledgers or worker or declared)
    keepers = [
        each.path
        for each in directory.keepers_with_publishers.get(name, ())
        if admits(patterns, each.identity) or not is_described
    ]
    is_no_keeper = f"this node is not a keeper of group {name!r}"
    if keepers:
        return f"{is_no_keeper}; run this command on one of its keepers ({_join(keepers)})"
    if declared is not None:
        return ""
    # A node that the workers name, and that runs without being a keeper, only has extra copies.
    running = [each.node_id for each in runtime.state.driver().members if each.is_live]
    if patterns and not any(admits(patterns, each.identity) for each in running):
        return (
            f"{is_no_keeper}; start one of its keepers ({_join(patterns)}), and run this command "
            "there"
        )
    if worker is None or any(each.has_had_own_jobs for each in ledgers):
        return ""
    streams = worker.replica.backlog.streams.values()
    publishers = [each.origin.path for each in streams if each.origin is not None]
    examples = f" (it has had jobs from {_join(publishers)})" if publishers else ""
    return (
        f"this node is only a worker of group {name!r}; run this command on each of the group's "
        f"publishers{examples}"
    )


def _join(paths: Iterable[str]) -> str:
    unique = sorted(set(paths))
    more = ", ..." if len(unique) > _MAX_NAMED_IDENTITIES else ""
    return ", ".join(unique[:_MAX_NAMED_IDENTITIES]) + more
