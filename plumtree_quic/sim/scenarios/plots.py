"""Plots of a simulation: the overlay, one publisher's broadcast tree and the measured curves.

This is the only module that needs matplotlib (the `sim` extra).
"""

from collections.abc import Sequence
from math import cos, pi, sin
from pathlib import Path

lazy import matplotlib
lazy from matplotlib import pyplot
lazy from matplotlib.collections import LineCollection

from plumtree_quic.ids import member_key
from plumtree_quic.proto.membership.directory import ring_positions
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.graph import Graph
from plumtree_quic.sim.host import Host
from plumtree_quic.sim.scenarios.catalog import ScenarioResult

_LINK_COLOR = "#c8ccd4"
_TREE_COLOR = "#1f6feb"
_ROOT_COLOR = "#d1242f"
# Beyond this many links, individual lines are no longer visible.
_MAX_LINKS_DRAWN = 20_000


def draw(
    folder: Path, cluster: Cluster | None, origin: Host | None, result: ScenarioResult
) -> list[Path]:
    """Write PNG files to `folder`, creating it if necessary, and return their paths.

    Raises:
        ImportError: matplotlib is not installed.
    """
    matplotlib.use("Agg")
    folder.mkdir(parents=True, exist_ok=True)
    paths = [
        _draw_curve(folder / f"{_file_name(title)}.png", title, points)
        for title, points in result.curves.items()
        if points
    ]
    if cluster is not None and cluster.hosts:
        paths.append(_draw_overlay(folder / "overlay.png", cluster, origin))
    return paths


def _layout(names: Sequence[str], cluster: Cluster) -> dict[str, tuple[float, float]]:
    """Lay out the nodes on a circle, in their order on the overlay's first hash ring."""
    order = sorted(names, key=lambda name: ring_positions(cluster.hosts[name].id, 1)[0])
    return {
        name: (cos(2 * pi * index / len(order)), sin(2 * pi * index / len(order)))
        for index, name in enumerate(order)
    }


def _draw_overlay(path: Path, cluster: Cluster, origin: Host | None) -> Path:
    graph = Graph.from_cluster(cluster)
    positions = _layout(list(graph.links), cluster)
    figure, axes = pyplot.subplots(figsize=(9, 9))
    edges = list(graph.edges())[:_MAX_LINKS_DRAWN]
    lines = [(positions[a], positions[b]) for a, b in edges]
    axes.add_collection(LineCollection(lines, colors=_LINK_COLOR, linewidths=0.4))
    tree_edges: list[tuple[str, str]] = []
    if origin is not None:
        origin_key = member_key(origin.id)
        for name, host in cluster.hosts.items():
            parent = host.core.broadcasts.trees.parent(origin_key)
            if parent is not None and parent.name in positions:
                tree_edges.append((parent.name, name))
        lines = [(positions[a], positions[b]) for a, b in tree_edges]
        axes.add_collection(LineCollection(lines, colors=_TREE_COLOR, linewidths=0.9))
    marker_size = max(1.0, min(30.0, 6_000 / max(1, len(positions))))
    xs = [x for x, _ in positions.values()]
    ys = [y for _, y in positions.values()]
    axes.scatter(xs, ys, s=marker_size, color="#24292f", zorder=3)
    title = f"{len(positions)} nodes, {len(list(graph.edges()))} links"
    if origin is not None:
        x, y = positions[origin.name]
        axes.scatter([x], [y], s=80, color=_ROOT_COLOR, zorder=4)
        title += f"; tree of {origin.name} in blue ({len(tree_edges)} edges)"
    axes.set_title(title)
    axes.set_aspect("equal")
    axes.set_axis_off()
    axes.autoscale_view()
    figure.savefig(path, dpi=130, bbox_inches="tight")
    pyplot.close(figure)
    return path


def _draw_curve(path: Path, title: str, points: Sequence[tuple[float, float]]) -> Path:
    y_label, _, x_label = title.partition(", by ")
    figure, axes = pyplot.subplots(figsize=(8, 4.5))
    axes.plot([x for x, _ in points], [y for _, y in points], color=_TREE_COLOR, linewidth=1.6)
    axes.set_xlabel(x_label or "message")
    axes.set_ylabel(y_label)
    axes.set_ylim(bottom=0)
    axes.grid(color="#eaeef2")
    figure.savefig(path, dpi=130, bbox_inches="tight")
    pyplot.close(figure)
    return path


def _file_name(title: str) -> str:
    words = "".join(char if char.isalnum() else " " for char in title.lower()).split()
    return "-".join(words[:6])
