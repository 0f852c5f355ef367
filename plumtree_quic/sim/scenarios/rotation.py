"""Measures how quickly a new key of a private topic reaches the topic's readers."""

from math import inf

from plumtree_quic import structs
from plumtree_quic.proto.core import UNWANTED_LINK_S
from plumtree_quic.security.policy import Policy
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.world import sim_id

TOPIC = "payments"
# Every tenth node may read. The nodes are named n000, n001 and so on.
POLICY = f"""
private_topics = ["{TOPIC}"]
allow = [
    {{identities = ["/**"], may = ["join", "relay", "publish"]}},
    {{identities = ["/**/*0"], may = ["read"]}},
]
"""
TIMEOUT_S = 10.0


@structs.frozen
class RotationResult:
    """The result of `rotate_key`. `outsiders` counts the other nodes that hold any key."""

    readers: int
    seconds: float
    direct_fetches: int
    outsiders: int


def make_policy() -> Policy:
    """Return the policy that the cluster must have."""
    return Policy.from_toml(POLICY, "the simulated policy", sim_id("any"))


def rotate_key(cluster: Cluster) -> RotationResult:
    """Publish with a first key, then time a second one from its creation to the last reader."""
    publisher = cluster.hosts["n001"]
    others = [host for host in cluster.hosts.values() if host is not publisher]
    readers = [host.driver.keyring for host in others if host.name.endswith("0")]
    publisher.publish(topic=TOPIC)
    cluster.run(TIMEOUT_S, lambda: all(readers))
    # Let the links that were dialed for the first key close, so that they cannot help.
    cluster.run(UNWANTED_LINK_S + 1.0)

    granted_before = publisher.driver.counters.topic_keys_granted
    started_at = cluster.time.now
    publisher.driver.set_policy(cluster.policy)
    publisher.publish(topic=TOPIC)
    is_done = cluster.run(TIMEOUT_S, lambda: all(len(keys) == 2 for keys in readers), poll_s=0.01)
    return RotationResult(
        len(readers),
        cluster.time.now - started_at if is_done else inf,
        publisher.driver.counters.topic_keys_granted - granted_before,
        sum(bool(host.driver.keyring) for host in others if not host.name.endswith("0")),
    )
