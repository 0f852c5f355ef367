"""The rolling update of `scripts/soak alerts` fires no alert, and its controls show that it can."""

import pytest

from tests.rigs.marks import needs_prometheus
from tests.soak import alerts

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600), needs_prometheus]


async def test_rolling_update_fires_no_alert():
    assert await alerts.run(rate=20.0) == []


@pytest.mark.parametrize(
    ("control", "expected"),
    [
        ("crash", "PlumtreeMemberDead is still pending"),
        ("loss", "PlumtreeLosses lossy-6 subscription_dropped fired"),
    ],
)
async def test_control_fails_the_run(control, expected):
    assert expected in await alerts.run(rounds=0, rate=20.0, control=control)
