"""Formats the result of a benchmark for people."""

import textwrap
from collections.abc import Mapping
from typing import Any

import click

from plumtree_quic.errors import escape

_COLUMNS = 80
_BROADCAST_NOTE = """
A delivery is one message reaching one node. Redundant copies reach a node that
already has the message, and are discarded."""
_NOTES = """
With --rate, latency counts from the time when a message was due. Without it,
most of the latency is queueing delay.

CPU time is the total of all nodes, excluding startup and warm-up. Per message,
it is lowest at full speed, where many messages share a packet."""


def format_share(part: int, total: int) -> str:
    """Return a percentage that is rounded down, so that "100%" means all."""
    return f"{part * 10_000 // total / 100:g}%" if total else "100%"


def _format_rate(rate: float) -> str:
    return f"{rate:,.0f}" if rate >= 100 else f"{rate:.3g}"


def _format_value(value: object) -> str:
    if isinstance(value, list):
        return "/".join(map(_format_value, value))
    return str(value).lower() if isinstance(value, bool | None) else str(value)


def describe_setup(result: Mapping[str, Any]) -> dict[str, str]:
    """Return labeled rows that say what was measured."""
    text = {key: _format_value(value) for key, value in result.items()}
    traits = [f"{result['messages']:,} of {result['size_bytes']:,} bytes each"]
    labels = {"payload_sha256": "from a sample", "private": "private", "store": "stored on disk"}
    for key, label in labels.items():
        if result[key]:
            traits.append(f"{label} on some nodes" if isinstance(result[key], list) else label)
    role = "calling" if result["requests"] else "publishing"
    rows = {
        "Nodes": f"{result['nodes']} ({result['publishers']} {role})",
        "Requests" if result["requests"] else "Messages": ", ".join(traits),
    }
    if result["version"] is not None:
        changes = [f"{path}={_format_value(value)}" for path, value in result["settings"].items()]
        rows["Software"] = f"plumtree-quic {text['version']}, Python {text['python']}"
        rows["Links"] = f"{text['engine']}, {text['key_exchange']}, {text['key_type']} keys"
        rows["Settings"] = ", ".join((f"preset {text['preset']}", *changes))
    return rows


def describe_figures(result: Mapping[str, Any]) -> dict[str, str]:
    """Return labeled rows with the measurements."""
    delivered = result["delivered"]
    expected = result["expected"]
    share = f"{delivered:,} of {expected:,} ({format_share(delivered, expected)})"
    unit = "requests/s" if result["requests"] else "messages/s"
    rate = f"{_format_rate(result['achieved_rate'])} {unit}"
    cpu = f"{result['cpu_s_total'] / delivered * 1e6:,.0f} µs at {rate}" if delivered else "n/a"
    offered = result["offered_rate"]
    rows = {"Offered rate": f"{_format_rate(offered)} {unit}" if offered else "full speed"}
    if result["requests"]:
        rows["Throughput"] = rate
        rows["Replies"] = share
        rows["Retries"] = f"{result['retries']:,}"
    else:
        rows["Throughput"] = f"{rate}, {_format_rate(result['deliveries_per_s'])} deliveries/s"
        rows["Deliveries"] = share
        rows["Lost"] = f"{result['lost']:,}"
        rows["Delivered twice"] = f"{result['duplicates']:,}"
        # Lost messages can make the RMR negative.
        rows["Redundant network copies"] = (
            f"{max(0.0, result['rmr']):.1%} ({max(0.0, result['rmr_total']):.1%} including warm-up)"
        )
    latencies = " / ".join(f"{value:,.2f}" for value in result["latency_ms"].values())
    rows["Latency p50 / p99 / p99.9 / max"] = f"{latencies} ms" if delivered else "n/a"
    if "clock_error_ms" in result:
        rows["Latency error from clock offsets"] = f"up to {result['clock_error_ms']:.2f} ms"
    rows[f"CPU time per {'request' if result['requests'] else 'delivery'}"] = cpu
    if result["cores"]:
        rows["Cores"] = f"{result['cores']:g} ({result['cpu_utilization']:.0%} used by the nodes)"
    rows["Peak memory per node"] = f"{result['rss_mb_max']:.0f} MiB"
    for event in result["events"]:
        phase = "after publishing had ended" if event["publishing_ended"] else "while publishing"
        rows[f"Node {event['node']} {event['event']}"] = f"at {event['at_s']:.3f} s, {phase}"
    return rows


def print_summary(result: Mapping[str, Any]) -> None:
    """Print a result as a table, with notes on how to read it."""
    rows = describe_setup(result) | describe_figures(result)
    width = max(map(len, rows)) + 2
    for label, value in rows.items():
        # Merged reports can contain anything.
        lines = textwrap.wrap(escape(value), _COLUMNS - width)
        click.echo(click.style(label.ljust(width), bold=True) + f"\n{' ' * width}".join(lines))
    if not result["requests"]:
        click.echo(_BROADCAST_NOTE)
    click.echo(_NOTES)
    for warning in result["warnings"]:
        click.secho("\n" + textwrap.fill(f"Warning: {escape(warning)}", _COLUMNS), fg="yellow")
