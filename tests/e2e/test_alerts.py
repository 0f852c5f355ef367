"""The rolling update of `scripts/soak alerts` fires no alert, and its controls show that it can."""

import pytest

from tests.rigs.marks import needs_prometheus, sweep
from tests.soak import alerts

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600), needs_prometheus]

SHOPS = {"small": alerts.FEWEST_REPLICAS, "full": alerts.REPLICAS}


@pytest.mark.parametrize(
    ("shop", "rate"), sweep([("small", 5.0), ("full", 5.0), ("full", 20.0)], ci=[("small", 5.0)])
)
async def test_rolling_update_fires_no_alert(shop, rate):
    assert await alerts.run(rate=rate, phases=["services"], replicas=SHOPS[shop]) == []


@pytest.mark.soak
async def test_restarting_keepers_while_a_backlog_drains_fires_no_alert():
    assert await alerts.run(rate=20.0, phases=["keepers"]) == []


@pytest.mark.parametrize("shop", sweep(SHOPS, ci=["small"]))
async def test_each_control_raises_its_alert(shop):
    replicas = SHOPS[shop]
    problems = await alerts.run(rounds=0, rate=2.0, replicas=replicas, controls=["loss", "crash"])
    assert f"PlumtreeLosses lossy-{len(replicas)} subscription_dropped fired" in problems
    assert "PlumtreeMemberDead is still pending" in problems
