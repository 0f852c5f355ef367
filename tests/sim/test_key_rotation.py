"""The rotation of a private topic's key in a large simulated cluster."""

import pytest

from plumtree_quic.sim.scenarios.catalog import SCENARIOS, ScenarioRun, run_scenario
from tests.rigs.marks import scaled


@pytest.mark.slow
@scaled("nodes", ci=40, soak=100)
def test_new_key_reaches_readers_without_a_link_to_its_origin(nodes):
    outcome = run_scenario(SCENARIOS["rotation"], ScenarioRun(nodes=nodes, seed=1))
    assert outcome.passed, outcome
    values = {each.label: each.value for each in outcome.metrics}
    assert values["keys granted by the publisher"] < values["readers"]
