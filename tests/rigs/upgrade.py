"""A released version is upgraded under load, and then shares one identity by instances.

Each node is restarted with this version, and then with `instance`. See rolling.py for the rules.
"""

import sys
from functools import partial
from pathlib import Path

from tests.rigs.fleet import run_fleet
from tests.rigs.rolling import Rolling, Update


class _Upgrade(Rolling):
    """released: the environment of a process that runs that release."""

    def __init__(self, released, *others):
        super().__init__(*others)
        self.released = released

    def command(self, name):
        if self.lives[name] > 1:
            return super().command(name)
        # As a script, so that it does not find the package in the working directory.
        return (sys.executable, str(Path(__file__).with_name("chaos_worker.py"))), self.released

    def options(self, name):
        return super().options(name) | ({"instance": "auto"} if self.lives[name] > 2 else {})


async def run(plan, released, say=lambda text: None, keep=None):
    """Go through `plan`, whose rounds should be two."""
    record = Update(names=[f"n{number}" for number in range(plan.nodes)])
    return await run_fleet(partial(_Upgrade, released), plan, record, say, keep, relayed=False)
