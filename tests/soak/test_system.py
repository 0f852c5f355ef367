"""The scenarios and a few seeds of `scripts/soak system`; see tests/soak/system/."""

import asyncio
from math import inf

import attrs
import pytest

from plumtree_quic.driver.auth.sealer import Sealer
from plumtree_quic.driver.private.key_relay import KeyRelay
from plumtree_quic.driver.private.key_server import KeyServer
from plumtree_quic.messages.copies import Verdict
from plumtree_quic.messages.maps import Attribution
from plumtree_quic.node.groups import group, parcels
from plumtree_quic.node.keepers import adoption
from plumtree_quic.node.keepers.comparisons import Comparisons
from plumtree_quic.node.keepers.copies import Copies
from plumtree_quic.node.keepers.keeper import Keeper
from plumtree_quic.node.keepers.outbox import Outbox
from plumtree_quic.node.maps.checks import EntryChecks
from plumtree_quic.node.maps.copy import MapCopy
from plumtree_quic.node.pubsub.encryption import Decrypter
from plumtree_quic.node.pubsub.fifo import HoldBackQueue
from plumtree_quic.observe.losses import LossWatch
from plumtree_quic.proto.groups import horizon, replica
from plumtree_quic.proto.groups.backlog import Backlog, Parcel
from plumtree_quic.proto.groups.horizon import Horizon
from plumtree_quic.proto.groups.peer import Peer
from plumtree_quic.proto.keepers.declared import DeclaredGroup
from plumtree_quic.proto.keepers.kept_group import KeptGroup
from plumtree_quic.security.private import key_wrap, release
from plumtree_quic.security.private.keyring import Keyring, TopicKey
from plumtree_quic.store.memory import MemoryStore
from tests.rigs.marks import sweep
from tests.soak.system import maps
from tests.soak.system import run as run_module
from tests.soak.system.__main__ import DEFAULT_SEEDS, describe, main
from tests.soak.system.disk import Disk
from tests.soak.system.history import History
from tests.soak.system.plan import (
    DURABLE_FEATURES,
    FAULTS,
    FEATURES,
    REPLICA_FEATURES,
    SLOW_BYSTANDER,
    Plan,
    make_plan,
    with_needs,
)
from tests.soak.system.policies import Policies
from tests.soak.system.replacements import Replacements
from tests.soak.system.run import run
from tests.soak.system.scenarios import SCENARIOS

pytestmark = pytest.mark.slow

MAX_EXAMPLES = 3
# These have tests of their own, and would make the other seeds slower.
OVERLOAD = ("slow_member", "bursts")
CLUSTER_RESTARTS = ("everything_restarts", "everything_restarts_with_keepers")


def run_scenario(name, seed=0):
    scenario = SCENARIOS[name]
    return run(scenario.plan(seed), scenario.script)


def assert_passed(outcome):
    assert not outcome.violations, describe(outcome, MAX_EXAMPLES)
    assert outcome.counts["handled"] > 0


@pytest.mark.parametrize("seed", sweep(range(3), ci=[0]))
@pytest.mark.parametrize("name", [name for name in SCENARIOS if name not in CLUSTER_RESTARTS])
def test_scenario_keeps_every_invariant(name, seed):
    outcome = run_scenario(name, seed)
    assert_passed(outcome)
    if name in ("crash", "restart"):
        assert outcome.counts["repeated"] <= 5
    elif name in ("kept_messages_expire", "publisher_starts_in_outage"):
        assert outcome.counts["lost"] > 0
    elif name == "outbox_of_failed_jobs":
        assert outcome.counts["refused by a full outbox"] > 0
        assert outcome.counts["retries of failed jobs"] > 0
    elif name == "canceled_jobs":
        assert outcome.counts["canceled jobs"] == 10
        assert outcome.counts["canceled before any call"] > 5
        assert outcome.counts["jobs read"] == 30
    elif name == "fewer_instances":
        assert outcome.counts["adoptions"] == 1
    elif name == "every_disk_is_lost":
        assert outcome.counts["disks lost"] == 3
        assert outcome.counts["jobs to refill"] > 0
        assert outcome.counts["listed as failed"] > 0
    elif name == "one_disk_hangs":
        assert outcome.counts["hung disks"] == 1
        assert not outcome.counts["kept_by NotCovered"]
    elif name == "lent_poison":
        assert outcome.counts["poison lent"]
    elif name == "slow_replicas":
        assert outcome.counts["lent"] > 0
        assert outcome.counts["rested"] > 0
    elif name == "partition":
        assert outcome.counts["repeated"] < outcome.counts["messages"] / 5


@pytest.mark.parametrize(
    "features",
    sweep(
        ["private latency", "durable loss", "declared", "keeper private", "copies"],
        ci=["keeper private"],
    ),
)
def test_every_kind_of_group_lends_jobs(features):
    scenario = SCENARIOS["slow_replicas"]
    outcome = run(scenario.plan(0, features.split()), scenario.script)
    assert_passed(outcome)
    assert outcome.counts["lent"] > 0


# With these seeds, both scenarios leave jobs pending.
@pytest.mark.parametrize("seed", sweep([1, 2, 5], ci=[1]))
@pytest.mark.parametrize("name", CLUSTER_RESTARTS)
def test_cluster_restart_repeats_no_finished_job_and_reports_nothing(name, seed):
    outcome = run_scenario(name, seed)
    assert_passed(outcome)
    assert outcome.counts["finished at a cluster restart"]
    assert outcome.counts["pending at a cluster restart"]


# CI's other tests in this file cover every feature of the omitted seeds.
@pytest.mark.parametrize("seed", sweep([8, 39, 3, 6, 7, 11, 13, 15, 19, 29, 40, 134], ci=[19, 40]))
def test_seed_keeps_every_invariant(seed):
    assert_passed(run(make_plan(seed, without=["durable", "threads", "names", *OVERLOAD])))


@pytest.mark.parametrize("seed", sweep([5, 4, 9], ci=[5]))
def test_graceful_seed_reports_no_loss(seed):
    outcome = run(make_plan(seed, without=["threads", *OVERLOAD], is_graceful=True))
    assert_passed(outcome)
    assert not outcome.counts["loss reports"]


def test_graceful_plans_have_every_routine_feature_and_no_fault():
    plans = [make_plan(seed, is_graceful=True) for seed in range(100)]
    assert {name for plan in plans for name in plan.features} == FEATURES.keys() - set(FAULTS)


def test_graceful_plan_stops_all_replicas_with_an_old_backlog_only_if_stores_keep_it():
    plans = [make_plan(seed, ["durable", "old_backlog"], is_graceful=True) for seed in range(30)]
    assert {plan.has_store("api-1") for plan in plans if "all_stop" in plan} == {True}


def test_graceful_plan_with_restarts_never_stops_all_replicas():
    plans = [make_plan(seed, ["durable", "restarts"], is_graceful=True) for seed in range(20)]
    assert not any("all_stop" in plan for plan in plans)


@pytest.mark.parametrize(
    "arguments", [["--with", "crashes"], ["poison"], ["--with", "all_stop", "--with", "drain"]]
)
def test_graceful_cannot_be_combined_with_faults(arguments, capsys):
    with pytest.raises(SystemExit):
        main(["--graceful", *arguments])
    assert "error: --graceful" in capsys.readouterr().err


@pytest.mark.parametrize("fault", ["restarts", "crashes"])
def test_seeds_that_are_given_by_name_keep_every_invariant(fault):
    assert_passed(run(make_plan(8, ["names", fault], without=["durable", "threads", *OVERLOAD])))


def test_synchronous_callbacks_keep_every_invariant():
    assert_passed(run(make_plan(8, ["threads"], without=["durable", *OVERLOAD])))


def test_saturated_links_keep_every_invariant_among_many_features():
    plan = make_plan(57, without=["durable", "threads", "names", *OVERLOAD])
    outcome = run(attrs.evolve(plan, rate=2.0))  # the full rate takes three times as long
    assert_passed(outcome)
    assert outcome.counts["saturations"]


@pytest.mark.parametrize("seed", sweep([2, 39, 12, 40, 74], ci=[39, 12, 40]))
def test_durable_seed_keeps_every_invariant(seed):
    without = ["threads", "names", "full_restart", *OVERLOAD]
    outcome = run(make_plan(seed, ["durable"], without))
    assert_passed(outcome)
    assert outcome.counts["blackouts"]


@pytest.mark.parametrize("seed", sweep(range(4), ci=[0]))
def test_seed_with_copies_keeps_every_invariant(seed):
    features = with_needs({"copies", "crashes", "large", "failed_jobs"})
    outcome = run(Plan(seed, features, publishers=1, readers=0, replicas=1, rate=2.0, steps=2))
    assert_passed(outcome)
    assert outcome.counts["kept_by ok"]
    assert outcome.counts["publishers killed"]
    assert outcome.counts["disks lost"] > 3


@pytest.mark.parametrize(
    ("feature", "event"),
    [
        ("pauses", "pauses"),
        ("relapses", "outages in a row"),
        ("bandwidth", "saturations"),
        ("renewal", "renewals"),
    ],
)
def test_core_fault_keeps_every_invariant(feature, event):
    outcome = run(Plan(1, {feature, "fifo", "keys", "rpc"}, replicas=0, steps=2))
    assert_passed(outcome)
    assert outcome.counts[event]


def test_slow_reader_reports_the_lost_end_of_a_burst():
    plan = Plan(11, OVERLOAD, replicas=0)
    assert plan.slow_member == "reader-1"
    outcome = run(plan)
    assert_passed(outcome)
    assert outcome.counts["lost"]


def test_slow_bystander_costs_the_readers_nothing_of_a_burst():
    plan = Plan(34, OVERLOAD, replicas=0)
    assert plan.slow_member == SLOW_BYSTANDER
    outcome = run(plan)
    assert_passed(outcome)
    assert outcome.counts["bursts while joining"]
    assert not outcome.counts["lost"]


def test_paused_process_runs_no_code():
    async def script(system):
        deployment, history = system.deployment, system.history
        reader, publisher = deployment.process("reader-2"), deployment.process("api-1")
        running = await system.workload.publish(publisher)
        while not history.calls_of(reader.name, running):
            await asyncio.sleep(0.001)
        pause = deployment.spawn(deployment.pause(reader, 3.0))
        later = await system.workload.publish(publisher)
        await pause
        assert history.calls_of(reader.name, running)[0].outcome == "running"
        assert history.calls_of("reader-1", later)
        assert later.number not in reader.arrivals

    assert_passed(run(Plan(0, {"pauses"}, replicas=0), script))


def test_default_seeds_select_every_feature_but_those_of_copies_several_times():
    plans = [make_plan(seed) for seed in range(DEFAULT_SEEDS)]
    rare = [name for name in FEATURES if sum(name in plan for plan in plans) < 4]
    assert rare == ["copies", "hung_disk"]


def test_seed_with_copies_hangs_a_disk_and_restarts_the_cluster():
    plans = [make_plan(seed, ["copies"], ["sites", "many_nodes"]) for seed in range(20)]
    assert all("hung_disk" in plan and "full_restart" in plan for plan in plans)


def test_features_can_be_forced_and_left_out():
    plans = [make_plan(seed, ["acks"], ["groups"]) for seed in range(20)]
    assert all("acks" in plan and "stores" in plan and "groups" not in plan for plan in plans)


def test_overload_leaves_the_rest_of_a_plan_as_it_is():
    for seed in range(DEFAULT_SEEDS):
        plan = make_plan(seed)
        rest = attrs.evolve(plan, features=plan.features.difference(OVERLOAD))
        assert rest == make_plan(seed, without=OVERLOAD)


def test_speeds_and_max_retrying_leave_the_rest_of_a_plan_as_it_is():
    for seed in range(DEFAULT_SEEDS):
        plan = make_plan(seed)
        rest = attrs.evolve(plan, features=plan.features - REPLICA_FEATURES.keys())
        assert rest == make_plan(seed, without=REPLICA_FEATURES)


def test_durability_leaves_the_rest_of_a_plan_as_it_is():
    for seed in range(DEFAULT_SEEDS):
        plan = make_plan(seed)
        rest = attrs.evolve(plan, features=plan.features - DURABLE_FEATURES.keys())
        plain = make_plan(seed, without=["durable"])
        assert attrs.evolve(rest, backlog_age_s=plain.backlog_age_s) == plain


# --- faults in the product are noticed ------------------------------------------------------------
# These test the checker, not the product, so the most expensive ones run only in scripts/soak.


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


UNKEPT = {"declared work is kept", "reports are true"}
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
    "new_reader": ((Peer, "has_declined", lambda *_: False), {"no loss"}),
    "large_in_transit": ((horizon, "Horizon", empty_horizon), {"FIFO order"}),
    "publish_while_draining": ((group, "FINAL_ERRORS", BaseException), REPORTED_LOSS),
    "down_for_days": ((Disk, "recover_outbox", outbox_without_rows), UNKEPT),
    "fewer_instances": ((adoption, "ADOPTION_DELAY_S", inf), {"declared work is kept"}),
    "shared_keys": ((Backlog, "in_publishing_order", by_stream), {"key order"}),
}


@pytest.mark.parametrize(
    "name", sweep(MECHANISMS, ci=["new_reader", "large_in_transit", "down_for_days"])
)
def test_scenario_fails_without_its_mechanism(monkeypatch, impatient, name):
    replacement, invariants = MECHANISMS[name]
    monkeypatch.setattr(*replacement)
    assert run_scenario(name).invariants == invariants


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


@pytest.mark.soak
def test_relayed_grant_for_a_non_reader_is_noticed(monkeypatch):
    monkeypatch.setattr(KeyServer, "on_request", lambda *_: None)
    monkeypatch.setattr(KeyServer, "authorize", lambda *_, **__: True)
    assert "hub has in its decrypted grants the key" in leaks("through_hub")


@pytest.mark.soak
def test_key_in_a_keyring_is_noticed_although_no_frame_carried_it(monkeypatch):
    shared_keys = {}
    monkeypatch.setattr(Keyring, "add", lambda _, key: shared_keys.setdefault(key.ref, key))
    monkeypatch.setattr(Keyring, "get", lambda _, ref: shared_keys.get(ref))
    assert "hub has in its keyring the key" in leaks("through_hub")


@pytest.mark.soak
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


def test_own_policies_differ_on_every_node(tmp_path):
    policies = Policies(History(make_plan(0, ["own_policies"])), tmp_path)
    names = ["hub", "witness", "spy", "api-1", "api-2", "reader-1", "worker#1", "worker#2"]
    rules = {policies.file_for(name).read_text().partition("[[allow]]")[2] for name in names}
    assert len(rules) == len(names)


def test_reader_resubscribes_after_its_unreadable_messages_expire():
    scenario = attrs.evolve(
        SCENARIOS["down_for_hours"], settings={"publishers": 2, "readers": 1, "replicas": 1}
    )
    # With this seed, the policy of api-2 keeps a topic from reader-1.
    outcome = run(scenario.plan(42043, ["acks", "own_policies"]), scenario.script)
    assert_passed(outcome)
    assert any("the store evicted" in text for _, text in outcome.timeline)


def test_unreadable_message_without_a_report_is_noticed(monkeypatch, impatient):
    monkeypatch.setattr(Decrypter, "unreadable", lambda *_: [])
    monkeypatch.setattr(LossWatch, "poll", lambda *_, **__: [])
    assert run_scenario("key_withheld").invariants == {"losses are reported"}


@pytest.mark.parametrize("name", sweep(["keeper_returns", "named_keeper"], ci=["keeper_returns"]))
def test_keeper_that_does_not_offer_is_noticed(monkeypatch, impatient, name):
    monkeypatch.setattr(KeptGroup, "next_due", lambda _: None)
    monkeypatch.setattr(KeptGroup, "_barriers", lambda *_: ())
    assert "no loss" in run_scenario(name).invariants


@pytest.mark.parametrize(
    ("feature", "invariant"),
    [("declared", "declared work is kept"), ("copies", "confirmed jobs are kept")],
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


@pytest.mark.soak
def test_keeper_that_does_not_refill_is_noticed(monkeypatch, impatient):
    monkeypatch.setattr(Comparisons, "_fetch", never_fetch)
    assert "keepers refill" in run_scenario("every_disk_is_lost").invariants


@pytest.mark.soak
def test_keeper_that_does_not_catch_up_after_a_hang_is_noticed(monkeypatch, impatient):
    monkeypatch.setattr(Comparisons, "_fetch", never_fetch)
    monkeypatch.setattr(Plan, "store_retention_s", 20.0)  # or the other stores supply the jobs
    assert "keepers refill" in run_scenario("one_disk_hangs").invariants


@pytest.mark.soak
def test_keepers_that_never_offer_their_jobs_are_noticed(monkeypatch, impatient):
    monkeypatch.setattr(KeptGroup, "next_due", lambda _: None)
    invariants = run_scenario("every_disk_is_lost").invariants
    assert invariants >= {"confirmed jobs are kept", "keepers drain"}


@pytest.mark.soak
def test_premature_kept_by_is_noticed(monkeypatch, impatient):
    monkeypatch.setattr(Copies, "_verdict", lambda *each: Verdict(each[-1].ranges, (), ""))
    monkeypatch.setattr(Outbox, "has_room", lambda *_: False)
    assert "kept_by is true" in run_scenario("every_disk_is_lost").invariants


def test_unbounded_outbox_and_retry_in_another_group_are_noticed(monkeypatch):
    monkeypatch.setattr(Outbox, "has_room", lambda *_: True)
    monkeypatch.setattr(parcels, "_REPLAY_GROUP", b"another header")
    invariants = run_scenario("outbox_of_failed_jobs").invariants
    assert invariants == {"a full outbox refuses", "retries run in their group"}


@pytest.mark.soak
def test_slow_keeper_without_barriers_is_noticed(monkeypatch):
    call = Keeper._call

    async def call_slowly(keeper, handler, process, member, offer, timeout_s):
        await asyncio.sleep(2.0 if offer.bundles else 0.0)
        return await call(keeper, handler, process, member, offer, timeout_s)

    monkeypatch.setattr(Keeper, "_call", call_slowly)
    monkeypatch.setattr(replica, "RECOVERY_S", 0.0)
    monkeypatch.setattr(KeptGroup, "_barriers", lambda *_: ())
    assert "FIFO order" in run_scenario("all_replicas_stop").invariants


@pytest.mark.soak
def test_premature_accepted_by_is_noticed(monkeypatch):
    monkeypatch.setattr(KeptGroup, "refusal", lambda *_: "")
    assert run_scenario("all_replicas_stop").invariants == {"accepted_by is true"}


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


@pytest.mark.soak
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
