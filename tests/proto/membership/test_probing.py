"""Probing of silent links, and how local health delays suspicion (Lifeguard)."""

import pytest

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.messages.membership import Ack, Ping, Records
from plumtree_quic.proto.effects import MemberFailed, MemberSuspected, Reconnect, SendDatagram
from plumtree_quic.proto.membership import probing
from tests.rigs.effects import shows_effect_of
from tests.rigs.membership import node_id, record, state_update
from tests.rigs.swim import (
    ALIVE,
    LEFT,
    REPORT_DELAY_S,
    SUSPECT,
    Rig,
    key,
    members,
    of,
    sent,
    updates_to,
)


def degrade(rig, score=8):
    rig.swim.health.on_stall(score * rig.config.probe_timeout / 2, rig.now)
    assert rig.swim.health.score == score
    return rig


def run_degraded(rig, seconds, alive):
    """Run while holding the local health score at its maximum."""
    effects = []
    for _ in range(round(seconds / 0.1)):
        rig.swim.health.on_stall(4.0, rig.now)
        effects += rig.run(0.1, alive=alive)
    return effects


def test_unwatched_neighbor_is_not_suspected_for_a_missing_link():
    rig = Rig("a", "b")
    rig.swim.link_down(node_id("a"), rig.now)
    rig.swim.cancel_reconnect_timeout(node_id("a"))
    effects = rig.run(10.0, alive="b")
    assert of(effects, MemberSuspected) == []
    rig.link("a")
    rig.swim.link_down(node_id("a"), rig.now)
    assert of(rig.run(10.0, alive="b"), MemberSuspected)


def test_active_link_is_never_probed():
    rig = Rig("a")
    assert not sent(rig.run(60, alive=("a",)), Ping)


@shows_effect_of("probe_interval")
@pytest.mark.parametrize("interval", [1.0, 5.0])
def test_silent_link_is_probed_within_three_probe_intervals(interval):
    for seed in range(20):
        rig = Rig("a", seed=seed, probe_interval=interval)
        rig.run(3 * rig.config.probe_interval)
        (at, _), *_ = [(at, each) for at, each in rig.out if isinstance(each, SendDatagram)]
        assert rig.config.probe_interval <= at <= 3 * rig.config.probe_interval


@pytest.mark.parametrize("seed", range(5))
def test_idle_links_are_probed_together_and_within_one_and_a_half_intervals(seed):
    peers = "abcdefghij"
    rig = Rig(*peers, seed=seed)
    rig.run(5.0, alive=peers)
    rig.out.clear()
    last_active_at = {}
    for number, peer in enumerate(peers):
        rig.run(0.05, alive=peers[number:])
        last_active_at[node_id(peer)] = rig.now
    probed_at = {}
    for _ in range(30):
        rig.run(0.05, alive=[peer for peer in peers if node_id(peer) in probed_at])
        rig.swim.refresh_timer(rig.now)
        for at, each in rig.out:
            if isinstance(each, SendDatagram):
                probed_at.setdefault(each.peer, at)
    assert all(1.0 <= probed_at[peer] - at <= 1.5 for peer, at in last_active_at.items())
    assert len(set(probed_at.values())) <= 2


@shows_effect_of("probe_timeout", "suspicion_timeout")
@pytest.mark.parametrize(("timeout", "suspicion"), [(0.2, 2.0), (0.9, 30.0)])
def test_probe_timeout_and_suspicion_timeout_set_the_detection_times(timeout, suspicion):
    rig = Rig("a", probe_timeout=timeout, suspicion_timeout=suspicion)
    rig.run(60.0)
    probed, suspected, failed = (
        next(at for at, each in rig.out if isinstance(each, kind))
        for kind in (SendDatagram, MemberSuspected, MemberFailed)
    )
    assert suspected - probed == pytest.approx(timeout)
    assert failed - suspected == pytest.approx(suspicion)


def test_each_ping_has_a_unique_nonce():
    rig = Rig("a")
    nonces = [ping.nonce for ping in sent(rig.run(30), Ping)]
    assert len(nonces) > 5
    assert len(set(nonces)) == len(nonces)
    assert {len(nonce) for nonce in nonces} == {8}


def test_ping_is_acked_immediately():
    rig = Rig("a")
    effects = rig.receive("a", Ping(b"12345678"))
    assert effects == [SendDatagram(node_id("a"), Ack(b"12345678"))]


def test_acks_are_rate_limited_per_peer():
    rig = Rig("a", "b")
    acked = {"a": 0, "b": 0}
    burst, rate = probing.PINGS_ACKED_BURST, probing.PINGS_ACKED_PER_S
    for tick in range(10_000):
        rig.now = tick / 2_000
        acked["a"] += len(rig.swim.receive(node_id("a"), Ping(b"12345678"), rig.now))
        if tick % 200 == 0:
            acked["b"] += len(rig.swim.receive(node_id("b"), Ping(b"12345678"), rig.now))
    assert acked["a"] == pytest.approx(burst + 5 * rate, abs=1)
    assert acked["b"] == 50
    assert rig.swim.counters.pings_dropped == 10_000 - acked["a"]


def test_updates_on_a_rate_limited_ping_are_ignored():
    rig = Rig("a", "b")
    for _ in range(200):
        rig.swim.receive(node_id("a"), Ping(b"12345678"), rig.now)
    rig.receive("a", Ping(b"12345678", (state_update("b", LEFT),)))
    assert rig.state("b") is ALIVE


def test_presets_probe_far_below_the_ack_rate_limit():
    for name in ("lan", "wan", "large_cluster"):
        config = getattr(PlumtreeConfig, name)()
        pings_per_s = probing.PINGS_PER_TIMEOUT / config.probe_timeout
        assert 10 * pings_per_s <= probing.PINGS_ACKED_PER_S


def test_ack_completes_the_probe():
    rig = Rig("a")
    while not (pings := sent(rig.run(0.1), Ping)):
        pass
    rig.receive("a", Ack(pings[-1].nonce))
    assert not of(rig.run(1.0), MemberSuspected)


def test_replayed_or_forged_ack_does_not_complete_the_probe():
    rig = Rig("a")
    while not (pings := sent(rig.run(0.1), Ping)):
        pass
    old = pings[0].nonce
    rig.receive("a", Ack(old))
    rig.run(rig.config.probe_interval)
    effects = []
    for _ in range(40):
        rig.receive("a", Ack(old))
        rig.receive("a", Ack(bytes(8)))
        effects += rig.run(0.1)
    assert of(effects, MemberSuspected)


def test_lan_preset_suspects_a_silent_member_within_four_seconds():
    lan = PlumtreeConfig.lan()
    probes = {"probe_interval": lan.probe_interval, "probe_timeout": lan.probe_timeout}
    for seed in range(20):
        rig = Rig("a", "b", seed=seed, **probes)
        assert of(rig.run(4.0, alive=("b",)), MemberSuspected) == [MemberSuspected(node_id("a"))]


@pytest.mark.parametrize("how", ["record", "update"])
def test_restarted_node_is_not_suspected_for_its_old_process(how):
    rig = Rig("a", "b", probe_interval=1.0, probe_timeout=0.5)
    # The process of "a" is gone, and its probe is about to fail.
    while rig.swim._prober.links[node_id("a")].waiting_since is None:
        rig.run(0.05, alive=("b",), step=0.05)
    rig.run(0.45, alive=("b",))
    assert rig.state("a") is ALIVE
    if how == "record":
        rig.receive("b", Records((record("a", epoch=2),)))
    else:
        rig.updates("b", state_update("a", ALIVE, incarnation=1))
    assert of(rig.run(0.4, alive=("b",)), MemberSuspected) == []
    # If the link stays silent, the probe fails later.
    assert of(rig.run(4.0, alive=("b",)), MemberSuspected) == [MemberSuspected(node_id("a"))]


def test_path_with_a_longer_timeout_may_be_silent_for_longer():
    rig = Rig("a")
    rig.swim.on_activity(node_id("a"), rig.now, 3.0)
    assert not of(rig.run(3.9), MemberSuspected)
    assert of(rig.run(2.0), MemberSuspected)


def test_suspicion_is_sent_to_all_neighbors_including_the_suspect():
    rig = Rig("a", "b", "c")
    effects = rig.run(4.0, alive=("b", "c"))
    for peer in ("a", "b", "c"):
        assert (key("a"), SUSPECT, 0) in updates_to(effects, peer)


def test_silence_during_a_local_stall_causes_no_suspicion():
    rig = Rig("a")
    rig.run(rig.swim.wake_at - rig.now + 0.01)
    rig.now += 30.0
    rig.swim.on_stall(30.0, rig.now)
    rig.flush()
    assert not of([each for _, each in rig.out], MemberSuspected)
    # The ack waited in the socket during the stall.
    rig.mark_active("a")
    assert not of(rig.run(0.5), MemberSuspected)


def test_late_timer_is_treated_as_a_stall():
    rig = Rig("a")
    rig.run(rig.swim.wake_at - rig.now + 0.01)
    rig.now += 30.0
    rig.flush()
    assert not of([each for _, each in rig.out], MemberSuspected)
    assert rig.swim.counters.late_ms > 29_000
    # A 30 s stall gives the maximum score, so the timeout is nine times as long.
    assert rig.swim.health.multiplier == 9
    assert not of(rig.run(8 * rig.config.probe_timeout), MemberSuspected)
    assert of(rig.run(rig.config.probe_timeout), MemberSuspected)


@pytest.mark.parametrize("has_renewed_before", [False, True])
def test_update_that_is_due_at_once_is_not_mistaken_for_a_stall(has_renewed_before):
    rig = Rig()
    if has_renewed_before:
        rig.swim.renew_record(rig.now)
    rig.run(10.0)
    # The record is renewed in the middle of a turn, which goes on with the time at which it began.
    rig.swim.renew_record(rig.now + 0.001)
    rig.swim.refresh_timer(rig.now)
    rig.now += 0.002
    rig.flush()
    assert (rig.swim.counters.late_ms, rig.swim.health.score) == (0, 0)
    assert rig.swim.wake_at > rig.now


def test_stall_extends_suspicions():
    rig = Rig("a", "b")
    rig.run(3.0, alive=("b",))
    assert rig.state("a") is SUSPECT
    rig.now += 60.0
    rig.swim.on_stall(60.0, rig.now)
    rig.flush()
    assert rig.state("a") is SUSPECT


def test_constantly_stalling_node_still_detects_failures():
    rig = Rig("a", "b")
    for _ in range(120):
        rig.now += 0.4
        rig.swim.on_stall(0.3, rig.now)
        rig.mark_active("b")
        rig.flush()
    assert rig.state("a") is not ALIVE


def test_stall_extends_a_suspicion_by_one_probe_interval_at_most():
    rig = Rig("a")
    members(rig, "x", "b", "c", "d")
    rig.updates("a", *(state_update("x", SUSPECT, signer=name) for name in "bcd"))
    rig.now += 60.0
    rig.swim.on_stall(60.0, rig.now)
    assert not of(rig.run(0.9, alive=("a",)), MemberFailed)
    assert of(rig.run(0.2, alive=("a",)), MemberFailed)


def test_suspend_restarts_probes_and_extends_suspicions():
    rig = Rig("a", "b", "c")
    members(rig, "x", "y", "z")
    rig.updates("a", *(state_update("x", SUSPECT, signer=name) for name in ("b", "y", "z")))
    rig.run(3.0, alive=("b", "c"))
    assert rig.swim._prober.links[node_id("a")].waiting_since is not None
    rig.swim.on_suspend(3_600.0, rig.now)
    assert rig.swim.health.multiplier == 9
    assert rig.swim._prober.links[node_id("a")].waiting_since == rig.now
    assert not of(rig.run(2.9, alive=("b", "c")), MemberFailed)
    assert of(rig.run(0.2, alive=("b", "c")), MemberFailed) == [MemberFailed(node_id("x"))]


def test_short_suspend_changes_nothing():
    rig = Rig("a", "b")
    rig.run(1.9, alive=("b",))
    before = rig.swim._prober.links[node_id("a")].waiting_since
    rig.swim.on_suspend(0.2, rig.now)
    assert rig.swim._prober.links[node_id("a")].waiting_since == before
    assert rig.swim.health.score == 0
    assert rig.swim.counters.slept_ms == 200


def test_failed_probe_with_other_active_peers_keeps_local_health():
    rig = Rig("a", "b")
    rig.run(4.0, alive=("b",))
    assert rig.swim.counters.probes_failed == 1
    assert rig.swim.health.score == 0


def test_failed_probes_while_isolated_degrade_local_health():
    rig = Rig("a", "b", "c")
    rig.run(4.0)
    assert rig.swim.health.score == 3


def test_refutation_degrades_local_health():
    rig = Rig("a", "b")
    rig.updates("a", state_update("m", SUSPECT, signer="b"))
    assert rig.swim.health.score == 1


def test_local_health_stretches_the_probe_interval():
    for seed in range(20):
        rig = Rig("a", seed=seed)
        degrade(rig)
        rig.swim._prober.links[node_id("a")].idle_s = rig.swim._prober._idle_s()
        first = next(at for at in range(40) if sent(rig.run(1.0), Ping))
        assert 8 <= first <= 18


def test_local_health_stretches_the_probe_timeout():
    rig = Rig("a", "b")
    while not sent(rig.run(0.05, alive=("b",)), Ping, "a"):
        pass
    assert not of(run_degraded(rig, 9 * rig.config.probe_timeout - 0.2, ("b",)), MemberSuspected)
    assert of(run_degraded(rig, 0.4 + REPORT_DELAY_S, ("b",)), MemberSuspected)


def test_local_health_stretches_an_unconfirmed_own_suspicion():
    rig = Rig("a", "b")
    members(rig, "c", "d", "e")
    rig.run(4.0, alive=("b",))
    assert rig.state("a") is SUSPECT
    assert not of(run_degraded(rig, 9 * 15.0 - 4.0, ("b",)), MemberFailed)
    assert of(run_degraded(rig, 5.0, ("b",)), MemberFailed)


def test_stretched_suspicion_shrinks_when_local_health_recovers():
    rig = degrade(Rig("a", "b"))
    members(rig, "c", "d", "e")
    effects = rig.run(40.0, alive=("b",))
    assert rig.swim.health.score == 0
    assert of(effects, MemberFailed) == [MemberFailed(node_id("a"))]


def test_local_health_does_not_stretch_a_confirmed_suspicion():
    rig = Rig("a")
    members(rig, "x", "b", "c", "d")
    rig.updates("a", *(state_update("x", SUSPECT, signer=name) for name in "bcd"))
    assert not of(run_degraded(rig, 4.9, ("a",)), MemberFailed)
    assert of(run_degraded(rig, 0.3, ("a",)), MemberFailed)


def test_isolated_node_probes_all_neighbors_before_suspecting_one():
    rig = Rig("a", "b", "c")
    rig.swim._prober.links[node_id("a")].check_at = rig.swim._timer.set(rig.now + 0.6)
    rig.swim._prober.links[node_id("a")].idle_s = 0.6
    # The other links are silent, too, but no probe is due on them.
    effects = rig.run(1.15)
    assert {each.peer for each in of(effects, SendDatagram)} == {node_id(name) for name in "abc"}
    assert not of(effects, MemberSuspected)
    rig.mark_active("b")
    effects = rig.run(0.3 + REPORT_DELAY_S, alive=("b",))
    assert of(effects, MemberSuspected) == [MemberSuspected(node_id("a"))]
    assert rig.swim.health.score == 0


def test_isolated_node_redials_all_neighbors_before_suspecting_one():
    rig = Rig("a", "b", "c")
    effects = rig.run(2.9)
    assert [each.peer for each in of(effects, Reconnect)] == [node_id(name) for name in "abc"]
    assert not of(effects, MemberSuspected)
    # It redials only once. Members that stay silent are then suspected.
    effects = rig.run(60.0)
    assert not of(effects, Reconnect)
    assert {each.node_id for each in of(effects, MemberSuspected)} == {
        node_id(name) for name in "abc"
    }


def test_node_with_a_single_link_skips_the_isolation_check():
    rig = Rig("a")
    assert of(rig.run(3.0), MemberSuspected)
    assert rig.swim.health.score == 0


def test_neighbor_without_a_link_is_suspected():
    rig = Rig("a", "b")
    rig.swim.link_down(node_id("a"), rig.now)
    assert not of(rig.run(2.9, alive=("b",)), MemberSuspected)
    assert of(rig.run(0.2 + REPORT_DELAY_S, alive=("b",)), MemberSuspected)


def test_link_that_recovers_in_time_causes_no_suspicion():
    rig = Rig("a", "b")
    rig.swim.link_down(node_id("a"), rig.now)
    rig.run(2.0, alive=("b",))
    rig.link("a")
    assert not of(rig.run(10.0, alive=("a", "b")), MemberSuspected)


def test_closing_an_unwanted_link_causes_no_suspicion():
    rig = Rig("a", "b")
    rig.swim.link_down(node_id("a"), rig.now, expect_reconnect=False)
    assert not of(rig.run(30.0, alive=("b",)), MemberSuspected)


def test_unreachable_member_is_suspected_like_a_silent_one():
    rig = Rig("a")
    rig.introduce("x")
    rig.swim.on_unreachable(node_id("x"), rig.now)
    rig.run(1.0, alive=("a",))
    rig.swim.on_unreachable(node_id("x"), rig.now)
    effects = rig.run(2.1 + REPORT_DELAY_S, alive=("a",))
    assert of(effects, MemberSuspected) == [MemberSuspected(node_id("x"))]


def test_pings_are_sent_only_on_existing_links():
    rig = Rig("a", "b")
    members(rig, "x", "c", "d")
    effects = rig.updates("a", state_update("x", SUSPECT, signer="b"))
    effects += rig.run(20.0, alive=("a",))
    assert {each.peer for each in of(effects, SendDatagram)} == {node_id("b")}
