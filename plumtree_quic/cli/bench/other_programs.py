"""Estimates how much of the nodes' cores other programs used during a benchmark."""

from collections.abc import Mapping, Sequence
from typing import Any

# The kernel reports CPU times in steps of 10 ms.
_MIN_WINDOW_S = 0.5


def other_programs_share(reports: Sequence[Mapping[str, Any]], own_cpu_s: float) -> float | None:
    """Return the share for the busiest CPU affinity, or None if no node could measure it.

    `own_cpu_s` was used by the benchmark itself, but is in no report.
    """
    shares: dict[str, float] = {}
    for report in reports:
        if not report.get("sampled_cpu_s") or report["window_s"] < _MIN_WINDOW_S:
            continue
        samples = [each.get("sampled_cpu_s", {}) for each in reports if _share_a_core(report, each)]
        if not all(samples):
            continue  # saved by a release before 0.6.0, whose member looks like another program
        affinity, cores = report["cpu_limits"][0]
        nodes_cpu_s = sum(sample["own"] for sample in samples)
        others_cpu_s = max(0.0, report["sampled_cpu_s"]["all"] - nodes_cpu_s - own_cpu_s)
        share = round(others_cpu_s / (cores * report["window_s"]), 3)
        # A node that reports late also sees what the other nodes did after their own reports.
        shares[affinity] = min(share, shares.get(affinity, 1.0))
    return max(shares.values(), default=None)


def _share_a_core(report: Mapping[str, Any], other: Mapping[str, Any]) -> bool:
    # See `system.cpu_limits` for the format of the names.
    machine, _, mask = report["cpu_limits"][0][0].partition(" cpus ")
    other_machine, _, other_mask = other["cpu_limits"][0][0].partition(" cpus ")
    return bool(machine == other_machine and int(mask, 16) & int(other_mask, 16))
