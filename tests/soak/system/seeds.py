"""Runs seeds in worker processes, which cannot import a package's `__main__` module."""

import logging
import time
from concurrent.futures import ProcessPoolExecutor
from functools import partial

from tests.soak.system.plan import make_plan
from tests.soak.system.run import run
from tests.soak.system.scenarios import SCENARIOS


def run_seed(options, seed):
    """Return the outcome of a seed, and the CPU seconds that it took."""
    started_at = time.process_time()
    logging.disable(logging.NOTSET if options.verbose else logging.CRITICAL)
    try:
        if options.scenario:
            scenario = SCENARIOS[options.scenario]
            outcome = run(scenario.plan(seed, options.forced), scenario.script)
        else:
            plan = make_plan(seed, options.forced, options.without, is_graceful=options.graceful)
            outcome = run(plan)
    finally:
        logging.disable(logging.NOTSET)
    return outcome, time.process_time() - started_at


def run_seeds(options, seeds):
    """Yield the result of each seed. A single one runs in this process, for a debugger's sake."""
    if len(seeds) == 1:
        yield run_seed(options, seeds[0])
        return
    with ProcessPoolExecutor(options.jobs) as pool:
        yield from pool.map(partial(run_seed, options), seeds)
