"""A few seeds of `scripts/soak private`, and proof that it notices broken rules."""

import pytest

from plumtree_quic.driver.private import key_server
from plumtree_quic.node.pubsub.encryption import Decrypter
from plumtree_quic.sim.scenarios.catalog import SCENARIOS, ScenarioRun, run_scenario
from tests.rigs import private_chaos
from tests.rigs.marks import rest_slow


@pytest.mark.parametrize("seed", rest_slow(range(12)))
def test_no_outsider_gets_a_key_and_no_loss_is_silent(seed):
    broken, outcomes = private_chaos.run_seed(seed)
    assert broken == []
    assert outcomes["delivered"] > 50


@pytest.mark.slow
def test_leaked_key_is_noticed(monkeypatch):
    monkeypatch.setattr(key_server, "is_in_audience", lambda *_: True)
    assert any(rule.startswith("secret") for seed in range(4) for rule in broken_rules(seed))


@pytest.mark.slow
def test_silent_loss_is_noticed(monkeypatch):
    monkeypatch.setattr(Decrypter, "unreadable", lambda *_: [])
    monkeypatch.setattr(private_chaos, "RECOVERY_S", 30.0)
    assert any(rule.startswith("complete") for seed in range(8) for rule in broken_rules(seed))


def broken_rules(seed):
    return private_chaos.run_seed(seed)[0]


@pytest.mark.slow
def test_new_key_reaches_readers_without_a_link_to_its_origin():
    outcome = run_scenario(SCENARIOS["rotation"], ScenarioRun(nodes=100, seed=1))
    assert outcome.passed, outcome
