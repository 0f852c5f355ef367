"""Turns the nodes' reports into the result of a benchmark. docs/benchmarking.md defines its keys.

Redundancy is measured as RMR, the Plumtree paper's relative message redundancy: copies received per
delivery, minus 1. Reports from before 0.5.0 lack several keys, and what depends on those is None.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from plumtree_quic.cli.bench.latency import Timeline, percentile_ms
from plumtree_quic.cli.bench.other_programs import other_programs_share
from plumtree_quic.cli.bench.workload import Workload

# The rate was missed if the run overran its schedule by this share, or was ever this far behind.
_MAX_OVERRUN = 0.05
_MAX_BEHIND_S = 0.5
# Beyond this utilization, a process waits longer for a core than it runs on one.
_SATURATION = 0.8
# Low enough to notice one busy process on four cores.
_OTHER_PROGRAMS_SHARE = 0.2
_MIN_ELAPSED_S = 1.0
_TIMELINE_BINS = 100
_MIN_MESSAGES_PER_BIN = 10

Reports = Sequence[Mapping[str, Any]]


class Event(NamedTuple):
    """A node was "killed" or "restarted" at a monotonic time."""

    kind: str
    node: str
    at: float


def aggregate(
    workload: Workload,
    nodes: int,
    reports: Reports,
    events: Iterable[Event] = (),
    other_cpu_s: float = 0.0,
    overhead_cpu_s: float = 0.0,
) -> dict[str, Any]:
    """Aggregate the results of `Participant.report`.

    `other_cpu_s` was used by local nodes that have no report. `overhead_cpu_s` is an upper bound
    for those nodes and the command together. The key "curves" is for the plot.
    """
    is_current = all("setup" in report for report in reports)
    senders = [report["sent"] for report in reports if report.get("sent")]
    receivers = [report for report in reports if report["delivered"]]
    start_at = min((sender["start_at"] for sender in senders), default=0.0)
    sending_s = max((sender["last_at"] - start_at for sender in senders), default=0.0)
    if is_current:
        ends = [report["last_at"] - start_at for report in receivers]
        elapsed_s = max(workload.scheduled_s, sending_s, 1e-9, *ends)
    else:
        elapsed_s = max(1e-9, *(report["elapsed_s"] for report in reports))
    messages = workload.messages or _total(senders, "count")
    expected = _total(reports, "due")
    delivered = _total(reports, "delivered")
    cpu_s = _total(reports, "cpu_s")
    with_warmup = [*reports, *(report["warmup"] for report in reports if "warmup" in report)]
    latencies: Counter[int] = Counter()
    for report in reports:
        latencies.update({int(key): count for key, count in report["latencies"].items()})
    max_latency_s = max(report["latency_max_s"] for report in reports)
    errors: Counter[str] = sum((Counter(sender["errors"]) for sender in senders), Counter())
    # The first deliveries show how much of the run's tail is normal latency rather than a backlog.
    first_bins = [min(each["timeline"]["bins"]) for each in receivers if is_current]
    busy_s = max(sending_s, elapsed_s - max((max_s for *_, max_s in first_bins), default=0.0))
    completed = messages - errors.total()
    result = {
        "nodes": nodes,
        "messages": messages,
        "size_bytes": int(workload.size),
        "publishers": int(workload.publishers),
        "requests": workload.requests,
        "payload_sha256": workload.payload,
        "delivered": delivered,
        "expected": expected,
        "lost": expected - delivered,
        "duplicates": _total(with_warmup, "duplicates"),
        "retries": _total(senders, "retries"),
        "errors": dict(errors),
        "elapsed_s": round(elapsed_s, 4),
        "deliveries_per_s": round(delivered / elapsed_s, 1),
        **_rates(workload, completed, busy_s if workload.rate else elapsed_s, senders),
        "cpu_s_total": round(cpu_s, 4),
        "cpu_s_startup": round(_total(reports, "cpu_startup_s"), 4),
        "deliveries_per_cpu_s": round(delivered / cpu_s, 1) if cpu_s else 0.0,
        **_utilization(reports if is_current else [], other_cpu_s / elapsed_s),
        "cpu_other_programs": other_programs_share(reports, overhead_cpu_s) if is_current else None,
        "latency_ms": {
            "p50": percentile_ms(latencies, 0.50, max_latency_s),
            "p99": percentile_ms(latencies, 0.99, max_latency_s),
            "p999": percentile_ms(latencies, 0.999, max_latency_s),
            "max": round(max_latency_s * 1000, 3),
        },
        "rmr": 0.0 if workload.requests else _rmr(reports, "copies_warm", "due_warm"),
        "rmr_total": 0.0 if workload.requests else _rmr(with_warmup, "copies", "due"),
        "rss_mb_max": round(max(report["rss_mb"] for report in reports), 1),
        "events": [
            {
                "event": event.kind,
                "node": event.node,
                "at_s": round(max(0.0, event.at - start_at), 4),
                "publishing_ended": event.at - start_at > sending_s,
            }
            for event in events
        ],
        **_setup([report["setup"] for report in reports] if is_current else []),
    }
    bins = min(_TIMELINE_BINS, max(messages / _MIN_MESSAGES_PER_BIN, math.sqrt(messages)))
    curves = {
        "percentiles": _percentile_curve(latencies, max_latency_s),
        "timeline": _time_curve(reports, start_at, elapsed_s / bins) if is_current else [],
    }
    return result | {"warnings": _warnings(result, reports), "curves": curves}


def _total(reports: Reports, key: str) -> Any:
    return sum(report[key] for report in reports)


def _rmr(reports: Reports, copies_key: str, due_key: str) -> float:
    due = _total(reports, due_key)
    return round(float(_total(reports, copies_key) / due - 1), 4) if due else 0.0


def _rates(workload: Workload, completed: int, busy_s: float, senders: Reports) -> dict[str, Any]:
    achieved = completed / max(busy_s, workload.scheduled_s, 1e-9)
    behind_s = 0.0
    is_missed = False
    if workload.rate:
        behind_s = max(0.0, busy_s - workload.scheduled_s, *(each["max_lag_s"] for each in senders))
        is_missed = achieved * (1 + _MAX_OVERRUN) < workload.rate or behind_s > _MAX_BEHIND_S
    return {
        "offered_rate": workload.rate,
        "achieved_rate": round(achieved, 3),
        "behind_schedule_s": round(behind_s, 4),
        "rate_missed": is_missed,
    }


def _utilization(reports: Reports, other_busy_cores: float) -> dict[str, Any]:
    """Return the usable cores, and the share that the nodes used of their busiest CPU limit."""
    if not reports:
        return dict.fromkeys(("cores", "cpu_utilization", "cpu_saturated"))
    cores: dict[str, float] = {}
    busy: defaultdict[str, float] = defaultdict(lambda: other_busy_cores)
    # For each set of CPUs, the tightest limits of the nodes that run on it.
    tightest: defaultdict[str, dict[str, float]] = defaultdict(dict)
    for report in reports:
        limits = report["cpu_limits"]
        cores.update(limits)
        for name, _ in limits:
            busy[name] += report["busy_cores"]
        cpus, _ = limits[0]
        tightest[cpus].update([min(limits, key=lambda limit: limit[1])])
    utilization = max(busy[name] / cores[name] for name in cores)
    return {
        "cores": sum(min(cores[cpus], sum(each.values())) for cpus, each in tightest.items()),
        "cpu_utilization": round(min(1.0, utilization), 3),
        "cpu_saturated": utilization >= _SATURATION,
    }


def _setup(setups: Reports) -> dict[str, Any]:
    keys = ("version", "python", "preset", "key_type", "private", "store", "compression")
    paths = sorted({path for setup in setups for path in setup["settings"]})
    settings = {path: _common(setup["settings"].get(path) for setup in setups) for path in paths}
    return {key: _common(setup[key] for setup in setups) for key in keys} | {
        "settings": settings if setups else None,
        "engine": _common(name for setup in setups for name in setup["engines"]),
        "key_exchange": _common(name for setup in setups for name in setup["key_exchanges"]),
    }


def _common(values: Iterable[object]) -> object:
    """Return the value that all nodes share, or a list if they differ."""
    distinct = sorted({repr(value): value for value in values}.values(), key=repr)
    return distinct if len(distinct) > 1 else next(iter(distinct), None)


def _warnings(result: Mapping[str, Any], reports: Reports) -> list[str]:
    """Return what a reader must know before quoting the figures."""
    warnings = []
    if result["version"] is None:
        warnings.append(
            "Some reports are from before 0.5.0. They include the warm-up, use payloads of zeros, "
            "and leave time behind the schedule out of the latency."
        )
    if result["rate_missed"]:
        warnings.append(
            f"The offered rate was missed: the run fell {result['behind_schedule_s']:.3f} s behind "
            "its schedule."
        )
    if result["cpu_saturated"]:
        warnings.append(
            f"The nodes saturated a machine's cores ({result['cpu_utilization']:.0%} busy), so "
            "latency measures the scheduler. Use fewer nodes per machine, or a lower --rate."
        )
    if (result["cpu_other_programs"] or 0) >= _OTHER_PROGRAMS_SHARE:
        warnings.append(
            f"Other programs used about {result['cpu_other_programs']:.0%} of the nodes' cores "
            "on a machine, which can distort latency and throughput. Rerun when it is idle."
        )
    if result["errors"]:
        counts = ", ".join(f"{count:,} {name}" for name, count in result["errors"].items())
        warnings.append(f"Requests failed ({counts}). Latency covers only the answered ones.")
    if result["elapsed_s"] < _MIN_ELAPSED_S:
        warnings.append("The run took less than a second, so its figures vary. Use --duration.")
    if any(event["publishing_ended"] for event in result["events"]):
        warnings.append("A node restarted after publishing had ended. Use a longer --duration.")
    if any(report.get("store_in_ram") for report in reports):
        warnings.append(
            "A store was on tmpfs, so no disk was measured. Point TMPDIR, or a member's "
            "--state-dir, at the disk that you will use."
        )
    is_compressed = result["compression"] and not (result["private"] or result["requests"])
    if result["payload_sha256"] and is_compressed:
        warnings.append(
            "Copies of the sample that share a bundle compress better than distinct messages."
        )
    return warnings


def _percentile_curve(latencies: Counter[int], max_latency_s: float) -> list[tuple[float, float]]:
    """Return (N, ms) pairs: one in N deliveries took longer than that."""
    total = latencies.total()
    if not total:
        return []
    one_in = [total ** (step / 200) for step in range(200)]
    curve = [(each, percentile_ms(latencies, 1 - 1 / each, max_latency_s)) for each in one_in]
    return [*curve, (total, max_latency_s * 1000)]


def _time_curve(reports: Reports, start_at: float, min_bin_s: float) -> list[tuple[float, ...]]:
    """Return rows of time, deliveries per second, and the mean and maximum latency in ms."""
    timeline = Timeline.merge((report["timeline"] for report in reports), min_bin_s)
    # Empty bins at the edges of each gap make an outage visible.
    indexes = sorted({index + step for index in timeline.bins for step in (-1, 0, 1)})[1:-1]
    rows: list[tuple[float, ...]] = []
    for index in indexes:
        at_s = (index + 0.5) * timeline.width_s - start_at
        if each := timeline.bins.get(index):
            # The run covers only part of its first and last bins, which would look like dips.
            is_partial = index in (indexes[0], indexes[-1]) and len(indexes) > 10
            rate = math.nan if is_partial else each.count / timeline.width_s
            rows.append((at_s, rate, each.total_s / each.count * 1000, each.max_s * 1000))
        else:
            rows.append((at_s, 0.0, math.nan, math.nan))
    return rows
