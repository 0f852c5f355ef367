"""Commands that run the simulator.

`plumtree-quic sim` runs a scenario from the catalog and reports its results.
`python -m plumtree_quic.sim` runs a randomized or chaos scenario for a range of seeds.
"""

import concurrent.futures
import importlib.util
import json
import math
import textwrap
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import IO

import click
from rich.console import Console
from rich.table import Table

from plumtree_quic import system
from plumtree_quic.cli.flags import file_path, json_option
from plumtree_quic.config import PRESETS
from plumtree_quic.errors import ConfigError
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.scenarios import randomized
from plumtree_quic.sim.scenarios.catalog import (
    SCENARIOS,
    Metric,
    ScenarioResult,
    ScenarioRun,
    origin_of,
    run_scenario,
)
from plumtree_quic.sim.scenarios.chaos import run_chaos
lazy from plumtree_quic.sim.scenarios.plots import draw

# Wrapped here to fit 80 columns, because click prints the list as it is.
_SCENARIO_LIST = "\n".join(
    textwrap.fill(entry.description, 76, initial_indent=f"  {name:<11}", subsequent_indent=" " * 13)
    for name, entry in SCENARIOS.items()
)


@click.command(
    epilog=f"\b\nScenarios:\n{_SCENARIO_LIST}",
    context_settings={"help_option_names": ["-h", "--help"]},
    no_args_is_help=True,
)
@click.argument("scenario", type=click.Choice(list(SCENARIOS)), metavar="SCENARIO")
@click.option(
    "--nodes",
    type=click.IntRange(2, 10_000),
    metavar="N",
    help="Cluster size. Default: set by the scenario.",
)
@click.option("--seed", type=int, metavar="N", default=1, show_default=True, help="Random seed.")
@click.option(
    "--preset",
    type=click.Choice(PRESETS),
    default="lan",
    show_default=True,
    help="Protocol preset.",
)
@click.option(
    "--rings",
    type=click.IntRange(5, 32),
    metavar="N",
    help="Number of overlay rings. More rings mean more links per node. Default: from the preset.",
)
@click.option(
    "--share",
    type=click.FloatRange(0.01, 0.95),
    metavar="FRACTION",
    default=0.5,
    show_default=True,
    help="Fraction of the nodes affected by the fault.",
)
@click.option(
    "--seconds",
    type=click.FloatRange(1.0, 86_400.0),
    metavar="SECONDS",
    help="Duration of stalls and packet loss, in virtual time. Default: set by the scenario.",
)
@json_option
@click.option(
    "--pictures",
    type=file_path,
    metavar="DIR",
    help="Write plots of the overlay, the tree and the results to DIR.",
)
@click.option(
    "--trace",
    type=file_path,
    metavar="FILE",
    help="Write broadcasts, deliveries and events to FILE, one per line.",
)
def sim(
    scenario: str,
    nodes: int | None,
    seed: int,
    preset: str,
    share: float,
    rings: int | None,
    seconds: float | None,
    as_json: bool,
    pictures: str | None,
    trace: str | None,
) -> int:
    """Simulate a cluster in one process, in virtual time, under the faults of SCENARIO.

    The same seed always gives the same simulation. Invariants are checked throughout. Exits with
    1 if an invariant is violated or a result is out of bounds.
    """
    if pictures is not None:
        if importlib.util.find_spec("matplotlib") is None:
            raise ConfigError(f"--pictures needs matplotlib; {system.install_hint('sim')}")
        try:
            Path(pictures).mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise ConfigError(f"--pictures {pictures} cannot be created: {error.strerror}")
    definition = SCENARIOS[scenario]
    if nodes is not None and nodes < definition.min_nodes:
        raise ConfigError(f"--nodes {nodes}: {scenario} needs at least {definition.min_nodes}")
    console = Console(stderr=True, highlight=False)
    started_at = time.monotonic()

    def print_progress(text: str) -> None:
        console.print(f"[dim]{time.monotonic() - started_at:7.1f} s[/]  {text}")

    run = ScenarioRun(
        nodes=nodes if nodes is not None else definition.nodes,
        seed=seed,
        preset=preset,
        fraction=share,
        rings=rings,
        seconds=seconds,
        on_progress=print_progress,
    )
    if trace is None:
        outcome = run_scenario(definition, run)
    else:
        try:
            trace_file = Path(trace).open("w", encoding="ascii")  # noqa: SIM115 - closed below
        except OSError as error:
            raise ConfigError(f"--trace {trace} cannot be written: {error.strerror}")
        with trace_file:
            run.on_cluster = _make_trace_hook(trace_file)
            outcome = run_scenario(definition, run)
    elapsed_s = time.monotonic() - started_at
    rss_mb = system.peak_rss_mb()
    if run.cluster is None and (pictures is not None or trace is not None):
        print_progress(f"{scenario} creates its own clusters, so there is no trace or cluster plot")
    if pictures is not None:
        for path in draw(Path(pictures), run.cluster, origin_of(run), outcome):
            print_progress(f"wrote {path}")
    if as_json:
        click.echo(json.dumps(_summary(scenario, run, outcome, elapsed_s, rss_mb)))
    else:
        _print_results(scenario, run, outcome, elapsed_s, rss_mb)
    return 0 if outcome.passed else 1


def _make_trace_hook(file: IO[str]) -> Callable[[Cluster], None]:
    def on_cluster(cluster: Cluster) -> None:
        cluster.journal.log = lambda line: print(line, file=file)  # the journal records events

    return on_cluster


def _summary(
    scenario: str, run: ScenarioRun, outcome: ScenarioResult, elapsed_s: float, rss_mb: float
) -> dict[str, object]:
    """Return the --json output.

    "holds" is whether the simulation passed. "missed" lists the metrics that are out of bounds.
    "figures" has the value of each metric. "trace" is a hash of the simulated events.
    """
    cluster = run.cluster
    virtual_s = cluster.time.now - cluster.started_at if cluster is not None else 0.0
    return {
        "scenario": scenario,
        "nodes": run.nodes,
        "seed": run.seed,
        "preset": run.preset,
        "holds": outcome.passed,
        "violation": outcome.violation,
        "missed": [metric.label for metric in outcome.metrics if not metric.passed],
        "figures": {
            metric.label: metric.value if math.isfinite(metric.value) else None
            for metric in outcome.metrics
        },
        "virtual_s": round(virtual_s, 3),
        "elapsed_s": round(elapsed_s, 3),
        "rss_mb": round(rss_mb, 1),
        "trace": cluster.journal.trace_hash() if cluster is not None else "",
    }


def _print_results(
    scenario: str, run: ScenarioRun, outcome: ScenarioResult, elapsed_s: float, rss_mb: float
) -> None:
    console = Console(highlight=False)
    table = Table(title=f"{scenario}: {run.nodes} nodes, seed {run.seed}, preset {run.preset}")
    table.add_column("metric")
    table.add_column("value", justify="right")
    table.add_column("bound", justify="right")
    for metric in outcome.metrics:
        bound = "" if metric.bound is None else _format_bound(metric)
        table.add_row(metric.label, f"{_format_number(metric.value)} {metric.unit}".rstrip(), bound)
    console.print(table)
    cluster = run.cluster
    if cluster is not None:
        virtual_s = cluster.time.now - cluster.started_at
        console.print(
            f"{virtual_s:.0f} s of virtual time in {elapsed_s:.0f} s, {rss_mb:.0f} MiB, "
            f"trace {cluster.journal.trace_hash()}"
        )
    if outcome.violation:
        console.print(f"invariant violated: {outcome.violation}", markup=False)
    replay_flags = f"--nodes {run.nodes} --seed {run.seed} --preset {run.preset}"
    replay_flags += f" --share {run.fraction:g}"
    if run.rings is not None:
        replay_flags += f" --rings {run.rings}"
    if run.seconds is not None:
        replay_flags += f" --seconds {run.seconds:g}"
    console.print(f"replay: plumtree-quic sim {scenario} {replay_flags}", soft_wrap=True)


def _format_bound(metric: Metric) -> str:
    comparison = "≥" if metric.at_least else "≤"
    verdict = "" if metric.passed else "  MISSED"
    return f"{comparison} {_format_number(metric.bound or 0.0)}{verdict}"


def _format_number(value: float) -> str:
    if value == math.inf:
        return "never"
    return f"{value:,.0f}" if float(value).is_integer() else f"{value:.4g}"


@click.command()
@click.option("--seed", type=int, default=0, show_default=True, help="First seed.")
@click.option("--seeds", "count", type=int, default=1, show_default=True, help="Number of seeds.")
@click.option("--minutes", type=float, help="Run for this long instead of a fixed number of seeds.")
@click.option("--jobs", type=int, default=1, show_default=True, help="Number of worker processes.")
@click.option("--chaos", is_flag=True, help="Run the chaos scenario, which crashes durable nodes.")
@click.pass_context
def seeds(
    context: click.Context, seed: int, count: int, minutes: float | None, jobs: int, chaos: bool
) -> None:
    """Simulate a random scenario per seed. Exits with status 1 if an invariant is violated.

    The same seed always gives the same simulation.
    """
    seed_range = (
        range(seed, seed + count) if minutes is None else _seeds_until_time_is_up(minutes, seed)
    )
    is_single_seed = minutes is None and count == 1
    seeds_run = 0
    failures = 0
    deliveries = 0
    for outcome in _run_all(run_chaos if chaos else randomized.run_randomized, seed_range, jobs):
        seeds_run += 1
        deliveries += outcome.report.delivered
        click.echo(f"seed {outcome.seed}: {outcome.violation or 'ok'}")
        if is_single_seed or outcome.violation:
            click.echo(f"  {outcome.options}")
        if is_single_seed:
            click.echo("\n".join(f"  {line}" for line in outcome.report.lines()))
        if outcome.violation:
            failures += 1
            click.echo(f"  replay: {outcome.replay}")
    click.echo(f"{seeds_run} seeds from {seed}, {deliveries} deliveries: {failures} failed")
    context.exit(1 if failures else 0)


def _seeds_until_time_is_up(minutes: float, seed: int) -> Iterator[int]:
    deadline = time.monotonic() + 60 * minutes
    while time.monotonic() < deadline:
        yield seed
        seed += 1


def _run_all(
    run_seed: Callable[[int], randomized.RunResult], seeds: Iterable[int], jobs: int
) -> Iterator[randomized.RunResult]:
    """Run the seeds in up to `jobs` processes and yield the outcomes in seed order."""
    if jobs <= 1:
        yield from map(run_seed, seeds)
        return
    with concurrent.futures.ProcessPoolExecutor(jobs) as pool:
        futures: deque[concurrent.futures.Future[randomized.RunResult]] = deque()
        for seed in seeds:
            futures.append(pool.submit(run_seed, seed))
            if len(futures) > jobs:
                yield futures.popleft().result()
        while futures:
            yield futures.popleft().result()
