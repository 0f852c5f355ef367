"""Owners must be able to handle their messages, and keys keep their order when owners change."""

import asyncio
from types import SimpleNamespace

import attrs
import pytest

from plumtree_quic import PlumtreeConfig
from plumtree_quic.testing import cluster
from tests.pubsub.test_large import stop_before
from tests.rigs import inside
from tests.rigs.marks import group_kinds, matrix
from tests.rigs.private import policy_text, quiet_config, read_rule, virtual
from tests.rigs.workers import one_key, publish, sleeps, start

pytestmark = pytest.mark.usefixtures("group_kind")

LARGE = PlumtreeConfig(max_message_size=4 << 20)
ANY = {"replicas": "/node/*"}


def by_last_digit(message):
    return message.payload[-1:]


def assert_keys_in_order(handled, sent):
    assert sorted(handled, key=lambda payload: payload[-1:]) == sorted(sent, key=lambda p: p[-1:])


@pytest.mark.slow
@group_kinds("plain")
@virtual
async def test_keys_last_as_long_as_the_backlog_and_no_longer(tmp_path):
    (policy := tmp_path / "policy").write_text(policy_text("w"))
    async with cluster(1, policy=policy, config=quiet_config()) as net:
        old, sent = await start(net, "w#1", "pay.eu", is_open=False), []
        for number in range(3):  # each with its own key
            sent += await publish(net[0], 5, "pay.eu", first=5 * number)
            await asyncio.sleep(601.0)
        await asyncio.sleep(600.0)
        assert net[0].stats()["topic_keys"] == 0
        refs = {key.ref for each in parcels_of(old) for key in each.keys}
        assert not any(map(inside.driver(net[0]).keyring.get, refs))
        new = await start(net, "w#2", "pay.eu")
        old.gate.set()
        await net.converged()
        assert sorted(old.handled + new.handled) == sent
        assert new.handled
        await asyncio.sleep(5.0)
        assert len(refs) == 3
        assert not any(map(inside.driver(old.node).keyring.get, refs))


def alarms(group_kind, **counts):
    """Return what replicas report for these drops. A default group's publisher still has them."""
    return {f"group_dropped_{why}": n for why, n in counts.items() if group_kind == "plain"}


def parcels_of(worker):
    streams = worker.group.replica.backlog.streams.values()
    return [parcel for state in streams for parcel in state.parcels.snapshot()]


async def add_reader(net, policy, **options):
    """Return a replica with a backlog, and one that became a reader after it was published."""
    options |= ANY
    blue = await start(net, "b", "pay.eu", is_open=False, **options)
    sent = await publish(net[0], 40, "pay.eu")
    await asyncio.sleep(1.0)
    policy.write_text(policy_text("bg"))
    await asyncio.sleep(5.0)
    return blue, await start(net, "g", "pay.eu", **options), sent


@pytest.mark.slow
@virtual
async def test_new_reader_declines_the_backlog_and_does_not_overtake_it(tmp_path):
    (policy := tmp_path / "policy").write_text(policy_text("b"))
    async with cluster(1, policy=policy) as net:
        handled = []
        blue, green, sent = await add_reader(net, policy, key=by_last_digit, handled=handled)
        sent += await publish(net[0], 40, "pay.eu", first=40)
        await asyncio.sleep(5.0)
        blue.gate.set()
        await net.converged()
        assert_keys_in_order(handled, sent)
        assert green.started
        assert not blue.losses + green.losses


@pytest.mark.slow
@virtual
async def test_leaving_replica_works_off_what_the_other_has_declined(tmp_path):
    (policy := tmp_path / "policy").write_text(policy_text("b"))
    async with cluster(1, policy=policy) as net:
        blue, green, sent = await add_reader(net, policy, work=sleeps(0.1))
        blue.gate.set()
        await blue.stop()
        await asyncio.sleep(20.0)
        assert sorted(blue.handled) == sent
        assert not blue.losses + green.losses


@pytest.mark.slow
@virtual
async def test_declined_messages_are_reported_when_their_holder_crashes(tmp_path, group_kind):
    (policy := tmp_path / "policy").write_text(policy_text("b"))
    async with cluster(1, policy=policy) as net:
        blue, green, _ = await add_reader(net, policy, key=one_key)
        net.crash(blue.node)
        later = await publish(net[0], 5, "pay.eu", first=40)
        await asyncio.sleep(60.0)
        assert (green.losses, green.handled) == (alarms(group_kind, declined=40), later)


@pytest.mark.slow
@matrix(
    topic=["orders", "pay.eu"],
    reason=["validate", "max_message_size"],
    group_kind=["plain", "default"],
    ci=[
        ("orders", "validate", "plain"),
        ("pay.eu", "max_message_size", "plain"),
        ("orders", "max_message_size", "default"),
        ("pay.eu", "validate", "default"),
    ],
    indirect=["group_kind"],
)
@virtual
async def test_message_that_its_owner_rejects_goes_to_the_next_replica(tmp_path, topic, reason):
    (policy := tmp_path / "policy").write_text(policy_text("w"))
    sent = [b"%03d" % number + bytes(200 * (number % 2)) for number in range(40)]
    strict = {"rejected": sent[1::2]}
    if reason == "max_message_size":
        strict = {"config": PlumtreeConfig(max_message_size=100)}
    async with cluster(1, policy=policy) as net:
        handled = []
        picky = await start(net, "w#1", topic, handled=handled, key=by_last_digit, **strict)
        await start(net, "w#2", topic, handled=handled, key=by_last_digit)
        await start(net, "w#3", topic, handled=handled, key=by_last_digit)
        picky.group.replica.new_view()  # resends its sets, which must not list them as done
        for index in range(0, 40, 4):
            await net[0].broadcast_many([*sent[index : index + 4]], topic)
            await net[0].broadcast(b"", "news")
            await asyncio.sleep(0.1)
        await asyncio.sleep(20.0)
        assert sorted(handled) == sent
        assert "group_dropped_declined" not in picky.losses


@pytest.mark.slow
@matrix(
    order=["unordered", "fifo"],
    delay_s=[0.3, 0.9, 1.5],
    group_kind=["plain", "default"],
    ci=[
        ("unordered", 0.3, "plain"),
        ("fifo", 0.3, "plain"),
        ("fifo", 0.9, "plain"),
        ("unordered", 0.9, "default"),
        ("unordered", 1.5, "plain"),
        ("fifo", 1.5, "default"),
    ],
    indirect=["group_kind"],
)
@virtual
async def test_large_message_in_transit_is_handed_over(order, delay_s):
    async with cluster(1, config=LARGE) as net:
        handled = []
        options = {"handled": handled, "key": one_key, "order": order}
        old = await start(net, "w#1", **options)
        net.delay(0.05)
        await asyncio.sleep(3.0)
        large = asyncio.create_task(net[0].broadcast(bytes(4 << 20), "orders"))
        await asyncio.sleep(delay_s)
        sent = await publish(net[0], 3)
        joining = asyncio.create_task(start(net, "w#2", **options))
        await asyncio.sleep(1.0)
        sent += await publish(net[0], 3, first=3)
        new = await joining
        await old.stop()
        await large
        await asyncio.sleep(10.0)
        arrange = sorted if order == "unordered" else list
        assert arrange(each[:3] for each in handled) == [bytes(3), *sent]
        assert set(old.losses + new.losses) <= {"chunks_dropped_past"}


@pytest.mark.slow
@virtual
async def test_replica_that_starts_during_a_leave_gets_what_arrived_meanwhile():
    async with cluster(1) as net:
        handled = []
        old = await start(net, "w#1", handled=handled, work=sleeps(1.0))
        sent = await publish(net[0], 10)
        await asyncio.sleep(0.1)
        leaving = asyncio.create_task(old.stop())
        await asyncio.sleep(1.0)
        sent += await publish(net[0], 10, first=10)
        await asyncio.sleep(1.0)
        await start(net, "w#2", handled=handled)
        await leaving
        await net.converged()
        assert (sorted(handled), old.losses) == (sent, {})


@pytest.mark.slow
@matrix(
    joiner=["w#2", "w#3", "w#4"],
    group_kind=["plain", "default"],
    ci=[("w#2", "plain"), ("w#3", "plain"), ("w#4", "plain"), ("w#3", "default")],
    indirect=["group_kind"],
)
@virtual
async def test_key_keeps_its_order_across_publishers(joiner):
    """Depending on the name, the key either stays with its owner or moves to the new replica."""
    async with cluster(3) as net:
        handled, sent = [], []
        old = await start(net, "w#1", is_open=False, key=one_key, handled=handled)
        for number, index in enumerate([0, 2, 1, 2, 0, 1, 0]):
            sent += await publish(net[index], 1, first=number)
            await asyncio.sleep(0.5)
        await start(net, joiner, key=one_key, handled=handled)
        old.gate.set()
        await net.converged()
        assert handled == sent


@pytest.mark.slow
@group_kinds("plain", soak=["default"])
@virtual
async def test_keys_that_differ_degrade_the_replicas_while_it_lasts(caplog):
    async with cluster(1) as net:
        handled = []
        old = await start(net, "w#1", key=lambda each: each.payload + b"!", handled=handled)
        new = await start(net, "w#2", key=lambda each: each.payload, handled=handled)
        sent = await publish(net[0], 40)
        await asyncio.sleep(200.0)
        for worker, other in ((old, new), (new, old)):
            (reason,) = worker.node.health().reasons
            assert f"group 'g' disagreed with {other.node.id} on the key" in reason
        assert caplog.text.count("on the key of a message") == 2
        await old.stop()
        await net.converged()
        assert (sorted(set(handled)), new.node.health().reasons) == (sent, ())


@pytest.mark.slow
@pytest.mark.parametrize("change", [{"topic": ["orders", "returns"]}, {"key": one_key}])
@virtual
async def test_split_plain_group_duplicates_and_is_degraded_while_it_lasts(change, caplog):
    async with cluster(1) as net:
        old = await start(net, "w#1", durable=False)
        new = await start(net, "w#2", durable=False, **change)
        sent = await publish(net[0], 20)
        await asyncio.sleep(3.0)
        assert old.handled == new.handled == sent
        for worker, other in ((old, new), (new, old)):
            (reason,) = worker.node.health().reasons
            assert f"group 'g' is split: {other.node.id} has" in reason
        assert caplog.text.count("is split") == 2
        await old.stop()
        await asyncio.sleep(2.0)
        assert new.node.health().reasons == ()


@pytest.mark.slow
@virtual
async def test_member_that_may_not_be_a_replica_cannot_degrade_the_group():
    async with cluster(1) as net:
        billing = await start(net, "billing")
        await start(net, "web", "returns")
        await asyncio.sleep(3.0)
        assert billing.node.health().reasons == ()


@pytest.mark.slow
@virtual
async def test_documented_way_to_change_the_key_handles_each_message_once():
    """The new release runs both groups, and the publisher then moves to the new topic."""
    async with cluster(1) as net:
        handled = []
        old = await start(net, "w#1", handled=handled, work=sleeps(0.1))
        sent = await publish(net[0], 20)
        new = await start(net, "w#2", handled=handled)
        new.node.subscriber("orders-v2", new.handle, group="g-v2", key=one_key)
        await old.stop()
        sent += await publish(net[0], 20, "orders-v2", first=20)
        await net.converged()
        assert (sorted(handled), new.node.health().reasons) == (sent, ())


@pytest.mark.slow
@matrix(
    has_seen_backlog=[False, True],
    holder_crashes=[False, True],
    group_kind=["plain", "default"],
    ci=[
        (False, False, "plain"),
        (True, True, "plain"),
        (False, True, "default"),
        (True, False, "default"),
    ],
    indirect=["group_kind"],
)
@virtual
async def test_running_replica_that_becomes_a_reader_waits_for_the_backlog(
    tmp_path, has_seen_backlog, holder_crashes, group_kind
):
    (policy := tmp_path / "policy").write_text(policy_text("b"))
    async with cluster(1, policy=policy) as net:
        handled = []
        options = {"key": by_last_digit, "handled": handled, **ANY}
        blue = await start(net, "b", "pay.*", is_open=False, **options)
        green = await start(net, "g", "pay.*", **options) if has_seen_backlog else None
        sent = await publish(net[0], 40, "pay.eu")
        await asyncio.sleep(1.0)
        green = green or await start(net, "g", "pay.*", **options)
        for readers in ("bg", "b", "bg"):
            policy.write_text(policy_text(readers))
            await asyncio.sleep(5.0)
        sent += await publish(net[0], 40, "pay.eu", first=40)
        await asyncio.sleep(65.0)
        (reason,) = green.node.health().reasons
        assert "has waited for over a minute" in reason
        if holder_crashes:
            net.crash(blue.node)
        blue.gate.set()
        await asyncio.sleep(40.0)
        assert green.losses == (alarms(group_kind, declined=40) if holder_crashes else {})
        assert_keys_in_order(
            [each for each in handled if each in sent[40 * holder_crashes :]],
            sent[40 * holder_crashes :],
        )


async def begin_large_message(net, publisher, worker):
    net.delay(0.05)
    await asyncio.sleep(3.0)
    task = asyncio.create_task(publisher.broadcast(bytes(4 << 20), "orders"))
    while not worker.node.stats()["chunks_held"]:
        await asyncio.sleep(0.01)
    return task


@pytest.mark.slow
@virtual
async def test_late_chunks_of_a_dropped_message_do_not_delay_a_join():
    async with cluster(1, config=attrs.evolve(LARGE, message_cache_ttl=300)) as net:
        old = await start(net, "w#1", config=LARGE)
        publishing = await begin_large_message(net, net[0], old)
        with net.partition(old.node):
            await asyncio.sleep(75.0)
        await publishing
        await asyncio.sleep(60.0)
        assert old.losses["chunks_dropped_time"] == 1
        await asyncio.wait_for(start(net, "w#2"), 10.0)


@pytest.mark.slow
@virtual
async def test_incomplete_message_of_a_crashed_publisher_does_not_delay_a_join():
    async with cluster(3, config=LARGE) as net:
        old = await start(net, "w#1")
        publishing = await begin_large_message(net, net[2], old)
        net.crash(net[2])
        publishing.cancel()
        await asyncio.sleep(25.0)
        assert old.node.stats()["chunks_held"]
        await asyncio.wait_for(start(net, "w#2"), 10.0)


@pytest.mark.slow
@virtual
async def test_new_reader_does_not_wait_for_the_key_of_a_finished_message(tmp_path):
    """The bundle is still forwarded, because it also has a public message."""

    async def work(worker, message):
        await asyncio.sleep(60.0 if message.topic == "orders" else 0.0)

    (policy := tmp_path / "policy").write_text(policy_text("b"))
    async with cluster(1, policy=policy) as net:
        topics = ["pay.eu", "orders"]
        blue = await start(net, "b", topics, work=work, concurrency=2, **ANY)
        async with net.node("api", config=PlumtreeConfig(linger=0.02)) as api:
            await net.converged()
            await publish(api, 1, "pay.eu")
            await asyncio.sleep(1.0)
            await asyncio.gather(publish(api, 1, "pay.eu"), publish(api, 1, "orders"))
        assert [(each.first, list(each.entries)) for each in parcels_of(blue)] == [(2, [3])]
        policy.write_text(policy_text("bg"))
        await asyncio.sleep(5.0)
        await asyncio.wait_for(start(net, "g", topics, **ANY), 10.0)


@pytest.mark.slow
@virtual
async def test_declined_message_waits_for_the_earlier_ones_that_the_decliner_runs():
    async with cluster(1) as net:
        handled, sent = [], []
        options = {"key": by_last_digit, "handled": handled, "concurrency": 10}
        old = await start(net, "w#1", is_open=False, work=sleeps(0.01), **options)
        for first in range(0, 60, 10):
            sent += await publish(net[0], 10, first=first)
            await asyncio.sleep(0.5)
        rejected = sent[20:30] + sent[40:50]
        new = await start(net, "w#2", rejected=rejected, work=sleeps(7.0), **options)
        old.gate.set()
        await net.converged(100)
        assert_keys_in_order(handled, sent)
        assert new.started


@pytest.mark.slow
@virtual
async def test_new_reader_finishes_its_earlier_public_messages_under_steady_traffic(tmp_path):
    """The holder of the hidden messages waits for those, so they must not wait in turn."""
    (policy := tmp_path / "policy").write_text(policy_text("b"))
    async with cluster(1, policy=policy) as net:
        handled, sent = [], []
        options = {"key": by_last_digit, "handled": handled, "is_open": False, **ANY}
        workers = [await start(net, name, ["pay.*", "orders"], **options) for name in "bg"]
        for topic in ("orders", "orders", "pay.eu"):
            sent += await publish(net[0], 10, topic, first=len(sent))
            await asyncio.sleep(0.5)
        policy.write_text(policy_text("bg"))
        await asyncio.sleep(3.0)
        for worker in workers:
            worker.gate.set()
        for _ in range(3):
            sent += await publish(net[0], 10, first=len(sent))
            await asyncio.sleep(1.3)
        assert_keys_in_order(handled, sent)


@pytest.mark.slow
@matrix(
    ending=["leave", "crash", "drain and crash"],
    group_kind=["plain", "default"],
    ci=[("leave", "plain"), ("crash", "plain"), ("drain and crash", "plain"), ("crash", "default")],
    indirect=["group_kind"],
)
@virtual
async def test_backlog_of_the_last_reader_is_reported_once_if_a_non_reader_stays(
    tmp_path, ending, group_kind
):
    (policy := tmp_path / "policy").write_text(policy_text("b"))
    async with cluster(1, policy=policy) as net:
        survivor, other = [await start(net, name, "**", **ANY) for name in ("g#1", "g#2")]
        await publish(net[0], 5, "pay.eu")  # no replica ever holds these
        await asyncio.sleep(3.0)
        first, last = [await start(net, name, "**", **ANY) for name in ("b#1", "b#2")]
        await publish(net[0], 7, "pay.eu")
        await asyncio.sleep(3.0)
        first.gate.clear()
        last.gate.clear()
        await publish(net[0], 40, "pay.eu")
        await asyncio.sleep(3.0)
        net.crash(other.node)
        net.crash(first.node)
        await asyncio.sleep(60.0)
        assert not survivor.losses
        if ending == "drain and crash":
            await last.node.drain()
        if ending == "leave":
            await last.stop()
        else:
            net.crash(last.node)
        await asyncio.sleep(60.0)
        reason = "abandoned" if ending == "leave" else "declined"
        assert survivor.losses + last.losses == alarms(group_kind, **{reason: 40})


@pytest.mark.slow
@matrix(
    has_seen_backlog=[False, True],
    is_restored=[False, True],
    group_kind=["plain", "default"],
    ci=[
        (False, False, "plain"),
        (True, True, "plain"),
        (False, True, "default"),
        (True, False, "default"),
    ],
    indirect=["group_kind"],
)
@virtual
async def test_holder_that_loses_read_keeps_its_backlog_and_delays_no_other_replica(
    tmp_path, has_seen_backlog, is_restored, group_kind
):
    (policy := tmp_path / "policy").write_text(policy_text("b"))
    async with cluster(1, policy=policy) as net:
        options = {"key": one_key, **ANY}
        blue = await start(net, "b", "**", is_open=False, **options)
        green = await start(net, "g", "**", **options) if has_seen_backlog else None
        backlog = await publish(net[0], 40, "pay.eu")
        await asyncio.sleep(1.0)
        policy.write_text(policy_text("g"))
        await asyncio.sleep(5.0)
        green = green or await start(net, "g", "**", **options)
        blue.gate.set()
        later = await publish(net[0], 40, "pay.eu", first=40)
        await asyncio.sleep(10.0)
        assert (blue.handled, green.handled) == (backlog[:1], later)
        assert "holds messages on 'pay.eu'" in str(blue.node.health().reasons)
        if is_restored:
            policy.write_text(policy_text("bg"))
            await asyncio.sleep(10.0)
            assert (blue.handled, blue.node.health().reasons) == (backlog, ())
        await blue.stop()
        await asyncio.sleep(15.0)
        assert blue.losses == ({} if is_restored else alarms(group_kind, abandoned=39))
        is_lost = group_kind == "plain" and not is_restored
        assert green.losses["group_dropped_declined"] == (39 if is_lost else 0)


@pytest.mark.slow
@virtual
async def test_last_replica_does_not_overtake_a_large_message_that_arrives_as_it_stops():
    async with cluster(1, config=LARGE) as net:
        worker = await start(net, "w", order="fifo", key=one_key, is_open=False)
        before = await publish(net[0], 1, first=9)
        publishing = await begin_large_message(net, net[0], worker)
        after = await publish(net[0], 3)
        asyncio.get_running_loop().call_later(5.0, worker.gate.set)
        await asyncio.gather(worker.stop(), publishing)
        assert [each[:3] for each in worker.handled] == [*before, bytes(3), *after]
        assert not worker.losses


@virtual
async def test_dropped_chunks_of_a_message_that_the_group_has_are_not_late():
    """A joining replica is forwarded a large message, and drops the chunks that it got itself."""
    async with cluster(1) as net:
        worker = await start(net, "w", order="fifo", key=one_key)
        await publish(net[0], 13)
        await net.converged()
        ((origin, epoch),) = worker.group.replica.backlog.streams
        feed = worker.group.subscription
        for dropped_epoch in (epoch, epoch - 1):
            dropped = SimpleNamespace(origin=origin, epoch=dropped_epoch, first=1, last=13)
            feed.on_message_dropped(net[0].id, dropped, inside.now(worker.node))
            assert feed.late == 0


@pytest.mark.slow
@matrix(
    has_seen_backlog=[False, True],
    group_kind=["plain", "default"],
    ci=[(False, "plain"), (True, "plain"), (True, "default")],
    indirect=["group_kind"],
)
@virtual
async def test_topic_that_the_holder_may_not_read_leaves_the_order_of_others_intact(
    tmp_path, has_seen_backlog
):
    hr_rule = read_rule("x" if has_seen_backlog else "b", "hr.**")
    (policy := tmp_path / "policy").write_text(policy_text("b", hr_rule))
    async with cluster(1, policy=policy) as net:
        handled = []
        options = {"key": by_last_digit, "handled": handled, **ANY}
        blue = await start(net, "b", "**", is_open=False, **options)
        green = await start(net, "g", "**", **options) if has_seen_backlog else None
        await publish(net[0], 2, "hr.x", first=900)
        await asyncio.sleep(1.0)
        sent = await publish(net[0], 40, "pay.eu")
        await asyncio.sleep(1.0)
        policy.write_text(policy_text("bg", read_rule("g", "hr.**")))
        await asyncio.sleep(5.0)
        green = green or await start(net, "g", "**", **options)
        sent += await publish(net[0], 40, "pay.eu", first=40)
        await asyncio.sleep(5.0)
        blue.gate.set()
        await asyncio.sleep(10.0)
        assert_keys_in_order([each for each in handled if each in sent], sent)
        assert green.started


@pytest.mark.slow
@group_kinds("plain", "default", "durable")
@virtual
async def test_non_reader_reports_a_backlog_at_most_once_and_not_if_it_is_kept(
    tmp_path, group_kind
):
    (policy := tmp_path / "policy").write_text(policy_text("b"))
    async with cluster(1, policy=policy) as net:
        blue = await start(net, "b", "**", is_open=False, **ANY)
        green = await start(net, "g", "**", **ANY)
        await publish(net[0], 40, "pay.eu")
        for _ in range(2):
            await asyncio.sleep(40.0)
            with net.partition(green.node):
                await asyncio.sleep(45.0)
        blue.gate.set()
        assert green.losses["group_dropped_declined"] == (40 if group_kind == "plain" else 0)


@pytest.mark.slow
@virtual
async def test_stalled_large_message_does_not_hold_up_a_new_replica():
    async with cluster(1, config=LARGE) as net:
        old = await start(net, "w#1", key=one_key)
        resume = stop_before(net[0], 3)
        large = asyncio.create_task(net[0].broadcast(bytes(1 << 20), "orders"))
        await asyncio.sleep(1.0)
        new = await start(net, "w#2", key=one_key)
        resume()
        await large
        await asyncio.sleep(30.0)
        assert old.handled + new.handled == [bytes(1 << 20)]
