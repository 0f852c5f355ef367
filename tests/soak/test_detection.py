"""`scripts/soak system` notices the faults that these tests put into the product."""

import asyncio
from math import inf
from types import SimpleNamespace

import pytest

from plumtree_quic import Node
from plumtree_quic.driver.auth.sealer import Sealer
from plumtree_quic.driver.private.key_relay import KeyRelay
from plumtree_quic.driver.private.key_server import KeyServer
from plumtree_quic.maps.checks import EntryChecks
from plumtree_quic.maps.copy import MapCopy
from plumtree_quic.messages.copies import Verdict
from plumtree_quic.messages.maps import Attribution
from plumtree_quic.observe.losses import LossWatch
from plumtree_quic.pubsub.encryption import Decrypter
from plumtree_quic.pubsub.fifo import HoldBackQueue
from plumtree_quic.queues.adoption import adoption
from plumtree_quic.queues.job_store.comparisons import Comparisons
from plumtree_quic.queues.job_store.copies import Copies
from plumtree_quic.queues.job_store.departure import Departure
from plumtree_quic.queues.job_store.job_store import JobStore
from plumtree_quic.queues.job_store.outbox import Outbox
from plumtree_quic.queues.protocol.job_store.declared import DeclaredGroup
from plumtree_quic.queues.protocol.job_store.ledger import Ledger
from plumtree_quic.queues.protocol.job_store.offer_planner import OfferPlanner
from plumtree_quic.queues.protocol.replica import horizon, replica
from plumtree_quic.queues.protocol.replica.backlog import Backlog, Parcel
from plumtree_quic.queues.protocol.replica.horizon import Horizon
from plumtree_quic.queues.protocol.replica.peer import PeerReplica
from plumtree_quic.queues.protocol.replica.retries import Retries
from plumtree_quic.queues.protocol.replica.sleepers import Sleepers
from plumtree_quic.queues.replica import group, parcels
from plumtree_quic.resume.readers import Refetched
from plumtree_quic.resume.stopping import Stopping
from plumtree_quic.security.private import key_wrap, release
from plumtree_quic.security.private.keyring import Keyring, TopicKey
from plumtree_quic.store.memory import MemoryStore
from tests.soak.system import maps
from tests.soak.system import run as run_module
from tests.soak.system.__main__ import main
from tests.soak.system.disk import Disk
from tests.soak.system.plan import Plan
from tests.soak.system.replacements import Replacements
from tests.soak.system.run import run
from tests.soak.system.scenarios import SCENARIOS
from tests.soak.test_system import run_scenario

pytestmark = pytest.mark.soak


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr(run_module, "PATIENCE_S", 20.0)


def by_stream(backlog):
    return iter(sorted(backlog.entries, key=lambda entry: (entry.stream, entry.seq)))


def empty_horizon(*_):
    return Horizon({}, 0.0)


def parcel_without_keys(**fields):
    return Parcel(**fields | {"keys": ()})


def outbox_without_rows(disk):
    return MemoryStore.recover_outbox(disk)._replace(rows=[])


UNKEPT = {"jobs are kept", "reports are true"}
# The report of a loss that no fault explains is a violation too.
REPORTED_LOSS = {"no loss", "reports are true"}
# For each scenario: a replacement that disables a mechanism, and the invariants that then break.
MECHANISMS = {
    "publisher_restarts_while_down": (
        (HoldBackQueue, "_may_start", lambda *_: True),
        REPORTED_LOSS,
    ),
    "old_private_backlog": (
        (parcels, "Parcel", parcel_without_keys),
        {*REPORTED_LOSS, "waits are bounded", "health returns"},
    ),
    "new_reader": ((PeerReplica, "has_declined", lambda *_: False), {"no loss"}),
    "large_in_transit": ((horizon, "Horizon", empty_horizon), {"FIFO order"}),
    "publish_while_draining": ((group, "FINAL_ERRORS", BaseException), REPORTED_LOSS),
    "down_for_days": ((Disk, "recover_outbox", outbox_without_rows), UNKEPT),
    "fewer_instances": ((adoption, "ADOPTION_DELAY_S", inf), {"jobs are kept"}),
    "slow_readers": (
        (Stopping, "_fetchable_backlogs", lambda *_: []),
        {*REPORTED_LOSS, "backlogs are resumed"},
    ),
    "shared_keys": ((Backlog, "in_publishing_order", by_stream), {"key order"}),
}


@pytest.mark.parametrize("name", MECHANISMS)
def test_scenario_fails_without_its_mechanism(monkeypatch, impatient, name):
    replacement, invariants = MECHANISMS[name]
    monkeypatch.setattr(*replacement)
    assert run_scenario(name).invariants == invariants


def test_backlog_that_goes_to_every_subscriber_is_noticed(monkeypatch):
    monkeypatch.setattr(Refetched, "excludes", lambda *_: False)
    monkeypatch.setattr(Refetched, "select", lambda _, stored, messages: messages)
    assert run_scenario("slow_readers").invariants == {"backlogs go to their subscriber"}


def test_leaked_key_is_noticed(monkeypatch):
    monkeypatch.setattr(release, "is_in_audience", lambda *_: True)
    assert "secret" in run_scenario("late_grant").invariants


def leaks(name):
    """Return the secrecy violations of a scenario, as one text."""
    violations = run_scenario(name).violations
    return "\n".join(text for invariant, text in violations if invariant == "secret")


def test_unencrypted_relayed_grant_is_noticed(monkeypatch):
    padding = bytes(2_000)  # a parser rejects what is shorter than a ciphertext
    monkeypatch.setattr(key_wrap, "wrap", lambda plaintext, *_: padding + plaintext)
    monkeypatch.setattr(key_wrap, "unwrap", lambda data, *_: data[len(padding) :])
    assert "hub has in its relayed frames from api-1 the key" in leaks("through_hub")


def test_relayed_grant_for_a_non_reader_is_noticed(monkeypatch):
    monkeypatch.setattr(KeyServer, "on_request", lambda *_: None)
    monkeypatch.setattr(KeyServer, "authorize", lambda *_, **__: True)
    assert "hub has in its decrypted grants the key" in leaks("through_hub")


def test_key_in_a_keyring_is_noticed_although_no_frame_carried_it(monkeypatch):
    shared_keys = {}
    monkeypatch.setattr(Keyring, "add", lambda _, key: shared_keys.setdefault(key.ref, key))
    monkeypatch.setattr(Keyring, "get", lambda _, ref: shared_keys.get(ref))
    assert "hub has in its keyring the key" in leaks("through_hub")


def test_key_in_a_store_is_noticed_although_no_frame_carried_it(monkeypatch):
    shared_keys = {}
    put = MemoryStore.put

    def put_in_shared_store(store, *arguments, **options):
        store._topic_keys = shared_keys
        return put(store, *arguments, **options)

    monkeypatch.setattr(MemoryStore, "put", put_in_shared_store)
    assert "hub has in its store the key" in leaks("through_hub")


def test_stored_plaintext_is_noticed(monkeypatch, impatient):
    encrypt = TopicKey.encrypt
    monkeypatch.setattr(TopicKey, "encrypt", lambda key, data, aad: encrypt(key, data, aad) + data)
    assert "hub stores plaintext" in leaks("through_hub")


def test_dead_letter_for_a_wider_audience_is_noticed(monkeypatch):
    keys_for = Sealer.keys_for
    monkeypatch.setattr(Sealer, "keys_for", lambda *arguments: keys_for(*arguments[:-1], None))
    found = leaks("late_dead_letter")
    assert "reader-1 was given the dead letter" in found
    assert "the key of the dead letter" in found


def test_hub_that_relays_no_key_is_noticed(monkeypatch, impatient):
    monkeypatch.setattr(KeyRelay, "on_request", lambda *_: None)
    assert run_scenario("through_hub").invariants == {"no loss", "health returns"}


def test_unreadable_message_without_a_report_is_noticed(monkeypatch, impatient):
    monkeypatch.setattr(Decrypter, "unreadable", lambda *_: [])
    monkeypatch.setattr(LossWatch, "poll", lambda *_, **__: [])
    assert run_scenario("key_withheld").invariants == {"losses are reported"}


@pytest.mark.parametrize(
    ("name", "invariant"),
    [
        ("jobs_outlast_the_cache", "jobs are kept"),
        ("keeper_returns", "jobs are kept"),
        ("named_keeper", "no loss"),
    ],
)
def test_keeper_that_does_not_offer_is_noticed(monkeypatch, impatient, name, invariant):
    monkeypatch.setattr(OfferPlanner, "next_due", lambda _: None)
    monkeypatch.setattr(OfferPlanner, "_barriers", lambda *_: ())
    assert invariant in run_scenario(name).invariants


def test_exit_that_does_not_raise_is_noticed(monkeypatch, impatient):
    monkeypatch.setattr(Departure, "_find_stranded", lambda *_: None)
    assert run_scenario("publisher_starts_in_outage").invariants == {"exits with jobs raise"}


def test_failed_job_that_is_not_listed_is_noticed(monkeypatch, impatient):
    monkeypatch.setattr(Ledger, "_note_failures", lambda *_: None)
    invariants = run_scenario("failed_jobs_in_memory").invariants
    assert invariants == {"jobs are kept", "failed jobs are listed"}


@pytest.mark.parametrize(
    ("feature", "invariant"),
    [("declared", "jobs are kept"), ("copies", "confirmed jobs are kept")],
)
def test_cancellation_that_closes_an_unnamed_job_is_noticed(
    monkeypatch, impatient, feature, invariant
):
    cancel = DeclaredGroup.cancel

    def cancel_one_more(declared, stream, ranges):
        cancel(declared, stream, [(ranges[-1][1] + 1,) * 2])
        return cancel(declared, stream, ranges)

    monkeypatch.setattr(DeclaredGroup, "cancel", cancel_one_more)
    scenario = SCENARIOS["canceled_jobs"]
    assert run(scenario.plan(0, [feature]), scenario.script).invariants == {invariant}


def test_cancellation_that_no_replica_hears_of_is_noticed(monkeypatch):
    monkeypatch.setattr(DeclaredGroup, "tell", lambda *_: None)
    assert run_scenario("canceled_jobs").invariants == {"canceled jobs do not start"}


async def never_fetch(*_):
    pass


def test_confirmed_job_that_is_lost_with_the_last_disk_is_noticed(monkeypatch, impatient):
    monkeypatch.setattr(Comparisons, "_fetch", never_fetch)
    monkeypatch.setattr(Replacements, "_lacking", lambda *_: [])
    assert "confirmed jobs are kept" in run_scenario("every_disk_is_lost").invariants


def test_keeper_that_does_not_refill_is_noticed(monkeypatch, impatient):
    monkeypatch.setattr(Comparisons, "_fetch", never_fetch)
    assert "keepers refill" in run_scenario("every_disk_is_lost").invariants


def test_keeper_that_does_not_catch_up_after_a_hang_is_noticed(monkeypatch, impatient):
    monkeypatch.setattr(Comparisons, "_fetch", never_fetch)
    monkeypatch.setattr(Plan, "store_retention_s", 20.0)  # or the other stores supply the jobs
    assert "keepers refill" in run_scenario("one_disk_hangs").invariants


def test_keepers_that_never_offer_their_jobs_are_noticed(monkeypatch, impatient):
    monkeypatch.setattr(OfferPlanner, "next_due", lambda _: None)
    invariants = run_scenario("every_disk_is_lost").invariants
    assert invariants >= {"confirmed jobs are kept", "keepers drain"}


def test_premature_kept_by_is_noticed(monkeypatch, impatient):
    monkeypatch.setattr(Copies, "_verdict", lambda *each: Verdict(each[-1].ranges, (), ""))
    monkeypatch.setattr(Outbox, "has_room", lambda *_: False)
    assert "kept_by is true" in run_scenario("every_disk_is_lost").invariants


def test_unbounded_outbox_and_retry_in_another_group_are_noticed(monkeypatch):
    monkeypatch.setattr(Outbox, "has_room", lambda *_: True)
    monkeypatch.setattr(parcels, "_REPLAY_GROUP", b"another header")
    invariants = run_scenario("outbox_of_failed_jobs").invariants
    assert invariants == {"a full outbox refuses", "retries run in their group"}


def test_slow_keeper_without_barriers_is_noticed(monkeypatch):
    call = JobStore._call

    async def call_slowly(keeper, handler, process, member, offer, timeout_s):
        await asyncio.sleep(2.0 if offer.bundles else 0.0)
        return await call(keeper, handler, process, member, offer, timeout_s)

    monkeypatch.setattr(JobStore, "_call", call_slowly)
    monkeypatch.setattr(replica, "RECOVERY_S", 0.0)
    monkeypatch.setattr(OfferPlanner, "_barriers", lambda *_: ())
    assert "FIFO order" in run_scenario("all_replicas_stop").invariants


def test_premature_accepted_by_is_noticed(monkeypatch):
    monkeypatch.setattr(OfferPlanner, "refusal", lambda *_: "")
    assert run_scenario("all_replicas_stop").invariants == {"accepted_by is true"}


@pytest.mark.parametrize(
    ("error_ms", "invariant"), [(-5, "jobs are not early"), (20_000, "waits are bounded")]
)
def test_job_that_wakes_at_the_wrong_time_is_noticed(monkeypatch, error_ms, invariant):
    due_ms_of = parcels.due_ms_of
    monkeypatch.setattr(parcels, "due_ms_of", lambda headers: due_ms_of(headers) + error_ms)
    assert invariant in run_scenario("overdue_jobs").invariants


def test_job_that_never_wakes_is_noticed(monkeypatch, impatient):
    monkeypatch.setattr(Sleepers, "next_ms", inf)
    assert "jobs are kept" in run_scenario("overdue_jobs").invariants


def test_overdue_jobs_in_publishing_order_are_noticed(monkeypatch):
    monkeypatch.setattr(Backlog, "in_publishing_order", by_stream)
    assert run_scenario("overdue_jobs").invariants == {"key order"}


def test_alarm_about_a_sleeping_job_is_noticed(monkeypatch):
    health = Node.health

    def health_with_alarm(node):
        groups = node._runtime.queues
        is_any_asleep = any(each.replica.backlog.asleep.entries for each in groups)
        return SimpleNamespace(reasons=("a job waits",)) if is_any_asleep else health(node)

    monkeypatch.setattr(Node, "health", health_with_alarm)
    assert run_scenario("overdue_jobs").invariants == {"health returns"}


@pytest.mark.parametrize("features", [[], ["retry_for"]])
def test_retry_that_stays_on_a_broken_worker_is_noticed(monkeypatch, impatient, features):
    monkeypatch.setattr(Retries, "_find_untried", lambda *_: [])
    scenario = SCENARIOS["broken_worker"]
    outcome = run(scenario.plan(0, features), scenario.script)
    assert "a broken replica fails no job" in outcome.invariants


@pytest.mark.parametrize(
    ("next_attempt_ms", "invariant"),
    [
        (lambda _, now_ms, *__: now_ms + 600, "retries are not early"),
        (lambda _, now_ms, *__: now_ms + 20_000, "waits are bounded"),
        (lambda *_: None, "listed jobs have failed"),
    ],
)
def test_wrong_time_for_a_long_retry_is_noticed(monkeypatch, impatient, next_attempt_ms, invariant):
    monkeypatch.setattr(group, "next_attempt_ms", next_attempt_ms)
    scenario = SCENARIOS["broken_worker"]
    assert invariant in run(scenario.plan(0, ["retry_for"]), scenario.script).invariants


def test_map_that_does_not_converge_is_noticed(monkeypatch):
    monkeypatch.setattr(MapCopy, "merge", lambda *_, **__: 0)
    monkeypatch.setattr(maps, "HEALING_S", 5.0)
    outcome = run(Plan(0, {"maps", "private", "private_maps"}, readers=1, replicas=0, steps=2))
    stale = [text for invariant, text in outcome.violations if invariant == "maps agree"]
    assert all(any(f"copy of {name}" in text for text in stale) for name in ("flags", "rates"))


def test_map_entry_with_a_wrong_author_is_noticed(monkeypatch):
    merge = MapCopy.merge

    def merge_as_own(copy, items, _):
        return merge(copy, items, {key: Attribution(copy.node.node_id) for key, _ in items})

    monkeypatch.setattr(MapCopy, "merge", merge_as_own)
    assert "map authors" in run(Plan(0, {"maps"}, readers=0, replicas=0, steps=2)).invariants


def test_private_map_that_ignores_audiences_is_noticed(monkeypatch):
    monkeypatch.setattr(EntryChecks, "withheld_from", lambda *_: set())
    features = {"maps", "private", "private_maps", "own_policies"}
    assert "map audience" in run(Plan(2, features, steps=2)).invariants


def test_failure_prints_what_is_needed_to_replay_it(monkeypatch, impatient, capsys):
    monkeypatch.setattr(LossWatch, "poll", lambda *_, **__: [])
    assert main(["last_replica_retries", "--seed", "4", "--with", "stores"]) == 1
    output = capsys.readouterr().out
    assert "groups stores retries" in output
    assert "worker#1 leaves" in output
    assert "violated 10 times: losses are reported" in output
    assert "replay: scripts/soak system last_replica_retries --seed 4 --with stores" in output
