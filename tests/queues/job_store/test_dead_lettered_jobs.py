"""A dead-lettered job stays listed, unless a worker of a durable group has accepted its letter."""

import asyncio

import pytest

from plumtree_quic import OutboxFull, PlumtreeConfig
from plumtree_quic.queues.replica.offers import Offers
from plumtree_quic.testing import cluster
from tests.rigs.copies import KEEPER, Disk
from tests.rigs.durable import number_of, problems, refusal
from tests.rigs.failures import SETTLED_S, failing, listed
from tests.rigs.instances import stop
from tests.rigs.marks import matrix, scaled
from tests.rigs.private import policy_text, virtual

pytestmark = pytest.mark.slow

LETTERS = "failed.orders"
LARGE = 200_000


async def read_letters(shop, node=None, *, topic=LETTERS, gate=None, **options):
    """Start a reader of the letters. Return its node, and the numbers that it has handled."""
    numbers = []

    async def record(letter):
        if gate is not None:
            await gate.wait()
        numbers.append(number_of(letter))

    reader = node or shop.node(f"audit#{next(shop.names)}")
    reader.subscriber(topic, record, **options)
    if node is None:
        await reader.start()
    await asyncio.sleep(5)
    return reader, numbers


def declare(shop):
    shop.web.keep_for("g", topics="orders", replicas="/node/billing")


@matrix(
    reader=[None, {}, {"group": "audit", "durable": False}],
    declares=[False, True],
    ci=[(None, False), ({}, True), ({"group": "audit", "durable": False}, False)],
)
@virtual
async def test_job_stays_listed_without_a_durable_reader(reader, declares):
    async with failing(dead_letter=LETTERS) as shop:
        await shop.begin(2, store=Disk())
        if declares:
            declare(shop)
        if reader is not None:
            _, letters = await read_letters(shop, **reader)
        receipt = await shop.fail(4)
        assert reader is None or sorted(letters) == [0, 1, 2, 3]
        assert await refusal(receipt) == ""
        await asyncio.sleep(120)
        assert await listed(shop.web) == [0, 1, 2, 3]
        assert ("has failed jobs" in problems(shop.web)) == declares
        shop.declined = ()
        assert await shop.web.retry_failed("g") == 4
        await asyncio.sleep(SETTLED_S)
        assert (shop.missing, shop.repeats, await listed(shop.web)) == ([], 0, [])
    assert not shop.losses


@pytest.mark.parametrize("place", ["elsewhere", "worker", "publisher"])
@pytest.mark.parametrize("padding", [0, LARGE])
@virtual
async def test_job_is_closed_once_a_durable_group_has_its_letter(place, padding):
    async with failing(dead_letter=LETTERS) as shop:
        await shop.begin(2)
        node = {"worker": shop.replicas[0].node, "publisher": shop.web}.get(place)
        _, letters = await read_letters(shop, node, group="audit")
        receipt = await shop.fail(6, padding=padding)
        assert (sorted(letters), await listed(shop.web)) == (list(range(6)), [])
        assert await refusal(receipt) == ""
    assert not shop.losses


@pytest.mark.parametrize("may_read", [True, False])
@virtual
async def test_private_letter_counts_only_if_its_reader_may_read_it(may_read, tmp_path):
    readers = ["web", "billing", "audit"] if may_read else ["web", "billing"]
    (policy := tmp_path / "policy.toml").write_text(policy_text(readers))
    async with failing(policy, topic="pay.cards", dead_letter="pay.failed") as shop:
        await shop.begin()
        _, letters = await read_letters(shop, topic="*.failed", group="audit")
        await shop.fail(2)
        expected = ([0, 1], []) if may_read else ([], [0, 1])
        assert (sorted(letters), await listed(shop.web)) == expected


@pytest.mark.parametrize("has_run", [False, True])
@virtual
async def test_job_stays_listed_if_the_durable_reader_starts_late(has_run):
    async with failing(dead_letter=LETTERS) as shop:
        await shop.begin()
        if has_run:
            await stop((await read_letters(shop, group="audit"))[0])
        await shop.fail(2)
        _, letters = await read_letters(shop, group="audit")
        await shop.fail(2)
        assert sorted(letters) == ([0, 1, 2, 3] if has_run else [2, 3])
        assert await listed(shop.web) == [0, 1]


@virtual
async def test_jobs_stay_listed_while_the_durable_reader_is_full():
    async with failing(dead_letter=LETTERS) as shop:
        await shop.begin()
        gate = asyncio.Event()
        reader = shop.node("audit", config=PlumtreeConfig.lan(group_max_messages=4))
        await reader.start()
        _, letters = await read_letters(shop, reader, gate=gate, group="audit")
        await shop.fail(20, interval_s=0.2)
        remaining = await listed(shop.web)
        assert 0 < len(remaining) < 20
        shop.crash()  # with the letters that the reader had no room for
        gate.set()
        await asyncio.sleep(SETTLED_S)
        assert {*letters, *remaining} == set(range(20))
        await stop(reader)


@virtual
async def test_full_reader_does_not_list_the_jobs_of_another_group():
    async with failing(dead_letter=LETTERS) as shop:
        await shop.begin()

        async def decline(_message):
            raise ValueError("declined")

        worker = shop.replicas[0].node
        worker.subscriber("mails", decline, group="mail", dead_letter="failed.mails")
        await read_letters(shop, topic="failed.mails", group="postmaster")
        reader = shop.node("audit", config=PlumtreeConfig.lan(group_max_messages=4))
        await reader.start()
        gate = asyncio.Event()
        await read_letters(shop, reader, gate=gate, group="audit")
        await shop.publish(10, interval_s=0.5)
        await shop.fail(3, topic="mails")
        assert await listed(shop.web)
        assert await listed(shop.web, "mail") == []
        gate.set()


@virtual
async def test_letter_does_not_wait_for_a_group_that_may_not_read_it(tmp_path):
    (policy := tmp_path / "policy.toml").write_text(policy_text(["web", "billing"]))
    async with failing(policy, topic="pay.cards", dead_letter="pay.failed") as shop:
        await shop.begin()
        await read_letters(shop, topic="*.failed", group="audit", durable=True)
        await shop.publish(1, interval_s=1)
        assert await listed(shop.web) == [0]


@matrix(workers=[1, 3], reader=[{}, {"group": "audit"}], ci=[(1, {}), (3, {"group": "audit"})])
@scaled("room", ci=15, soak=50)
@virtual
async def test_dead_lettered_jobs_never_fill_a_declared_outbox(reader, workers, room):
    async with failing(dead_letter=LETTERS) as shop:
        await shop.begin(workers, store=Disk(messages_max=room))
        declare(shop)
        _, letters = await read_letters(shop, **reader)
        await shop.fail(3 * room, interval_s=0.1)
        await asyncio.sleep(120)
        assert sorted(letters) == list(range(3 * room))
        assert await listed(shop.web) == ([] if reader else list(range(2 * room, 3 * room)))
        assert shop.losses == ({} if reader else {"kept_dropped": 2 * room})


@virtual
async def test_full_outbox_evicts_only_the_jobs_whose_letter_was_published():
    disk = Disk(messages_max=10)
    async with failing() as shop:
        await shop.begin(store=disk)
        declare(shop)
        await shop.fail(4)
        await shop.stop()
        await shop.add(1, dead_letter=LETTERS)
        await shop.fail(6)
        await shop.stop()
        await shop.restart(disk)
        await shop.publish(6)
        with pytest.raises(OutboxFull):
            await shop.publish(1)
        await asyncio.sleep(120)
        assert (await listed(shop.web), shop.losses) == ([0, 1, 2, 3], {"kept_dropped": 6})


@virtual
async def test_confirmed_job_outlives_its_unread_letter_and_its_publisher():
    async with failing(dead_letter=LETTERS, keepers=KEEPER) as shop:
        await shop.open_all()
        await shop.add(1)
        await shop.confirm(5)
        await stop(shop.web)
        await asyncio.sleep(900)
        assert shop.counts("failed") == [5] * 3
        shop.declined = ()
        assert await shop.keepers["b"].retry_failed("g") == 5
        await asyncio.sleep(SETTLED_S)
        assert (shop.missing, shop.repeats, shop.counts("failed")) == ([], 0, [0] * 3)
    assert not shop.losses


@pytest.mark.parametrize("has_reader", [False, True])
@scaled("room", ci=15, soak=50)
@virtual
async def test_dead_lettered_jobs_never_fill_the_keepers(has_reader, room):
    async with failing(dead_letter=LETTERS, keepers=KEEPER) as shop:
        await shop.open_all(messages_max=room)
        await shop.add(2)
        if has_reader:
            await read_letters(shop, group="audit")
        for _ in range(3 * room):
            await shop.confirm(1, copies=3)
            await asyncio.sleep(0.1)
        await asyncio.sleep(120)
        assert shop.counts("refused") == shop.counts("uncopied") == [0] * 3
        lists = [await listed(each) for each in shop.keepers.values()]
        assert lists == [[] if has_reader else list(range(2 * room, 3 * room))] * 3
        assert await listed(shop.web) == []
        assert shop.losses.keys() == (set() if has_reader else {"kept_dropped"})
        assert has_reader or 2 * room <= shop.losses["kept_dropped"] <= 6 * room


@pytest.mark.parametrize("has_new_disk", [False, True])
@virtual
async def test_keeper_that_was_away_learns_which_jobs_it_may_evict(has_new_disk):
    async with failing(dead_letter=LETTERS, keepers=KEEPER) as shop:
        await shop.open_all(messages_max=20)
        await shop.confirm(20, copies=3)
        shop.kill("c")
        await shop.add(1)
        await asyncio.sleep(SETTLED_S)
        await shop.stop()
        await shop.keeper("c", Disk(messages_max=20) if has_new_disk else None)
        await asyncio.sleep(60)
        assert shop.counts("failed") == [20] * 3
        await shop.confirm(20, copies=3)
        await asyncio.sleep(SETTLED_S)
        assert (shop.counts("failed"), shop.counts("refused")) == ([0] * 3, [0] * 3)


@virtual
async def test_last_replica_gives_back_a_declared_job_that_fails_during_its_stop(monkeypatch):
    async def fail(_):
        await asyncio.sleep(2)
        raise ConnectionError

    # As if the publisher had restarted before this replica started, and had asked only others.
    monkeypatch.setattr(Offers, "is_kept", lambda *_: False)
    async with cluster(0) as net:
        web, worker = net.node("web", store=Disk()), net.node("billing")
        web.keep_for("g", topics="orders", replicas="/node/billing")
        worker.subscriber("orders", fail, group="g", dead_letter=LETTERS)
        await web.start()
        await worker.start()
        letters = web.subscribe(LETTERS)
        await asyncio.sleep(5)
        await web.broadcast(b"0", "orders")
        await asyncio.sleep(1)
        await stop(worker)
        assert letters.pending == 0
