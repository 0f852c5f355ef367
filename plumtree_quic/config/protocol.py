"""The settings of the protocol: `PlumtreeConfig`, its parts and its presets."""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Self

import attrs

from plumtree_quic.config.arguments import check_path
from plumtree_quic.config.fields import (
    choice_field,
    count_field,
    flag_field,
    is_part,
    name_the_nearest,
    number_field,
    refusal,
    seconds_field,
    text_field,
)
from plumtree_quic.config.sources import apply, paths_of, read_all, read_table, tidy_all
from plumtree_quic.config.textfiles import parse_toml, read_text
from plumtree_quic.errors import ConfigError
from plumtree_quic.ids import ZONE_BYTES_MAX


@name_the_nearest
@attrs.frozen(kw_only=True)
class SyncConfig:
    """Anti-entropy: neighbours compare what they have seen, and fetch what they lack."""

    enabled: bool = flag_field(True)
    """Compare with neighbours regularly. Without it, a message may stay lost. True (the guide has
    False; guaranteed delivery needs True)."""

    sync_interval: float = seconds_field(30.0, 0.1, 86_400)
    """Seconds between comparisons with a random neighbour, on average. A shorter interval repairs
    sooner, and sends a frame of hashes (2 KB) more often. 30 s (guide)."""

    max_batch_size: int = count_field(100, 1, 4_096)
    """After a comparison, a node requests at most this many ranges of messages from one peer at a
    time. A higher number can repair faster. 100 (guide)."""


@name_the_nearest
@attrs.frozen(kw_only=True)
class StorageConfig:
    """The message store: it serves members that were away, and readers that are slow."""

    enabled: bool = flag_field(False)
    """Keep delivered messages in a store: on disk if the node has a `state_dir`, else in memory. A
    `store` passed to the node takes its place. False (guide)."""

    retention: float = seconds_field(300.0, 1, 30 * 86_400)
    """Seconds for which the store keeps a message, if it has room. A node may reject older
    messages, so all nodes should have the same value, also those without a store. 300 s (guide)."""

    max_messages: int = count_field(100_000, 1, 100_000_000)
    """The most messages in the store; a large one counts once for each 32 KiB. Above it the oldest
    bundles are deleted. 100,000 (guide)."""

    max_bytes: int = count_field(256 << 20, 1 << 20, 1 << 40)
    """The most bytes in the store: bundles as they travel, and 600 more for each. Above it the
    oldest bundles are deleted. 256 MiB (guess)."""

    synchronous: str = choice_field("full", ("full", "normal"))
    """"full" waits until the disk has written, so that messages survive a loss of power. "normal"
    is faster, and messages survive only the end of the process. "full"."""


@name_the_nearest
@attrs.frozen(kw_only=True)
class CompressionConfig:
    """Compression of bundles. The origin compresses; relays pass the bytes on."""

    enabled: bool = flag_field(False)
    """Compress bundles: fewer bytes for more CPU. The size of a bundle then reveals something about
    its contents. False / False / True / True (guide)."""

    algorithm: str = choice_field("zstd", ("zstd",))
    """The only algorithm is zstd (guide)."""

    level: int = count_field(3, 1, 22)
    """The zstd level. A higher level takes more CPU. Measure whether it makes your bundles smaller.
    3 (guide)."""

    min_payload_size: int = count_field(256, 0, 61_440)
    """Do not compress bundles whose body has fewer bytes. 256 (guide)."""


@name_the_nearest
@attrs.frozen(kw_only=True)
class HealthConfig:
    """Thresholds at which `Node.health()` returns DEGRADED or UNHEALTHY."""

    graft_failure_rate_unhealthy: float = number_field(0.8, 0, 1, "of the grafts")
    """UNHEALTHY above this share of failures among ten or more repairs in the last minute. A
    fetched bundle is a success, a range that no peer served a failure. 0.8 (guide)."""

    graft_failure_rate_degraded: float = number_field(0.3, 0, 1, "of the grafts")
    """DEGRADED above this share of failures among the same repairs. 0.3 (guide)."""

    pending_grafts_degraded: int = count_field(50, 0, 1_000_000)
    """DEGRADED with more requested ranges than this that have not arrived. 50 (guide)."""

    cache_utilization_degraded: float = number_field(0.95, 0, 1, "of message_cache_max_size")
    """DEGRADED when the message cache is fuller than this, and there is no store: messages may
    leave it before other members fetch them. 0.95 (guide)."""

    min_peers_degraded: int = count_field(3, 0, 256)
    """At least DEGRADED with fewer links than this, if there are more members to link to. 3
    (guide)."""

    repair_rate_degraded: float = number_field(0.5, 0, 1, "of the bundles")
    """DEGRADED when this node had to request more than this share of the last minute's bundles, if
    there were 50 or more. 0.5 (guess)."""

    loop_lag_degraded: float = seconds_field(2.0, 0.01, 3_600)
    """DEGRADED when the event loop ran the node's timer more than this many seconds late (0.1 at
    least) within the last minute. 2 s (guess).
    """

    certificate_degraded: float = seconds_field(7 * 86_400.0, 0, 366 * 86_400)
    """DEGRADED this many seconds before the node's certificate expires, but not before the last
    quarter of its lifetime. A week."""

    certificate_unhealthy: float = seconds_field(3_600.0, 0, 366 * 86_400)
    """UNHEALTHY this many seconds before the certificate expires, but not before the last twentieth
    of its lifetime. An hour."""

    def __attrs_post_init__(self) -> None:
        if self.graft_failure_rate_degraded > self.graft_failure_rate_unhealthy:
            raise refusal(
                "graft_failure_rate_degraded",
                self.graft_failure_rate_degraded,
                "at most graft_failure_rate_unhealthy, which is "
                f"{self.graft_failure_rate_unhealthy:g}",
            )
        if self.certificate_degraded < self.certificate_unhealthy:
            raise refusal(
                "certificate_degraded",
                self.certificate_degraded,
                f"at least certificate_unhealthy, which is {self.certificate_unhealthy:g} s",
            )


@name_the_nearest
@attrs.frozen(kw_only=True)
class PlumtreeConfig:
    """The settings of the protocol. Nodes of one cluster must agree on `sign`, and should on
    most others.

    `PlumtreeConfig()` and the presets `lan()`, `wan()` and `large_cluster()` take keyword arguments
    that override single fields, and a part such as `compression` as a whole.

    Example::

        config = PlumtreeConfig.lan(
            linger=0.002,
            storage=StorageConfig(enabled=True, retention=3600),
            sync=SyncConfig(sync_interval=10),
            compression=CompressionConfig(enabled=True),
            health=HealthConfig(min_peers_degraded=2),
        )

    Raises:
        ConfigError: a name is unknown, a value is out of range, or two values contradict each
            other.
    """

    # Four defaults in a docstring are those of default / lan / wan / large_cluster.

    max_peers: int | None = count_field(None, 2, 256, optional=True)
    """Up to this many members, every member links to every other; in a cluster that was larger,
    below about three quarters of it. Otherwise a member seeks at most this many links to members
    that answer, and more for requests. None stands for 16, without that limit on links. A value is
    at least `eager_fanout` + `lazy_fanout`. A full mesh has the shortest paths and the most links.
    None (guide).
    """

    eager_fanout: int = count_field(3, 1, 64)
    """A node starts to push a new origin's messages on up to this many links within its zone; in a
    full mesh (see `max_peers`) on most. More links make the first messages faster, and send more
    duplicates. 3 / 3 / 4 / 5 (guide; the paper uses 4 or 5)."""

    lazy_fanout: int = count_field(6, 1, 64)
    """Adds links for announcements, unless the cluster is a full mesh. More links make a partition
    less likely, and cost probes and announcements. 6 / 6 / 8 / 10 (guide)."""

    ihave_interval: float = seconds_field(0.1, 0.001, 60)
    """A node collects announcements for up to this many seconds before it sends them, and mostly
    for longer across zones and in a full mesh. A longer interval sends fewer frames and repairs
    later. 0.1 / 0.05 / 0.2 / 0.15 s (guide)."""

    message_cache_ttl: float = seconds_field(60.0, 0.1, 86_400)
    """Seconds for which other members can fetch a message from this node's cache, if it has room. A
    longer time covers longer outages, takes more memory, and lets a stuck member hold publishers up
    longer. 60 / 30 / 120 / 90 s (guide)."""

    message_cache_max_size: int = count_field(10_000, 1, 10_000_000)
    """Above this many messages, new ones can displace those that are older than 15 s; above 96 MiB,
    they displace the oldest. 10,000 / 10,000 / 20,000 / 50,000 (guide)."""

    optimization_threshold: int = count_field(3, 0, 255)
    """Another path can replace the parent if it is shorter by more hops than this (paper, section
    3.8). A lower number makes flatter trees that change more often; 255 turns this off. 3 / 2 / 4 /
    5 (guide)."""

    ihave_batch_size: int = count_field(16, 1, 64)
    """Announcements that wait for `ihave_interval` leave sooner when there are this many. 16 / 8 /
    16 / 32 (guide)."""

    graft_timeout: float = seconds_field(0.5, 0.01, 60)
    """A node usually waits this many seconds for an announced message before it requests it. It
    should be at least two of the longest round trips. A shorter time repairs faster, and requests
    more messages that are on their way. 0.5 / 0.2 / 1.0 / 0.75 s (guide)."""

    max_message_size: int = count_field(65_536, 1, 67_108_864)
    """The most payload bytes of a broadcast, a direct message, a request or a reply. You can raise
    it to 64 MiB. `send`, and `request` without a `handler`, never take more than 65,536. Messages
    above 65,536 bytes can take several times this size of memory. 65,536 (guide)."""

    graft_rate_limit_per_second: float = number_field(10.0, 0.1, 100_000, "frames/s")
    """Graft frames a second that the node answers for one peer. Those with answers of 16 KiB to 1
    MiB count for less. Further ones get the answer `busy`. 10 / 20 / 5 / 10 (guide)."""

    graft_rate_limit_burst: int = count_field(20, 1, 100_000)
    """Graft frames that one peer may send at once. 20 / 40 / 15 / 30 (guide)."""

    graft_max_retries: int = count_field(5, 0, 16)
    """How often a node may repeat a request that gets no answer. Then it leaves the messages to
    anti-entropy (`sync`). 5 / 3 / 7 / 5 (guide)."""

    maintenance_interval: float = seconds_field(2.0, 0.05, 3_600, or_zero=True)
    """Seconds between comparisons of the member table with a random neighbour. 0 turns them off,
    except on some new links. 2 / 1 / 5 / 3 s (guide)."""

    maintenance_jitter: float = seconds_field(0.5, 0, 3_600)
    """Up to this many random seconds are added to each interval. 0.5 / 0.2 / 1.0 / 0.75 s
    (guide)."""

    use_hash_ring: bool = flag_field(False)
    """Whether a node has protected neighbours: see the next two fields. False / False / True / True
    (guide)."""

    protect_ring_neighbors: bool = flag_field(True)
    """Whether the node pushes to protected neighbours above `max_eager_peers`, too. True / False /
    True / True (guide)."""

    max_protected_neighbors: int = choice_field(4, (0, 2, 4))
    """How many neighbours on the first ring are protected: none, the next one on each side (2), or
    the next two (4). 4 / 2 / 4 / 4 (guide)."""

    max_eager_peers: int | None = count_field(None, 1, 4_096, optional=True)
    """A node that pushes one origin's messages on this many links adds no more, except to protected
    neighbours and one link into each other zone. It limits what a node uploads, and makes trees
    deeper. None / None / None / 8 (guide)."""

    max_lazy_peers: int | None = count_field(None, 1, 4_096, optional=True)
    """Beside `eager_fanout`, a node seeks at most this many links to members that answer, and more
    for requests. A full mesh that needs more becomes rings. None / None / None / 50 (guide)."""

    max_instances: int = count_field(1_000, 1, 10_000)
    """The most living members with one identity, if they have instance names. Above it, nodes
    refuse or drop those that started last. It limits the harm that a stolen key can do. All nodes
    should agree. 1,000 (guess)."""

    zone: str = text_field("", ZONE_BYTES_MAX)
    """The name of this node's location: a rack, a data centre, a region. Nodes prefer links within
    their zone, except in a full mesh. One copy of most messages crosses into each other zone."""

    sync: SyncConfig = attrs.field(factory=SyncConfig, validator=is_part)
    """Anti-entropy."""

    storage: StorageConfig = attrs.field(factory=StorageConfig, validator=is_part)
    """The message store."""

    compression: CompressionConfig = attrs.field(factory=CompressionConfig, validator=is_part)
    """Compression of bundles."""

    health: HealthConfig = attrs.field(factory=HealthConfig, validator=is_part)
    """The thresholds of `Node.health()`."""

    probe_interval: float = seconds_field(1.0, 0.05, 60)
    """A node usually probes a neighbour that was silent for one to two times this many seconds. A
    shorter interval finds failures sooner and sends more packets. 1 / 1 / 2 / 1 s (SWIM, section 3,
    measures at 2 s; memberlist's LAN profile has 1 s)."""

    probe_timeout: float = seconds_field(0.5, 0.01, 60)
    """Seconds without an answer after which a probe has failed; more on slow paths and busy nodes.
    0.5 / 0.5 / 1.5 / 0.75 s (memberlist's LAN profile has 0.5 s)."""

    suspicion_timeout: float = seconds_field(5.0, 0.1, 600)
    """The shortest time, in seconds, that a suspected member has to answer. It mostly has more
    while few others suspect it. A shorter time finds failures sooner, and declares more slow
    members dead. 5 / 5 / 10 / 8 s (guess, from simulation)."""

    bundle_messages_max: int = count_field(1_024, 1, 1_024)
    """The most messages in one bundle. 1,024, the limit of the wire format."""

    bundle_bytes_max: int = count_field(61_440, 1_024, 61_440)
    """The most payload bytes in one bundle. A larger single message travels alone. A smaller limit
    repeats less when a bundle is lost. 61,440, so that header and topics still fit into a frame."""

    linger: float = seconds_field(0.0, 0, 10)
    """A broadcast waits up to this many seconds for others that can join its bundle. 0 waits until
    the end of the turn of the event loop. A longer time makes fewer, larger bundles, and adds
    latency. With a store on the disk, `broadcast()` returns only after this wait. 0 s."""

    sign: str = choice_field("all", ("all", "off"))
    """"all": the node signs its broadcasts, and rejects those of others without a valid signature.
    "off": any member can forge messages of others; it saves a signature and a verification for each
    bundle. Nodes link only to nodes with the same setting. "all"."""

    engine: str = choice_field("auto", ("auto", "aioquic", "qh3"))
    """The library that carries a link's packets. "qh3" mostly takes less CPU than "aioquic", which
    is faster on distant links that lose packets. "auto" takes qh3, if plumtree-quic[turbo] is
    installed, on most links within a zone with a round trip below 20 ms. Members may differ.
    "auto"."""

    lane_window: int = count_field(262_144, 139_264, 16_777_216)
    """The most bytes on their way on each data lane of a link. A larger window at both ends gives
    more throughput on long paths and takes more memory. Above 2 MiB it counts as 2 MiB. 262,144
    (guess: 20 MB/s at 10 ms)."""

    shutdown_timeout: float = seconds_field(10.0, 0.1, 300)
    """Seconds that a graceful shutdown may take to finish work, flush and close. 10 s (guess;
    below the 30 s that Kubernetes waits)."""

    def __attrs_post_init__(self) -> None:
        fanout = self.eager_fanout + self.lazy_fanout
        if self.max_peers is not None and self.max_peers < fanout:
            raise refusal(
                "max_peers",
                self.max_peers,
                f"at least eager_fanout + lazy_fanout, which is {fanout}, or None",
            )
        if self.probe_timeout > self.probe_interval:
            raise refusal(
                "probe_timeout",
                self.probe_timeout,
                f"at most probe_interval, which is {self.probe_interval:g} s",
            )
        if self.suspicion_timeout < self.probe_interval:
            raise refusal(
                "suspicion_timeout",
                self.suspicion_timeout,
                f"at least probe_interval, which is {self.probe_interval:g} s",
            )

    @classmethod
    def lan(cls, **overrides: Any) -> Self:
        """The preset for one data centre: short timers, small batches."""
        return cls(**(_LAN | overrides))

    @classmethod
    def wan(cls, **overrides: Any) -> Self:
        """The preset for several regions: long timers, more links, compression."""
        return cls(**(_WAN | {"compression": CompressionConfig(enabled=True)} | overrides))

    @classmethod
    def large_cluster(cls, **overrides: Any) -> Self:
        """The preset for 1,000 members and more: more links, limited pushes, larger batches."""
        return cls(**(_LARGE | {"compression": CompressionConfig(enabled=True)} | overrides))

    @classmethod
    def from_env(cls, environ: Mapping[str, str] | None = None) -> Self:
        """Read each setting from the first place that has it: the PLUMTREE_ variables of `environ`
        (by default, of the process), the file that PLUMTREE_CONFIG names, the preset.

        It does not use settings of the node, such as PLUMTREE_LISTEN, nor the variables that
        Kubernetes sets for a Service whose name begins with "plumtree".

        Raises:
            ConfigError: the file cannot be read, a variable or a key is unknown, or a value is not
                allowed.
        """
        return apply(cls, read_all(cls, {}, os.environ if environ is None else environ))

    @classmethod
    def from_toml(cls, path: "str | os.PathLike[str]") -> Self:
        """Read the table ``[plumtree]`` of a TOML file, and take the rest from the preset it names.

        Other tables are ignored: the file may belong to the program that embeds the node.

        Raises:
            ConfigError: the file cannot be read or lacks the table, a key is unknown, or a value is
                not allowed.
        """
        path = check_path("path", path)
        table = parse_toml(read_text(Path(path)), path).get("plumtree")
        if not isinstance(table, dict):
            raise ConfigError(f"{path} has no table [plumtree]")
        return apply(cls, tidy_all(read_table(cls, path, "plumtree", table), {}))


# The guide's values that differ from the defaults above. The guide has no values for the last line
# of each preset.
_LAN: dict[str, Any] = {
    "ihave_interval": 0.05,
    "message_cache_ttl": 30.0,
    "optimization_threshold": 2,
    "ihave_batch_size": 8,
    "graft_timeout": 0.2,
    "graft_rate_limit_per_second": 20.0,
    "graft_rate_limit_burst": 40,
    "graft_max_retries": 3,
    "maintenance_interval": 1.0,
    "maintenance_jitter": 0.2,
    "protect_ring_neighbors": False,
    "max_protected_neighbors": 2,
}
_WAN: dict[str, Any] = {
    "eager_fanout": 4,
    "lazy_fanout": 8,
    "ihave_interval": 0.2,
    "message_cache_ttl": 120.0,
    "message_cache_max_size": 20_000,
    "optimization_threshold": 4,
    "graft_timeout": 1.0,
    "graft_rate_limit_per_second": 5.0,
    "graft_rate_limit_burst": 15,
    "graft_max_retries": 7,
    "maintenance_interval": 5.0,
    "maintenance_jitter": 1.0,
    "use_hash_ring": True,
    **{"probe_interval": 2.0, "probe_timeout": 1.5, "suspicion_timeout": 10.0},
}
_LARGE: dict[str, Any] = {
    "eager_fanout": 5,
    "lazy_fanout": 10,
    "ihave_interval": 0.15,
    "message_cache_ttl": 90.0,
    "message_cache_max_size": 50_000,
    "optimization_threshold": 5,
    "ihave_batch_size": 32,
    "graft_timeout": 0.75,
    "graft_rate_limit_burst": 30,
    "maintenance_interval": 3.0,
    "maintenance_jitter": 0.75,
    "use_hash_ring": True,
    "max_eager_peers": 8,
    "max_lazy_peers": 50,
    **{"probe_timeout": 0.75, "suspicion_timeout": 8.0},
}


PROTOCOL_PATHS = paths_of(PlumtreeConfig)
"""The path of every setting of the protocol: ``field``, or ``part.field``."""
