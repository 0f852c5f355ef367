"""`plumtree-quic top`: a live terminal dashboard that polls a node once per second."""

import contextlib
import json
import select
import signal
import sys
import termios
import time
import tty
from collections import deque
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import click
from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from plumtree_quic.admin.control_client import send_request
from plumtree_quic.admin.instances import first_socket
from plumtree_quic.cli.control import state_dir_option
from plumtree_quic.cli.flags import json_option
from plumtree_quic.cli.status import link_table, name_shortener, status_header, stdout_console
from plumtree_quic.observe.expiry import format_remaining
from plumtree_quic.observe.histogram import quantile_bound

REFRESH_INTERVAL_S = 1.0
# Rates and latencies are computed over this window.
WINDOW_S = 10
# For each rate: its key in the --json output, its column title, and the counter it is based on.
_RATES = (
    ("delivered", "delivered", "messages_delivered"),
    ("broadcast", "broadcast", "messages_accepted"),
    ("duplicates", "duplicates", "messages_duplicate"),
    ("grafts", "grafts", "grafts_sent"),
    ("bytes_in", "KB in", "net_bytes_in"),
    ("bytes_out", "KB out", "net_bytes_out"),
)
_PERCENTILES = (("p50", 0.5), ("p99", 0.99))
# Terminal rows to reserve for everything except the list of links.
_RESERVED_ROWS = 14


@click.command()
@state_dir_option
@json_option
def top(state_dir: str, as_json: bool) -> None:
    """Monitor a node's health, rates, latencies and links. Press q or Ctrl-C to quit.

    Rates cover the last 10 s. Counts of lost and late messages are bold while they increase. With
    --json, or if stdout is not a terminal, print a single one-second sample and exit.
    """
    path = first_socket(state_dir)
    if as_json or not sys.stdout.isatty():
        previous = _fetch_sample(path)
        time.sleep(REFRESH_INTERVAL_S)
        current = _fetch_sample(path)
        if as_json:
            click.echo(json.dumps({**current, **compute_rates(previous, current)}))
        else:
            stdout_console().print(render_screen(previous, current, len(current["peers"])))
        return
    # Turn SIGTERM into SystemExit so that the terminal is restored.
    previous_handler = signal.signal(signal.SIGTERM, lambda signum, _: sys.exit(128 + signum))
    try:
        with contextlib.suppress(KeyboardInterrupt):
            _watch(path)
    finally:
        signal.signal(signal.SIGTERM, previous_handler)


def _watch(path: Path) -> None:
    console = Console()
    samples = deque([_fetch_sample(path)], maxlen=WINDOW_S + 1)
    with _key_reader() as read_key, Live(console=console, screen=True, auto_refresh=False) as live:
        while True:
            screen = render_screen(samples[0], samples[-1], console.height - _RESERVED_ROWS)
            live.update(screen, refresh=True)
            if read_key(REFRESH_INTERVAL_S) in ("q", "Q"):
                return
            samples.append(_fetch_sample(path))


@contextlib.contextmanager
def _key_reader() -> Iterator[Callable[[float], str]]:
    """Yield a function that waits for a key press and returns the key, or "" on timeout."""
    if not sys.stdin.isatty():

        def sleep_only(seconds: float) -> str:
            time.sleep(seconds)
            return ""

        yield sleep_only
        return
    saved_mode = termios.tcgetattr(sys.stdin)
    tty.setcbreak(sys.stdin)

    def read_key(seconds: float) -> str:
        ready, _, _ = select.select([sys.stdin], [], [], seconds)
        return sys.stdin.read(1) if ready else ""

    try:
        yield read_key
    finally:
        termios.tcsetattr(sys.stdin, termios.TCSADRAIN, saved_mode)


def _fetch_sample(path: Path) -> dict[str, Any]:
    """Fetch the node's current counters, links and latency histogram (the "pulse" op)."""
    return send_request(path, {"op": "pulse"})


def compute_rates(previous: dict[str, Any], current: dict[str, Any]) -> dict[str, Any]:
    """Compute per-second rates and latency percentiles between two samples.

    Each percentile is the upper bound of its histogram bucket. It is None if no message arrived, or
    if the percentile exceeds the highest bound.
    """
    elapsed_s = current["at"] - previous["at"]  # "at": sample time, on the node's clock
    increases = {name: current["stats"][stat] - previous["stats"][stat] for name, _, stat in _RATES}
    per_second = {
        name: round(increase / elapsed_s, 1) if elapsed_s else 0.0
        for name, increase in increases.items()
    }
    pairs = zip(current["latency"], previous["latency"], strict=True)
    buckets = [(bound, count - previous_count) for (bound, count), (_, previous_count) in pairs]
    bounds = {name: quantile_bound(quantile, buckets) for name, quantile in _PERCENTILES}
    latency_ms = {name: bound and bound * 1000 for name, bound in bounds.items()}
    return {"per_second": per_second, "latency_ms": latency_ms}


def render_screen(
    previous: dict[str, Any], current: dict[str, Any], max_links: int
) -> RenderableType:
    """Render the screen, listing at most `max_links` links, slowest first."""
    summary = compute_rates(previous, current)
    table = Table(box=None, pad_edge=False)
    row = []
    for name, title, _ in _RATES:
        table.add_column(title, justify="right")
        value = summary["per_second"][name]
        row.append(f"{value / 1000 if 'KB' in title else value:,.1f}")
    for name, latency in summary["latency_ms"].items():
        table.add_column(f"{name} ms", justify="right")
        row.append("-" if latency is None else f"≤{latency:g}")
    table.add_row(*row)

    member_counts = ", ".join(f"{count} {state}" for state, count in current["members"].items())
    expiry = _format_expiry(current["stats"])
    links = sorted(current["peers"], key=lambda link: -link["rtt_ms"])
    max_links = max(1, max_links)
    parts: list[RenderableType] = [
        *status_header(current),
        Text.assemble(f"members: {member_counts}   links: {len(links)}   ", expiry),
        "",
        Text("rates per second; latency from signing to delivery", style="dim"),
        table,
        "",
        link_table(links[:max_links], name_shortener(link["node_id"] for link in links)),
    ]
    if len(links) > max_links:
        parts.append(Text(f"and {len(links) - max_links} more", style="dim"))
    previous_counts = {loss["reason"]: loss["count"] for loss in previous["losses"]}
    for loss in current["losses"]:
        increase = loss["count"] - previous_counts.get(loss["reason"], 0)
        description = loss["what"]
        is_permanent = loss["final"]
        kind, color = ("lost", "red") if is_permanent else ("late", "yellow")
        suffix = f" (+{increase:,})" if increase else ""
        style = f"bold {color}" if increase else "dim"
        parts.append(Text(f"{kind}: {loss['count']:,}{suffix} {description}", style=style))
    return Group(*parts)


def _format_expiry(stats: dict[str, int]) -> str:
    """Format the time left. If a renewal is overdue, the health reasons above say so."""
    parts = []
    for label, key in (("certificate", "certificate_not_after"), ("CRL", "crl_not_after")):
        if key in stats:
            remaining_s = stats[key] - time.time()
            time_left = f"{format_remaining(remaining_s)} left" if remaining_s > 0 else "expired"
            parts.append(f"{label}: {time_left}")
    return "   ".join(parts)
