"""The application is notified of possibly missed messages, even if no later message arrives."""

import asyncio

import pytest

from plumtree_quic.messages.signed import MemberState
from plumtree_quic.proto.broadcast.plumtree import REPAIR_WINDOW_S
from plumtree_quic.proto.effects import (
    BaselineSet,
    MemberFailed,
    MemberJoined,
    MemberLeft,
    MemberSuspected,
    MemberUpdated,
)
from plumtree_quic.pubsub.absence import (
    ABSENCE_THRESHOLD_S,
    MAX_TRACKED_MEMBERS,
    AbsenceDetector,
)
from plumtree_quic.testing import cluster, run_in_virtual_time

A = "spiffe://test/node/a"


def record():
    return type("Record", (), {"node_id": A, "state": MemberState.ALIVE})()


@pytest.mark.parametrize(
    ("silent_s", "between", "is_long"),
    [
        (ABSENCE_THRESHOLD_S, [], True),
        (ABSENCE_THRESHOLD_S - 1, [], False),
        (ABSENCE_THRESHOLD_S, [MemberSuspected(A)], True),  # suspected again
        # The gap was already reported when the member rejoined.
        (ABSENCE_THRESHOLD_S, [MemberFailed(A), MemberJoined(record())], False),
        (ABSENCE_THRESHOLD_S, [MemberLeft(A), MemberJoined(record())], False),
    ],
)
def test_long_silence_of_a_member_counts_as_an_absence(silent_s, between, is_long):
    detector = AbsenceDetector()
    detector.on_event(BaselineSet(), 0.0, has_baseline=True)
    detector.on_event(MemberSuspected(A), 100.0, has_baseline=True)
    for effect in between:
        detector.on_event(effect, 100.0 + silent_s / 2, has_baseline=True)
    assert (
        detector.on_event(MemberUpdated(record()), 100.0 + silent_s, has_baseline=True) is is_long
    )


def test_tracked_members_are_bounded():
    detector = AbsenceDetector()
    for number in range(2 * MAX_TRACKED_MEMBERS):
        detector.on_event(MemberSuspected(f"{A}{number}"), 0.0, has_baseline=True)
    assert len(detector._first_suspected_at) == MAX_TRACKED_MEMBERS
    for number in range(2 * MAX_TRACKED_MEMBERS):
        detector.on_event(MemberFailed(f"{A}{number}"), 0.0, has_baseline=True)
    assert (len(detector._first_suspected_at), len(detector._failed_members)) == (
        0,
        MAX_TRACKED_MEMBERS,
    )


def test_absence_threshold_is_shorter_than_the_repair_window():
    assert ABSENCE_THRESHOLD_S < REPAIR_WINDOW_S


@pytest.mark.slow
@pytest.mark.parametrize(
    ("nodes", "partition_s", "got", "expects_gap"),
    # In a larger cluster, an isolated node's local health drops, so it suspects the others later.
    [(3, 5, [b"x"], False), (3, 45, [], True), (8, 5, [b"x"], False), (8, 32, [], True)],
)
def test_partitioned_subscriber_gets_the_message_or_a_gap(nodes, partition_s, got, expects_gap):
    async def scenario():
        payloads, gaps = [], []
        async with cluster(nodes) as net:
            publisher, subscriber, *_ = net
            subscriber.subscriber(
                "orders",
                lambda message: payloads.append(message.payload),
                on_gap=lambda: gaps.append(None),
            )
            await asyncio.sleep(1)
            with net.partition(subscriber):
                await publisher.broadcast(b"x", "orders")
                await asyncio.sleep(partition_s)
            await asyncio.sleep(10)
        assert payloads == got
        assert bool(gaps) is expects_gap

    run_in_virtual_time(scenario())
