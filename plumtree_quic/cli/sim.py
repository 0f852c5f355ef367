"""The commands of the simulator.

`plumtree-quic sim` runs a scenario from the catalog and prints its figures and plots.
`python -m plumtree_quic.sim` runs a randomized or chaos scenario for each seed.
"""

import concurrent.futures
import importlib.util
import json
import math
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import IO

import click
from rich.console import Console
from rich.table import Table

from plumtree_quic import system
from plumtree_quic.cli.flags import file_path
from plumtree_quic.config import PRESETS
from plumtree_quic.errors import ConfigError
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.scenarios import randomized as storms
from plumtree_quic.sim.scenarios.catalog import SCENARIOS, Figure, Outcome, Run, origin_of, play
from plumtree_quic.sim.scenarios.chaos import weather_chaos


def _about() -> str:
    return "\b\n" + "\n".join(f"{name:<10} {each.about}" for name, each in SCENARIOS.items())


@click.command(
    epilog=_about(), context_settings={"help_option_names": ["-h", "--help"]}, no_args_is_help=True
)
@click.argument("scenario", type=click.Choice(list(SCENARIOS)), metavar="SCENARIO")
@click.option("--nodes", type=click.IntRange(2, 10_000), help="Default: that of the scenario.")
@click.option(
    "--seed", type=int, default=1, show_default=True, help="The same seed gives the same run."
)
@click.option(
    "--preset", type=click.Choice(PRESETS), default="lan", show_default=True, help="The settings."
)
@click.option(
    "--rings",
    type=click.IntRange(5, 32),
    help="How many rings the links form. Default: that of the preset.",
)
@click.option(
    "--share",
    type=click.FloatRange(0.01, 0.95),
    default=0.5,
    show_default=True,
    help="The part of the nodes that a scenario hits.",
)
@click.option(
    "--seconds",
    type=click.FloatRange(1.0, 86_400.0),
    help="How long stalls and losses last, in virtual time. Default: theirs.",
)
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object, as the last line.")
@click.option(
    "--pictures",
    type=file_path,
    metavar="DIR",
    help="A directory for drawings of the overlay, the tree and curves.",
)
@click.option(
    "--trace",
    type=file_path,
    metavar="FILE",
    help="A file for broadcasts, deliveries and events, one a line.",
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
    """Run a scenario in virtual time. Exits with 1 if a rule or a limit was broken.

    The same seed gives the same run. All rules that must always hold are checked during the run.
    """
    if pictures is not None and importlib.util.find_spec("matplotlib") is None:
        raise ConfigError("--pictures needs matplotlib: pip install 'plumtree-quic[sim]'")
    if pictures is not None:
        try:
            Path(pictures).mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise ConfigError(f"--pictures {pictures} is no directory: {error.strerror}")
    chosen = SCENARIOS[scenario]
    if nodes is not None and nodes < chosen.nodes_min:
        raise ConfigError(f"--nodes {nodes}: {scenario} needs at least {chosen.nodes_min}")
    errors = Console(stderr=True, highlight=False)
    began = time.monotonic()

    def say(text: str) -> None:
        errors.print(f"[dim]{time.monotonic() - began:7.1f} s[/]  {text}")

    run = Run(
        nodes=nodes if nodes is not None else chosen.nodes,
        seed=seed,
        preset=preset,
        share=share,
        rings=rings,
        seconds=seconds,
        say=say,
    )
    if trace is None:
        outcome = play(chosen, run)
    else:
        file = Path(trace)
        try:
            lines = file.open("w", encoding="ascii")
        except OSError as error:
            raise ConfigError(f"--trace {trace} cannot be written: {error.strerror}")
        with lines:
            run.on_cluster = _follow(lines)
            outcome = play(chosen, run)
    elapsed_s = time.monotonic() - began
    rss_mb = system.peak_rss_mb()
    if run.cluster is None and (pictures is not None or trace is not None):
        say(f"{scenario} makes its clusters by itself: no trace, and no picture of one")
    if pictures is not None:
        from plumtree_quic.sim.scenarios.plots import draw

        for path in draw(Path(pictures), run.cluster, origin_of(run), outcome):
            say(f"wrote {path}")
    if as_json:
        click.echo(json.dumps(_summary(scenario, run, outcome, elapsed_s, rss_mb)))
    else:
        _show(Console(highlight=False), scenario, run, outcome, elapsed_s, rss_mb)
    return 0 if outcome.holds else 1


def _follow(lines: IO[str]) -> Callable[[Cluster], None]:
    def on_cluster(cluster: Cluster) -> None:
        cluster.journal.tell = lambda line: print(line, file=lines)

    return on_cluster


def _summary(
    scenario: str, run: Run, outcome: Outcome, seconds: float, rss_mb: float
) -> dict[str, object]:
    cluster = run.cluster
    return {
        "scenario": scenario,
        "nodes": run.nodes,
        "seed": run.seed,
        "preset": run.preset,
        "holds": outcome.holds,
        "violation": outcome.violation,
        "missed": [each.name for each in outcome.figures if not each.holds],
        "figures": {
            each.name: each.value if math.isfinite(each.value) else None for each in outcome.figures
        },
        "virtual_s": round(cluster.time.now - cluster.began, 3) if cluster is not None else 0.0,
        "elapsed_s": round(seconds, 3),
        "rss_mb": round(rss_mb, 1),
        "trace": cluster.journal.trace() if cluster is not None else "",
    }


def _show(
    console: Console, scenario: str, run: Run, outcome: Outcome, seconds: float, rss_mb: float
) -> None:
    table = Table(title=f"{scenario}: {run.nodes} nodes, seed {run.seed}, preset {run.preset}")
    table.add_column("figure")
    table.add_column("value", justify="right")
    table.add_column("bound", justify="right")
    for each in outcome.figures:
        mark = "" if each.bound is None else _bound(each)
        table.add_row(each.name, f"{_number(each.value)} {each.unit}".rstrip(), mark)
    console.print(table)
    cluster = run.cluster
    if cluster is not None:
        virtual_s = cluster.time.now - cluster.began
        console.print(
            f"{virtual_s:.0f} s of virtual time in {seconds:.0f} s, {rss_mb:.0f} MiB, "
            f"trace {cluster.journal.trace()}"
        )
    if outcome.violation:
        console.print(f"broken rule: {outcome.violation}", markup=False)
    options = f"--nodes {run.nodes} --seed {run.seed} --preset {run.preset} --share {run.share:g}"
    if run.rings is not None:
        options += f" --rings {run.rings}"
    if run.seconds is not None:
        options += f" --seconds {run.seconds:g}"
    console.print(f"again: plumtree-quic sim {scenario} {options}", soft_wrap=True)


def _bound(figure: Figure) -> str:
    sign = "\u2265" if figure.at_least else "\u2264"
    verdict = "" if figure.holds else "  MISSED"
    return f"{sign} {_number(figure.bound or 0.0)}{verdict}"


def _number(value: float) -> str:
    if value == math.inf:
        return "never"
    return f"{value:,.0f}" if float(value).is_integer() else f"{value:.4g}"


@click.command()
@click.option("--seed", type=int, default=0, show_default=True, help="The (first) seed.")
@click.option("--seeds", "count", type=int, default=1, show_default=True, help="How many seeds.")
@click.option("--minutes", type=float, help="Take new seeds for this time instead.")
@click.option("--jobs", type=int, default=1, show_default=True, help="Processes that share them.")
@click.option("--chaos", is_flag=True, help="Run chaos: nodes with stores, which are killed.")
@click.pass_context
def seeds(
    context: click.Context, seed: int, count: int, minutes: float | None, jobs: int, chaos: bool
) -> None:
    """Run a storm for each seed. Exits with 1 if a rule was broken.

    The same seed gives the same run.
    """
    chosen = range(seed, seed + count) if minutes is None else _for_minutes(minutes, seed)
    is_single = minutes is None and count == 1
    ran = failed = deliveries = 0
    for outcome in _run_all(weather_chaos if chaos else storms.weather_a_storm, chosen, jobs):
        ran += 1
        deliveries += outcome.report.delivered
        click.echo(f"seed {outcome.seed}: {outcome.violation or 'ok'}")
        if is_single or outcome.violation:
            click.echo(f"  {outcome.options}")
        if is_single:
            click.echo("\n".join(f"  {line}" for line in outcome.report.lines()))
        if outcome.violation:
            failed += 1
            click.echo(f"  replay: {outcome.replay}")
    click.echo(f"{ran} seeds from {seed}, {deliveries} deliveries: {failed} failed")
    context.exit(1 if failed else 0)


def _for_minutes(minutes: float, seed: int) -> Iterator[int]:
    end = time.monotonic() + 60 * minutes
    while time.monotonic() < end:
        yield seed
        seed += 1


def _run_all(
    weather: Callable[[int], storms.Outcome], seeds: Iterable[int], jobs: int
) -> Iterator[storms.Outcome]:
    """Return the outcomes in the order of the seeds. A free process takes the next seed."""
    if jobs <= 1:
        yield from map(weather, seeds)
        return
    with concurrent.futures.ProcessPoolExecutor(jobs) as pool:
        running: deque[concurrent.futures.Future[storms.Outcome]] = deque()
        for seed in seeds:
            running.append(pool.submit(weather, seed))
            if len(running) > jobs:
                yield running.popleft().result()
        while running:
            yield running.popleft().result()
