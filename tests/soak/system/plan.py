"""The features that a seed selects, and the settings that follow from them."""

from functools import cached_property
from math import inf
from random import Random

import attrs

from plumtree_quic import PlumtreeConfig
from plumtree_quic.config import StorageConfig, SyncConfig

STORE_RETENTION_S = StorageConfig().retention
WORK_RETENTION_S = 14 * 86_400.0  # the default, unless a store's retention is below five minutes
SMALL_OUTBOX = 50  # messages
LARGE_BYTES = (200_000, 1 << 20, 3 << 20)
BANDWIDTH = 2e6  # bytes per second
SLOW_TRAFFIC = 128_000  # bytes per second, while a member is slow
# Publishers leave a member behind if it receives less than 16 kB/s.
SLOW_DOWNLINKS = (SLOW_TRAFFIC // 2, SLOW_TRAFFIC // 6, SLOW_TRAFFIC // 16)
RETRIES = 2
RETRY_FOR_S = 30.0
MAX_RETRYING = (1, 3, 20)
MAX_SLOW_CALL_S = 4.0  # leaves a slow replica time to finish its calls when it stops
READER_CONCURRENCY = 10
ARCHIVE = "archive"  # the named keeper
KEEPERS = tuple(f"{ARCHIVE}#{number}" for number in (1, 2, 3))  # its instances, with "copies"
COPIES = 2  # that `kept_by` waits for
KEPT_BY_TIMEOUT_S = 10.0
BATCH = "batch"  # the role of the publishers that send one burst
SLOW_BYSTANDER = "bystander-slow"
INSTANCES = ("api-web#1", "api-web#2")  # publishers that share a state directory


@attrs.frozen
class Feature:
    """A feature, or a kind of fault, that a `share` of the seeds selects.

    `needs` are added to the plan with it. `excludes` are never drawn together with it.
    """

    share: float
    summary: str
    needs: tuple[str, ...] = ()
    excludes: tuple[str, ...] = ()


DISRUPTIONS = ("crashes", "partitions", "outages", "pauses", "relapses")
FEATURES = {
    "threads": Feature(
        0.25,
        "a subscriber and handlers that run in threads",
        excludes=("pauses", "relapses"),  # a pause cannot freeze a thread
    ),
    "slow_member": Feature(0.15, "a reader or a bystander whose downlink is below the traffic"),
    "bursts": Feature(0.15, "publishers that start, send a burst and leave"),
    "groups": Feature(0.75, "a queue group"),
    "keys": Feature(0.6, "ordering keys that several publishers share"),
    "fifo": Feature(0.5, "FIFO order", needs=("keys",)),
    "stores": Feature(0.2, "a store on every node"),
    "acks": Feature(0.2, "manual acks", needs=("stores",)),
    "large": Feature(0.3, "messages of up to 3 MiB"),
    "private": Feature(0.4, "private topics, whose keys every node asks for"),
    "retries": Feature(0.4, "calls that fail and are retried"),
    "dead_letters": Feature(0.4, "calls that always fail, and a dead-letter topic"),
    "results": Feature(0.3, "slow replicas that publish a result", needs=("groups",)),
    "long_calls": Feature(0.2, "calls of about shutdown_timeout", needs=("groups", "restarts")),
    "backlog": Feature(0.3, "replicas that cannot keep up", needs=("groups",)),
    "maps": Feature(0.2, "a shared map, with clock skew and old files"),
    "rpc": Feature(0.3, "requests to any replica or reader"),
    "names": Feature(0.3, "seeds that are given by host name"),
    "joins": Feature(0.5, "replicas that join and leave", needs=("groups",)),
    "restarts": Feature(0.6, "graceful restarts"),
    "rolling": Feature(0.3, "a rolling restart of the replicas", needs=("groups",)),
    "drain": Feature(0.3, "drain() before a restart"),
    "scale_to_zero": Feature(0.1, "the last replica stops with a backlog", needs=("backlog",)),
    "crashes": Feature(0.3, "crashes"),
    "partitions": Feature(0.3, "partitions that peers can repair"),
    "outages": Feature(0.1, "partitions that outlast message_cache_ttl"),
    "loss": Feature(0.3, "packet loss"),
    "latency": Feature(0.4, "20 to 100 ms per round trip"),
    "pauses": Feature(0.2, "processes that freeze for up to 25 s"),
    "relapses": Feature(0.2, "several outages of one node, each before it has caught up"),
    "bandwidth": Feature(0.12, "links of 2 MB/s, which direct messages fill", needs=("large",)),
    "renewal": Feature(0.12, "an intermediate CA that is renewed", excludes=("old_backlog",)),
    "policies": Feature(0.12, "read rules that differ, a revocation and a spy", needs=("private",)),
    "new_readers": Feature(
        0.08,
        "a replica that cannot read the backlog",
        needs=("private", "backlog"),
        excludes=("policies",),
    ),
    "many_nodes": Feature(0.05, "more than 16 nodes", excludes=("outages", "large")),
    "old_backlog": Feature(
        0.05,
        "a backlog that is up to two hours old",
        needs=("groups", "rolling"),
        excludes=(*DISRUPTIONS, "many_nodes", "policies", "new_readers", "maps", "loss"),
    ),
    "own_policies": Feature(
        0.1,
        "different read rules on each node, and a spy",
        needs=("private",),
        excludes=("old_backlog",),
    ),
    "private_maps": Feature(
        0.15,
        "a second shared map, on a private topic",
        needs=("maps", "private"),
        excludes=("sites", "star"),  # copies need a link to a writer, which the hub cannot be
    ),
    "sites": Feature(
        0.07,
        "two sites that meet only at a hub, which is not a reader",
        needs=("private",),
        excludes=("many_nodes", "old_backlog"),
    ),
    "star": Feature(
        0.06,
        "nodes that reach only a hub, which is not a reader",
        needs=("private",),
        excludes=("sites", "groups", "many_nodes"),  # replicas need links to each other
    ),
    "state_dirs": Feature(0.5, "a state directory on every node"),
}
# These are drawn last, and only for seeds that have a group. Each follows those that it needs.
DURABLE_FEATURES = {
    "durable": Feature(0.88, "the group does not pass durable=False", needs=("groups",)),
    "keeper": Feature(0.2, "a named keeper with a store", needs=("durable",)),
    "explicit": Feature(
        0.15, "the group passes durable=True", needs=("durable",), excludes=("keeper", "copies")
    ),
    "receipts": Feature(0.6, "publishers call accepted_by()", needs=("durable",)),
    "all_stop": Feature(0.6, "all replicas stop, and are replaced", needs=("durable",)),
    "all_crash": Feature(
        0.6,
        "all replicas crash, and are replaced",
        needs=("durable",),
        excludes=("old_backlog",),  # which slows failure detection down
    ),
    "keeper_faults": Feature(
        0.5, "keepers restart or crash while no replica runs", needs=("durable",)
    ),
    "expiry": Feature(
        0.2,
        "no replica runs for longer than the retention",
        needs=("durable",),
        excludes=("old_backlog", "many_nodes"),
    ),
    "long_outage": Feature(
        0.3,
        "the replicas, and then all nodes, are down for up to 30 hours",
        needs=("durable",),
        excludes=("old_backlog", "many_nodes"),
    ),
    "declared": Feature(
        0.35,
        "publishers have a store, and call keep_for()",
        needs=("durable",),
        excludes=("sites",),  # a keeper needs a link to a replica
    ),
    "full_outbox": Feature(0.4, f"outboxes of {SMALL_OUTBOX} messages", needs=("declared",)),
    "failed_jobs": Feature(
        0.6,
        "jobs that fail, and are retried or discarded",
        needs=("durable",),
        excludes=("dead_letters",),
    ),
    "cancellations": Feature(
        0.7, "pending jobs are listed, read and canceled", needs=("declared",)
    ),
    "adoption": Feature(
        0.5,
        "one of two instances stops while no replica runs, and the other adopts its work",
        needs=("declared",),
        excludes=("old_backlog", "maps"),  # maps.py needs a state directory for each name
    ),
    "full_restart": Feature(
        1.0,
        "at the end, all nodes stop gracefully, and fewer start in random order, twice",
        needs=("durable",),
        excludes=("sites", "many_nodes"),  # a keeper needs a link to a replica; CPU time
    ),
    "copies": Feature(
        0.0,  # it replaces the publishers' stores, so only `--with copies` selects it
        "three keepers declare the group and lose their disks, and publishers call kept_by()",
        needs=("declared",),
        excludes=(
            *("stores", "maps", "adoption"),  # these need publishers' disks
            "keeper",
            "old_backlog",  # which slows failure detection down
        ),
    ),
    "hung_disk": Feature(
        1.0,
        "one keeper's disk hangs, for seconds and for longer than message_cache_ttl",
        needs=("copies",),
    ),
}
# These too are drawn only for seeds that have what they need.
REPLICA_FEATURES = {
    "uneven": Feature(
        0.85, "replicas of unequal speed, which lend jobs without keys", needs=("groups",)
    ),
    "max_retrying": Feature(
        0.7,
        "more jobs fail, and wait for their retry without a slot",
        needs=("groups", "retries"),
    ),
}
# These give way to every feature that they exclude.
READER_FEATURES = {
    "slow_readers": Feature(
        0.8,
        "after the faults, the readers restart gracefully with a backlog",
        excludes=("outages", "old_backlog"),  # a cache that is shorter than a stop; no readers
    ),
    "releases": Feature(
        0.7,
        "after the faults, several services restart gracefully, together or in any order",
        excludes=("outages", "old_backlog", "copies"),  # as above; keepers must confirm each job
    ),
}
# So do these.
JOB_FEATURES = {
    "delays": Feature(0.85, "jobs that are due after up to 150 s, or a day", needs=("groups",)),
    "retry_for": Feature(
        0.8,
        "the group passes retry_for, and jobs fail for a while",
        needs=("durable",),
        excludes=("keys", "retries"),
    ),
    "broken_worker": Feature(
        0.9,
        "the calls of one replica fail for a while",
        needs=("groups",),
        excludes=("keys",),  # such retries never move
    ),
}
DEPENDENT_FEATURES = DURABLE_FEATURES | REPLICA_FEATURES | READER_FEATURES | JOB_FEATURES
FEATURES |= DEPENDENT_FEATURES
# The features that break an assumption of rule 1; see checks.py.
FAULTS = (
    *DISRUPTIONS,
    *("dead_letters", "scale_to_zero", "all_crash", "keeper_faults", "expiry"),
    *("long_outage", "failed_jobs", "adoption", "full_restart", "copies", "hung_disk"),
    *("policies", "own_policies", "new_readers", "sites", "star", "slow_member"),
)
KEEPER_RESTARTS = ("restarts", "drain", "bursts")


@attrs.frozen
class Plan:
    """What one run does. `"fifo" in plan` tests for a feature."""

    seed: int
    features: frozenset[str] = attrs.field(converter=frozenset)
    publishers: int = 2
    readers: int = 2
    replicas: int = 3
    bystanders: int = 0
    concurrency: int = 2
    keys: int = 8
    rate: float = 5.0  # messages or bursts per second, from all publishers together
    work_s: float = 0.01
    steps: int = 6
    backlog_age_s: float = 0.0
    is_graceful: bool = False

    def __contains__(self, feature):
        assert feature in FEATURES, feature
        return feature in self.features

    def __str__(self):
        return " ".join(name for name in FEATURES if name in self.features)

    def rng(self, purpose):
        """Return a separate generator, so that one part of the rig does not shift the others."""
        return Random(f"{self.seed} {purpose}")

    @property
    def has_hub(self):
        return "sites" in self or "star" in self

    @property
    def has_default_group(self):
        """Whether the replicas pass neither `durable=` nor `keepers=`."""
        return "durable" in self and "explicit" not in self and not self.keeper_names

    @property
    def has_state_dirs(self):
        return "state_dirs" in self or "maps" in self

    @property
    def has_spy(self):
        """Whether a member grants itself `read`, while the others' policies differ."""
        return "policies" in self or "own_policies" in self

    @property
    def retries(self):
        needs_retries = "broken_worker" in self and "retry_for" not in self
        return RETRIES if "retries" in self or needs_retries else 0

    @cached_property
    def max_retrying(self):
        return self.rng("max_retrying").choice(MAX_RETRYING) if "max_retrying" in self else 0

    @property
    def call_factors(self):
        """How many times longer than `work_s` the calls take. New replicas get these in turn."""
        if "uneven" not in self:
            return [1.0]
        # The slowest needs twice the time that would let it keep up with its share.
        slow_s = min(MAX_SLOW_CALL_S, 2 * self.replicas * self.concurrency / self.rate)
        slowest = max(4.0, slow_s / self.work_s)
        return self.rng("call factors").sample([1.0, slowest / 2, slowest], k=3)

    @property
    def slow_member(self):
        """The name of the member that "slow_member" slows down."""
        readers = [f"reader-{number + 1}" for number in range(self.readers)]
        return self.rng("slow member").choice([SLOW_BYSTANDER, *readers])

    @cached_property
    def slow_downlink(self):
        """Its downlink, in bytes per second."""
        return self.rng("slow downlink").choice(SLOW_DOWNLINKS)

    @property
    def leaves_member_behind(self):
        """Whether a member stays slow until the messages that it lacks have left the caches."""
        return "slow_member" in self and self.slow_downlink < SLOW_DOWNLINKS[0]

    @property
    def cache_ttl_s(self):
        if "outages" in self:
            return 10.0
        if "expiry" in self:
            return 20.0
        # A shorter slowdown saves CPU time, but "old_backlog" syncs only once a minute.
        return 30.0 if self.leaves_member_behind and "old_backlog" not in self else 120.0

    @property
    def store_retention_s(self):
        return 40.0 if "expiry" in self else STORE_RETENTION_S

    @property
    def publisher_names(self):
        names = [f"api-{number + 1}" for number in range(self.publishers)]
        return [names[0], *INSTANCES] if "adoption" in self else names

    @property
    def keeper_names(self):
        """The names of the named keepers."""
        if "copies" in self:
            return list(KEEPERS)
        return [ARCHIVE] if "keeper" in self else []

    @property
    def declarer_names(self):
        """The names of the initial nodes that call `keep_for`."""
        return list(filter(self.declares, self.publisher_names + self.keeper_names))

    def declares(self, name):
        """Whether a node calls `keep_for`."""
        if "copies" in self:
            return name in KEEPERS
        return "declared" in self and name.startswith("api")

    def has_store(self, name):
        """Whether a node has a store. Burst publishers and a durable group's replicas have none."""
        if name.startswith(BATCH) or ("durable" in self and name.startswith("worker")):
            return False
        return "stores" in self or name == ARCHIVE or self.declares(name)

    def has_small_store(self, name):
        """Whether a node's outbox, and therefore its store, holds only `SMALL_OUTBOX` messages."""
        return "full_outbox" in self and self.declares(name)

    def stores_for_peers(self, name):
        """Whether peers can count on a node's store for its messages."""
        return self.has_store(name) and not self.has_small_store(name)

    def retention_s(self, name):
        """How long a node's messages are retained for its peers."""
        is_stored = "stores" in self if name.startswith(BATCH) else self.stores_for_peers(name)
        return self.store_retention_s if is_stored else self.cache_ttl_s

    def work_retention_s(self, name):
        """How long a keeper retains a job of a group that it knows."""
        if self.declares(name):
            return inf
        is_short = "expiry" in self and self.has_store(name)
        return self.store_retention_s if is_short else WORK_RETENTION_S

    @property
    def config(self):
        settings = {"message_cache_ttl": self.cache_ttl_s, "max_message_size": 4 << 20}
        if "old_backlog" in self:  # idle traffic would take most of the CPU time
            settings["probe_interval"] = 30.0
            settings["suspicion_timeout"] = 60.0
            settings["maintenance_interval"] = 60.0
            settings["sync"] = SyncConfig(sync_interval=60.0)
        return PlumtreeConfig.lan(**settings)


def with_needs(features):
    """Return `features` and everything that they need."""
    needs = {need for name in features for need in FEATURES[name].needs}
    return set(features) if needs <= set(features) else with_needs(needs.union(features))


def conflicts(features):
    return {
        (name, other) for name in features for other in FEATURES[name].excludes if other in features
    }


def select_features(seed, forced=(), without=()):
    """Draw each feature separately, so that a new one leaves the rest of a seed's plan as it is."""
    drawn = [
        name
        for name, feature in FEATURES.items()
        if Random(f"{seed} {name}").random() < feature.share
    ]
    selected = with_needs(forced)
    # The rare ones come last, and win a conflict.
    ordered = [name for name in reversed(drawn) if name not in DEPENDENT_FEATURES]
    ordered += [name for name in drawn if name in DEPENDENT_FEATURES]
    for name in ordered:
        candidate = with_needs({name, *selected})
        if name in DEPENDENT_FEATURES and candidate != {name, *selected}:
            continue
        is_unwanted = (candidate - selected).intersection(without)
        if not is_unwanted and conflicts(candidate) == conflicts(selected):
            selected = candidate
    return selected


def leaves_jobs_unkept(features):
    """Whether these routine features together break an assumption of rule 1.

    While no replica runs, a keeper must run.
    """
    return "all_stop" in features and not features.isdisjoint(KEEPER_RESTARTS)


def select_graceful_features(seed, forced=(), without=()):
    without = [*without, *FAULTS]
    features = select_features(seed, forced, without)
    if leaves_jobs_unkept(features):
        features = select_features(seed, forced, [*without, *KEEPER_RESTARTS])
    if leaves_jobs_unkept(features):
        features = select_features(seed, forced, [*without, "all_stop"])
    return features


def make_plan(seed, forced=(), without=(), *, is_graceful=False):
    """Return the plan of a seed."""
    select = select_graceful_features if is_graceful else select_features
    features = select(seed, forced, without)
    rng = Random(f"{seed} plan")
    plan = Plan(
        seed,
        features,
        publishers=rng.choice((2, 2, 3)),
        replicas=rng.choice((1, 2, 2, 3)),
        concurrency=rng.choice((1, 2, 4, 10)),
        keys=rng.choice((2, 8, 20)),
        work_s=rng.choice((0.01, 0.05)),
        steps=rng.randint(4, 8),
        is_graceful=is_graceful,
    )
    if "copies" in plan:  # its runs are longer, and have three more nodes
        plan = attrs.evolve(plan, rate=2.0, publishers=2)
    if "backlog" in plan or "results" in plan:
        # About twice the time that would let the replicas keep up.
        parallel = min(plan.replicas * plan.concurrency, plan.keys)
        plan = attrs.evolve(plan, work_s=min(3.0, 1.5 * parallel / plan.rate))
    if "groups" not in plan:
        plan = attrs.evolve(plan, replicas=0)
    if "many_nodes" in plan:
        bystanders = 17 - plan.publishers - plan.readers - plan.replicas  # 18 with the witness
        plan = attrs.evolve(plan, bystanders=bystanders, steps=3, rate=2.0)
    if "old_backlog" in plan:
        age_s = rng.choice((1_500.0, 1_500.0, 1_800.0, 7_500.0))
        if "durable" in plan:  # keepers poll meanwhile, which is slow; see "long_outage"
            age_s = min(age_s, 1_500.0)
        plan = attrs.evolve(plan, backlog_age_s=age_s, publishers=2, readers=0, replicas=1, steps=3)
    return plan
