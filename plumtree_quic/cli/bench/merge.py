"""Finds and checks the reports in the output of `cluster-member`, for `cluster --merge`."""

import json
import math
from collections.abc import Collection, Iterable, Mapping
from typing import Any

import attrs

from plumtree_quic.cli.bench.results import aggregate
from plumtree_quic.cli.bench.workload import Workload
from plumtree_quic.errors import ConfigError
from plumtree_quic.ids import NodeId

REPORT_PREFIX = '{"event": "member"'


def merge_reports(lines: Iterable[str]) -> dict[str, Any]:
    """Aggregate the `cluster-member` reports found in `lines`, ignoring log lines.

    The result has the same keys as for a local benchmark, plus `clock_error_ms`: how far clock
    differences between the hosts may have skewed the latencies.

    Raises:
        ConfigError: a report is missing, duplicated, malformed or from a different run.
    """
    reports: dict[str, dict[str, Any]] = {}
    for line in lines:
        if not line.startswith(REPORT_PREFIX):
            continue
        try:
            report = json.loads(line)
        except ValueError, RecursionError:
            raise ConfigError(f"a report is truncated after {len(line)} characters; fetch it again")
        node_id = NodeId.parse(str(report.get("node_id")))
        if node_id in reports:
            raise ConfigError(f"found two reports from {node_id}: merge reports from a single run")
        reports[node_id] = report
    if not reports:
        raise ConfigError("no report to merge: pass files with the output of cluster-member")
    try:
        return aggregate_members(reports)
    except ConfigError:
        raise
    except (ArithmeticError, AttributeError, LookupError, TypeError, ValueError) as error:
        raise ConfigError(f"a report is malformed ({ascii(error)[:200]}); fetch it again")


def aggregate_members(reports: Mapping[str, dict[str, Any]]) -> dict[str, Any]:
    """Aggregate the reports of all members of one run, which are keyed by node ID."""
    first, *others = reports.values()
    workload = _workload_of(first)
    if any(_workload_of(other) != workload or other["nodes"] != first["nodes"] for other in others):
        raise ConfigError("the reports come from runs with different options: use a single run")
    if len(reports) != first["nodes"]:
        raise ConfigError(
            f"found reports from {len(reports)} of {first['nodes']} members: "
            f"{', '.join(sorted(reports))}"
        )
    if len({report["run_id"] for report in reports.values() if "run_id" in report}) > 1:
        raise ConfigError("the reports come from different runs: use a single run")
    _check_consistency(reports.values(), workload.publishers)
    result = aggregate(workload, first["nodes"], [*reports.values()])
    result["clock_error_ms"] = max(float(each["clock_error_ms"]) for each in reports.values())
    result["startup_s"] = max(report["startup_s"] for report in reports.values())
    return result


def _workload_of(report: Mapping[str, Any]) -> Workload:
    # Reports saved before 0.5.0 have only "run".
    workload = Workload(**report.get("workload", {}) | report["run"])
    # They also have `--rate inf` as it was given.
    return workload if math.isfinite(workload.rate or 0) else attrs.evolve(workload, rate=None)


def _check_consistency(reports: Collection[Mapping[str, Any]], publishers: int) -> None:
    for report in reports:
        if sum(report["latencies"].values()) != report["delivered"]:
            raise ValueError("its latencies do not match its deliveries")
        for key, value in report.items():
            if isinstance(value, int | float) and not math.isfinite(value):
                raise ValueError(f"{key} is {value}")
    # Reports from before 0.5.0 do not say who published.
    if sum(report.get("sent", {}) is not None for report in reports) < publishers:
        raise ValueError("a publisher's figures are missing")
