"""The interface through which a node starts, ticks, checks and closes its features."""

from collections.abc import Callable, Iterable
from random import Random
from typing import NamedTuple

from plumtree_quic.errors import PlumtreeError
from plumtree_quic.observe.callback_health import HealthIssue

Tick = Callable[[], object]


class Startup(NamedTuple):
    """What a node tells its features when it starts them.

    Attributes:
        rng: the source of all jitter, which the simulator seeds.
        is_ready: whether the node's certificate, store and links are ready. Features do not count.
        is_cut_off: whether the node has never had a link, and is not a seed itself.
        expects_peers: whether it dials seeds or former peers. Valid once the join has started.
    """

    rng: Random
    has_store: bool
    is_ready: Callable[[], bool]
    is_cut_off: Callable[[], bool]
    expects_peers: Callable[[], bool]


class Feature:
    """A part of a running node. Each method does nothing by default."""

    __slots__ = ()

    def start(self, startup: Startup) -> None:
        """Start the feature. The node is running, and so are the features before this one."""

    def due_ticks(self) -> Iterable[Tick]:
        """Yield the periodic steps that have work now. The node asks once a second.

        It runs each step before it takes the next, and an error in one does not stop the others.
        """
        return ()

    def health_issues(self, now: float) -> Iterable[HealthIssue]:  # noqa: ARG002
        """Return the current problems, for `Node.health`. Any thread may call this."""
        return ()

    def close(self, error: PlumtreeError | None) -> None:
        """End every pending call and iterator, with `error` if there is one. The links are gone."""
