"""How long notices and ledgers outlast a group's last replica, and how its age is passed on."""

import pytest

from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.messages.job_stores import ANCIENT, Age, Declaration, Shape
from plumtree_quic.queues.protocol.job_store.directory import MAX_LEDGERS_PER_IDENTITY, Directory
from plumtree_quic.queues.protocol.job_store.notice_table import LiveReplica, NoticeTable
from plumtree_quic.wire.notices import build_notice

MINUTE = 60
HOUR = 3_600
DAY = 86_400
START = 1_750_000_000
HANDLER = "keep:g:00000000"
WEB = NodeId("spiffe://shop/web")
WORKER = NodeId("spiffe://shop/billing#1")
SUCCESSOR = NodeId("spiffe://shop/billing#2")
STREAM = (member_key(WEB), 1)
# How long a group has run, and for how long it is then kept.
LIFETIMES = [
    (10, 15 * MINUTE),
    (15 * MINUTE, 15 * MINUTE),
    (2 * HOUR, 2 * HOUR),
    (3 * DAY, 3 * DAY),
    (20 * DAY, 14 * DAY),
]


def shape_since(started_at):
    age = None if started_at is None else Age(1000 * started_at, 1000 * started_at)
    return Shape(("orders",), (), is_named=False, age=age)


def describe(started_at, signed_at, signer=WORKER):
    shape = shape_since(started_at)
    return build_notice(
        signer=signer, epoch=1, handler=HANDLER, subject=shape, signed_at=1000 * signed_at
    )


def run_group(directory, shape, until, handler=HANDLER):
    """Give a group a replica, which leaves at this time."""
    process = (member_key(WORKER), 1)
    directory.advertisers = {handler: {process: WORKER}}
    directory.on_shape(handler, process, WORKER, shape)
    directory.update(until)
    directory.advertisers = {}
    directory.update(until)
    return directory.groups[-1]


def ended(directory, now):
    """Return the name and the number of lost jobs of each group that ends now."""
    directory.update(now)
    return [(group.ledger.name, count) for group, count, _ in directory.retire(now)]


@pytest.mark.parametrize(("run_s", "kept_s"), LIFETIMES)
def test_ledger_is_kept_for_the_groups_age_and_reports_its_jobs_once(run_s, kept_s):
    directory = Directory(STREAM[0])
    ledger = run_group(directory, shape_since(START), START + run_s).ledger
    ledger.pending.add(STREAM, [(1, 3)])
    ledger.failed.add(STREAM, [(4, 5)])
    ledger.unsettled.add(STREAM, [(6, 6)])
    assert ended(directory, START + run_s + kept_s) == []
    assert ended(directory, START + run_s + kept_s + 1) == [("g", 6)]
    assert (ended(directory, START + 99 * DAY), directory.lost) == ([], {"abandoned": 6})


def test_group_with_durable_true_is_kept_for_14_days():
    directory = Directory(STREAM[0])
    run_group(directory, shape_since(None), START)
    run_group(directory, shape_since(START), START + 10)  # it has become a default group
    assert ended(directory, START + 14 * DAY) == []
    assert ended(directory, START + 14 * DAY + 11) == [("g", 0)]


def test_declared_group_is_kept_for_as_long_as_it_has_jobs():
    directory = Directory(STREAM[0])
    directory.declare(Declaration("g", ("orders",), ("/billing",)))
    run_group(directory, shape_since(START), START + 10)
    directory.declared["g"].pending.add(STREAM, [(1, 1)])
    assert ended(directory, START + 99 * DAY) == []


@pytest.mark.parametrize(("run_s", "kept_s"), LIFETIMES)
def test_restart_of_the_publisher_does_not_change_the_end(run_s, kept_s):
    seen_at = START + run_s
    group = run_group(Directory(STREAM[0]), shape_since(START), seen_at)
    directory = Directory(STREAM[0], unix_offset_s=seen_at + kept_s - 100)
    directory.restore(group.ledger.save(None, (), seen_at=1000 * seen_at), now=0)
    assert ended(directory, 100) == []
    assert ended(directory, 101) == [("g", 0)]


@pytest.mark.parametrize(("run_s", "kept_s"), LIFETIMES)
def test_notice_lasts_about_as_long_as_its_group(run_s, kept_s):
    table = NoticeTable(WORKER)
    table.add(notice := describe(START, START), 1000 * START)
    for now in range(START, START + run_s, max(1, run_s // 5_000)):
        if table.renewal_time(notice, 1000 * now) is not None:
            table.add(notice := describe(START, now), 1000 * now)
    # The limit of 14 days counts from the last signature.
    table.expire(1000 * (START + run_s + min(kept_s, 14 * DAY - 2 * HOUR)))
    assert table.current() == [notice]
    table.expire(1000 * (START + run_s + min(14 * DAY, kept_s + max(4 * MINUTE, kept_s // 15))))
    assert table.current() == []


@pytest.mark.parametrize("has_signed", [False, True])
@pytest.mark.parametrize("started_at", [START, None])
def test_new_replica_takes_the_age_of_an_earlier_notice(has_signed, started_at):
    now = START + DAY
    table = NoticeTable(SUCCESSOR)
    if has_signed:
        table.add(describe(now, now, SUCCESSOR), 1000 * now)
    table.add(earlier := describe(started_at, now - MINUTE), 1000 * now)
    assert table.earliest_age(HANDLER, shape_since(now)) == (earlier.shape.age or ANCIENT)
    assert (len(table.current()), table.is_news(earlier, 1000 * now)) == (1, False)


def test_notice_of_another_identity_does_not_age_a_group():
    now = START + DAY
    table = NoticeTable(WORKER)
    table.add(describe(START, now, WEB), 1000 * now)
    assert table.earliest_age(HANDLER, shape_since(now)) == shape_since(now).age


def test_default_group_that_has_been_plain_returns_as_a_new_one():
    now = START + DAY
    table = NoticeTable(SUCCESSOR)
    table.add(notice := describe(START, now), 1000 * now)
    table.set_replicas({"g": [LiveReplica(SUCCESSOR, 1, "")]})
    table.set_replicas({"g": [LiveReplica(SUCCESSOR, 2, HANDLER)]})
    assert table.earliest_age(HANDLER, shape_since(now)) == shape_since(now).age
    # A notice can arrive before the member record of its signer.
    table.set_replicas({"g": [LiveReplica(WORKER, 1, HANDLER)]})
    assert table.current() == [notice]


@pytest.mark.slow
def test_live_group_replaces_the_one_that_has_been_gone_longest():
    directory = Directory(STREAM[0])
    process = (member_key(WORKER), 1)
    for number in range(MAX_LEDGERS_PER_IDENTITY):
        handler = f"keep:old{number}:00000000"
        directory.advertisers[handler] = {process: WORKER}
        directory.on_shape(handler, process, WORKER, shape_since(START))
    directory.update(START)
    del directory.advertisers["keep:old7:00000000"]
    directory.update(START + 1)
    directory.named("old7")[0].ledger.pending.add(STREAM, [(1, 2)])
    directory.advertisers = {HANDLER: {process: WORKER}}
    directory.on_shape(HANDLER, process, WORKER, shape_since(START))
    assert (ended(directory, START + 2), directory.refused) == ([("old7", 2)], set())
    assert len(directory.groups) == MAX_LEDGERS_PER_IDENTITY
    assert directory.named("g")[0].replicas
