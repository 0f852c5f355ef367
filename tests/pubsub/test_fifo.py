"""The hold-back queue of FIFO subscriptions: ordering, gaps, epochs and limits."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from plumtree_quic.ids import MemberKey
from plumtree_quic.intervals import Intervals
from plumtree_quic.pubsub.fifo import MAX_ENDED_EPOCHS, HoldBackQueue, MissingRange

A, B = MemberKey(b"a" * 16), MemberKey(b"b" * 16)
HOLD_S, QUIET_S = 10.0, 0.5


class Rig:
    """A hold-back queue, and a fake core that knows which messages are seen or announced."""

    def __init__(self, items_max=100):
        self.offered_epochs = set()
        self.old_epochs = set()
        self.queue = HoldBackQueue(
            gap_timeout_s=HOLD_S,
            quiet_s=QUIET_S,
            max_items=items_max,
            expects_earlier=self._expects_earlier,
            predates_node=lambda _, epoch: epoch in self.old_epochs,
        )
        self.now = 0.0
        self.seen = {}
        self.missing = {}

    def see(self, first, last, origin=A, epoch=1):
        self.seen.setdefault((origin, epoch), Intervals()).add(first, last)

    def put(self, first, last=None, origin=A, epoch=1, previous=None):
        last = first if last is None else last
        self.see(first, last, origin, epoch)
        items = [(origin, epoch, seq) for seq in range(first, last + 1)]
        return self.queue.put(origin, epoch, first, last, items, self.now, previous)

    def advance(self, seconds=0.0, baseline=False):
        self.now += seconds
        return self.queue.release_ready(
            self._seen_through, self._awaited, self.now, has_baseline=baseline
        )

    def _expects_earlier(self, _origin, since, epoch):
        return any(since <= offered < epoch for offered in self.offered_epochs)

    def _seen_through(self, origin, epoch, seq):
        return self.seen.get((origin, epoch), Intervals()).end_of(seq)

    def _awaited(self, origin, epoch, before):
        gaps = self.missing.get((origin, epoch), ())
        return any(before is None or first < before for first in gaps)


def seqs(out):
    return [each if isinstance(each, MissingRange) else each[2] for each in out]


def test_in_order_messages_are_delivered_immediately():
    rig = Rig()
    assert [seqs(rig.put(1)), seqs(rig.put(2, 4)), seqs(rig.put(5))] == [[1], [2, 3, 4], [5]]
    assert rig.queue.held == 0


def test_out_of_order_messages_wait_for_the_missing_ones():
    rig = Rig()
    rig.put(1)
    assert rig.put(4, 5) == []
    assert rig.put(3) == []
    assert rig.queue.held == 3
    assert seqs(rig.put(2)) == [2, 3, 4, 5]
    assert rig.queue.held == 0


def test_origins_do_not_wait_for_one_another():
    rig = Rig()
    rig.put(1)
    rig.put(3)
    assert seqs(rig.put(1, origin=B)) == [1]
    assert seqs(rig.put(2, origin=B)) == [2]


def test_gap_is_reported_in_order_after_the_timeout():
    rig = Rig()
    rig.put(1)
    rig.put(4)
    assert rig.advance(HOLD_S - 0.1) == []
    assert seqs(rig.advance(0.1)) == [MissingRange(A, 1, 2, 3), 4]
    assert seqs(rig.put(5)) == [5]


@pytest.mark.parametrize(("frozen_s", "is_restarted"), [(HOLD_S, True), (HOLD_S / 4, False)])
def test_long_freeze_of_the_process_does_not_count_as_waiting(frozen_s, is_restarted):
    rig = Rig()
    rig.put(1)
    rig.put(3)
    rig.now += frozen_s
    rig.queue.on_frozen(frozen_s, rig.now)
    released = [MissingRange(A, 1, 2, 2), 3]
    assert seqs(rig.advance(HOLD_S - 0.1)) == ([] if is_restarted else released)
    rig.queue.on_frozen(frozen_s, rig.now)  # a second freeze adds nothing
    assert seqs(rig.advance(0.1)) == (released if is_restarted else [])


def test_gap_is_timed_from_the_first_message_behind_it():
    rig = Rig()
    rig.put(1)
    rig.put(3)
    rig.now += HOLD_S / 2
    rig.put(5)
    assert seqs(rig.advance(HOLD_S / 2)) == [MissingRange(A, 1, 2, 2), 3]
    assert rig.advance(HOLD_S / 2 - 0.25) == []
    assert seqs(rig.advance(0.25)) == [MissingRange(A, 1, 4, 4), 5]


def behind_gaps(*held):
    rig = Rig()
    for seq in (1, *held):
        rig.put(seq)
    return rig


def gap(seq, epoch=1):
    return MissingRange(A, epoch, seq, seq)


def test_gaps_time_out_concurrently():
    rig = behind_gaps(*range(3, 19, 2))
    assert rig.advance(HOLD_S - 0.25) == []
    assert seqs(rig.advance(0.25)) == [gap(seq) if seq % 2 == 0 else seq for seq in range(2, 18)]


def test_gaps_of_consecutive_epochs_time_out_concurrently():
    rig = behind_gaps(3)
    rig.put(1, epoch=2, previous=(1, 3))
    rig.put(3, epoch=2)
    assert seqs(rig.advance(HOLD_S)) == [gap(2), 3, 1, gap(2, epoch=2), 3]


def test_offered_gap_is_awaited_until_its_message_arrives():
    rig = behind_gaps(3, 5)
    rig.missing[A, 1] = [4]
    assert seqs(rig.advance(HOLD_S)) == [gap(2), 3]
    assert rig.advance(HOLD_S / 2) == []
    assert seqs(rig.put(4)) == [4, 5]


def test_offered_gap_is_awaited_only_while_the_offer_lasts():
    rig = behind_gaps(3, 5)
    rig.missing[A, 1] = [4]
    rig.advance(HOLD_S)
    rig.missing.clear()
    assert seqs(rig.advance(1)) == [gap(4), 5]


def test_offer_that_is_never_kept_times_out():
    rig = behind_gaps(3, 5)
    rig.missing[A, 1] = [4]
    rig.advance(HOLD_S)
    assert seqs(rig.advance(HOLD_S)) == [gap(4), 5]


def test_backlog_that_keeps_arriving_has_no_gap_even_between_offers():
    rig = behind_gaps(10)
    for seq in range(2, 9):
        assert rig.advance(HOLD_S / 2) == []
        assert seqs(rig.put(seq)) == [seq]
    assert seqs(rig.put(9)) == [9, 10]


def test_gap_that_is_being_filled_outlasts_an_earlier_one():
    rig = behind_gaps(3, 6)
    rig.now += HOLD_S / 2
    rig.put(4)
    assert seqs(rig.advance(HOLD_S / 2)) == [gap(2), 3, 4]
    assert seqs(rig.put(5)) == [5, 6]


def test_message_that_arrives_after_its_gap_is_dropped_as_late():
    rig = Rig()
    rig.put(1)
    rig.put(3)
    rig.advance(HOLD_S)
    assert rig.put(2) == []
    assert rig.queue.late == 1
    assert seqs(rig.put(4)) == [4]


def test_rejected_or_pre_join_messages_are_not_a_gap():
    rig = Rig()
    rig.put(1)
    rig.put(4)
    rig.see(2, 3)
    assert seqs(rig.advance()) == [4]


def test_joining_node_starts_after_its_low_water_mark():
    rig = Rig()
    rig.put(12)
    assert rig.advance() == []
    rig.see(1, 10)
    assert rig.advance(QUIET_S) == []
    assert seqs(rig.put(11)) == [11, 12]


def test_late_subscription_starts_at_the_next_message():
    rig = Rig()
    rig.see(1, 10)
    rig.queue.start_at(A, 1, 11, rig.now)
    assert rig.put(12) == []
    assert seqs(rig.put(11)) == [11, 12]


def test_stream_with_an_unknown_start_begins_at_the_lowest_message():
    rig = Rig()
    rig.put(101)
    assert rig.put(100) == []
    assert seqs(rig.advance(QUIET_S)) == [100, 101]
    # No peer would have sent a pre-join message, so this one is reported as a gap.
    assert rig.put(99) == [MissingRange(A, 1, 99, 99)]


def test_announced_start_of_a_stream_is_awaited():
    rig = Rig()
    rig.missing[A, 1] = [1]
    rig.put(3)
    assert rig.advance(HOLD_S - 0.1) == []
    assert seqs(rig.advance(0.1)) == [MissingRange(A, 1, 1, 2), 3]


def test_newer_epoch_waits_until_the_older_one_is_complete():
    rig = Rig()
    rig.put(1)
    rig.put(3)
    assert rig.put(1, epoch=2) == []
    assert rig.advance(QUIET_S) == []
    assert seqs(rig.put(2)) == [2, 3]
    rig.missing[A, 1] = [4]
    assert rig.advance(QUIET_S) == []
    rig.missing[A, 1] = []
    assert rig.advance(0.0) == [(A, 2, 1)]
    assert rig.put(2, epoch=2) == [(A, 2, 2)]


def test_late_messages_of_an_older_epoch_are_reported_as_a_gap():
    rig = Rig()
    rig.put(1)
    rig.put(1, epoch=2)
    rig.advance(QUIET_S)
    assert rig.put(2, 3) == [MissingRange(A, 1, 2, 3)]
    assert rig.queue.late == 2


@pytest.mark.parametrize("last", [2, 8], ids=["small", "large and unfinished"])
def test_gap_at_the_end_of_an_epoch_is_not_reported_again(last):
    rig = Rig()
    rig.put(1)
    rig.put(1, epoch=2, previous=(1, 2))
    assert seqs(rig.advance(HOLD_S)) == [MissingRange(A, 1, 2, 2), 1]
    assert rig.put(2, last) == []


@pytest.mark.parametrize(("last_seen", "gaps"), [(3, []), (2, [MissingRange(A, 1, 3, 3)])])
def test_seen_end_of_an_epoch_is_no_gap_even_after_the_timeout(last_seen, gaps):
    rig = Rig()
    rig.put(1)
    rig.see(2, last_seen)
    rig.put(1, epoch=2, previous=(1, 3))
    assert seqs(rig.advance(HOLD_S)) == [*gaps, 1]


def test_gaps_are_remembered_for_a_limited_number_of_ended_epochs():
    rig = Rig()
    for epoch in range(1, MAX_ENDED_EPOCHS + 3):
        rig.put(1, epoch=epoch, previous=(epoch - 1, 3) if epoch > 1 else None)
        rig.put(3, epoch=epoch)
        assert MissingRange(A, epoch, 2, 2) in rig.advance(HOLD_S)
    assert rig.put(2, epoch=2) == []
    assert rig.put(2, epoch=1) == [MissingRange(A, 1, 2, 2)]


@pytest.mark.parametrize("epoch", [1, 2], ids=["ended epoch", "current epoch"])
def test_late_range_without_messages_for_the_subscription_is_no_loss(epoch):
    rig = Rig()
    rig.queue.start_at(A, 2, 5, rig.now)
    assert (rig.queue.put(A, epoch, 3, 3, [], rig.now), rig.queue.late) == ([], 0)
    assert (rig.put(4, epoch=epoch), rig.queue.late) == ([MissingRange(A, epoch, 4, 4)], 1)


@pytest.mark.parametrize(("last_skipped", "gaps"), [(8, []), (6, [MissingRange(A, 2, 7, 8)])])
def test_flush_before_a_stream_has_started_reports_no_gap_for_the_baseline(last_skipped, gaps):
    rig = Rig()
    rig.offered_epochs.add(1)
    rig.see(1, last_skipped, epoch=2)
    rig.put(9, epoch=2)
    assert rig.advance(baseline=True) == []
    assert seqs(rig.queue.flush(rig.now)) == [*gaps, 9]


def test_item_limit_skips_the_first_gap_of_the_largest_origin():
    # The limit fits exactly four items in four ranges.
    rig = Rig(items_max=8)
    for origin in (A, B):
        rig.put(1, origin=origin)
        rig.put(3, origin=origin)
    rig.put(5, origin=B)
    rig.put(7, origin=B)
    assert seqs(rig.put(9, origin=B)) == [MissingRange(B, 1, 2, 2), 3]
    assert rig.queue.held == 4
    assert seqs(rig.put(2)) == [2, 3]


def test_byte_limit_skips_the_first_gap_of_the_largest_origin():
    queue = HoldBackQueue(
        gap_timeout_s=HOLD_S, quiet_s=QUIET_S, max_items=100, max_bytes=1_000, size_of=len
    )
    for origin in (A, B):
        assert queue.put(origin, 1, 1, 1, [b"x"], 0.0) == [b"x"]
    assert queue.put(A, 1, 3, 3, [bytes(600)], 0.0) == []
    for seq in (3, 5, 7):
        assert queue.put(B, 1, seq, seq, [bytes(100)], 0.0) == []
    assert queue.put(B, 1, 9, 9, [bytes(101)], 0.0) == [MissingRange(A, 1, 2, 2), bytes(600)]
    # Released messages no longer count against the limit.
    assert queue.put(A, 1, 5, 5, [bytes(500)], 0.0) == []
    assert queue.put(B, 1, 2, 2, [b"y"], 0.0) == [b"y", bytes(100)]
    assert queue.held == 4


def test_flush_releases_held_messages_with_their_gaps():
    rig = Rig()
    rig.put(2)
    rig.put(5)
    rig.put(1, origin=B)
    rig.put(4, origin=B, epoch=2)
    assert rig.queue.flush(rig.now) == [
        MissingRange(A, 1, 1, 1),
        (A, 1, 2),
        MissingRange(A, 1, 3, 4),
        (A, 1, 5),
        MissingRange(B, 2, 1, 3),
        (B, 2, 4),
    ]
    assert rig.queue.held == 0


@pytest.mark.slow
@given(
    st.lists(st.integers(1, 4), min_size=1, max_size=12),
    st.randoms(use_true_random=False),
    st.sets(st.integers(0, 11)),
    st.integers(1, 40),
)
def test_each_message_is_delivered_in_order_or_reported_in_one_gap(sizes, random, lost, items_max):
    bundles, seq = [], 1
    for size in sizes:
        bundles.append((seq, seq + size - 1))
        seq += size
    rig = Rig(items_max=items_max)
    order = [each for index, each in enumerate(bundles) if index not in lost]
    random.shuffle(order)
    out = []
    for first, last in order:
        out += rig.put(first, last)
        out += rig.advance(random.choice((0.0, 0.1, QUIET_S, HOLD_S)))
        assert rig.queue.held <= items_max
    for _ in range(30):
        out += rig.advance(HOLD_S)
    assert rig.queue.held == 0
    delivered = [each[2] for each in out if not isinstance(each, MissingRange)]
    skipped = [
        seq
        for each in out
        if isinstance(each, MissingRange)
        for seq in range(each.first, each.last + 1)
    ]
    assert delivered == sorted(set(delivered))
    assert len(skipped) == len(set(skipped))
    assert not set(delivered) & set(skipped)
    arrived = {seq for first, last in order for seq in range(first, last + 1)}
    assert arrived <= set(delivered) | set(skipped)


def test_epoch_ends_immediately_when_the_next_states_its_last_seq():
    rig = Rig()
    rig.put(1, 2)
    assert seqs(rig.put(1, epoch=2, previous=(1, 2))) == [1]


def test_new_epoch_waits_for_the_stated_end_of_the_previous_one():
    rig = Rig()
    rig.put(1, 2)
    assert rig.put(1, epoch=2, previous=(1, 4)) == []
    assert rig.advance(QUIET_S * 2) == []
    assert seqs(rig.put(3)) == [3]
    assert seqs(rig.put(4)) == [4, 1]
    assert rig.queue.late == 0


def test_missing_tail_of_an_epoch_becomes_a_gap_after_the_timeout():
    rig = Rig()
    rig.put(1, 2)
    rig.put(1, epoch=2, previous=(1, 4))
    assert rig.advance(HOLD_S - 0.1) == []
    assert seqs(rig.advance(0.2)) == [MissingRange(A, 1, 3, 4), 1]


def test_entirely_missed_epoch_is_awaited():
    rig = Rig()
    rig.put(1)
    assert rig.put(1, epoch=3, previous=(2, 1)) == []
    assert rig.advance(QUIET_S * 2, baseline=True) == []
    assert seqs(rig.put(1, epoch=2, previous=(1, 1))) == [1, 1]


def test_epoch_without_its_first_bundle_waits_for_a_possible_predecessor():
    rig = Rig()
    rig.put(1)
    assert rig.put(2, epoch=3) == []
    assert rig.advance(QUIET_S * 2, baseline=True) == []
    assert rig.put(1, epoch=3, previous=(2, 1)) == []
    assert seqs(rig.put(1, epoch=2, previous=(1, 1))) == [1, 1, 2]


def test_older_epoch_goes_first_if_nothing_was_delivered_yet():
    rig = Rig()
    assert rig.put(2, epoch=2) == []
    assert seqs(rig.put(1, epoch=1)) == [1]
    assert seqs(rig.put(1, epoch=2, previous=(1, 1))) == [1, 2]


def test_first_epoch_to_arrive_waits_for_offered_earlier_ones():
    rig = Rig()
    rig.offered_epochs = {1, 2}
    assert rig.put(1, epoch=3) == []
    rig.offered_epochs = {1}
    assert rig.put(1, epoch=2) == []
    assert rig.advance(QUIET_S, baseline=True) == []
    rig.offered_epochs = set()
    assert rig.put(1, epoch=1) == [(A, 1, 1)]
    assert rig.advance(QUIET_S, baseline=True) == [(A, 2, 1), (A, 3, 1)]


@pytest.mark.parametrize("has_started", [False, True])
def test_offered_epoch_is_awaited_only_until_the_gap_timeout(has_started):
    rig = Rig()
    if has_started:
        rig.put(1)
    rig.offered_epochs = {2}
    assert rig.put(1, epoch=3) == []
    assert rig.advance(HOLD_S - 0.1) == []
    assert rig.advance(0.1) == [(A, 3, 1)]
    assert rig.put(1, epoch=2) == [MissingRange(A, 2, 1, 1)]
    assert rig.put(1, epoch=4, previous=(3, 1)) == [(A, 4, 1)], "a skipped epoch delays no other"


def test_offered_messages_beyond_the_stated_end_of_an_epoch_come_first():
    """A publisher sends a bundle before it is durable, so a crash can make it forget the last."""
    rig = Rig()
    rig.put(1)
    rig.offered_epochs = {1}
    assert rig.put(1, epoch=2, previous=(1, 1)) == []
    assert rig.advance(QUIET_S) == []
    rig.offered_epochs = set()
    assert rig.put(2) == [(A, 1, 2), (A, 2, 1)]


def test_pre_join_messages_of_a_previous_epoch_are_not_awaited():
    rig = Rig()
    rig.see(1, 7, epoch=1)
    assert rig.put(1, epoch=2, previous=(1, 7)) == []
    assert seqs(rig.advance(baseline=True)) == [1]


def test_stream_starts_at_its_first_message_once_the_baseline_is_set():
    rig = Rig()
    rig.put(3)
    assert rig.advance(QUIET_S * 2, baseline=True) == []
    assert seqs(rig.put(1, 2)) == [1, 2, 3]
    rig.see(1, 4, origin=B)
    rig.put(5, origin=B)
    assert seqs(rig.advance(baseline=True)) == [5]


def test_arriving_chunks_extend_the_gap_timeout():
    rig = Rig()
    rig.put(1)
    rig.put(9)
    for _ in range(5):
        rig.now += HOLD_S - 1
        rig.queue.on_chunk(A, 1, 2, rig.now)
        assert rig.advance() == []
    rig.queue.on_chunk(A, 1, 5, rig.now + 5)  # not the message being awaited
    rig.queue.on_chunk(A, 3, 2, rig.now)
    rig.queue.on_chunk(B, 1, 2, rig.now)
    assert seqs(rig.advance(HOLD_S)) == [MissingRange(A, 1, 2, 8), 9]


def test_reused_sequence_numbers_are_delivered_once_and_block_nothing():
    rig = Rig()
    rig.put(1)
    assert rig.queue.put(A, 1, 3, 6, [(A, 1, 3)], rig.now) == []
    for first, last in ((3, 3), (4, 5), (6, 9), (2, 3)):
        assert rig.queue.put(A, 1, first, last, [(A, 1, first)], rig.now) == []
    assert rig.queue.held == 1
    assert rig.queue.late == 1 + 2 + 4 + 2
    assert seqs(rig.put(2)) == [2, 3]
    assert seqs(rig.put(7)) == [7]


def test_expired_origin_is_removed_once_it_has_no_held_messages():
    rig = Rig()
    rig.put(1)
    rig.put(1, origin=B)
    rig.put(3, origin=B)
    rig.queue.remove_origin(A)
    rig.queue.remove_origin(B)
    assert rig.queue.removed == [A]
    assert seqs(rig.put(1)) == [1], "treated as a new origin"
    assert seqs(rig.advance(HOLD_S)) == [MissingRange(B, 1, 2, 2), 3]
    assert rig.queue.removed == [A, B]


def test_origin_that_returns_before_removal_keeps_its_state():
    rig = Rig()
    rig.put(1)
    rig.put(3)
    rig.queue.remove_origin(A)
    assert seqs(rig.put(2)) == [2, 3]
    assert rig.queue.removed == []
    assert rig.put(1) == [MissingRange(A, 1, 1, 1)], "it is late"


def test_extra_wait_also_covers_an_epoch_that_the_queue_has_not_seen():
    origin, asked = bytes(16), set()
    queue = HoldBackQueue(gap_timeout_s=10, quiet_s=1, max_items=9)
    assert queue.put(origin, 1, 1, 1, ["old"], 0.0) == ["old"]
    assert queue.put(origin, 3, 2, 2, ["new"], 0.0) == []

    def release(now):
        return queue.release_ready(
            lambda _origin, _epoch, seq: seq - 1,
            lambda *_: True,
            now,
            extra_wait=lambda *position: asked.add(position) or 5.0,
        )

    assert release(14.0) == []
    assert queue.put(origin, 2, 1, 1, ["between"], 14.0, (1, 1)) == ["between"]
    assert (asked, queue.late) == ({(origin, 3, 2)}, 0)


@pytest.mark.parametrize("last", [2, 4])
def test_expired_origin_that_returns_with_its_store_leaves_a_gap_only_for_what_was_missed(last):
    rig = Rig()
    rig.put(1, 2)
    rig.queue.remove_origin(A)
    assert rig.put(1, epoch=2, previous=(1, last)) == []
    at_once = seqs(rig.advance())
    later = seqs(rig.advance(HOLD_S))
    assert (at_once, later) == (([1], []) if last == 2 else ([], [MissingRange(A, 1, 3, 4), 1]))


def test_epoch_that_predates_the_node_ends_after_a_quiet_period_and_is_reported_if_it_arrives():
    rig = Rig()
    rig.old_epochs.add(1)
    assert rig.put(1, epoch=2, previous=(1, 4)) == rig.advance(QUIET_S / 2) == []
    assert seqs(rig.advance(QUIET_S)) == [1]
    assert rig.put(4) == [MissingRange(A, 1, 4, 4)]


def test_epoch_that_predates_the_node_comes_first_if_a_peer_offers_it():
    rig = Rig()
    rig.old_epochs.add(1)
    rig.offered_epochs.add(1)
    assert rig.put(1, epoch=2, previous=(1, 4)) == rig.advance(HOLD_S / 2) == []
    rig.offered_epochs.clear()
    assert seqs(rig.put(1, 2)) == [1, 2]
    assert seqs(rig.advance(HOLD_S)) == [MissingRange(A, 1, 3, 4), 1]


def test_flush_reports_no_gap_for_an_epoch_that_predates_the_node():
    rig = Rig()
    rig.old_epochs.add(1)
    rig.put(1, epoch=2, previous=(1, 4))
    assert seqs(rig.queue.flush(rig.now)) == [1]
