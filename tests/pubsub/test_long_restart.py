"""A node that returns within an hour gets what its peers hold, and reports the rest."""

import asyncio
from collections import Counter

import attrs
import pytest

from plumtree_quic import Delegate, MemoryStore, PlumtreeConfig
from plumtree_quic.messages.broadcast import Digest
from plumtree_quic.resume.alarms import RECOUNT_WINDOW_S
from plumtree_quic.testing import cluster
from tests.rigs import inside
from tests.rigs.instances import Disk
from tests.rigs.marks import matrix
from tests.rigs.private import filter_frames, virtual

CONFIG = PlumtreeConfig()
# The last three are still in the caches when a crashed node returns after all five.
EVENTS = [b"%d" % number for number in range(5)]
INTERVAL_S = 18


class Service(Delegate):
    """The successive processes of a service that reads "events"."""

    def __init__(self, net, name="audit", store=None, **options):
        self.net = net
        self.name = name
        self.store = store
        self.options = options
        self.alarms = Counter()
        self.handled = []

    def on_loss(self, loss):
        if loss.is_final:
            self.alarms[loss.reason] += loss.count

    async def handle(self, message):
        self.handled.append(message.payload)

    def create(self):
        self.node = self.net.node(self.name, store=self.store, delegate=self)
        return self.node

    async def start(self, wait_s=8):
        self.create().subscriber("events", self.handle, **self.options)
        await self.node.start()
        await asyncio.sleep(wait_s)

    async def stop(self, *, crashes=False):
        if crashes:
            self.net.crash(self.node)
        else:
            await self.node.leave()
        await self.node.shutdown()


async def publish(node):
    for payload in EVENTS:
        await node.broadcast(payload, "events")
        await asyncio.sleep(INTERVAL_S)


@pytest.mark.slow
@matrix(
    crashes=[False, True],
    options=[{}, {"order": "fifo"}],
    ci=[(False, {}), (True, {"order": "fifo"})],
)
@virtual
async def test_gets_what_the_caches_hold_and_reports_the_rest(crashes, options):
    async with cluster(2, config=CONFIG) as net:
        audit = Service(net, **options)
        await audit.start()
        await audit.stop(crashes=crashes)
        await publish(net[0])
        await audit.start()
        lost = 2 if crashes else 0  # the caches keep more for a node that has said where it stops
        assert audit.handled == EVENTS[lost:]
        assert audit.alarms["tree_ids_missed"] == lost
        await asyncio.sleep(400)
        assert audit.alarms["tree_ids_missed"] == audit.node.stats()["tree_ids_missed"] == lost


@pytest.mark.slow
@virtual
async def test_exact_absence_after_an_estimate_counts_no_message_again():
    async with cluster(2, config=CONFIG) as net:
        audit = Service(net)
        await audit.start()
        await audit.stop(crashes=True)
        await publish(net[0])
        await audit.start(wait_s=10)
        assert audit.alarms["tree_ids_missed"] == 2
        refetcher = inside.driver(audit.node).core.broadcasts.baseline.refetcher
        exact = attrs.evolve(refetcher._absence, is_exact=True)
        refetcher.on_absence(net[1].id, exact, asyncio.get_running_loop().time(), [])
        assert refetcher._absence is exact
        await asyncio.sleep(30)
        assert audit.alarms["tree_ids_missed"] == 2


@pytest.mark.slow
@pytest.mark.parametrize("crashes", [False, True])
@virtual
async def test_gets_what_only_a_store_holds(crashes):
    async with cluster(2, config=CONFIG) as net:
        await net.node("archive", store=MemoryStore()).start()
        audit = Service(net)
        await audit.start()
        await audit.stop(crashes=crashes)
        await publish(net[0])
        await audit.start(wait_s=200)
        assert audit.handled == EVENTS
        assert not audit.alarms


@pytest.mark.slow
@pytest.mark.parametrize("has_disk", [False, True])
@pytest.mark.parametrize(("outage_s", "expected"), [(3_000, 5), (3_700, 0)])
@virtual
async def test_reports_a_publisher_that_every_peer_has_forgotten(has_disk, outage_s, expected):
    async with cluster(1, config=CONFIG) as net:
        audit = Service(net, store=Disk() if has_disk else None)
        await audit.start()
        await audit.stop()
        async with net.node("script") as script:
            await script.broadcast_many(EVENTS, "events")
        await asyncio.sleep(outage_s)
        await audit.start(wait_s=200)
        assert audit.alarms["tree_ids_missed"] == expected


@pytest.mark.slow
@pytest.mark.parametrize(("revealed_after_s", "expected"), [(100, 5), (RECOUNT_WINDOW_S + 100, 10)])
@virtual
async def test_loss_that_soon_turns_into_a_gap_raises_one_alarm(revealed_after_s, expected):
    async with cluster(1, config=CONFIG) as net:
        audit = Service(net)
        await audit.start()
        await audit.stop()
        await net[0].broadcast_many(EVENTS, "events")
        await asyncio.sleep(100)
        await audit.start(wait_s=0)
        # As on a slow link, the node has no baseline, and so does not know the publisher's stream.
        restore = filter_frames(audit.node, lambda _, frame: type(frame) is not Digest)
        await asyncio.sleep(revealed_after_s)
        assert audit.alarms["tree_ids_missed"] == 5
        await net[0].broadcast(b"new", "events")
        await asyncio.sleep(1)
        restore()
        await asyncio.sleep(200)
        assert audit.handled == [b"new"]
        assert audit.alarms["tree_ids_missed"] == expected


@pytest.mark.slow
@virtual
async def test_quiet_outage_raises_no_alarm_and_repeats_nothing():
    async with cluster(2, config=CONFIG) as net:
        audit = Service(net)
        await audit.start()
        await net[0].broadcast(b"last", "events")
        await asyncio.sleep(0.05)
        await audit.stop()
        await asyncio.sleep(200)
        await audit.start(wait_s=200)
        assert audit.handled == [b"last"]
        assert not audit.alarms


@virtual
async def test_iterator_beside_a_subscriber_starts_with_new_messages():
    async with cluster(2, config=CONFIG) as net:
        audit = Service(net)
        await audit.start()
        await audit.stop()
        await publish(net[0])
        await audit.start(wait_s=0)
        async with audit.node.subscribe("events") as events:
            await asyncio.sleep(8)
            await net[0].broadcast(b"new", "events")
            assert (await anext(events)).payload == b"new"
        assert audit.handled[:5] == EVENTS


@pytest.mark.slow
@pytest.mark.parametrize("has_disk", [False, True])
@virtual
async def test_maps_and_subscribers_with_on_gap_raise_no_alarm(has_disk):
    async with cluster(2, config=CONFIG) as net:
        audit = Service(net, store=Disk() if has_disk else None)

        def create():
            node = audit.create()
            node.shared_map("flags")
            node.subscriber("events", audit.handle, on_gap=lambda: None)
            if has_disk:  # a store that nothing accounts for is an archive, which needs everything
                node.keep_for("billing", topics="charges", replicas="/node/billing")
            return node

        async with create():
            await asyncio.sleep(8)
        await publish(net[0])
        async with create():
            await asyncio.sleep(200)
        assert audit.handled == EVENTS[2:]
        assert not audit.alarms


@virtual
async def test_only_replica_of_a_group_runs_what_is_left_and_reports_the_rest():
    async with cluster(2, config=CONFIG) as net:
        worker = Service(net, group="audit", durable=False)
        await worker.start()
        await worker.stop()
        await publish(net[0])
        await worker.start()
        assert sorted(worker.handled) == EVENTS[2:]
        assert worker.alarms == {"tree_ids_missed": 2}


@pytest.mark.slow
@pytest.mark.parametrize("other_starts", ["before", "after"])
@virtual
async def test_group_repeats_no_job_of_a_replica_that_has_come_and_gone(other_starts):
    async with cluster(2, config=CONFIG) as net:
        await net.node("archive", store=MemoryStore()).start()
        first = Service(net, "audit#1", group="audit", durable=False)
        second = Service(net, "audit#2", group="audit", durable=False)
        await first.start()
        if other_starts == "before":
            await second.start()
        await first.stop()
        if other_starts == "after":
            await second.start()
        await publish(net[0])
        await second.stop()
        # A subscriber beside the group makes the node fetch the jobs.
        events = []
        first.create().subscriber("events", first.handle, group="audit", durable=False)
        first.node.subscriber("events", events.append, on_gap=lambda: None)
        await first.node.start()
        await asyncio.sleep(200)
        assert second.handled == [each.payload for each in events] == EVENTS
        assert not first.handled
        assert not first.alarms
