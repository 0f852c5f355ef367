"""RejectedSigners: when a series of rejected signatures is reported, and when it ends."""

import pytest

from plumtree_quic.ids import NodeId
from plumtree_quic.observe.rejected_signers import REPORT_AFTER_S, RejectedSigners
from plumtree_quic.observe.windows import WINDOW_S

A = NodeId("spiffe://test/node/a")


def test_single_burst_is_not_reported():
    signers = RejectedSigners()
    for _ in range(100):
        signers.add(A, 0.0)
    assert signers.members() == []


@pytest.mark.parametrize(("accepted_at", "now"), [({A: 9.0}, 9.0), ({}, REPORT_AFTER_S + WINDOW_S)])
def test_series_is_reported_until_a_broadcast_is_accepted_or_a_minute_passes(accepted_at, now):
    signers = RejectedSigners()
    signers.add(A, 0.0)
    signers.add(A, REPORT_AFTER_S)
    signers.expire({A: 1.0}, WINDOW_S)
    assert signers.members() == [A]
    signers.expire(accepted_at, now)
    assert not signers
