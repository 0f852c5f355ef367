"""Confirmed copies: `kept_by`, and keepers that compare with and refill from each other."""

import asyncio
import contextlib
import random

import pytest

from plumtree_quic import (
    ConfigError,
    GiveUp,
    HandlerBusy,
    LocalProtocolError,
    NodeClosed,
    NotAllowed,
    NotCovered,
    PlumtreeConfig,
)
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.builtin_names import (
    COMPARE_HANDLER,
    CONFIRM_HANDLER,
    FETCH_HANDLER,
    INQUIRY_HANDLER,
)
from plumtree_quic.messages.copies import Compare, Confirm, Fetch
from plumtree_quic.messages.job_stores import Progress
from plumtree_quic.messages.signed import Bundle
from plumtree_quic.queues.job_store import copies as copies_module
from plumtree_quic.queues.job_store import intake
from plumtree_quic.queues.job_store.saved_ledgers import SavedLedgers
from plumtree_quic.queues.protocol.job_store import declared as declared_module
from plumtree_quic.rpc.builtins import Builtin
from plumtree_quic.testing import cluster
from plumtree_quic.wire import copies
from plumtree_quic.wire.job_stores import pack_claim
from tests.rigs import inside
from tests.rigs.copies import DECLARATION, KEEPER, Disk, Vault, call, epoch_of, record_of
from tests.rigs.durable import kept, logged, number_of, problems, stream_of
from tests.rigs.marks import matrix
from tests.rigs.private import drop_keys, filter_frames, policy_text, quiet_config, virtual

pytestmark = pytest.mark.slow

LARGE = PlumtreeConfig.lan(max_message_size=1 << 20)


@pytest.fixture
def private(tmp_path):
    (path := tmp_path / "policy.toml").write_text(policy_text(["billing", "keeper"]))
    return path


async def open_private(net):
    vault = Vault(net, topic="pay.orders")
    for name in "abc":
        await vault.keeper(name, topics="pay.orders")
    await vault.open("web#1", store=None)
    await asyncio.sleep(3)
    return vault


# --- confirming -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "arguments",
    [
        {"keepers": "keeper"},
        {"keepers": "/node/*"},
        {"keepers": "/node/keeper#a"},
        {"keepers": ["/node/keeper"]},
        {"keepers": None},
        {"group": "a:b"},
        {"copies": 0},
        {"copies": True},
        {"copies": 1.5},
        {"timeout": -1},
    ],
)
@virtual
async def test_bad_arguments_raise_config_error(arguments):
    async with cluster(1) as net:
        receipt = await net[0].broadcast(b"", "orders")
        with pytest.raises(ConfigError, match=next(iter(arguments))):
            await receipt.kept_by(**{"keepers": KEEPER, "group": "g"} | arguments)


@virtual
async def test_single_keeper_confirms_one_copy_and_its_own_jobs():
    async with cluster(0) as net:
        vault = await Vault(net).open_all("a")
        await vault.confirm(3, copies=1)
        await vault.confirm(3, copies=1, node=vault.keepers["a"])
        text = await vault.refusal()
        assert "1 of 2 keepers" in text
        assert "may still run" in text
        assert "sees 1 running instances of /node/keeper" in text
        await vault.add(1)
        await asyncio.sleep(10)
        assert (vault.missing, vault.repeats) == ([], 0)


@virtual
async def test_keeper_confirms_only_after_its_commit():
    async with cluster(0) as net:
        vault = await Vault(net).open_all("ab")
        await vault.confirm(1)
        vault.disks["b"].stall()
        receipt = await vault.publish(1)
        with pytest.raises(
            NotCovered, match="keeper#b: the job has not reached its disk"
        ) as raised:
            await receipt.kept_by(KEEPER, group="g", timeout=2)
        assert raised.value.missing == (vault.keepers["b"].id,)
        vault.disks["b"].resume()
        await receipt.kept_by(KEEPER, group="g")


@virtual
async def test_disk_that_returns_under_another_name_counts_once():
    async with cluster(0) as net:
        vault = await Vault(net).open_all("a")
        waiting = asyncio.create_task(vault.refusal(timeout=30))
        await asyncio.sleep(1)
        vault.kill("a")
        await asyncio.sleep(0.1)
        await vault.keeper("b", vault.disks["a"])
        assert "1 of 2 keepers" in await waiting


@virtual
async def test_keeper_that_starts_during_the_wait_counts():
    async with cluster(0) as net:
        vault = await Vault(net).open_all("a")
        waiting = asyncio.create_task(vault.refusal(timeout=30))
        await asyncio.sleep(1)
        await vault.keeper("b")
        assert await waiting == ""


@pytest.mark.threat("policy")
@virtual
async def test_other_groups_topics_and_publishers_are_refused_and_take_no_room():
    """A member outside `publishers` sends jobs. Keepers neither confirm them nor reserve room."""
    async with cluster(0) as net:
        vault = await Vault(net).open_all("ab")
        async with net.node("intruder") as intruder:
            await intruder.ready()
            for receipt, group in (
                (await vault.publish(1, node=intruder), "g"),
                (await vault.publish(1, topic="news"), "g"),
            ):
                assert "has not declared the group" in await vault.refusal(receipt, group=group)
        assert vault.counts("pending") == [0, 0]
        assert [each.stats()["outbox_messages"] for each in vault.keepers.values()] == [0, 0]
        assert "has not declared the group" in await vault.refusal(group="other")


@virtual
async def test_keeper_refuses_while_running_replicas_do_not_name_it():
    async with cluster(0) as net:
        vault = await Vault(net).open_all("ab")
        await vault.confirm(5)
        await vault.add(1, keepers=None)
        await asyncio.sleep(10)
        assert "do not name it in keepers=" in await vault.refusal()
        assert "do not name this keeper" in problems(vault.keepers["a"])


@pytest.mark.parametrize(
    ("may", "reason"), [('["join"]', "to relay"), ('["join", "relay"]', "to read the topic")]
)
@virtual
async def test_keeper_without_a_permission_refuses(tmp_path, may, reason):
    (path := tmp_path / "policy.toml").write_text(
        'private_topics = ["pay.**"]\n'
        '[[allow]]\nidentities = ["/node/web"]\nmay = ["join", "relay", "publish", "read"]\n'
        f'[[allow]]\nidentities = ["/node/keeper"]\nmay = {may}\n'
    )
    async with cluster(0, policy=path) as net:
        vault = await open_private(net)
        assert f"keeper#a: its policy does not allow it {reason}" in await vault.refusal(copies=3)
        await asyncio.sleep(2)
        assert "this keeper refused" in problems(vault.keepers["a"])


@virtual
async def test_headers_that_leave_no_room_for_a_retry_are_not_confirmed():
    async with cluster(0) as net:
        vault = await Vault(net).open_all("ab")
        receipt = await vault.web.broadcast(b"0", "orders", headers={"a": "x" * 1_000})
        assert (await vault.refusal(receipt)).startswith("the job's headers are 1003 bytes")
        receipt = await vault.web.broadcast(b"0", "orders", headers={"a": "x" * 900})
        assert await vault.refusal(receipt) == ""


@virtual
async def test_job_that_a_keeper_rejects_is_still_kept():
    async with cluster(0) as net:
        vault = await Vault(net).open_all("a")
        await vault.keeper("b", node_options={"rejected": [b"0"]})
        await asyncio.sleep(3)
        receipt = await vault.publish(1)
        assert await vault.refusal(receipt, timeout=0.4) == ""


@virtual
async def test_wait_ends_when_the_node_stops():
    async with cluster(0) as net:
        vault = await Vault(net).open_all("a")
        waiting = asyncio.create_task(vault.refusal(timeout=600))
        await asyncio.sleep(1)
        await vault.web.shutdown()
        with pytest.raises(NodeClosed):
            await waiting


@virtual
async def test_full_keeper_refuses_and_counts_but_evicts_nothing():
    async with cluster(0) as net:
        vault = await Vault(net).open_all("ab", messages_max=20)
        await vault.confirm(20)
        for _ in range(30):
            assert "its outbox is full" in await vault.refusal()
        await asyncio.sleep(2)
        assert vault.counts("refused") == [30, 30]
        assert "refused, because its outbox is full" in problems(vault.keepers["a"])
        net.crash(vault.web)
        vault.kill("a")
        await asyncio.sleep(600)
        await vault.add(1)
        await asyncio.sleep(70)
        assert set(range(20)) <= set(vault.calls)
        assert problems(vault.keepers["b"]).count("refuses") == 0


# --- refilling ------------------------------------------------------------------------------------


@virtual
async def test_replacement_has_private_large_batched_and_failed_jobs(private):
    async with cluster(0, config=LARGE, policy=private) as net:
        vault = await open_private(net)
        vault.declined = {0}
        await vault.add(1)
        await vault.confirm(1)
        await asyncio.sleep(5)
        await vault.stop()
        noise = random.Random(1).randbytes(200_000)
        receipts = [await vault.web.broadcast(b"1 " + noise, "pay.orders")]
        batch = [b"%d" % number for number in range(2, 3_000)]
        receipts.append(await vault.web.broadcast_many(batch, "pay.orders"))
        vault.sent = 3_000
        for receipt in receipts:
            await receipt.kept_by(KEEPER, group="g", copies=3)
        net.crash(vault.web)
        await asyncio.sleep(400)
        replacement = await vault.keeper("d", topics="pay.orders")
        await asyncio.sleep(15)
        assert (kept(replacement).pending, kept(replacement).failed) == (2_999, 1)
        vault.kill("a", "b", "c")
        replacement = await vault.keeper("d", topics="pay.orders")
        vault.declined.clear()
        vault.call_s = 0
        await vault.add(1)
        assert await replacement.retry_failed("g") == 1
        await asyncio.sleep(40)
        assert (vault.missing, vault.repeats) == ([], 0)


@virtual
async def test_keeper_without_the_key_neither_confirms_nor_fails_the_job(private):
    async with cluster(0, policy=private) as net:
        vault = await open_private(net)
        allow_keys = drop_keys(vault.keepers["c"])
        receipt = await vault.confirm(5)
        assert "keeper#c: it lacks the key" in await vault.refusal(receipt, copies=3)
        net.crash(vault.web)
        await asyncio.sleep(700)
        assert vault.counts("failed") == [0, 0, 0]
        assert vault.counts("uncopied") == [0, 0, 5]
        assert "has not copied" in problems(vault.keepers["c"])
        assert "no copy on keeper keeper#c" in problems(vault.keepers["a"])
        allow_keys()
        await asyncio.sleep(330)
        assert vault.counts("pending") == [5, 5, 5]
        assert vault.counts("missing_keepers") == [0, 0, 0]


@pytest.mark.parametrize("is_live", [True, False])
@virtual
async def test_incomplete_large_message_releases_its_room_and_is_not_closed(is_live):
    def lacks_second_chunk(_peer, frame):
        bundle = getattr(frame, "bundle", None)
        return not (isinstance(bundle, Bundle) and bundle.chunk_index == 1)

    async with cluster(0, config=LARGE) as net:
        vault = await Vault(net).open_all("a")
        keeper = vault.keepers["a"]
        filter_frames(keeper, lacks_second_chunk)
        receipt = await vault.publish(1, padding=200_000)
        assert "a part of a large message" in await vault.refusal(receipt, copies=1)
        assert keeper.stats()["outbox_messages"] > 0
        if not is_live:
            net.crash(vault.web)
        await asyncio.sleep(intake.MAX_WAIT_S + 5)
        assert (keeper.stats()["outbox_messages"], kept(keeper).refused) == (0, int(is_live))
        assert not record_of(keeper).seen[stream_of(vault.web)].covers(1, 1)


@virtual
async def test_small_keeper_counts_what_it_cannot_copy_and_fills_up_later():
    async with cluster(0) as net:
        vault = await Vault(net).open_all("ab")
        await vault.confirm(50)
        await asyncio.sleep(400)
        small = await vault.keeper("c", Disk(messages_max=20))
        await asyncio.sleep(20)
        assert (kept(small).pending, kept(small).uncopied) == (20, 30)
        await vault.add(1)
        await asyncio.sleep(30)
        assert vault.counts("pending") == vault.counts("uncopied") == [0, 0, 0]
        assert (vault.missing, vault.repeats) == ([], 0)


@virtual
async def test_replacement_copies_the_largest_bundles():
    async with cluster(0) as net:
        vault = await Vault(net).open_all("a")
        noise = random.Random(1).randbytes(65_536)
        for size in (10, 59_700, 59_800, 60_000, 65_400, 65_536, 10):
            receipt = await vault.web.broadcast(noise[:size], "orders")
            await receipt.kept_by(KEEPER, group="g", copies=1)
        await asyncio.sleep(400)
        await vault.keeper("b")
        await asyncio.sleep(15)
        assert vault.counts("pending") == [7, 7]


@virtual
async def test_replacement_of_the_same_size_copies_a_full_keeper():
    async with cluster(0, config=LARGE) as net:
        vault = await Vault(net).open_all("a", bytes_max=250_000)
        noise = random.Random(1).randbytes(100_000)
        for size in (1_000, 100_000, 30_000, 100_000):
            receipt = await vault.web.broadcast(b"0 " + noise[:size], "orders")
            await receipt.kept_by(KEEPER, group="g", copies=1)
        await asyncio.sleep(400)
        await vault.keeper("b", Disk(bytes_max=250_000))
        await vault.keeper("c", Disk(bytes_max=50_000))
        await asyncio.sleep(20)
        assert (vault.counts("pending"), vault.counts("uncopied")) == ([4, 4, 2], [0, 0, 2])


@pytest.mark.parametrize("publishers", ["/node/shop", None])
@virtual
async def test_confirmed_job_survives_a_crash_and_other_publishers(publishers):
    async with cluster(0) as net:
        vault = await Vault(net).open_all("a")
        await vault.confirm(3, copies=1)
        values = vault.disks["a"]._outbox.contents().values
        (saved,) = SavedLedgers(None, {}).read_declared(values)
        assert stream_of(vault.web) in saved.seen
        vault.kill("a")
        net.crash(vault.web)
        await asyncio.sleep(400)
        await vault.keeper("a", publishers=publishers)
        await asyncio.sleep(30)
        await vault.add(1)
        await asyncio.sleep(10)
        assert vault.missing == []


@virtual
async def test_jobs_that_finish_before_their_commit_release_their_room():
    async with cluster(0) as net:
        vault = await Vault(net).open_all()
        await vault.add(1)
        vault.disks["c"].stall()
        await vault.confirm(5)
        await asyncio.sleep(8)
        vault.disks["c"].resume()
        await asyncio.sleep(5)
        assert vault.keepers["c"].stats()["outbox_messages"] == 0
        assert vault.counts("refused") == [0, 0, 0]


@virtual
async def test_row_that_has_lost_its_key_is_fetched_again(private):
    async with cluster(0, policy=private) as net:
        vault = await open_private(net)
        await vault.confirm_beside("news", copies=3)
        await vault.confirm(5, copies=3)
        net.crash(vault.web)
        await asyncio.sleep(700)
        await vault.keepers.pop("c").shutdown()
        for name in [at for at in vault.disks["c"]._outbox.contents().values if "key " in at]:
            vault.disks["c"].put_outbox_value(name, b"")
        vault.disks["c"]._topic_keys.clear()
        await vault.keeper("c", topics="pay.orders")
        await asyncio.sleep(30)
        assert vault.counts("failed") == [0, 0, 0]
        vault.kill("a", "b")
        await vault.add(1)
        await asyncio.sleep(30)
        assert vault.missing == []


@virtual
async def test_corrupt_key_of_another_topic_deletes_no_job_of_a_removed_publisher(private):
    async with cluster(0, policy=private) as net:
        vault = await Vault(net).open_all("a")
        await vault.confirm_beside("pay.audit", copies=1)
        await asyncio.sleep(5)
        net.crash(vault.web)
        await vault.keeper("a", publishers="/node/shop")
        await asyncio.sleep(700)
        await vault.keepers.pop("a").shutdown()
        (name,) = (at for at in vault.disks["a"]._outbox.contents().values if "key " in at)
        vault.disks["a"].put_outbox_value(name, b"")
        vault.disks["a"]._topic_keys.clear()
        await vault.keeper("a", publishers="/node/shop")
        await vault.add(1)
        await asyncio.sleep(30)
        assert vault.missing == []


@virtual
async def test_corrupt_record_deletes_no_confirmed_job():
    async with cluster(0) as net:
        vault = await Vault(net).open_all("a")
        await vault.confirm(5, copies=1)
        net.crash(vault.web)
        await asyncio.sleep(400)
        await vault.keepers.pop("a").shutdown()
        vault.disks["a"].put_outbox_value("declared g", b"")
        await vault.keeper("a")
        await vault.add(1)
        await asyncio.sleep(15)
        assert vault.missing == []


@virtual
async def test_corrupt_record_without_publishers_gives_undeclared_jobs_no_declared_room():
    async with cluster(0) as net:
        vault = Vault(net)
        await vault.keeper("a", publishers=None)
        await vault.open("web#1")
        await vault.add(1)
        await asyncio.sleep(3)
        await vault.stop()
        await vault.publish(5)
        await vault.keepers.pop("a").shutdown()
        vault.disks["a"].put_outbox_value("declared other", b"")
        keeper = await vault.keeper("a", publishers=None)
        await asyncio.sleep(3)
        assert keeper.stats()["outbox_messages"] == 0


@virtual
async def test_job_can_share_a_bundle_with_a_topic_that_keepers_cannot_read(tmp_path):
    more = '[[allow]]\nidentities = ["/node/hr"]\nmay = ["read"]\ntopics = ["hr.**"]\n'
    (path := tmp_path / "policy.toml").write_text(policy_text(["billing", "keeper"], more))
    async with cluster(0, policy=path) as net:
        vault = await open_private(net)
        for _ in range(3):
            await vault.confirm_beside("hr.audit", copies=3)
        net.crash(vault.web)
        await asyncio.sleep(400)
        await vault.keeper("d", topics="pay.orders")
        await asyncio.sleep(15)
        vault.kill("a", "b", "c")
        await vault.keeper("d", topics="pay.orders")
        await asyncio.sleep(15)
        await vault.add(1)
        await asyncio.sleep(30)
        assert vault.missing == []


@virtual
async def test_removed_publisher_gets_no_room_at_a_later_restart():
    async with cluster(0) as net:
        vault = await Vault(net).open_all("a")
        await vault.add(1)
        await vault.confirm(1, copies=1)
        await asyncio.sleep(5)
        await vault.stop()
        await vault.keeper("a", publishers="/node/shop")
        await asyncio.sleep(5)
        await vault.publish(10)
        await asyncio.sleep(5)
        keeper = await vault.keeper("a", publishers="/node/shop")
        await asyncio.sleep(5)
        assert keeper.stats()["outbox_messages"] == 0


# --- comparing ------------------------------------------------------------------------------------


async def fail_one(net):
    """Return a vault whose only job has failed, and which has no worker."""
    vault = await Vault(net).open_all()
    vault.declined = {0}
    await vault.add(1)
    await vault.confirm(1, copies=3)
    await asyncio.sleep(10)
    await vault.stop()
    vault.declined.clear()
    assert vault.counts("failed") == [1, 1, 1]
    return vault


@virtual
async def test_discard_spreads():
    async with cluster(0) as net:
        vault = await fail_one(net)
        await vault.keepers["b"].discard_failed("g")
        await asyncio.sleep(10)
        assert vault.counts("failed") == vault.counts("pending") == [0, 0, 0]
        assert [each.stats()["outbox_messages"] for each in vault.keepers.values()] == [0, 0, 0]


@virtual
async def test_original_stays_listed_until_the_retry_is_on_disk():
    async with cluster(0) as net:
        vault = await fail_one(net)
        vault.disks["c"].stall()
        await vault.keepers["a"].retry_failed("g")
        await vault.keeper("a")
        await asyncio.sleep(30)
        assert vault.counts("failed") == [0, 0, 1]
        vault.disks["c"].resume()
        await asyncio.sleep(10)
        assert (vault.counts("failed"), vault.counts("pending")) == ([0, 0, 0], [1, 1, 1])
        vault.kill("a", "b")
        await vault.add(1)
        await asyncio.sleep(30)
        assert vault.calls == [0]
        assert not record_of(vault.keepers["c"]).retried


@virtual
async def test_keeper_that_missed_a_failure_and_its_retry_keeps_the_original():
    async with cluster(0) as net:
        vault = await Vault(net).open_all("ab")
        await vault.confirm(1)
        await vault.keepers.pop("b").shutdown()
        vault.declined = {0}
        await vault.add(1)
        await asyncio.sleep(10)
        await vault.stop()
        await vault.keepers["a"].retry_failed("g")
        await asyncio.sleep(400)
        with net.partition("keeper#a"):
            await vault.keeper("b")
            vault.disks["b"].stall()
        await asyncio.sleep(60)
        assert vault.counts("failed") == [0, 1]
        vault.disks["b"].resume()


@pytest.mark.parametrize(("remembered", "repeats"), [(3, 0), (2, 1)])
@virtual
async def test_returning_keeper_repeats_only_forgotten_streams(monkeypatch, remembered, repeats):
    monkeypatch.setattr(declared_module, "MAX_CLOSED_STREAMS", remembered)
    async with cluster(0) as net:
        vault = await Vault(net).open_all("ab")
        await vault.confirm(1)
        await vault.keepers.pop("b").shutdown()
        await vault.add(1)
        for number in (2, 3):
            await vault.web.shutdown()
            await vault.open(f"web#{number}", store=None)
            await vault.confirm(1, copies=1)
        await vault.web.shutdown()
        await asyncio.sleep(1_500)
        await vault.stop()
        await vault.keeper("b")
        await vault.add(1)
        await asyncio.sleep(30)
        assert (vault.missing, vault.repeats) == ([], repeats)


@virtual
async def test_unchanged_records_are_not_sent_again(monkeypatch):
    rows = []
    pack_page = copies.pack_page
    monkeypatch.setattr(copies, "pack_page", lambda page: rows.extend(page.rows) or pack_page(page))
    async with cluster(0) as net:
        vault = await Vault(net).open_all()
        await vault.confirm(5)
        await asyncio.sleep(15)
        assert rows
        rows.clear()
        await asyncio.sleep(60)
        assert rows == []


@virtual
async def test_different_topics_degrade_health():
    async with cluster(0) as net:
        vault = await Vault(net).open_all("ab")
        await vault.keeper("c", topics=["orders", "refunds"])
        await asyncio.sleep(15)
        assert "other topics on keeper keeper#c" in problems(vault.keepers["a"])


@virtual
async def test_topics_that_changed_without_publishers_close_no_job():
    both = ["orders", "refunds"]
    async with cluster(0) as net:
        vault = await Vault(net, topic=both).open_all("c")
        await vault.keeper("a", topics=both)
        await asyncio.sleep(3)
        receipt = await vault.publish(1, topic="refunds")
        await receipt.kept_by(KEEPER, group="g", copies=1)
        await asyncio.sleep(400)
        await vault.keeper("c", publishers=None)
        await vault.keeper("c", publishers=None, topics=both)
        await vault.keeper("c", topics=both)
        await asyncio.sleep(20)
        assert vault.counts("pending") == [1, 1]


MISTAKE = {"topics": "orders:node/web", "publishers": None}


@matrix(has_replica=[False, True], age_s=[1, 400], ci=[(False, 400), (True, 1)])
@virtual
async def test_corrected_keeper_closes_no_job_that_it_saw_under_other_topics(age_s, has_replica):
    async with cluster(0) as net:
        vault = await Vault(net).open_all("a")
        await vault.keeper("b", **MISTAKE)
        if has_replica:  # so that the keepers have ledgers
            await vault.add(1)
            await asyncio.sleep(5)
            await vault.stop()
        await asyncio.sleep(3)
        receipt = await vault.confirm(3, copies=1)
        # The mistaken record has the keeper's own messages as closed.
        await vault.publish(2, node=vault.keepers["b"])
        await asyncio.sleep(age_s)
        await vault.keeper("b")
        await receipt.kept_by(KEEPER, group="g", copies=2)
        await asyncio.sleep(20)
        assert vault.counts("pending") == [5, 5]
        vault.kill("a")
        net.crash(vault.web)
        await asyncio.sleep(400)
        await vault.add(1)
        await asyncio.sleep(30)
        assert sorted(vault.calls) == list(range(5))


@virtual
async def test_corrected_keeper_confirms_no_job_that_it_lacks():
    async with cluster(0) as net:
        vault = await Vault(net).open_all("a")
        await vault.keeper("b", **MISTAKE)
        await asyncio.sleep(3)
        receipt = await vault.confirm(1, copies=1)
        await asyncio.sleep(400)
        await vault.keepers.pop("a").shutdown()
        await vault.open("web#2", store=None)
        await vault.keeper("b")
        await asyncio.sleep(10)
        assert "has not received the job" in await vault.refusal(receipt, copies=1)
        await vault.keeper("a")
        await asyncio.sleep(20)
        assert vault.counts("pending") == [1, 1]


@virtual
async def test_messages_on_the_old_topic_do_not_become_jobs():
    async with cluster(0) as net:
        vault = await Vault(net, topic="old").open_all("a")
        keeper = await vault.keeper("b", topics="old", publishers=None)
        await vault.add(1)
        await vault.publish(2, node=keeper)
        await vault.publish(3)
        await asyncio.sleep(5)
        await vault.stop()
        await vault.keepers.pop("a").shutdown()  # it would close them
        keeper = await vault.keeper("b")
        await asyncio.sleep(5)
        assert not record_of(keeper).pending


@pytest.mark.parametrize("is_running", [False, True])
@pytest.mark.parametrize("state", ["pending", "failed", "unrecorded", "finished"])
@virtual
async def test_topics_change_with_new_publishers_only_if_no_job_is_left(state, is_running):
    async with cluster(0) as net:
        vault = await Vault(net, topic="old").open_all("")
        keeper = await vault.keeper("a", topics="old", publishers=None)
        if state in ("failed", "finished"):
            vault.declined = {0} if state == "failed" else set()
            await vault.add(1)
        await asyncio.sleep(3)
        with pytest.MonkeyPatch.context() as patch:
            if state == "unrecorded":  # as in a crash before the next save
                patch.setattr(SavedLedgers, "save_declared", lambda *_: 0)
            await vault.publish(1, node=keeper, interval_s=5)
            await vault.keepers.pop("a").shutdown()
        node = vault.node("keeper#a", store=vault.disks["a"])
        reason = "may have jobs" if state == "unrecorded" else "has pending or failed jobs"
        refusal = pytest.raises(ConfigError, match=reason)
        with contextlib.nullcontext() if state == "finished" else refusal:
            if is_running:
                await node.start()
            node.keep_for("g", **DECLARATION)
            if not is_running:
                await node.start()
        await node.shutdown()
        if state != "finished":
            await vault.keeper("a", topics="old", publishers=None)
            await asyncio.sleep(3)
            assert vault.counts("failed" if state == "failed" else "pending") == [1]


@pytest.mark.parametrize("publishers", [None, "/node/web"])
@virtual
async def test_health_recommends_unsynced_writes_only_without_publishers(publishers):
    async with cluster(0) as net:
        keeper = await Vault(net).keeper("a", publishers=publishers)
        await asyncio.sleep(3)
        keeper._runtime.state.driver().counters.store_full += 1
        await asyncio.sleep(3)
        [reason] = (each for each in keeper.health().reasons if "a faster disk" in each)
        assert ("synchronous" in reason) == (publishers is None)


@virtual
async def test_comparison_leaves_undeclared_topics_of_the_group_pending():
    async with cluster(0) as net:
        vault = await Vault(net, topic=["orders", "refunds"]).open_all()
        await vault.add(1)
        await asyncio.sleep(5)
        await vault.stop()
        await vault.publish(5, topic="refunds")
        await asyncio.sleep(1)
        net.crash(vault.web)
        await asyncio.sleep(400)
        await vault.add(1)
        await asyncio.sleep(15)
        assert vault.missing == []


@virtual
async def test_drained_publisher_ends_its_declaration_while_replicas_run():
    async with cluster(0) as net:
        vault = Vault(net)
        web = await vault.open("web#1")
        web.keep_for("g", topics="orders", replicas="/node/billing")
        (worker,) = await vault.add(1)
        await asyncio.sleep(5)
        with pytest.raises(LocalProtocolError):
            web.forget_group("g")
        for name in "ab":
            await vault.keeper(name)
        worker.gate.clear()
        await vault.confirm(3)
        with pytest.raises(LocalProtocolError):
            web.forget_group("g")
        worker.gate.set()
        await asyncio.sleep(5)
        assert web.forget_group("g") == 0
        await vault.confirm(3)
        await asyncio.sleep(5)
        assert not kept(web).is_declared
        assert (vault.missing, vault.repeats, +vault.losses) == ([], 0, {})


@pytest.mark.parametrize("names", ["", "a"])
@virtual
async def test_scattered_failed_jobs_do_not_run_again_beside_pending_ones(names):
    async with cluster(0) as net:
        vault = Vault(net, call_s=0)
        for name in names:
            await vault.keeper(name)
        web = await vault.open("web#1", store=None if names else Disk())
        if not names:
            web.keep_for("g", topics="orders", replicas="/node/billing")
        started = []

        async def fail_odd_and_hold_last(_worker, message):
            started.append(number := number_of(message))
            if number == 999 and len(started) <= 1_000:
                await asyncio.Event().wait()
            if number % 2:
                raise GiveUp("declined")

        vault.before_call = fail_odd_and_hold_last
        await vault.add(1)
        await asyncio.sleep(3)
        await web.broadcast_many([b"%d" % number for number in range(1_000)], "orders")
        await asyncio.sleep(10)
        vault.crash()
        await asyncio.sleep(400)
        await vault.add(1)
        await asyncio.sleep(20)
        assert started[1_000:] == [999]


# --- health and alarms ----------------------------------------------------------------------------


@virtual
async def test_missing_keeper_degrades_health_until_replaced_or_forgotten():
    async with cluster(0, config=quiet_config()) as net:
        vault = await Vault(net).open_all()
        await asyncio.sleep(20)
        vault.kill("c")
        await vault.keeper("a")
        await asyncio.sleep(280)
        assert vault.counts("missing_keepers") == [0, 0]
        await asyncio.sleep(40)
        assert vault.counts("missing_keepers") == [1, 1]
        assert "forget-keeper g c" in problems(vault.keepers["a"])
        await vault.keeper("d")
        await asyncio.sleep(20)
        assert vault.counts("missing_keepers") == [0, 0, 0]
        vault.kill("d")
        await asyncio.sleep(320)
        with pytest.raises(ConfigError, match="it knows b, d"):
            await vault.keepers["a"].forget_keeper("g", "c")
        await vault.keepers["a"].forget_keeper("g", "d")
        await vault.keeper("a")
        await asyncio.sleep(320)
        assert vault.counts("missing_keepers") == [0, 1]


@virtual
async def test_rolling_restart_under_load_is_quiet(caplog):
    async with cluster(0) as net:
        vault = await Vault(net).open_all()
        await vault.add()

        async def publish():
            for _ in range(400):
                await vault.confirm(1)
                await asyncio.sleep(0.1)

        publishing = asyncio.create_task(publish())
        for name in "abc":
            await asyncio.sleep(5)
            await vault.keepers.pop(name).shutdown()
            await asyncio.sleep(5)
            await vault.keeper(name)
        await publishing
        await asyncio.sleep(10)
        assert (vault.missing, vault.repeats, +vault.losses) == ([], 0, {})
        assert logged(caplog, "group.unserved") == logged(caplog, "group.unkept") == []


@virtual
async def test_publisher_and_workers_raise_no_alarm_about_kept_jobs(caplog):
    async with cluster(0) as net:
        vault = await Vault(net).open_all()
        vault.declined = {0}
        await vault.add()
        await vault.confirm(1)
        await asyncio.sleep(5)
        outcomes = [each.outcome for each in caplog.records if hasattr(each, "outcome")]
        assert set(outcomes) == {"kept"}
        await vault.stop()
        await vault.confirm(10)
        await asyncio.sleep(50)
        assert (problems(vault.web), kept(vault.web).used) == ("", 0)
        with net.partition(vault.web):
            await asyncio.sleep(100)
        await asyncio.sleep(30)
        await vault.confirm(10)
        await vault.web.shutdown()
        assert +vault.losses == {}
        assert not any("stopping" in each for each in logged(caplog, "group.unserved"))


@virtual
async def test_workers_that_stop_leave_their_backlog_to_a_keeper_that_has_restarted():
    async with cluster(0) as net:
        vault = await Vault(net).open_all("a")
        await vault.add(3, is_open=False)
        await vault.confirm(30, copies=1)
        net.crash(vault.web)
        await vault.keeper("a")
        await asyncio.sleep(30)
        for worker in vault.replicas:
            assert worker.group._is_kept(stream_of(vault.web))
        await vault.stop()
        assert +vault.losses == {}


@virtual
async def test_publisher_that_keepers_do_not_name_lists_its_failed_job(caplog):
    async with cluster(0) as net, net.node("cron") as cron:
        vault = await Vault(net).open_all("a")
        vault.declined = {0}
        await vault.add(1)
        await asyncio.sleep(3)
        await vault.publish(1, node=cron)
        await asyncio.sleep(15)
        assert {each.outcome for each in caplog.records if hasattr(each, "outcome")} == {"kept"}
        assert (kept(cron).failed, vault.counts("failed"), +vault.losses) == (1, [0], {})


@virtual
async def test_full_keeper_raises_no_loss_alarm_about_jobs_that_the_others_have():
    async with cluster(0) as net:
        vault = await Vault(net).open_all("ab")
        await vault.keeper("c", Disk(messages_max=5))
        vault.declined = set(range(20))
        await vault.add(1)
        await asyncio.sleep(3)
        await vault.confirm(20)
        await asyncio.sleep(5)
        await vault.stop()
        await vault.confirm(20)
        await asyncio.sleep(400)
        assert (vault.counts("failed"), vault.counts("pending")) == ([20, 20, 5], [20, 20, 0])
        assert +vault.losses == {}


@virtual
async def test_restarted_keeper_does_not_track_the_refused_jobs_of_a_departed_publisher():
    async with cluster(0) as net:
        vault = await Vault(net).open_all("a", messages_max=10)
        await vault.add(1)
        await asyncio.sleep(3)
        await vault.stop()
        await vault.confirm(10, copies=1)
        await vault.web.shutdown()
        await vault.open("web#2", store=None)
        await vault.publish(5)
        await vault.keepers.pop("a").shutdown()
        net.crash(vault.web)
        vault.losses.clear()
        await vault.keeper("a")
        await asyncio.sleep(5)
        assert vault.counts("pending") == [10]
        await asyncio.sleep(400)
        assert vault.losses["kept_expired"] == 0


@virtual
async def test_keeper_that_refills_after_a_long_outage_reports_no_gap():
    async with cluster(0) as net:
        vault = await Vault(net).open_all()
        await vault.add(1)
        await vault.confirm(5)
        await vault.keepers.pop("c").shutdown()
        await vault.confirm(5)
        await asyncio.sleep(700)
        await vault.keeper("c")
        await vault.confirm(5, copies=3)
        await asyncio.sleep(120)
        assert +vault.losses == {}


# --- authorization and limits ---------------------------------------------------------------------


@pytest.mark.threat("policy")
@virtual
async def test_only_keepers_compare_and_fetch_and_publishers_see_only_their_own_jobs():
    """A publisher asks a keeper for its record and its jobs. Both calls are refused."""
    async with cluster(0) as net:
        vault = await Vault(net).open_all("a")
        await vault.confirm(3, copies=1)
        keeper = vault.keepers["a"]
        epoch = epoch_of(keeper)
        for handler, payload in (
            (COMPARE_HANDLER, copies.pack_compare(Compare(epoch, "g", ("orders",), 0))),
            (FETCH_HANDLER, copies.pack_fetch(Fetch(epoch, stream_of(vault.web), ((1, 3),), b""))),
        ):
            with pytest.raises(NotAllowed):
                await call(vault.web, keeper, handler, payload)
            assert await call(keeper, keeper, handler, payload)
        payload = copies.pack_confirm(Confirm(epoch, "g", "orders", epoch_of(vault.web), ((1, 3),)))
        async with net.node("web#2") as other:
            await other.ready()
            for sender, expected in ((vault.web, ((1, 3),)), (other, ())):
                reply = await call(sender, keeper, CONFIRM_HANDLER, payload)
                assert copies.read_verdict(reply).kept == expected


@pytest.mark.threat("member")
@pytest.mark.parametrize("limit", ["CALLS_PER_S", "MAX_WAITING_CALLS"])
@virtual
async def test_calls_are_limited_for_each_caller(monkeypatch, limit):
    """A member floods a keeper with requests for confirmations. The excess is rejected."""
    monkeypatch.setattr(copies_module, limit, 10)
    async with cluster(0) as net:
        vault = await Vault(net).open_all("a")
        keeper = vault.keepers["a"]
        payload = copies.pack_confirm(Confirm(epoch_of(keeper), "g", "orders", 1, ((1, 1),)))
        calls = (call(vault.web, keeper, CONFIRM_HANDLER, payload) for _ in range(30))
        replies = await asyncio.gather(*calls, return_exceptions=True)
        assert sum(isinstance(each, HandlerBusy) for each in replies) >= 20
        with pytest.raises(HandlerBusy):
            await call(vault.web, keeper, CONFIRM_HANDLER, b"malformed")
        await vault.confirm(1, copies=1)


@pytest.mark.threat("member")
@virtual
async def test_other_named_keeper_cannot_close_a_job_through_a_claim():
    """Another named keeper answers an inquiry by calling a confirmed job done. It stays pending."""
    async with cluster(0) as net:
        vault = await Vault(net).open_all("a")
        await vault.add(1, keepers=[KEEPER, "/node/archive"])
        archive = net.node("archive", store=Disk())
        await archive.start()
        await asyncio.sleep(5)
        await vault.stop()
        await vault.confirm(3, copies=1)
        everything = ((1, 3),)
        claim = pack_claim([Progress(stream_of(vault.web), 1, 3, (), everything)])
        inside.handlers(archive).add_unadvertised(INQUIRY_HANDLER, Builtin(bool, lambda *_: claim))
        keeper = vault.keepers["a"]._runtime.queues.job_store
        await keeper._inquiries._ask(keeper.directory.groups[0], archive.id)
        assert vault.counts("pending") == [3]


@virtual
async def test_publisher_does_not_report_a_failed_job_as_handled():
    async with cluster(0) as net:
        vault = await Vault(net).open_all("a")
        vault.declined = {0}
        await vault.add(1, concurrency=1)
        await asyncio.sleep(3)
        await vault.web.broadcast_many([b"0", b"1"], "orders")
        await asyncio.sleep(3)
        (group,) = vault.web._runtime.queues.job_store.directory.groups
        stream = stream_of(vault.web)
        index = {(stream, "orders"): Intervals.of([(1, 2)])}
        assert group.finished_in(stream, 1, index, is_own=True) == [(2, 2)]
