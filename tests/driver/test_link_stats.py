"""`LinkStats`: what the peer of a closed link is known to have received."""

from types import SimpleNamespace

import pytest

from plumtree_quic.driver.link_stats import PRESUMED_DEAD_AFTER_S, LinkStats
from plumtree_quic.net.link import CloseCode

RTT_S = 0.006


def quiet_link(last_ack_at):
    """A link with no pushes. Its last acknowledged packet was sent at `last_ack_at`."""
    return SimpleNamespace(
        acknowledged=lambda _: 0,
        written=lambda _: 0,
        engine=SimpleNamespace(acknowledge_now=lambda: None),
        last_ack_at=last_ack_at,
        path=lambda: SimpleNamespace(
            last_ack_at=last_ack_at, rtt_s=RTT_S, pto_s=0.1, sent=9, lost=0
        ),
    )


def test_killed_peer_is_up_to_date_as_of_its_last_frame():
    """Otherwise, messages from between the two frames would be redelivered after its restart."""
    link, stats = quiet_link(last_ack_at=9.0), LinkStats()
    stats.on_frame(link, 10.0, False)
    stats.report(link, 10.0)
    stats.on_frame(link, 10.09, False)
    assert stats.final_state(link, 0, "", 11.0, by_peer=False) == (False, 10.09 - RTT_S)


@pytest.mark.parametrize(("is_node_busy", "expected_acks"), [(False, 2), (True, 0)])
def test_only_a_quiet_node_acknowledges_at_once_on_an_idle_link(is_node_busy, expected_acks):
    link, stats, acks = quiet_link(last_ack_at=9.0), LinkStats(), []
    link.engine.acknowledge_now = lambda: acks.append(True)
    for now in (10.0, 10.001, 10.1):
        stats.on_frame(link, now, is_node_busy)
    assert len(acks) == expected_acks


def test_pushes_after_the_peers_last_activity_may_be_missing():
    """The first push after a crash finds nothing unacknowledged, which does not prove liveness."""
    link, stats = quiet_link(last_ack_at=9.0), LinkStats()
    stats.check_before_push(link, 12.0)
    link.written = lambda _: 1
    assert stats.final_state(link, 0, "", 20.0, by_peer=False) == (True, 9.0)


def test_recent_acknowledgment_does_not_cover_pushes_that_are_still_queued():
    """The link carries one push in the time in which three are written."""
    link, stats = quiet_link(last_ack_at=0.0), LinkStats()
    for second in range(10):
        link.written = lambda _, count=3 * second: count
        link.acknowledged = lambda _, count=second: count
        link.last_ack_at = float(second)
        stats.check_before_push(link, float(second))
    assert stats.final_state(link, 0, "", 9.0, by_peer=True) == (True, 3.0)


@pytest.mark.parametrize(("acknowledged", "since"), [(1, 9.0), (2, None)])
def test_push_that_stays_queued_on_an_active_link_is_delayed(acknowledged, since):
    link, stats = quiet_link(last_ack_at=9.0), LinkStats()
    stats.check_before_push(link, 9.0)
    link.written = lambda _: 2
    stats.check_before_push(link, 9.1)
    link.acknowledged = lambda _: acknowledged
    link.last_ack_at = 10.0
    assert stats.delayed_since(link, 10.0) == since


@pytest.mark.parametrize(
    ("silent_s", "by_peer", "has_exited"),
    [
        (PRESUMED_DEAD_AFTER_S, False, True),
        (PRESUMED_DEAD_AFTER_S / 2, False, False),
        (PRESUMED_DEAD_AFTER_S, True, False),
    ],
)
def test_link_closed_after_a_long_silence_means_the_peer_exited(silent_s, by_peer, has_exited):
    stats = LinkStats()
    _, had_all_until = stats.final_state(
        quiet_link(last_ack_at=10.0),
        CloseCode.GOING_AWAY,
        "not wanted",
        10.0 + silent_s,
        by_peer=by_peer,
    )
    assert had_all_until == (10.0 if has_exited else None)
