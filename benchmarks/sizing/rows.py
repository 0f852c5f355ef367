"""The workload and the result of one row, and what all ways of measuring it share."""

import contextlib
import gc
import math
import os
import pickle
import statistics
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import attrs

from benchmarks.compare import report
from benchmarks.compare.run import ROOT

if TYPE_CHECKING:
    from plumtree_quic import Node


@attrs.frozen
class Load:
    """The workload of one row.

    `rate` is in messages per second over all publishers, and `warm_up` in messages per publisher.
    A run ends after `messages` or `duration_s`, but has at least two messages per publisher.
    The nodes run the code in `checkout`. `config` is a pickled PlumtreeConfig, because parsing
    settings would add its imports to the measured memory.
    """

    nodes: int
    rate: float
    size: int
    publishers: int
    warm_up: int
    messages: float
    duration_s: float
    checkout: Path
    config: bytes = attrs.field(repr=False)

    @property
    def label(self) -> str:
        return f"{self.nodes:,}{'' if self.checkout == ROOT else report.BASE}"

    @property
    def name(self) -> str:
        return f"the row of {self.label} nodes at {self.rate:,.9g}/s"

    @property
    def count(self) -> int:
        """The number of measured messages per publisher."""
        return max(2, round(min(self.messages, self.rate * self.duration_s) / self.publishers))

    @property
    def run_s(self) -> float:
        return self.count * self.publishers / self.rate if self.rate else self.duration_s


@attrs.frozen
class Usage:
    """Resource usage of a node. Traffic is UDP payload. A simulated row has no CPU or memory.

    `utilization` is the share of the machine's cores that all nodes used, in real time only.
    """

    cores: float | None
    memory_mb: float | None
    links: int
    received_kb_s: float
    sent_kb_s: float
    utilization: float | None = None

    def cells(self, formulas: tuple[float, ...] | None) -> list[str]:
        """Return the table cells that follow the size and the rate."""

        def kb_s(value: float) -> str:
            return f"{value:,.{value < 10:d}f} KB/s"

        columns = (
            (self.cores, lambda value: f"{value:.2f}" if value >= 0.01 else "< 0.01"),
            (self.memory_mb, "{:.0f} MB".format),
            (self.received_kb_s, kb_s),
            (self.sent_kb_s, kb_s),
        )
        cells = [
            "simulated"
            if value is None
            else show(value) + (f" ({show(formulas[at]).rstrip(' KMB/s')})" if formulas else "")
            for at, (value, show) in enumerate(columns)
        ]
        utilization = "-" if self.utilization is None else f"{self.utilization:.0%}"
        return [*cells[:2], f"{self.links:.0f}", *cells[2:], utilization]


def median(runs: list[Usage]) -> Usage:
    columns = zip(*map(attrs.astuple, runs), strict=True)
    return Usage(*(None if None in each else statistics.median(each) for each in columns))


@contextlib.contextmanager
def checkout_on_path(load: Load) -> Iterator[None]:
    """Make the block import plumtree_quic from the row's checkout, and verify that it did."""
    sys.path.insert(0, str(load.checkout))
    yield
    if Path(imported := sys.modules["plumtree_quic"].__file__).parents[1] != load.checkout:
        sys.exit(f"error: imported {imported}, not {load.checkout}")


def make_node(load: Load, keys: str, name: str) -> "Node":
    from plumtree_quic import Node, QuicConfig

    files = (f"{keys}/{each}" for each in (f"{name}.crt", f"{name}.key", "ca.crt"))
    return Node(QuicConfig(*files), pickle.loads(load.config), listen="127.0.0.1:0")


def resident_bytes() -> int:
    """Return the RSS of this process (Linux only)."""
    gc.collect()
    pages = Path("/proc/self/statm").read_text(encoding="ascii").split()[1]
    return int(pages) * os.sysconf("SC_PAGE_SIZE")


def cache_growth_bytes(load: Load, node: "Node") -> float:
    """Return how much a node's cache will still grow before it reaches its steady size."""
    from plumtree_quic.proto.broadcast.cache import MAX_CACHE_BYTES
    from plumtree_quic.proto.broadcast.plumtree import REPAIR_WINDOW_S

    rate = load.rate
    config = pickle.loads(load.config)
    stats = node.stats()
    if not stats["cache_messages"]:
        return 0.0
    most = max(config.message_cache_max_size or math.inf, rate * REPAIR_WINDOW_S)
    cached = min(rate * config.message_cache_ttl, most)
    each_bytes = stats["cache_bytes"] / stats["cache_messages"]
    return max(0.0, min(cached * each_bytes, MAX_CACHE_BYTES) - stats["cache_bytes"])
