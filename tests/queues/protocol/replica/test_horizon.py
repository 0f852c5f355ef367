"""Where an old replica makes a joining one wait, once its horizon is overdue."""

from types import SimpleNamespace

import pytest

from plumtree_quic.intervals import Intervals
from plumtree_quic.queues.protocol.replica.horizon import TIMEOUT_S, Horizon
from tests.rigs.replicas import STREAMS

STREAM = STREAMS[0]


@pytest.mark.parametrize(
    ("received", "first_awaited"),
    [
        ([], 1),
        ([(1, 1)], 2),
        # 3 to 7 are an abandoned large message, which would never lift a barrier.
        ([(1, 2)], 8),
        ([(1, 2), (8, 9)], None),
    ],
)
def test_barrier_is_at_a_message_that_is_in_transit_and_lacking(received, first_awaited):
    arrivals = SimpleNamespace(
        ranges_in_transit=lambda *_: [(1, 2), (8, 9)], is_receiving=lambda *_: False
    )
    horizon = Horizon({STREAM: 9}, 0.0)
    horizon.update(
        arrivals, lambda _, *span: Intervals.of(received).missing(*span), lambda _: False, TIMEOUT_S
    )
    assert horizon.barriers == (((STREAM, first_awaited),) if first_awaited else ())
