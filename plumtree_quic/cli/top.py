"""`plumtree-quic top`: shows a running node live in a terminal. It asks the node once a second."""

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
from rich.markup import escape
from rich.table import Table
from rich.text import Text

from plumtree_quic.admin.control_client import ask, socket_path
from plumtree_quic.cli.control import as_json, with_state_dir
from plumtree_quic.cli.status import head, link_table, output, short_names
from plumtree_quic.observe.histogram import bound_of

EVERY_S = 1.0
# Rates and latencies cover this many seconds.
WINDOW_S = 10
# The rates: name in --json, name on the screen, counter.
_RATES = (
    ("delivered", "delivered", "messages_delivered"),
    ("broadcast", "broadcast", "messages_accepted"),
    ("duplicates", "duplicates", "messages_duplicate"),
    ("grafts", "grafts", "grafts_sent"),
    ("bytes_in", "KB in", "net_bytes_in"),
    ("bytes_out", "KB out", "net_bytes_out"),
)
_SHARES = (("p50", 0.5), ("p99", 0.99))


@click.command()
@with_state_dir
@as_json
def top(state_dir: str, as_json: bool) -> None:
    """Show health, rates, latencies and links of the node, live, until q or Ctrl-C.

    Rates cover the last 10 s. Losses and delays are bold while they grow. Without a terminal, or
    with --json, the command prints the figures of one second and ends.
    """
    path = socket_path(state_dir)
    if as_json or not sys.stdout.isatty():
        before = _pulse(path)
        time.sleep(EVERY_S)
        now = _pulse(path)
        if as_json:
            click.echo(json.dumps({**now, **rates(before, now)}))
        else:
            output().print(frame(before, now, len(now["peers"])))
        return
    # Unwind, so that the terminal is restored.
    handler = signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    try:
        with contextlib.suppress(KeyboardInterrupt):
            _watch(path)
    finally:
        signal.signal(signal.SIGTERM, handler)


def _watch(path: Path) -> None:
    console = Console()
    pulses = deque([_pulse(path)], maxlen=WINDOW_S + 1)
    with _keys() as pressed, Live(console=console, screen=True, auto_refresh=False) as live:
        while True:
            shown = frame(pulses[0], pulses[-1], console.height - 14)
            live.update(shown, refresh=True)
            if pressed(EVERY_S) in ("q", "Q"):
                return
            pulses.append(_pulse(path))


@contextlib.contextmanager
def _keys() -> Iterator[Callable[[float], str]]:
    """Yield a function that waits this many seconds for a key, and returns it or ""."""
    if not sys.stdin.isatty():

        def waited(seconds: float) -> str:
            time.sleep(seconds)
            return ""

        yield waited
        return
    before = termios.tcgetattr(sys.stdin)
    tty.setcbreak(sys.stdin)

    def pressed(seconds: float) -> str:
        ready, _, _ = select.select([sys.stdin], [], [], seconds)
        return sys.stdin.read(1) if ready else ""

    try:
        yield pressed
    finally:
        termios.tcsetattr(sys.stdin, termios.TCSADRAIN, before)


def _pulse(path: Path) -> dict[str, Any]:
    return ask(path, {"op": "pulse"})


def rates(before: dict[str, Any], now: dict[str, Any]) -> dict[str, Any]:
    """Return the rates per second and the latencies between two answers of the node.

    latency_ms: for p50 and p99, the upper bound of the histogram's bucket; None if no message
      arrived, or if it took longer than the last bound.
    """
    seconds = now["at"] - before["at"]
    a_second = {
        name: round((now["stats"][key] - before["stats"][key]) / seconds, 1) if seconds else 0.0
        for name, _, key in _RATES
    }
    came = [
        (bound, count - earlier)
        for (bound, count), (_, earlier) in zip(now["latency"], before["latency"], strict=True)
    ]
    bounds = {name: bound_of(share, came) for name, share in _SHARES}
    latency_ms = {name: bound and bound * 1000 for name, bound in bounds.items()}
    return {"per_second": a_second, "latency_ms": latency_ms}


def frame(before: dict[str, Any], now: dict[str, Any], links_max: int) -> RenderableType:
    """Return the contents of the screen, with at most `links_max` links, the slowest first."""
    told = rates(before, now)
    figures = Table(box=None, pad_edge=False)
    row = []
    for name, title, _ in _RATES:
        figures.add_column(title, justify="right")
        value = told["per_second"][name]
        row.append(f"{value / 1000 if 'KB' in title else value:,.1f}")
    for name, latency in told["latency_ms"].items():
        figures.add_column(f"{name} ms", justify="right")
        row.append("-" if latency is None else f"≤{latency:g}")
    figures.add_row(*row)

    days = (now["stats"]["certificate_not_after"] - time.time()) / 86_400
    states = ", ".join(f"{count} {state}" for state, count in now["members"].items())
    ends = Text(f"certificate: {days:,.1f} days left", style="bold red" if days < 7 else "")
    links = sorted(now["peers"], key=lambda each: -each["rtt_ms"])
    parts: list[RenderableType] = [
        *head(now),
        Text.assemble(f"members: {states}   links: {len(links)}   ", ends),
        "",
        Text("a second, and from signature to application", style="dim"),
        figures,
        "",
        link_table(links[: max(1, links_max)], short_names(each["node_id"] for each in links)),
    ]
    if len(links) > max(1, links_max):
        parts.append(Text(f"and {len(links) - max(1, links_max)} more", style="dim"))
    earlier = {each["reason"]: each["count"] for each in before["losses"]}
    for each in now["losses"]:
        grown = each["count"] - earlier.get(each["reason"], 0)
        kind = "lost" if each["final"] else "late"
        more = f" (+{grown:,})" if grown else ""
        style = ("bold red" if each["final"] else "bold yellow") if grown else "dim"
        parts.append(Text(f"{kind}: {each['count']:,}{more} {escape(each['what'])}", style=style))
    return Group(*parts)
