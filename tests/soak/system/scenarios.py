"""Named scenarios: scripts that reach one situation with every seed, under the same checks."""

import asyncio
from collections.abc import Callable

import attrs

from plumtree_quic.messages.keys import RelayedGrant
from tests.rigs.private import filter_frames
from tests.soak.system.history import ALWAYS, GROUP, SPREAD_S
from tests.soak.system.plan import INSTANCES, SMALL_OUTBOX, Plan, with_needs
from tests.soak.system.policies import PRIVATE_TOPICS, PUBLIC_TOPIC
from tests.soak.system.sites import HUB

SCENARIOS = {}
# One publisher, twenty keys and three replicas.
SHOP = {"publishers": 1, "readers": 0, "replicas": 3, "keys": 20, "rate": 30.0}


@attrs.frozen
class Scenario:
    script: Callable
    features: frozenset[str]
    settings: dict

    def plan(self, seed, forced=()):
        return Plan(seed, with_needs({*self.features, *forced}), **self.settings)


def scenario(features, **settings):
    """Register a script, with its features and the other fields of its `Plan`."""

    def register(script):
        SCENARIOS[script.__name__] = Scenario(script, frozenset(features.split()), settings)
        return script

    return register


# --- joins, leaves and failures of replicas -------------------------------------------------------


@scenario("groups keys fifo", **SHOP)
async def rolling(system):
    """Each replica is replaced."""
    async with system.workload.traffic():
        await system.faults.roll()


@scenario("groups keys fifo", **SHOP | {"rate": 80.0, "work_s": 0.3})
async def backlog(system):
    """Each replica is replaced while the group is behind."""
    await rolling(system)


@scenario("groups keys fifo", **SHOP)
async def churn(system):
    """One replica stays, while others join and leave at overlapping times, under packet loss."""
    deployment = system.deployment
    rng = system.plan.rng("churn")

    async def after_pause(action, *arguments):
        await asyncio.sleep(rng.uniform(0.0, 1.0))
        await action(*arguments)

    async def visit():
        await after_pause(deployment.stop, await deployment.add_replica())

    system.workload.work_s = rng.choice((0.01, 0.1, 0.3))
    leavers = rng.sample(deployment.serving("worker"), 2)
    with deployment.net.lose(0.03):
        async with system.workload.traffic():
            leaves = [after_pause(deployment.stop, process) for process in leavers]
            await asyncio.gather(*leaves, after_pause(deployment.add_replica), after_pause(visit))


@scenario("groups keys fifo", **SHOP)
async def crash(system):
    """A replica crashes for good."""
    async with system.workload.traffic():
        await system.deployment.crash(system.deployment.process("worker#1"))
        await asyncio.sleep(10.0)


@scenario("groups keys fifo", **SHOP)
async def restart(system):
    """A replica crashes, and returns before it is declared failed."""
    async with system.workload.traffic():
        await system.deployment.crash(system.deployment.process("worker#1"))
        await asyncio.sleep(1.0)
        await system.deployment.start("worker#1")


@scenario("groups keys fifo", **SHOP | {"rate": 10.0})
async def partition(system):
    """A replica is cut off for long enough to be declared failed."""
    async with system.workload.traffic():
        with system.deployment.partition("worker#1"):
            await asyncio.sleep(25.0)
        await asyncio.sleep(10.0)


@scenario("groups", publishers=1, readers=0, replicas=2, concurrency=5, work_s=8.0)
async def crash_after_partition(system):
    """A replica returns from a partition and later crashes, which makes no message poison."""
    deployment = system.deployment
    await system.workload.burst(deployment.process("api-1"), 120)
    with deployment.partition("worker#2"):
        await asyncio.sleep(25.0)
    await asyncio.sleep(20.0)
    await deployment.crash(deployment.process("worker#2"))


@scenario("groups dead_letters", publishers=1, readers=0, replicas=2, concurrency=5, work_s=0.5)
async def poison(system):
    """One message crashes every replica that runs it. The messages beside it are handled."""
    publisher = system.deployment.process("api-1")
    await system.workload.publish(publisher, work_s=0.2, failures=0, is_poison=True)
    await system.workload.burst(publisher, 40, failures=0)
    await crash_on_poison(system)


@scenario("groups dead_letters", publishers=1, readers=0, replicas=3, concurrency=2, work_s=0.3)
async def lent_poison(system):
    """The same, but the message's owner is slow, and lends it."""
    history, workload = system.history, system.workload
    publisher = system.deployment.process("api-1")
    workload.database.clear()
    await workload.burst(publisher, 30, failures=0)
    sent = await workload.publish(publisher, work_s=0.2, failures=0, is_poison=True)
    await asyncio.sleep(1.0)
    _, owner = history.owners[sent.id][-1]
    owner.call_factor = 20.0
    workload.database.set()
    await crash_on_poison(system)
    if history.calls_of(GROUP, sent)[0].process is not owner:
        history.counts["poison lent"] += 1


async def crash_on_poison(system):
    """Replace each replica that runs a poison message."""
    deployment = system.deployment

    async def replace(process):
        await deployment.crash(process)
        await deployment.add_replica()

    for _ in range(6):
        process = await deployment.moment("poison", 45.0)
        if process is None:
            break
        deployment.spawn(replace(process))
    for (_, number), error in system.history.dead_letters.items():
        if not system.history.sent[number].is_poison:
            text = f"{system.history.sent[number]} was given up with {error}"
            system.history.violations.append(("poison spares the innocent", text))


@scenario("uneven max_retrying large", publishers=1, readers=0, rate=15.0, work_s=0.05)
async def slow_replicas(system):
    """Slow replicas lend their jobs to fast ones, while each is replaced and one then crashes."""
    deployment = system.deployment
    network_faults = system.faults.degrade_network()
    async with system.workload.traffic():
        await asyncio.sleep(2.0)
        await system.faults.roll()
        await asyncio.sleep(2.0)
        await deployment.crash(system.plan.rng("victim").choice(deployment.serving("worker")))
        await deployment.add_replica()
    for fault in network_faults:
        fault.heal()


# --- a publisher restarts -------------------------------------------------------------------------


async def publish_across_restart(system):
    """Restart the publishers between two bursts, and return a future for the second burst."""
    deployment = system.deployment

    def bursts(count):
        publishers = deployment.serving("api")
        return asyncio.gather(*(system.workload.burst(each, count, 0.1) for each in publishers))

    await bursts(10)
    await asyncio.gather(*(system.faults.restart(each, 0.0) for each in deployment.serving("api")))
    publishing = bursts(40)
    await asyncio.sleep(1.0)
    return publishing


@scenario("fifo keys", publishers=3, replicas=0)
async def publisher_restarts_while_down(system):
    """Publishers restart while the FIFO subscribers are down."""
    deployment = system.deployment
    readers = deployment.serving("reader")
    await asyncio.gather(*map(deployment.stop, readers))
    publishing = await publish_across_restart(system)
    await asyncio.gather(publishing, *(deployment.start(reader.name) for reader in readers))


@scenario("fifo keys groups", publishers=3, replicas=1)
async def publisher_restarts_in_partition(system):
    """Publishers restart while the FIFO subscribers and the only replica are cut off."""
    with system.deployment.partition("reader-1", "reader-2", "worker#1"):
        publishing = await publish_across_restart(system)
    await publishing


# --- the owner must be able to handle a message ---------------------------------------------------


@scenario(
    "old_backlog private", publishers=1, readers=0, replicas=1, backlog_age_s=1_500.0, work_s=3.0
)
async def old_private_backlog(system):
    """The replicas are replaced when a private backlog is older than the retention of keys."""
    await system.age_backlog()
    await system.faults.roll()


@scenario("new_readers", publishers=1, readers=0, replicas=1)
async def new_reader(system):
    """A replica joins that cannot read the backlog, and the old one stays."""
    system.workload.database.clear()
    await system.workload.burst(system.deployment.process("api-1"), 30, topic=PRIVATE_TOPICS[0])
    await system.faults.add_new_reader()
    system.workload.database.set()


@scenario("new_readers", publishers=1, readers=0, replicas=1, work_s=2.0)
async def unreadable_backlog(system):
    """The only replica that can read the backlog leaves, so the rest must be reported as lost."""
    deployment = system.deployment
    await system.workload.burst(deployment.process("api-1"), 30, topic=PRIVATE_TOPICS[0])
    await system.faults.add_new_reader()
    await deployment.stop(deployment.process("worker#1"))


@scenario("groups keys fifo", publishers=1, readers=0, replicas=1)
async def large_in_transit(system):
    """The only replica is replaced while a large message, and small ones after it, are sent."""
    deployment, workload = system.deployment, system.workload
    publisher = deployment.process("api-1")
    with deployment.net.delay(0.05):
        await asyncio.sleep(3.0)
        large = deployment.spawn(workload.publish(publisher, key="1", size=4 << 20))
        await asyncio.sleep(0.4)
        small = deployment.spawn(workload.burst(publisher, 20, 0.1, key="1"))
        await asyncio.gather(system.faults.roll(), large, small)


@scenario("policies fifo outages", publishers=1, replicas=0)
async def key_withheld(system):
    """A reader that has not heard that it lost `read` gets no key, and must report the loss."""
    deployment = system.deployment
    with deployment.partition("reader-1"):
        await system.workload.burst(deployment.process("api-1"), 10, topic=PRIVATE_TOPICS[0])
        await system.faults.change_readers(["reader-2"], ["reader-2"], 0.0, skipped=["reader-1"])
        await asyncio.sleep(3.0)


@scenario("policies", publishers=1, replicas=0)
async def late_grant(system):
    """A reader gets `read` after messages were published, and asks for their key like the spy."""
    deployment = system.deployment
    await system.faults.change_readers([], [], 0.0)
    await asyncio.sleep(3.0)
    await system.workload.burst(deployment.process("api-1"), 5, topic=PRIVATE_TOPICS[0])
    await system.faults.change_readers(["reader-1"], ["reader-1"], 0.0)
    await asyncio.sleep(3.0)
    for name in ("reader-1", "spy"):
        system.secrecy.ask_for_all_keys(deployment.process(name))


@scenario("policies dead_letters groups", publishers=1, replicas=1)
async def late_dead_letter(system):
    """A reader gets `read` between a message and its dead letter, and must get neither."""
    publisher = system.deployment.process("api-1")
    await system.faults.change_readers([], [], 0.0)
    await asyncio.sleep(3.0)
    system.workload.database.clear()
    await system.workload.publish(publisher, topic=PRIVATE_TOPICS[0], failures=ALWAYS)
    await system.faults.change_readers(["reader-1"], ["reader-1"], 0.0)
    await asyncio.sleep(3.0)
    system.workload.database.set()


# --- behind a hub ---------------------------------------------------------------------------------


@scenario("star stores", replicas=0)
async def through_hub(system):
    """Every key crosses a hub, which then asks for the keys itself."""
    deployment = system.deployment
    for publisher in deployment.serving("api"):
        await system.workload.burst(publisher, 5, topic=PRIVATE_TOPICS[0])
    await asyncio.sleep(3.0)
    system.secrecy.ask_for_all_keys(deployment.process(HUB))


@scenario("star", publishers=1, replicas=0)
async def restart_before_key(system):
    """The readers restart while a key is on its way through the hub."""
    deployment = system.deployment
    await system.workload.publish(deployment.process("api-1"), topic=PRIVATE_TOPICS[0])
    await asyncio.sleep(0.3)
    await asyncio.gather(
        *(system.faults.restart(each, 1.0) for each in deployment.serving("reader"))
    )


@scenario("star", publishers=1, replicas=0)
async def restart_without_key(system):
    """The readers restart after they have waited in vain for a key, which they then get."""
    deployment = system.deployment
    readers = deployment.serving("reader")
    for reader in readers:
        filter_frames(deployment.nodes[reader], lambda _, frame: type(frame) is not RelayedGrant)
    await system.workload.publish(deployment.process("api-1"), topic=PRIVATE_TOPICS[0])
    await asyncio.sleep(3.0)
    await asyncio.gather(*(system.faults.restart(reader, 1.0) for reader in readers))


@scenario("star", publishers=1, readers=1, replicas=0)
async def restart_before_catching_up(system):
    """A reader restarts again before it has fetched from the hub what it missed the first time."""
    deployment = system.deployment
    with deployment.net.delay(0.025):
        await deployment.stop(deployment.process("reader-1"))
        await asyncio.sleep(1.0)
        await system.workload.burst(deployment.process("api-1"), 3, topic=PUBLIC_TOPIC)
        await asyncio.sleep(1.0)
        await system.faults.restart(await deployment.start("reader-1"), 1.0)


# --- a graceful stop gives work back --------------------------------------------------------------


@scenario("results", publishers=1, readers=0, replicas=2, concurrency=20, work_s=4.0)
async def publish_while_draining(system):
    """A replica is drained while its calls have yet to publish their results."""
    deployment = system.deployment
    await system.workload.burst(deployment.process("api-1"), 30)
    await asyncio.sleep(0.2)
    await deployment.stop(deployment.process("worker#1"), drained_s=5.0)


@scenario("results", publishers=1, readers=0, replicas=2, concurrency=40)
async def late_calls(system):
    """A replica leaves with calls that end throughout shutdown_timeout, and after it."""
    deployment = system.deployment
    with deployment.net.delay(0.04):
        for step in range(50):
            await system.workload.publish(deployment.process("api-1"), work_s=6.0 + step / 10)
        await asyncio.sleep(0.3)
        await deployment.stop(deployment.process("worker#1"))


@scenario("groups keys", publishers=1, readers=0, replicas=2)
async def long_call(system):
    """A replica leaves during a call of 8 s, which neither runs again nor overlaps the next."""
    deployment = system.deployment
    publisher = deployment.process("api-1")
    await system.workload.publish(publisher, key="1", work_s=8.0)
    await system.workload.publish(publisher, key="1")
    await asyncio.sleep(0.1)
    await deployment.stop(system.history.all_calls(GROUP)[0].process)


@scenario("groups retries", publishers=1, readers=0, replicas=1, concurrency=5)
async def last_replica_retries(system):
    """The last replica stops while calls wait for a retry, and more messages wait for them."""
    deployment = system.deployment
    await system.workload.burst(deployment.process("api-1"), 5, work_s=2.7, failures=2)
    await system.workload.burst(deployment.process("api-1"), 5)
    await asyncio.sleep(0.2)
    await deployment.stop(deployment.process("worker#1"))


@scenario("slow_readers", replicas=0)
async def slow_readers(system):
    """A slow subscriber and a slow iterator restart with a backlog."""
    await system.backlogs.inject()


@scenario("releases", publishers=1, replicas=0)
async def release(system):
    """The publisher and the readers restart gracefully, and only the witness keeps running."""
    await system.releases.release(["api", "reader"], 3.0)


# --- a change of replicas keeps each key's order --------------------------------------------------


@scenario("groups keys", publishers=3, readers=0, replicas=1)
async def shared_keys(system):
    """Replicas join and leave while the messages of three publishers wait on the same keys."""
    deployment, workload = system.deployment, system.workload
    workload.database.clear()
    for number in (3, 3, 2, 1, 2, 1):  # neither by name, nor by age, nor by sequence number
        publisher = deployment.process(f"api-{number}")
        for key in "1234":
            await workload.publish(publisher, topic=PUBLIC_TOPIC, key=key, work_s=0.3)
        await asyncio.sleep(0.6)
    await deployment.add_replica()
    workload.database.set()
    await system.faults.roll()


# --- a durable group loses all replicas -----------------------------------------------------------

DURABLE_SHOP = SHOP | {"replicas": 2, "rate": 15.0, "work_s": 0.2}


async def black_out(system, down_s, *, is_graceful):
    async with system.workload.traffic():
        await asyncio.sleep(2.0)
        blackout = await system.blackouts.begin(is_graceful=is_graceful)
        await asyncio.sleep(down_s)
        await system.blackouts.end(blackout)


@scenario("durable keys fifo receipts", **DURABLE_SHOP)
async def all_replicas_stop(system):
    """All replicas of a durable group stop, and are replaced 5 s later."""
    await black_out(system, 5.0, is_graceful=True)


@scenario("durable keys fifo receipts private", **DURABLE_SHOP)
async def all_replicas_crash(system):
    """All replicas of a durable group crash, and are replaced 5 s later."""
    await black_out(system, 5.0, is_graceful=False)


@scenario("expiry stores", **DURABLE_SHOP | {"rate": 2.0})
async def kept_messages_expire(system):
    """No replica runs for longer than the short retention of the publisher's store."""
    await black_out(system, 55.0, is_graceful=True)


@scenario("expiry", **DURABLE_SHOP | {"rate": 2.0})
async def jobs_outlast_the_cache(system):
    """No replica runs for longer than message_cache_ttl, and the publisher has no store."""
    await black_out(system, 35.0, is_graceful=True)


@scenario("expiry stores keys", publishers=2, readers=0, replicas=1)
async def stop_during_recovery(system):
    """Replacements stop at once, while one keeper still counts expired jobs as pending."""
    deployment, workload = system.deployment, system.workload
    await workload.burst(deployment.process("api-2"), 2, 0.5)
    blackout = await system.blackouts.begin(is_graceful=True)
    await workload.burst(deployment.process("api-2"), 90, 0.5, key="1")
    await workload.burst(deployment.process("api-1"), 2, 0.5, key="1")
    replicas = [await deployment.launch(f"worker#brief{number}") for number in (1, 2)]
    await asyncio.sleep(1.0)
    await asyncio.gather(*map(deployment.stop, replicas))
    await system.blackouts.end(blackout)


@scenario("durable private", **DURABLE_SHOP)
async def key_lost_in_recovery(system):
    """While the replacements start, a publisher crashes before anybody has its message's key."""
    deployment = system.deployment
    publisher = deployment.process("api-1")
    await system.workload.burst(publisher, 5, topic=PUBLIC_TOPIC)
    blackout = await system.blackouts.begin(is_graceful=False)
    with deployment.net.delay(0.01):
        starts = [deployment.spawn(deployment.add_replica()) for _ in range(2)]
        await asyncio.sleep(0.4)
        await system.workload.publish(publisher, topic=PRIVATE_TOPICS[0])
        await asyncio.sleep(0.015)
        await deployment.crash(publisher)
        await asyncio.gather(*starts, system.blackouts.end(blackout))


async def crash_publisher_in_blackout(system):
    deployment = system.deployment
    await system.workload.burst(deployment.process("api-1"), 20, 0.1, work_s=1.0)
    blackout = await system.blackouts.begin(is_graceful=False)
    await system.workload.burst(deployment.process("api-1"), 20, 0.1)
    await asyncio.sleep(2.0)
    await deployment.crash(deployment.process("api-1"))
    await deployment.start("api-1")
    await system.blackouts.end(blackout)


@scenario("durable stores private keys fifo", **DURABLE_SHOP)
async def keeper_returns(system):
    """All replicas crash, and then the publisher, which returns with its store."""
    await crash_publisher_in_blackout(system)


@scenario("keeper private keys fifo", **DURABLE_SHOP)
async def named_keeper(system):
    """All replicas crash, and then a publisher without a store. A named keeper stays."""
    await crash_publisher_in_blackout(system)


# --- a declared group -----------------------------------------------------------------------------

SMALL_SHOP = {"publishers": 1, "readers": 0, "replicas": 1}


@scenario("declared private keys fifo", **SMALL_SHOP)
async def down_for_days(system):
    """Jobs are published while no replica runs, and then all nodes are down for 30 hours."""
    await system.blackouts.long_outage(30 * 3_600.0)


@scenario("durable stores", **SMALL_SHOP)
async def down_for_hours(system):
    """The same without a declaration, for 23 hours."""
    await system.blackouts.long_outage(23 * 3_600.0)


@scenario("durable", **SMALL_SHOP)
async def publisher_starts_in_outage(system):
    """A publisher without a store runs only while there is no replica, and raises when it exits."""
    deployment = system.deployment
    await asyncio.sleep(5.0)
    blackout = await system.blackouts.begin(is_graceful=True)
    await system.faults.restart(deployment.process("api-1"), 1.0)
    await system.workload.burst(deployment.process("api-1"), 5, 1.0)
    await system.faults.restart(deployment.process("api-1"), 1.0)
    await system.blackouts.end(blackout)


@scenario("failed_jobs private", **SMALL_SHOP)
async def failed_jobs_in_memory(system):
    """A publisher without a store lists jobs that fail, long after its cache has lost them."""
    system.operator.resolved_share = 0.0
    await system.workload.burst(system.deployment.process("api-1"), 10, is_buggy=True)
    await asyncio.sleep(system.plan.cache_ttl_s + 20.0)
    system.operator.resolved_share = 0.3
    await asyncio.sleep(15.0)


@scenario("full_outbox failed_jobs private", **SMALL_SHOP)
async def outbox_of_failed_jobs(system):
    """The outbox fills with jobs that fail. They are retried or discarded while it is full."""
    publisher = system.deployment.process("api-1")
    system.operator.resolved_share = 0.0
    await system.workload.burst(publisher, SMALL_OUTBOX + 5, is_buggy=True)
    await asyncio.sleep(20.0)
    await system.faults.restart(publisher, 1.0)
    system.operator.resolved_share = 0.3
    await asyncio.sleep(15.0)
    await system.workload.burst(system.deployment.process("api-1"), 10)


@scenario("declared private keys fifo", **SMALL_SHOP | {"replicas": 2})
async def canceled_jobs(system):
    """Every third job is canceled, first in the replicas' backlog and then while none runs."""
    deployment, workload, canceler = system.deployment, system.workload, system.canceler
    keeper = deployment.process(system.plan.declarer_names[0])

    async def publish_and_cancel():
        await workload.burst(deployment.process("api-1"), 15, 0.05)
        await asyncio.sleep(2.0)
        jobs = await canceler.list_jobs(keeper)
        await canceler.read(keeper, jobs)
        await canceler.cancel(keeper, jobs[::3])
        await asyncio.sleep(SPREAD_S + 1.0)

    workload.database.clear()
    await publish_and_cancel()
    workload.database.set()
    await asyncio.sleep(2.0)
    blackout = await system.blackouts.begin(is_graceful=True)
    await publish_and_cancel()
    await system.blackouts.end(blackout)


@scenario("adoption private keys fifo", **SMALL_SHOP)
async def fewer_instances(system):
    """An instance stops while no replica runs, and its sibling adopts its jobs."""
    blackout = await system.blackouts.begin(is_graceful=True)
    await system.workload.burst(system.deployment.process(INSTANCES[1]), 10)
    await system.deployment.stop(system.deployment.process(INSTANCES[1]))
    await system.blackouts.end(blackout)


@scenario("full_restart adoption private expiry", **SMALL_SHOP)
async def everything_restarts(system):
    """All nodes stop gracefully with finished and pending jobs, and fewer start in random order."""
    await system.workload.burst(system.deployment.process(INSTANCES[1]), 10)


# --- jobs that wait for a time, and retries that move ---------------------------------------------


@scenario("delays durable keys fifo private", **SMALL_SHOP | {"keys": 2})
async def overdue_jobs(system):
    """Delayed jobs span a deploy, and become due in reverse order while no replica runs."""
    publisher = system.deployment.process("api-1")
    for delay_s in (40.0, 16.0, 14.0, 12.0, 2.0, 0.0):
        await system.workload.burst(publisher, 3, delay_s=delay_s)
    await system.faults.roll()
    await asyncio.sleep(3.0)
    blackout = await system.blackouts.begin(is_graceful=True)
    await asyncio.sleep(15.0)
    await system.blackouts.end(blackout)


@scenario("broken_worker groups", **SMALL_SHOP | {"replicas": 2})
async def broken_worker(system):
    """The calls of one of two replicas fail for 45 s."""
    await asyncio.sleep(SPREAD_S)
    await system.breakdowns.break_down(system.deployment.process("worker#1"), 45.0)


# --- keepers that confirm jobs --------------------------------------------------------------------


@scenario("copies private failed_jobs", **SMALL_SHOP)
async def every_disk_is_lost(system):
    """While no replica runs, the publisher is killed, and each keeper in turn loses its disk."""
    system.operator.resolved_share = 0.0
    await system.workload.burst(system.deployment.process("api-1"), 2, is_buggy=True)
    await system.replacements.replace_everything()


@scenario("hung_disk expiry", **SMALL_SHOP)
async def one_disk_hangs(system):
    """While no replica runs, a keeper's disk hangs for longer than peers retain the jobs."""
    await system.hung_disks.outlast_caches(has_replicas=False)


@scenario("copies full_restart", **SMALL_SHOP)
async def everything_restarts_with_keepers(system):
    """All nodes stop gracefully with finished and confirmed jobs, and start in random order."""
    await system.workload.burst(system.deployment.process("api-1"), 10)
