"""Combines the rounds of a row, and formats them as a line of the table."""

import statistics
from typing import Any

Result = dict[str, Any]
"""Either "error", or "p50", "p99" and "cpu", and after a bulk phase "bulk_cpu" and "bulk_rate"."""

NAME_WIDTH = 24
HEADER = (
    f"{'one at a time:':>{NAME_WIDTH}}{'p50':>9}{'p99':>17}{'CPU':>9}{'bulk: CPU':>17}{'rate':>19}"
    "  baseline"
)


def median(rounds: list[Result]) -> Result:
    """Return the median of each figure, or the first failure."""
    for result in rounds:
        if "error" in result:
            return result
    return {key: statistics.median(each[key] for each in rounds) for key in rounds[0]}


def duration(seconds: float) -> str:
    rounded = float(f"{seconds:.3g}")
    if rounded >= 1:
        return f"{rounded:g} s"
    if rounded >= 1e-3:
        return f"{rounded * 1e3:g} ms"
    return f"{rounded * 1e6:g} µs"


def line(name: str, baseline_name: str, results: dict[str, Result]) -> str:
    result = results[name]
    baseline = results.get(baseline_name, {})
    text = f"{name:{NAME_WIDTH}}"
    if "error" in result:
        return text + result["error"]
    for key in ("p50", "p99", "cpu", "bulk_cpu"):
        text += f"{duration(result[key]) if key in result else '':>9}"
        if key != "p99":
            has_ratio = key in result and key in baseline
            text += f" {result[key] / baseline[key]:6.2f}x" if has_ratio else " " * 8
    rate = f"{result['bulk_rate']:,.0f}/s" if "bulk_rate" in result else ""
    return f"{text}{rate:>11}  {baseline_name}".rstrip()
