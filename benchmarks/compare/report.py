"""The options and the output that the broadcast and request comparisons share."""

import argparse
import json
import statistics
from collections.abc import Iterable, Sequence
from pathlib import Path

import attrs

from benchmarks.compare.run import SATURATED, Result, System, Turns, median

# Appended to the name of a system that runs the checkout given by `--baseline`.
BASE = "@base"
TITLES = {"cpu_us": "CPU, µs", "p50_us": "p50, µs", "p99_us": "p99, µs"}
# A checkout supports an option if it has this module.
MODULE_BY_OPTION = {
    "batch": "api/batches.py",
    "declared": "store/outbox.py",
    "copies": "messages/copies.py",
}

Rivals = dict[str, tuple[str, ...]]
"""Further systems to compare a system with, by its name."""


def add_choices(
    parser: argparse.ArgumentParser, flag: str, known: Iterable[str], default: str = ""
) -> None:
    """Add an option that takes a comma-separated list. It defaults to all `known` names."""
    choices = ",".join(known)

    def names(text: str) -> list[str]:
        if unknown := set(text.split(",")) - set(known):
            raise argparse.ArgumentTypeError(
                f"unknown name {', '.join(sorted(unknown))}; choose from {choices}"
            )
        return text.split(",")

    help_text = f"any of: {choices} (default: {default or 'all'})"
    parser.add_argument(flag, type=names, default=default or choices, help=help_text)


def positive(text: str) -> int:
    if (value := int(text)) < 1:
        raise argparse.ArgumentTypeError(f"{text} is not a positive number")
    return value


def checkout(text: str) -> Path:
    if not Path(text, "plumtree_quic/__init__.py").is_file():
        raise argparse.ArgumentTypeError(f"{text} is not a checkout of plumtree-quic")
    return Path(text).resolve()


def add_options(parser: argparse.ArgumentParser, against: str, repeats: int) -> None:
    add = parser.add_argument
    add("--against", default=against, help="reference system for ratios (default: %(default)s)")
    add("--baseline", metavar="DIR", type=checkout, help=f"also run this checkout, as NAME{BASE}")
    add("--repeats", type=positive, default=repeats, help="rounds per case (default: %(default)s)")
    add("--json", metavar="FILE", type=Path, help="write medians, ratios and every turn")


def can_run(baseline: Path, system: System) -> bool:
    """Older checkouts cannot read in batches, and lack some kinds of group."""
    return all(
        (baseline / "plumtree_quic" / module).exists()
        for option, module in MODULE_BY_OPTION.items()
        if system.options.get(option)
    )


def select(known: dict[str, System], options: argparse.Namespace) -> dict[str, System]:
    """Return the chosen systems, each followed by its baseline so that their turns are adjacent."""
    systems = {}
    for name in options.systems:
        systems[name] = system = known[name]
        if options.baseline and system.module == "plumtree" and can_run(options.baseline, system):
            title = f"{system.title}, from {options.baseline}"
            systems[name + BASE] = attrs.evolve(system, title=title, checkout=options.baseline)
    for name, system in systems.items():
        print(f"{name}: {system.title}")
    print("Ratios are taken within each round, and shown as median (quartiles).")
    return systems


def quartiles(values: Sequence[float], references: Sequence[float]) -> list[float]:
    """Return the lower quartile, median and upper quartile of the pairwise ratios."""
    ratios = [value / reference for value, reference in zip(values, references, strict=True)]
    return statistics.quantiles(ratios, method="inclusive") if len(ratios) > 1 else ratios * 3


def format_ratio(low: float, middle: float, high: float) -> str:
    decimals = 2 if high < 9.995 else 1 if high < 99.95 else 0
    return f"{middle:.{decimals}f} ({low:.{decimals}f}-{high:.{decimals}f})"


def short(value: float) -> str:
    """Format with at least two significant digits and no needless decimals."""
    return f"{value:,.0f}" if value >= 99.5 else f"{value:,.1f}" if value >= 1 else f"{value:.2f}"


def caveats(results: list[Result]) -> list[str]:
    """Say in how many of these turns the rate was missed, or the cores were saturated.

    Also count the jobs that were cut off.
    """
    lines = []
    if missed := sum(each.missed_rate for each in results):
        lines.append(f"missed the rate in {missed} of {len(results)} turns")
    if saturated := sum(each.utilization >= SATURATED for each in results):
        lines.append(
            f"saturated the cores in {saturated} of {len(results)} turns:"
            " latency includes waiting for a core"
        )
    if cut_off := sum(each.cut_off for each in results):
        lines.append(
            f"{cut_off:,} jobs had not started by the cutoff: their times are lower bounds"
        )
    return lines


def summarize(turns: Turns, against: str, rivals: Rivals | None = None) -> dict[str, dict]:
    """Return each system's medians, ratios, caveats and turns.

    The ratios are to `against`, to the system's `rivals` and to its baseline.
    """
    rivals = rivals or {}

    def ratios(*pair: list[Result]) -> dict[str, list[float]]:
        return {
            field: quartiles(*([getattr(each, field) for each in results] for results in pair))
            for field in TITLES
        }

    return {
        name: attrs.asdict(median(results))
        | {
            "ratios": {
                other: ratios(results, turns[other])
                for other in (against, *rivals.get(name, ()), name + BASE)
                if other in turns and other != name
            },
            "caveats": caveats(results),
            "turns": [attrs.asdict(each) for each in results],
        }
        for name, results in turns.items()
    }


def table(title: str, summary: dict[str, dict]) -> str:
    """Format the summary of one case in 80 columns."""

    def row(label: str, cells: Iterable[str], rate: str = "") -> str:
        return f"{label:20}{''.join(f'{each:>17}' for each in cells)}{rate:>9}".rstrip()

    lines = ["", title, row("", TITLES.values(), "per s")]
    for name, found in summary.items():
        lines.append(row(name, (short(found[field]) for field in TITLES), short(found["per_s"])))
        for other, ratios in found["ratios"].items():
            label = BASE if other == name + BASE else other
            lines.append(row(f"  / {label}", (format_ratio(*each) for each in ratios.values())))
        if found["publisher_us"]:
            lines.append(row("  of it, publisher", [short(found["publisher_us"])]))
        if found["completion_p50_us"]:
            cells = ["", short(found["completion_p50_us"]), short(found["completion_p99_us"])]
            lines.append(row("  to completion", cells))
        if found["lost"] or found["twice"]:
            lines.append(f"  {found['lost']} lost, {found['twice']} duplicated")
        lines.extend(f"  {each}" for each in found["caveats"])
    return "\n".join(lines)


class Report:
    """Prints each case as soon as it is measured, and keeps the `--json` file up to date."""

    def __init__(self, options: argparse.Namespace, rivals: Rivals | None = None) -> None:
        self._rivals = rivals
        self._options = options
        self.cases: dict[str, dict[str, dict]] = {}

    def add(self, title: str, turns: Turns) -> None:
        self.cases[title] = summarize(turns, self._options.against, self._rivals)
        print(table(title, self.cases[title]), flush=True)
        if self._options.json:
            self._options.json.write_text(json.dumps(self.cases, indent=1) + "\n")
