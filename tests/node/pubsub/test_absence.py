"""An application hears that messages may have passed its node by, also when no later one comes."""

import asyncio

import pytest

from plumtree_quic.messages import MemberState
from plumtree_quic.node.pubsub.absence import (
    ABSENCE_THRESHOLD_S,
    TRACKED_MEMBERS_MAX,
    AbsenceDetector,
)
from plumtree_quic.proto.broadcast.plumtree import REPAIR_WINDOW_S
from plumtree_quic.proto.effects import (
    BaselineSet,
    MemberFailed,
    MemberJoined,
    MemberLeft,
    MemberSuspected,
    MemberUpdated,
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
        (ABSENCE_THRESHOLD_S, [MemberSuspected(A)], True),  # accused again
        (
            ABSENCE_THRESHOLD_S,
            [MemberFailed(A), MemberJoined(record())],
            False,
        ),  # told at the return
        (ABSENCE_THRESHOLD_S, [MemberLeft(A), MemberJoined(record())], False),
    ],
)
def test_messages_may_be_missing_when_a_member_was_silent_for_long(silent_s, between, is_long):
    away = AbsenceDetector()
    away.on_event(BaselineSet(), 0.0, has_baseline=True)
    away.on_event(MemberSuspected(A), 100.0, has_baseline=True)
    for effect in between:
        away.on_event(effect, 100.0 + silent_s / 2, has_baseline=True)
    assert away.on_event(MemberUpdated(record()), 100.0 + silent_s, has_baseline=True) is is_long


def test_the_members_that_may_return_are_bounded():
    away = AbsenceDetector()
    for number in range(2 * TRACKED_MEMBERS_MAX):
        away.on_event(MemberSuspected(f"{A}{number}"), 0.0, has_baseline=True)
    assert len(away._suspected_at) == TRACKED_MEMBERS_MAX
    for number in range(2 * TRACKED_MEMBERS_MAX):
        away.on_event(MemberFailed(f"{A}{number}"), 0.0, has_baseline=True)
    assert (len(away._suspected_at), len(away._failed)) == (0, TRACKED_MEMBERS_MAX)


def test_an_absence_counts_before_the_first_message_leaves_the_caches():
    assert ABSENCE_THRESHOLD_S < REPAIR_WINDOW_S


@pytest.mark.parametrize(
    ("nodes", "cut_s", "got", "is_told"),
    # Cut off from many, a node doubts itself, and suspects the others late.
    [(3, 5, [b"x"], False), (3, 45, [], True), (8, 5, [b"x"], False), (8, 32, [], True)],
)
def test_a_subscriber_that_was_cut_off_gets_a_quiet_publishers_message_or_hears_of_the_gap(
    nodes, cut_s, got, is_told
):
    async def cut_off():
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
                await asyncio.sleep(cut_s)
            await asyncio.sleep(10)
        assert payloads == got
        assert bool(gaps) is is_told

    run_in_virtual_time(cut_off())
