"""A simulated cluster's overlay as a graph, with flooding as a latency baseline."""

import heapq
from collections.abc import Iterator, Mapping

from plumtree_quic import structs
from plumtree_quic.sim.cluster import Cluster


@structs.frozen
class Flood:
    """The result of flooding one message without jitter or loss.

    Attributes:
        seconds: the time until the last node receives it.
        hops: the largest number of hops that the message took to first reach a node.
        reached: the number of nodes reached, including the origin.
    """

    seconds: float
    hops: int
    reached: int


@structs.frozen
class Graph:
    """An overlay graph. `links[node][neighbor]` is the latency of that link, in seconds."""

    links: Mapping[str, Mapping[str, float]]

    @classmethod
    def from_cluster(cls, cluster: Cluster) -> "Graph":
        """Build the graph of the links that are currently up at both ends."""
        links = {
            name: {
                peer.name: end.latency_s
                for peer, end in host.links.items()
                if end.link.is_up() and peer.name in cluster.hosts
            }
            for name, host in cluster.hosts.items()
        }
        return cls(links)

    def edges(self) -> Iterator[tuple[str, str]]:
        """Yield each link once."""
        for name, peers in self.links.items():
            for peer in peers:
                if name < peer:
                    yield name, peer

    def degrees(self) -> list[int]:
        """Return the node degrees in ascending order."""
        return sorted(len(peers) for peers in self.links.values())

    def flood(self, origin: str) -> Flood:
        """Flood a message from `origin`. It reaches each node by the shortest path (Dijkstra)."""
        shortest: dict[str, tuple[float, int]] = {origin: (0.0, 0)}
        queue = [(0.0, 0, origin)]
        while queue:
            seconds, hops, name = heapq.heappop(queue)
            if shortest[name] < (seconds, hops):
                continue
            for peer, latency_s in self.links[name].items():
                cost = (seconds + latency_s, hops + 1)
                if peer not in shortest or cost < shortest[peer]:
                    shortest[peer] = cost
                    heapq.heappush(queue, (*cost, peer))
        return Flood(
            max(seconds for seconds, _ in shortest.values()),
            max(hops for _, hops in shortest.values()),
            len(shortest),
        )

    def is_connected(self) -> bool:
        """Whether every node can reach every other."""
        return not self.links or self.flood(next(iter(self.links))).reached == len(self.links)
