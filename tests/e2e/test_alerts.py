"""The rolling update of `scripts/soak alerts` fires no alert, and its controls show that it can."""

import pytest

from tests.rigs.marks import needs_prometheus, sweep
from tests.soak import alerts

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600), needs_prometheus]


@pytest.mark.parametrize("rate", sweep([5.0, 20.0], ci=[5.0]))
async def test_rolling_update_fires_no_alert(rate):
    assert await alerts.run(rate=rate, phases=["services"]) == []


@pytest.mark.soak
async def test_restarting_keepers_while_a_backlog_drains_fires_no_alert():
    assert await alerts.run(rate=20.0, phases=["keepers"]) == []


async def test_each_control_raises_its_alert():
    problems = await alerts.run(rounds=0, rate=2.0, controls=["loss", "crash"])
    assert "PlumtreeLosses lossy-6 subscription_dropped fired" in problems
    assert "PlumtreeMemberDead is still pending" in problems
