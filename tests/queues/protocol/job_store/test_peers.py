"""The records that the keepers of a group with `publishers` exchange."""

from random import Random

import pytest

from plumtree_quic import wire
from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.messages.copies import RecordPage
from plumtree_quic.messages.job_stores import Declaration
from plumtree_quic.queues.protocol.job_store.declared import MAX_CLOSED_RANGES, DeclaredGroup
from plumtree_quic.queues.protocol.job_store.peers import PeerKeeper, record_rows
from plumtree_quic.wire.copies import pack_page, read_page

OTHER = NodeId.parse("spiffe://test/node/keeper#b")
JOBS, RETRIES = (MemberKey(bytes([number]) * 16) for number in (1, 2))


def group():
    return DeclaredGroup(Declaration("g", ("orders",), ("/node/billing",), ("/node/web",)))


def compare(reader, source, peer, *, lists_retries=True):
    start = None
    while True:
        rows, is_last = record_rows(source, peer.since, start, lambda at: at[0] == RETRIES)
        data = pack_page(
            RecordPage(True, True, source.version, False, lists_retries, is_last, rows)
        )
        assert len(data) <= wire.MAX_PAYLOAD_BYTES
        page = read_page(data)
        for row in page.rows:
            peer.merge(reader, row)
        if is_last:
            peer.finish(reader, page, source.version)
            return
        start = (rows[-1].stream, rows[-1].last + 1)


@pytest.mark.parametrize("base", [0, 1 << 50])
def test_fragmented_record_arrives_whole_and_closes_no_open_job(base):
    rng = Random(1)
    source, reader, peer = group(), group(), PeerKeeper(OTHER)
    for epoch, count in enumerate([20_000, *[3] * 300], 1):
        for seq in range(base + 1, base + count + 1):
            seen, pending, failed = rng.choice([(0, 0, 0), (1, 0, 0), (1, 1, 0), (1, 0, 1)])
            span = [(seq, seq)]
            source.adopt((JOBS, epoch), span * seen, span * pending, span * failed)
    compare(reader, source, peer)
    for stream, seqs in source.seen.items():
        closed = source.failed.missing(stream, source.pending.missing(stream, seqs.ranges()))
        assert reader.seen[stream].ranges() == closed
    assert peer.lacking.size() == source.pending.size() + source.failed.size()


def test_retried_job_is_closed_only_with_a_complete_list_of_copied_retries():
    source, reader, peer = group(), group(), PeerKeeper(OTHER)
    one = [(1, 1)]
    reader.adopt((JOBS, 1), one, one, ())
    source.adopt((JOBS, 1), one, (), one)
    source.clear_failed((JOBS, 1), one, is_retried=True)
    compare(reader, source, peer, lists_retries=False)
    assert (reader.pending.size(), reader.failed.size()) == (0, 1)
    source.adopt((RETRIES, 1), one, one, ())
    compare(reader, source, peer)
    assert reader.failed.size() == 1
    reader.adopt((RETRIES, 1), one, one, ())
    peer.close_retried(reader)
    assert (reader.failed.size(), reader.retried.size()) == (0, 1)


def test_gaps_in_a_record_are_bounded_and_open_jobs_stay():
    declared = group()
    stream = (JOBS, 1)
    declared.adopt(stream, [(1, 1), (3, 3)], [(1, 1)], [(3, 3)])
    declared.adopt(stream, [(seq, seq) for seq in range(5, 40_000, 2)], (), ())
    declared.trim(lambda _: True)
    assert len(declared.seen[stream]) == MAX_CLOSED_RANGES + 2
    assert (declared.pending.size(), declared.failed.size()) == (1, 1)


def test_original_stays_listed_if_its_retry_is_lost_before_it_is_copied():
    source, reader, peer = group(), group(), PeerKeeper(OTHER)
    one = [(1, 1)]
    for each in (source, reader):
        each.adopt((JOBS, 1), one, (), one)
    source.adopt((RETRIES, 1), one, one, ())
    source.clear_failed((JOBS, 1), one, is_retried=True)
    compare(reader, source, peer)
    source.forget((RETRIES, 1), one)
    source.forget_retried()
    compare(reader, source, peer)
    assert (reader.failed.size(), peer.lacking.size()) == (1, 0)
