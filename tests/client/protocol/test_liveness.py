"""The steps that a client takes while its node is silent."""

from plumtree_quic.client.protocol.liveness import Liveness


def steps(liveness, times):
    return {now: step for now in times if (step := liveness.advance(now))}


def heard_at(now):
    liveness = Liveness()
    liveness.on_heard(now)
    return liveness


def test_nothing_is_due_before_the_hello():
    assert steps(Liveness(), range(100)) == {}


def test_silent_node_is_pinged_probed_and_declared_frozen_repeatedly():
    expected = {3: "ping", 5: "probe", 10: "wait", 11: "freeze", 14: "ping"}
    assert steps(heard_at(0), range(15)) == expected


def test_pause_of_the_client_skips_no_step():
    liveness = heard_at(0)
    assert steps(liveness, [100, 100, 200, 200, 300, 300]) == {
        100: "ping",
        200: "probe",
        300: "wait",
    }


def test_node_that_freezes_right_after_a_probe_is_noticed_within_15_seconds():
    liveness = heard_at(0)
    assert steps(liveness, range(10))[5] == "probe"
    liveness.on_probe_answered()
    assert steps(liveness, range(10, 20))[18] == "freeze"
