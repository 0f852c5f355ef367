"""What a ledger counts as lost when it is loaded after a restart."""

from collections import Counter

import pytest

from plumtree_quic.ids import NodeId
from plumtree_quic.messages.job_stores import MAX_RANGES, Declaration, Shape
from plumtree_quic.queues.protocol.job_store.declared import DeclaredGroup
from plumtree_quic.queues.protocol.job_store.ledger import Ledger
from plumtree_quic.queues.protocol.replica.sets import SeqSets

DECLARED, UNDECLARED, OWN = (b"web", 1), (b"cron", 1), (b"keeper", 2)
# Too fragmented for a saved ledger to list.
JOBS = [(seq, seq) for seq in range(1, 4 * MAX_RANGES, 2)]


def index(stream, ranges):
    result = SeqSets()
    result.add((stream, "orders"), ranges)
    return result


def restart():
    """Return the record and the restored ledger of a keeper that had JOBS in two streams."""
    declared = DeclaredGroup(Declaration("g", ("orders",), ("/node/billing",), ("/node/web",)))
    identity = NodeId.parse("spiffe://test/node/billing")
    before = Ledger("keep:g:00000000", identity, Shape(("orders",), (), True), Counter())
    declared.add(index(DECLARED, JOBS))
    for stream in (DECLARED, UNDECLARED):
        before.add(index(stream, JOBS))
    saved = before.save(None, ())
    assert saved.unlisted_count
    ledger = Ledger.restore(saved, Counter())
    ledger.declared = declared
    declared.ledgers = [ledger]
    return declared, ledger


@pytest.mark.parametrize("expired_count", [0, 7])
@pytest.mark.parametrize("is_read_first", [False, True])
def test_jobs_that_finish_while_loading_are_found_but_expired_ones_are_not(
    is_read_first, expired_count
):
    declared, ledger = restart()
    if is_read_first:
        ledger.add(index(DECLARED, JOBS))
    declared.merge(DECLARED, closed=JOBS[::2], failed=JOBS[1::4])
    ledger.add(index(DECLARED, JOBS))
    ledger.add(index(UNDECLARED, JOBS[: len(JOBS) - expired_count]))
    # This process's own jobs were not in the saved total.
    declared.add(index(OWN, JOBS))
    declared.finish(OWN, JOBS, ())
    ledger.finish_loading(OWN[1])
    assert ledger.lost["expired"] == expired_count
