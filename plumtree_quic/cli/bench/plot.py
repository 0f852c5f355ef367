"""Draws the result of a benchmark. Drawing needs matplotlib (the `sim` extra)."""

import importlib.util
import math
import os
import textwrap
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

lazy from matplotlib.figure import Figure

from plumtree_quic import system
from plumtree_quic.cli.bench.summary import describe_figures, describe_setup
from plumtree_quic.errors import ConfigError, PlumtreeError, escape

if TYPE_CHECKING:
    from matplotlib.axes import Axes

_SUFFIXES = (".png", ".svg", ".pdf")
_BLUE = "#1f6feb"
_GRAY = "#8c959f"
_RED = "#d1242f"
_EVENT_STYLES = {"killed": (_RED, "--"), "restarted": ("#1a7f37", ":")}
_CAPTION_LINES = (
    ("Nodes", "Messages", "Requests", "Cores"),
    ("Offered rate", "Throughput", "Deliveries", "Replies"),
    ("Software", "Links", "Settings"),
)
_CAPTION_COLUMNS = 125


def check_plot_path(filename: str) -> None:
    """Raise ConfigError now, rather than after the run, if the plot could not be written."""
    path = Path(filename)
    if importlib.util.find_spec("matplotlib") is None:
        raise ConfigError(f"--plot needs matplotlib; {system.install_hint('sim')}")
    if path.suffix.lower() not in _SUFFIXES:
        raise ConfigError(f"--plot {filename}: the name must end in .png, .svg or .pdf")
    if not os.path.isdir(path.parent):
        raise ConfigError(f"--plot {filename}: the directory {path.parent} does not exist")
    if os.path.isdir(path) or not os.access(path if os.path.exists(path) else path.parent, os.W_OK):
        raise ConfigError(f"--plot {filename} is not a writable file")


def draw(result: Mapping[str, Any], filename: str) -> None:
    """Write a picture that can be shared alone: it includes the setup and the warnings."""
    curves = result["curves"]
    panels = 3 if curves["timeline"] else 1
    figure = Figure(figsize=(10, 2 + 2.5 * panels), layout="constrained")
    _draw_percentiles(figure.add_subplot(panels, 1, 1), curves["percentiles"], result["latency_ms"])
    if curves["timeline"]:
        rate_axes = figure.add_subplot(panels, 1, 2)
        _draw_timeline(rate_axes, figure.add_subplot(panels, 1, 3, sharex=rate_axes), result)
    for axes in figure.axes:
        axes.grid(alpha=0.3)
    rows = describe_setup(result) | describe_figures(result)
    caption = [
        "; ".join(f"{label}: {rows[label]}" for label in labels if label in rows)
        for labels in _CAPTION_LINES
    ]
    figure.suptitle(_wrap(caption), fontsize=9, parse_math=False)
    figure.supxlabel(_wrap(result["warnings"]), fontsize=9, color=_RED, parse_math=False)
    try:
        figure.savefig(filename, dpi=110)
    except OSError as error:
        raise PlumtreeError(f"cannot write --plot {filename}: {error.strerror}")


def _wrap(paragraphs: Sequence[str]) -> str:
    return "\n".join(textwrap.fill(escape(text), _CAPTION_COLUMNS) for text in paragraphs)


def _draw_percentiles(
    axes: "Axes", curve: Sequence[tuple[float, float]], latency_ms: Mapping[str, float]
) -> None:
    axes.set(title="Latency by percentile", xscale="log")
    if not curve:
        return
    label = "p50 {p50:,.2f} ms, p99 {p99:,.2f} ms, p99.9 {p999:,.2f} ms, max {max:,.2f} ms"
    axes.plot(*zip(*curve, strict=True), color=_BLUE, label=label.format_map(latency_ms))
    ticks = [1, 2, *(10**power for power in range(1, int(math.log10(curve[-1][0])) + 1))]
    axes.set_xticks(ticks, [f"{100 - 100 / tick:.10g}%" for tick in ticks])
    _format_latency_axis(axes)
    axes.legend(loc="lower right")


def _draw_timeline(rate_axes: "Axes", latency_axes: "Axes", result: Mapping[str, Any]) -> None:
    times, rates, means, maxima = zip(*result["curves"]["timeline"], strict=True)
    noun = "Replies" if result["requests"] else "Deliveries"
    rate_axes.plot(times, rates, ".-", color=_BLUE, markersize=3, label="achieved")
    if result["offered_rate"]:
        offered = result["offered_rate"] * result["expected"] / result["messages"]
        rate_axes.axhline(offered, color=_GRAY, linewidth=1, label="offered")
    rate_axes.set(title=f"{noun} over time", ylabel=f"{noun} per second")
    rate_axes.set_ylim(0, rate_axes.get_ylim()[1] * 1.1)
    rate_axes.yaxis.set_major_formatter("{x:,.10g}")
    latency_axes.plot(times, maxima, ".-", color=_GRAY, markersize=3, label="maximum")
    latency_axes.plot(times, means, ".-", color=_BLUE, markersize=3, label="mean")
    latency_axes.set(title="Latency over time", xlabel="Seconds since the first message")
    _format_latency_axis(latency_axes)
    for axes in (rate_axes, latency_axes):
        for kind, (color, style) in _EVENT_STYLES.items():
            events = [event for event in result["events"] if event["event"] == kind]
            label = f"{events[0]['node'] if len(events) == 1 else f'{len(events)} nodes'} {kind}"
            for event in events:
                axes.axvline(event["at_s"], color=color, linestyle=style, label=label)
                label = ""  # one legend entry for each kind
        axes.legend(loc="upper left", bbox_to_anchor=(1, 1))


def _format_latency_axis(axes: "Axes") -> None:
    axes.set_ylabel("Latency (ms)")
    low, high = axes.dataLim.intervaly
    if low > 0 and high > 100 * low:
        axes.set_yscale("log")
    else:
        axes.set_ylim(bottom=0)
    axes.yaxis.set_major_formatter("{x:,.10g}")
    axes.minorticks_off()
