"""A running neighbor keeps what a stopped subscriber is owed, or the loss is reported once."""

import asyncio
import contextlib
import time
from collections import Counter
from random import Random

import attrs
import pytest

from plumtree_quic import Delegate, MemoryStore, PlumtreeConfig
from plumtree_quic.messages.absences import Keep
from plumtree_quic.messages.broadcast import Chunk, Repair
from plumtree_quic.resume.backlogs import MAX_REDELIVERED_S, MAX_STOPS
from plumtree_quic.testing import cluster
from plumtree_quic.wire import parse_bundle
from tests.rigs import inside
from tests.rigs.instances import Disk
from tests.rigs.private import filter_frames, virtual

pytestmark = pytest.mark.slow

CONFIG = PlumtreeConfig(shutdown_timeout=2, max_message_size=1 << 20)
CLAIM_WINDOW_S = CONFIG.storage.retention
ORDERS = [b"%d" % number for number in range(30)]


class Site:
    """A cluster in which the subscribers of "orders" hang until `is_open` is set."""

    def __init__(self, net):
        self.net = net
        self.alarms = Counter()
        self.handled = []
        self.redelivered = []
        self.is_open = asyncio.Event()

    async def handle(self, message):
        await self.is_open.wait()
        self.handled.append(message.payload)
        if message.redelivered:
            self.redelivered.append(message.payload)

    async def start(self, name, function=None, *, store=None, topic="orders", **options):
        site = self

        class Alarm(Delegate):
            def on_loss(self, loss):
                if loss.is_final:
                    site.alarms[name, loss.reason] += loss.count

        node = self.net.node(name, delegate=Alarm(), store=store)
        if function is not None:
            node.subscriber(topic, function, **options)
        await node.start()
        await asyncio.sleep(3)
        return node

    async def resume(self, name, **options):
        self.is_open.set()
        node = await self.start(name, self.handle, **options)
        await asyncio.sleep(20)
        return node


@contextlib.asynccontextmanager
async def site_of(config=CONFIG):
    async with cluster(0, config=config) as net:
        yield Site(net)


async def stop(*nodes):
    async def stop_one(node):
        await node.leave()
        await node.shutdown()

    await asyncio.gather(*map(stop_one, nodes))


async def publish(node, payloads=ORDERS):
    for payload in payloads:
        await node.broadcast(payload, "orders")
        await asyncio.sleep(0.01)
        await node.broadcast(b"noise", "other")
        await asyncio.sleep(0.01)


@pytest.mark.parametrize(
    ("order", "has_stores", "size"),
    [("fifo", False, 1), ("unordered", True, 1), ("fifo", True, 100_000)],
)
@virtual
async def test_old_backlog_survives_the_replacement_of_every_peer(order, has_stores, size):
    def store():
        return MemoryStore() if has_stores else None

    payloads = [each + Random(each).randbytes(size) for each in ORDERS[:10]]
    async with site_of() as site:
        peer = await site.start("web", store=store())
        billing = await site.start("billing", site.handle, store=store(), order=order)
        await publish(peer, payloads)
        await asyncio.sleep(100)
        await stop(billing)
        for name in ("second", "third"):
            previous, peer = peer, await site.start(name, store=store())
            await stop(previous)
            await asyncio.sleep(50)
        await site.resume("billing", store=store(), order=order)
        assert sorted(site.handled) == sorted(payloads)
        assert order != "fifo" or site.handled == payloads
        assert (site.redelivered, site.alarms) == (payloads[:1], {})


@pytest.mark.parametrize(("name", "has_disk"), [("billing#0", False), ("billing", True)])
@virtual
async def test_outage_of_four_minutes_loses_nothing(name, has_disk):
    disk = Disk() if has_disk else None
    async with site_of() as site:
        web = await site.start("web")
        await site.start("billing#1")
        await stop(await site.start(name, site.handle, store=disk))
        await publish(web)
        await asyncio.sleep(240)
        await site.resume(name, store=disk)
        assert (site.handled, site.alarms) == (ORDERS, {})


@pytest.mark.parametrize("skew_s", [-50, 50])
@virtual
async def test_copies_from_a_skewed_clock_last_for_the_whole_window(skew_s):
    async with site_of() as site:
        web = await site.start("web")
        billing = await site.start("billing", site.handle)
        signer = inside.signer(web)
        wall_ms = signer._wall_ms
        signer._wall_ms = lambda: wall_ms() + 1000 * skew_s
        await publish(web)
        await site.start("new")
        await stop(web)
        await stop(billing)
        await asyncio.sleep(CLAIM_WINDOW_S - 20)
        await site.resume("billing")
        assert (site.handled, site.alarms) == (ORDERS, {})


@pytest.mark.parametrize("custodian", ["stays", "leaves", "crashes"])
@virtual
async def test_unclaimed_backlog_raises_one_alarm_that_names_the_member(custodian, caplog):
    async with site_of() as site:
        peers = [await site.start(name) for name in ("web", "second", "third")]
        billing = await site.start("billing#a", site.handle)
        await publish(peers[0])
        await stop(billing)
        (chosen,) = (each for each in peers if inside.tree(inside.core(each)).custody.entrusted)
        if custodian == "leaves":
            await stop(chosen)
        elif custodian == "crashes":
            site.net.crash(chosen)
        await asyncio.sleep(CLAIM_WINDOW_S - 10)
        assert not site.alarms
        await asyncio.sleep(60)
        await site.start("late")
        await asyncio.sleep(60)
    assert [(reason, count) for (_, reason), count in site.alarms.items()] == [
        ("messages_unclaimed", len(ORDERS))
    ]
    (record,) = (
        each for each in caplog.records if getattr(each, "event", "") == "subscriber.unclaimed"
    )
    assert record.member == billing.id


@virtual
async def test_services_that_stop_together_report_each_backlog_once():
    async with site_of() as site:
        web = await site.start("web")
        services = [await site.start(name, site.handle) for name in ("billing", "mail")]
        await publish(web)
        await stop(web, *services)
        assert site.alarms.total() == 2 * len(ORDERS)


@pytest.mark.parametrize(("topic", "count"), [("orders", len(ORDERS)), ("prices", 0)])
@virtual
async def test_last_node_reports_what_a_stopped_service_has_missed(topic, count):
    async with site_of() as site:
        web = await site.start("web")
        await stop(await site.start("billing", site.handle, topic=topic))
        await publish(web)
        await stop(web)
        assert site.alarms == Counter({("web", "messages_unclaimed"): count})


@pytest.mark.parametrize("other_disk", [None, "web", "last"])
@virtual
async def test_subscriber_with_a_disk_has_lost_only_what_no_other_disk_has(other_disk):
    async with site_of() as site:
        web, last = [
            await site.start(name, store=Disk() if name == other_disk else None)
            for name in ("web", "last")
        ]
        await stop(await site.start("billing", site.handle, store=Disk()))
        await publish(web)
        await stop(web)
        await stop(last)
        assert site.alarms == ({} if other_disk else {("last", "messages_unclaimed"): len(ORDERS)})


@virtual
async def test_custodian_that_was_cut_off_during_the_return_raises_no_alarm():
    async with site_of() as site:
        peers = [await site.start(name) for name in ("web", "second", "third")]
        billing = await site.start("billing", site.handle)
        await publish(peers[0])
        await stop(billing)
        (chosen,) = (each for each in peers if inside.tree(inside.core(each)).custody.entrusted)
        with site.net.partition(chosen):
            await site.resume("billing")
            await asyncio.sleep(80)
        await asyncio.sleep(CLAIM_WINDOW_S)
        assert (site.handled, site.alarms) == (ORDERS, {})


@virtual
async def test_subscriber_that_stops_last_reports_what_arrived_during_its_stop():
    async with site_of() as site:
        web = await site.start("web")
        billing = await site.start("billing", site.handle)
        await publish(web, ORDERS[:1])
        stopping = asyncio.create_task(stop(billing))
        await asyncio.sleep(0.2)
        await publish(web, ORDERS[1:5])
        await stop(web)
        await stopping
        assert site.alarms.total() == 5


@virtual
async def test_shutdown_without_a_leave_passes_on_what_the_node_keeps():
    async with site_of() as site:
        web = await site.start("web")
        billing = await site.start("billing", site.handle)
        await publish(web)
        await stop(billing)
        await site.start("new")
        await web.shutdown()
        await site.resume("billing")
        assert (site.handled, site.alarms) == (ORDERS, {})


@pytest.mark.parametrize("name", ["billing#a", "billing#b"])
@virtual
async def test_last_holder_waits_for_a_successor_that_is_still_fetching(name):
    async with site_of(attrs.evolve(CONFIG, shutdown_timeout=10)) as site:
        web = await site.start("web")
        billing = await site.start("billing#a", site.handle)
        await publish(web, ORDERS[:20])
        await stop(billing)
        await publish(web, ORDERS[20:])
        site.is_open.set()
        billing = site.net.node(name)
        billing.subscriber("orders", site.handle)
        await billing.start()
        allow_repairs = filter_frames(billing, lambda _, frame: type(frame) is not Repair)
        await site.start("new")
        asyncio.get_running_loop().call_later(0.5, allow_repairs)
        await stop(web)
        await asyncio.sleep(30)
        assert site.handled == ORDERS


@virtual
async def test_keeping_messages_for_another_service_does_not_prolong_a_stop():
    async def time_stop(node):
        started_at = time.monotonic()
        await stop(node)
        return time.monotonic() - started_at

    async with site_of() as site:
        site.net.delay(0.05)
        web, first, second = [await site.start(name) for name in ("web", "first", "second")]
        plain_s = await time_stop(first)
        await stop(await site.start("billing", site.handle))
        await publish(web)
        await asyncio.sleep(1)
        assert await time_stop(second) == pytest.approx(plain_s, abs=0.01)  # in virtual time
        await site.resume("billing")
        assert (site.handled, site.alarms) == (ORDERS, {})


@virtual
async def test_silent_neighbor_is_passed_over():
    async with site_of(attrs.evolve(CONFIG, shutdown_timeout=10)) as site:
        web = await site.start("web")
        await site.start("second")
        billing = await site.start("billing", site.handle)
        await publish(web)
        filter_frames(web, lambda _, frame: type(frame) is not Keep)
        await stop(billing)
        await asyncio.sleep(CLAIM_WINDOW_S + 20)
        assert site.alarms == {("second", "messages_unclaimed"): len(ORDERS)}


@virtual
async def test_stop_that_has_waited_for_crashed_neighbors_hands_over_to_a_live_one():
    async with site_of(PlumtreeConfig(shutdown_timeout=5)) as site:
        crashed = [await site.start(f"crashed{number}") for number in range(4)]
        web, _ = await site.start("web"), await site.start("keeper")
        await stop(await site.start("billing", site.handle))
        for node in crashed:
            site.net.crash(node)
        await publish(web)
        await stop(web)
        assert site.alarms == {}


@virtual
async def test_forged_copy_is_not_kept():
    def forge(link, peer, frame, now):
        if type(frame) is Repair and b"genuine" in frame.bundle.raw:
            forged = parse_bundle(frame.bundle.raw.replace(b"genuine", b"forgery"))
            frame = attrs.evolve(frame, bundle=forged)
        return admit(link, peer, frame, now)

    async with site_of() as site:
        web = await site.start("web")
        new = await site.start("new")
        billing = await site.start("billing", site.handle)
        await web.broadcast(b"genuine", "orders")
        await asyncio.sleep(1)
        await stop(web)
        # The peer has seen the message, but no longer has it.
        cache = inside.tree(inside.core(new))._cache
        cache.expire(inside.now(new) + 1_000)
        admission = inside.driver(new).admission
        admit, admission.admit_frame = admission.admit_frame, forge
        await stop(billing)
        assert new.stats()["gate_refused"]
        assert not cache.message_count


@virtual
async def test_copy_reaches_no_subscriber_or_validator_of_its_holder():
    seen = []

    class Watcher(Delegate):
        def validate(self, message):
            seen.append(message)
            return True

    async with site_of() as site:
        web = await site.start("web")
        billing = await site.start("billing", site.handle)
        await publish(web)
        holder = site.net.node("holder", delegate=Watcher())
        holder.subscriber("**", seen.append)
        await holder.start()
        await asyncio.sleep(3)
        await stop(web)
        await stop(billing)
        await site.resume("billing")
        assert (site.handled, seen) == (ORDERS, [])


# --- heirs ---


@pytest.mark.parametrize("peer_count", [1, 3])
@virtual
async def test_new_instance_inherits_when_its_whole_identity_was_down(peer_count):
    async with site_of() as site:
        web, *_ = [await site.start(f"web{number}") for number in range(peer_count)]
        billing = await site.start("billing#a", site.handle)
        await publish(web, ORDERS[:20])
        await stop(billing)
        await publish(web, ORDERS[20:])
        await asyncio.sleep(90)
        await site.resume("billing#b")
        await site.start("late")
        await asyncio.sleep(CLAIM_WINDOW_S)
        assert (site.handled, site.alarms) == (ORDERS, {})


@pytest.mark.parametrize("case", ["job in between", "backlog", "no subscriber"])
@virtual
async def test_new_instance_inherits_the_outage_through_any_member_of_an_overlay(case):
    has_backlog = case == "backlog"
    async with cluster(20, config=CONFIG) as net:
        site, web = Site(net), net[0]
        billing = await site.start("billing#a", None if case == "no subscriber" else site.handle)
        await asyncio.sleep(10)
        neighbors = inside.driver(billing).core.broadcasts.links.by_peer
        stranger = next(each for each in net if each.id not in [*neighbors, billing.id])
        await publish(web, ORDERS[: 10 * has_backlog])
        await asyncio.sleep(5)
        await stop(billing)
        await publish(web, ORDERS[10:])
        await asyncio.sleep(5)
        if case == "job in between":
            await stop(await site.start("billing#migration"))
            await asyncio.sleep(5)
        addresses, _ = net._harness._allocate_addresses("billing#b")
        net._harness._allocate_addresses = lambda _: (addresses, [stranger.address])
        await site.resume("billing#b")
        assert site.handled == ([] if case == "no subscriber" else ORDERS[10:])
        # Nothing has claimed the backlog, so its custodian will report it.
        custodies = (inside.driver(each).core.broadcasts.custody for each in net[:20])
        stops = [stop for each in custodies for stop in each.entrusted.values()]
        assert [(each.backlog_size, each.is_claimed) for each in stops] == [
            (10, False)
        ] * has_backlog


@virtual
async def test_job_of_the_same_identity_does_not_prevent_the_inheritance():
    async with site_of() as site:
        web = await site.start("web")
        await stop(await site.start("billing#a", site.handle))
        await publish(web)
        await stop(await site.start("billing#migration"))
        await asyncio.sleep(90)
        await site.resume("billing#b")
        assert (site.handled, site.alarms) == (ORDERS, {})


@pytest.mark.parametrize("cause", ["sibling", "topics"])
@virtual
async def test_instance_that_cannot_inherit_leaves_the_alarm(cause):
    async with site_of() as site:
        web = await site.start("web")
        billing = await site.start("billing#a", site.handle)
        if cause == "sibling":
            await site.start("billing#c")
        await publish(web)
        await stop(billing)
        await site.resume("billing#b", topic="**" if cause == "topics" else "orders")
        await asyncio.sleep(CLAIM_WINDOW_S)
        assert (site.handled, site.alarms) == ([], {("web", "messages_unclaimed"): len(ORDERS)})


# --- unfinished calls ---


@pytest.mark.parametrize("has_disk", [False, True])
@virtual
async def test_concurrent_subscriber_gets_only_what_it_had_not_finished(has_disk):
    async def handle(message):
        if message.payload in (b"3", b"7"):
            await site.is_open.wait()
        site.handled.append((message.payload, message.redelivered))

    disk = Disk() if has_disk else None
    async with site_of() as site:
        web = await site.start("web")
        billing = await site.start("billing", handle, store=disk, concurrency=4)
        await web.broadcast_many(ORDERS, "orders")
        await asyncio.sleep(1)
        await stop(billing)
        site.is_open.set()
        await site.start("billing", handle, store=disk, concurrency=4)
        assert sorted(site.handled) == sorted((each, each in (b"3", b"7")) for each in ORDERS)
        assert not site.alarms


@pytest.mark.parametrize("cause", ["order", "chunk"])
@pytest.mark.parametrize("has_store", [False, True])
@virtual
async def test_stop_with_a_part_of_the_inherited_backlog_repeats_nothing(cause, has_store):
    async def handle(message):
        if message.payload != b"quick":
            await site.is_open.wait()
        site.handled.append(message.payload)

    def is_passed(_, frame):
        return not isinstance(frame, Repair | Chunk) or frame.bundle.first != 2

    def options():
        store = MemoryStore() if has_store else None
        order = "fifo" if cause == "order" else "unordered"
        return {"store": store, "order": order, "key": lambda each: each.payload, "concurrency": 9}

    sent = [b"0", bytes(200_000 if cause == "chunk" else 1), b"2", b"quick"]
    async with site_of() as site:
        web = await site.start("web")
        billing = await site.start("billing", handle, **options())
        for payload in sent:
            await web.broadcast(payload, "orders")
            await asyncio.sleep(0.1)
        await stop(billing)
        billing = site.net.node("billing", store=(settings := options()).pop("store"))
        billing.subscriber("orders", handle, **settings)
        await billing.start()
        filter_frames(billing, is_passed)
        await asyncio.sleep(1.8)
        await stop(billing)
        site.is_open.set()
        await site.start("billing", handle, **options())
        await asyncio.sleep(10)
        assert (sorted(site.handled), site.alarms) == (sorted(sent), {})


@virtual
async def test_call_that_finishes_at_the_last_moment_is_not_repeated():
    async with site_of() as site:
        web = await site.start("web")
        billing = await site.start("billing", site.handle)
        await publish(web, ORDERS[:3])
        asyncio.get_running_loop().call_later(0.85 * CONFIG.shutdown_timeout, site.is_open.set)
        await stop(billing)
        assert site.handled == ORDERS[:1]
        await site.resume("billing")
        assert (site.handled, site.redelivered, site.alarms) == (ORDERS[:3], [], {})


@pytest.mark.parametrize("has_disk", [False, True])
@pytest.mark.parametrize(("uptime_s", "stop_count"), [(0, MAX_STOPS), (MAX_REDELIVERED_S, 2)])
@virtual
async def test_message_that_outlasts_every_process_is_given_up(has_disk, uptime_s, stop_count):
    async def handle(message):
        if message.payload == ORDERS[0]:
            await asyncio.Event().wait()
        site.handled.append(message.payload)

    disk = Disk() if has_disk else None
    async with site_of() as site:
        web = await site.start("web")
        billing = await site.start("billing", handle, store=disk)
        await publish(web)
        for _ in range(stop_count):
            await asyncio.sleep(uptime_s)
            assert not site.handled
            await stop(billing)
            billing = await site.start("billing", handle, store=disk)
        assert site.handled == ORDERS[1:]
        assert site.alarms == {("billing", "messages_abandoned"): 1}


@pytest.mark.parametrize("has_disk", [False, True])
@virtual
async def test_message_that_stops_its_node_does_not_stop_the_next_process(has_disk):
    async def handle(message):
        site.handled.append(message.payload)
        await billing.leave()
        await billing.shutdown()

    disk = Disk() if has_disk else None
    async with site_of() as site:
        web = await site.start("web")
        billing = await site.start("billing", handle, store=disk)
        await web.broadcast(b"stop", "orders")
        await billing.wait_closed()
        billing = await site.start("billing", handle, store=disk)
        assert (site.handled, site.alarms) == ([b"stop"], {})


@virtual
async def test_own_message_from_the_stop_itself_reaches_the_next_process():
    async def handle(message):
        await asyncio.sleep(0.5)
        site.handled.append(message.payload)
        if message.payload == b"order":
            await billing.broadcast(b"invoice", "orders")

    async with site_of() as site:
        web = await site.start("web")
        billing = await site.start("billing", handle, own=True)
        await web.broadcast(b"order", "orders")
        await stop(billing)
        await site.start("billing", handle, own=True)
        assert (site.handled, site.alarms) == ([b"order", b"invoice"], {})
