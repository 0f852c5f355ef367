"""What a link's measures say about a peer whose process has ended."""

from types import SimpleNamespace

import pytest

from plumtree_quic.driver.link_stats import SILENT_S, LinkStats
from plumtree_quic.net.link import CloseCode

RTT_S = 0.006


def quiet_link(fresh_at):
    """A link on which this node has pushed nothing; its last packet was sent at `fresh_at`."""
    return SimpleNamespace(
        acknowledged=lambda _: 0,
        written=lambda _: 0,
        engine=SimpleNamespace(acknowledge_now=lambda: None),
        fresh_at=fresh_at,
        path=lambda: SimpleNamespace(fresh_at=fresh_at, rtt_s=RTT_S, pto_s=0.1, sent=9, lost=0),
    )


def test_a_killed_peer_had_everything_until_its_very_last_frame():
    """Otherwise it gets messages again after its restart that came between the two frames."""
    link, meter = quiet_link(fresh_at=9.0), LinkStats()
    meter.on_frame(link, 10.0)
    meter.report(link, 10.0)
    meter.on_frame(link, 10.09)
    assert meter.final_state(link, 0, "", 11.0, by_peer=False) == (False, 10.09 - RTT_S)


def test_what_others_pushed_after_the_peers_last_sign_of_life_may_be_missing():
    """The first push after a crash finds nothing unacknowledged, and proves no life."""
    link, meter = quiet_link(fresh_at=9.0), LinkStats()
    meter.check_before_push(link, 12.0)
    link.written = lambda _: 1
    assert meter.final_state(link, 0, "", 20.0, by_peer=False) == (True, 9.0)


@pytest.mark.parametrize(
    ("silent_s", "by_peer", "is_over"),
    [(SILENT_S, False, True), (SILENT_S / 2, False, False), (SILENT_S, True, False)],
)
def test_a_link_that_ends_after_a_long_silence_means_that_the_peers_process_has_ended(
    silent_s, by_peer, is_over
):
    meter = LinkStats()
    _, had_all_until = meter.final_state(
        quiet_link(fresh_at=10.0),
        CloseCode.GOING_AWAY,
        "not wanted",
        10.0 + silent_s,
        by_peer=by_peer,
    )
    assert had_all_until == (10.0 if is_over else None)
