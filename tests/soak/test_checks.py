"""Each check of `scripts/soak system` fails on a history that violates it, and only then."""

from math import inf

import attrs
import pytest

from plumtree_quic import Gap, MessageId, NodeId
from plumtree_quic.ids import member_key
from tests.soak.system import checks
from tests.soak.system.history import (
    ALWAYS,
    GROUP,
    UNCLAIMED,
    Blackout,
    Call,
    Cancellation,
    ClusterRestart,
    Confirmation,
    Event,
    HealthSample,
    History,
    Listing,
    MapWrite,
    Partition,
    Process,
    Request,
    Resolution,
    Sent,
)
from tests.soak.system.plan import INSTANCES, KEEPERS, LARGE_BYTES, SMALL_OUTBOX, Plan

pytestmark = pytest.mark.soak


class Story:
    """Builds a history by hand. All processes are ready from the start."""

    def __init__(self, features, *names):
        self.history = History(Plan(0, features.split()))
        self.processes = {name: Process(name, ready_at=0.0) for name in ("api-1", "api-2", *names)}
        self.history.processes += self.processes.values()

    def __getitem__(self, name):
        return self.processes[name]

    def publish(self, at, publisher="api-1", **traits):
        number = len(self.history.sent)
        sent = Sent(number, self[publisher], "orders.eu", "key", at, at, **traits)
        sent.id = MessageId(NodeId.parse(f"spiffe://test/node/{publisher}"), 1, number + 1)
        self.history.sent.append(sent)
        return sent

    def call(self, name, sent, at, outcome="ok", **fields):
        call = Call(sent, self[name], at, at + 1.0, outcome, **fields)
        self.history.add_call(call)
        return call

    def partition(self, name, began_at, healed_at):
        self.history.partitions.append(Partition(frozenset([name]), began_at, healed_at))

    def slow_down(self, name, began_at, ended_at):
        self.history.slowdowns.append(Event("slowdown", [name], began_at, ended_at))

    def black_out(self, began_at, ended_at, *, is_graceful=True):
        """Replace worker#1 with worker#2."""
        self.history.blackouts.append(Blackout(began_at, ended_at))
        self.end("worker#1", began_at, is_graceful=is_graceful)
        self["worker#2"].started_at = self["worker#2"].ready_at = ended_at

    def end(self, name, at, *, is_graceful, back_at=None):
        """End a process. With `back_at`, return its successor."""
        if is_graceful:
            self[name].stopping_at = at
            self[name].closed_at = at + 0.5
        else:
            self[name].crashed_at = at
        if back_at is not None:
            self.history.processes.append(Process(name, started_at=back_at, ready_at=back_at))
        return self.history.processes[-1]

    def give(self, identity, held, message_id):
        """Let a node hold the "key" or the "plaintext" of a message."""
        if held == "key":
            self.history.keys[message_id]["ref"] = self.history.audiences[message_id]
            self.history.key_holders["ref"][identity] = "keyring"
        else:
            self.history.plaintext_holders[message_id].add(identity)

    @property
    def violated(self):
        return [invariant for invariant, _ in checks.judge(self.history).violations]


@pytest.fixture
def group():
    return Story("groups keys dead_letters", "worker#1", "worker#2")


def test_report_does_not_excuse_a_loss_in_a_graceful_run(group):
    sent = group.publish(1.0)
    group["worker#1"].losses.append((2.0, "group_dropped_abandoned", 1))
    assert group.violated == ["no loss", "reports are true"]
    group.call("worker#1", sent, 2.0)
    assert group.violated == ["reports are true"]


@pytest.mark.parametrize("outcome", ["failed", "refused", "cancelled"])
def test_call_that_a_stop_interrupts_must_run_again(group, outcome):
    sent = group.publish(1.0)
    group["worker#1"].stopping_at = 1.5
    group.call("worker#1", sent, 1.0, outcome)
    assert group.violated == ["no loss"]
    group.call("worker#2", sent, 3.0)
    assert group.violated == []


def test_last_failure_needs_a_dead_letter(group):
    sent = group.publish(1.0, failures=ALWAYS)
    group.call("worker#1", sent, 1.0, "failed")
    assert group.violated == ["no loss"]
    group.history.dead_letters[GROUP, sent.number] = "ConnectionError"
    assert group.violated == []


def test_message_that_can_succeed_is_not_dead_lettered(group):
    group.history.dead_letters[GROUP, group.publish(1.0).number] = "NodeClosed"
    assert group.violated == ["only failures are dead-lettered"]


@pytest.mark.parametrize(
    ("cut_off", "healed_at", "is_stopping", "is_excused"),
    [
        ("worker#1", 20.0, True, True),
        ("worker#1", 20.0, False, False),
        ("worker#1", 9.0, True, False),
        ("api-2", 20.0, True, False),
    ],
)
def test_stopping_replica_dead_letters_a_retry_only_if_it_reaches_no_other(
    group, cut_off, healed_at, is_stopping, is_excused
):
    sent = group.publish(1.0, failures=1)
    group.partition(cut_off, 1.0, healed_at)
    group.call("worker#1", sent, 9.0, "failed")
    if is_stopping:
        group.end("worker#1", 9.9, is_graceful=True)
    group.history.dead_letters[GROUP, sent.number] = "ConnectionError"
    assert group.violated == ([] if is_excused else ["only failures are dead-lettered"])


@pytest.mark.parametrize(
    ("loss", "unreported"),
    [
        ((9.0, "group_dropped_abandoned", 2), 0),
        ((9.0, "group_dropped_abandoned", 1), 1),
        ((0.5, "group_dropped_abandoned", 2), 2),
        ((9.0, "tree_ids_lost", 2), 2),
    ],
)
def test_report_needs_the_right_count_time_and_reason(group, loss, unreported):
    group.publish(1.0)
    group.publish(1.0)
    group["worker#1"].stopping_at = 2.0
    group["worker#2"].stopping_at = 2.0
    group["worker#1"].losses.append(loss)
    assert group.violated.count("losses are reported") == unreported


@pytest.mark.parametrize(("crashes", "violated"), [(2, ["no loss", "reports are true"]), (3, [])])
def test_poison_takes_three_failures(crashes, violated):
    story = Story("groups", *(f"worker#{number}" for number in range(4)))
    sent = story.publish(1.0)
    for number in range(crashes):
        story.call(f"worker#{number}", sent, 10.0 * (number + 1), "cancelled")
        story[f"worker#{number}"].crashed_at = 10.0 * (number + 1) + 1.0
    story["worker#3"].losses.append((60.0, "group_dropped_poison", 1))
    assert story.violated == violated


def test_only_a_long_outage_loses_messages_and_its_own_node_must_report_it():
    story = Story("fifo keys", "reader-1")
    sent = story.publish(11.0)
    story.partition("reader-1", 10.0, 20.0)
    assert story.violated == ["no loss"]
    story.partition("reader-1", 10.0, 200.0)
    story["api-2"].losses.append((210.0, "tree_ids_lost", 1))
    story["reader-1"].gaps.append(Gap(sent.id.origin, 1, 2, 9))
    assert story.violated == ["losses are reported", "reports are true", "reports are true"]
    story["api-2"].losses.clear()
    story["reader-1"].gaps = [Gap(sent.id.origin, 1, 1, 1)]
    assert story.violated == []


@pytest.mark.parametrize(
    ("epoch", "announced", "violated"),
    [(1, [], []), (1, [(1, 1)], []), (2, [(1, 2)], []), (1, [(1, 2)], ["losses are reported"])],
)
def test_lost_end_of_a_stream_must_be_reported_if_it_was_announced(epoch, announced, violated):
    story = Story("", "reader-1")
    story.call("reader-1", story.publish(1.0), 1.0)
    last = story.publish(11.0)
    story.end("api-1", 12.0, is_graceful=True)
    story.partition("reader-1", 10.0, 200.0)
    story["reader-1"].announced[member_key(last.id.origin), epoch].update(announced)
    assert story.violated == violated
    story["reader-1"].losses.append((210.0, "tree_ids_missed", 1))
    assert story.violated == []


@pytest.mark.parametrize(
    ("slow", "ended_at", "is_reported", "violated"),
    [
        ("reader-1", 200.0, True, []),
        ("reader-1", 200.0, False, ["losses are reported"]),
        ("reader-1", 60.0, True, ["no loss", "reports are true"]),
        ("api-2", 200.0, True, ["no loss", "reports are true"]),
    ],
)
def test_only_a_slow_member_loses_messages_and_never_silently(
    slow, ended_at, is_reported, violated
):
    story = Story("", "reader-1")
    story.publish(11.0)
    story.end("api-1", 12.0, is_graceful=True)
    story.slow_down(slow, 10.0, ended_at)
    if is_reported:
        story["reader-1"].losses.append((210.0, "tree_ids_missed", 1))
    assert story.violated == violated


@pytest.mark.parametrize(("slow", "violated"), [("reader-1", []), ("api-2", ["waits are bounded"])])
def test_slow_member_delays_only_its_own_messages(slow, violated):
    story = Story("", "reader-1")
    story.call("reader-1", story.publish(11.0), 50.0)
    story.slow_down(slow, 10.0, 60.0)
    assert story.violated == violated


@pytest.mark.parametrize(("blocked_s", "violated"), [(70.0, []), (80.0, ["waits are bounded"])])
def test_slow_member_blocks_a_broadcast_for_about_half_of_the_cache_ttl(blocked_s, violated):
    story = Story("")
    story.publish(11.0).accepted_at += blocked_s
    story.slow_down("api-2", 10.0, 200.0)
    assert story.violated == violated


def test_crashed_publisher_loses_only_what_has_not_spread():
    story = Story("", "witness", "reader-1")
    sent = story.publish(1.0)
    story["api-1"].crashed_at = 1.001
    assert story.violated == []
    story.call("witness", sent, 1.0)
    assert story.violated == ["no loss"]


def test_crash_loses_a_message_that_waits_for_its_key_but_not_one_in_transit():
    story = Story("private", "reader-1")
    sent = story.publish(1.0)
    story["reader-1"].crashed_at = 1.2
    assert story.violated == ["no loss"]
    story["reader-1"].keyless.add(sent.number)
    assert story.violated == []


def test_reader_that_leaves_in_a_partition_must_report_a_message_that_lacks_its_key():
    story = Story("private", "reader-1")
    story.history.audiences[story.publish(1.0).id] = {"reader-1"}
    story["reader-1"].stopping_at = 3.0
    story["reader-1"].closed_at = 4.0
    story.history.processes.append(Process("reader-1", started_at=5.0, ready_at=9.0))
    assert story.violated == ["no loss"]
    story.partition("reader-1", 1.2, 8.0)
    assert story.violated == ["losses are reported"]
    story["reader-1"].losses.append((4.0, "sealed_unreadable", 1))
    assert story.violated == []


@pytest.mark.parametrize(
    ("features", "is_graceful", "has_key_holder", "violated"),
    [
        ("private", False, False, []),
        ("private", True, False, ["reports are true"]),
        ("private", False, True, ["reports are true"]),
        ("private stores", False, False, ["reports are true"]),
    ],
)
def test_only_a_crash_without_a_store_makes_a_delivered_message_unreadable(
    features, is_graceful, has_key_holder, violated
):
    story = Story(features, "reader-1")
    sent = story.publish(1.0)
    story.history.audiences[sent.id] = {"reader-1"}
    story["reader-1"].arrivals[sent.number] = 1.0
    story.call("reader-1", sent, 1.0)
    if not has_key_holder:
        story.end("api-1", 3.0, is_graceful=False)
    successor = story.end("reader-1", 4.0, is_graceful=is_graceful, back_at=5.0)
    successor.losses.append((70.0, "sealed_unreadable", 1))
    assert story.violated == violated


def test_only_the_last_calls_before_a_crash_are_repeated(group):
    sent = group.publish(1.0)
    group.call("worker#1", sent, 1.0)
    group.call("worker#2", sent, 20.0)
    assert group.violated == ["once in a group"]
    group["worker#1"].crashed_at = 9.0
    assert group.violated == ["once in a group"]
    group["worker#1"].crashed_at = 2.05
    assert group.violated == []


def test_key_runs_on_two_replicas_only_in_a_partition(group):
    group.call("worker#1", group.publish(1.0), 2.0)
    group.call("worker#2", group.publish(1.0), 2.5)
    assert group.violated == ["keys do not overlap"]
    group.partition("worker#2", 1.5, 9.0)
    assert group.violated == []


@pytest.mark.parametrize(("apart_s", "violated"), [(0.4, []), (0.5, ["key order"])])
def test_key_order_holds_across_publishers(group, apart_s, violated):
    group.call("worker#1", group.publish(1.0), 8.0)
    group.call("worker#2", group.publish(1.0 + apart_s, "api-2"), 5.0)
    assert group.violated == violated


@pytest.mark.parametrize("name", ["worker#1", "reader-1", "reader-2"])
def test_fifo_order_holds_across_a_restart_of_the_publisher(name):
    story = Story("fifo keys", name)
    story.call(name, story.publish(1.0), 8.0)
    later = story.publish(1.1)
    later.id = attrs.evolve(later.id, epoch=2, seq=1)
    story.call(name, later, 5.0)
    assert story.violated == ["FIFO order"]


@pytest.mark.parametrize(
    ("ended_at", "is_graceful", "violated"),
    [
        (10.0, True, ["no duplicates"]),
        (12.0, False, []),
        (16.0, False, ["no duplicates"]),
    ],
)
def test_reader_repeats_only_the_last_messages_before_a_crash(ended_at, is_graceful, violated):
    story = Story("", "reader-1")
    sent = story.publish(9.0)
    story.call("reader-1", sent, 9.0)
    second = story.call("reader-1", sent, 21.0)
    assert story.violated == ["no duplicates"]
    second.process = story.end("reader-1", ended_at, is_graceful=is_graceful, back_at=20.0)
    assert story.violated == violated


def test_acknowledged_message_never_returns():
    story = Story("acks", "reader-1")
    sent = story.publish(1.0)
    story.call("reader-1", sent, 1.0, acked_at=2.0)
    second = story.call("reader-1", sent, 9.0)
    second.process = story.end("reader-1", 2.1, is_graceful=False, back_at=8.0)
    assert story.violated == ["acks last"]


def test_private_message_reaches_only_its_audience():
    story = Story("private", "reader-1", "spy")
    sent = story.publish(1.0)
    story.history.audiences[sent.id] = {"witness"}
    assert story.violated == []
    story.call("spy", sent, 1.0)
    assert story.violated == ["secret"]


@pytest.mark.parametrize("held", ["key", "plaintext"])
@pytest.mark.parametrize(
    ("holder", "violated"), [("api-1", []), ("reader-1", []), ("api-2", ["secret"])]
)
def test_only_the_publisher_and_the_audience_hold_a_key_or_a_plaintext(held, holder, violated):
    story = Story("private")
    sent = story.publish(1.0)
    story.history.audiences[sent.id] = {"reader-1"}
    story.give(holder, held, sent.id)
    assert story.violated == violated


@pytest.mark.parametrize("held", ["key", "plaintext"])
@pytest.mark.parametrize(
    ("holder", "violated"),
    [("worker", []), ("witness", []), ("reader-1", ["secret"]), ("reader-2", ["secret"])],
)
def test_dead_letter_stays_within_both_audiences(held, holder, violated):
    story = Story("private dead_letters")
    sent = story.publish(1.0)
    letter_id = MessageId(NodeId.parse("spiffe://test/node/worker#1"), 1, 1)
    story.history.sources[letter_id] = sent
    story.history.audiences[sent.id] = {"worker", "witness", "reader-1"}
    story.history.audiences[letter_id] = {"witness", "reader-2"}
    story.give(holder, held, letter_id)
    assert story.violated == violated


@pytest.mark.parametrize(
    ("author", "violated"),
    [("worker#1", []), ("worker#2", ["map authors"]), (None, ["map authors"])],
)
def test_map_entry_names_the_instance_that_wrote_it(group, author, violated):
    write = MapWrite("flags", "key", group["worker#1"], 1.0, named_authors={("api-1", author)})
    group.history.map_writes.append(write)
    assert group.violated == violated


@pytest.mark.parametrize(
    ("holder", "at", "violated"),
    [
        ("worker", 1.0, []),
        ("reader-1", 5.0, []),
        ("reader-1", 4.0, ["map audience"]),
        ("spy", 9.0, ["map audience"]),
    ],
)
def test_private_map_entry_is_held_only_after_its_author_admits_the_reader(
    group, holder, at, violated
):
    write = MapWrite("rates", "key", group["worker#1"], 1.0, granted_at={"reader-1": 5.0})
    write.holders[holder] = (at, "copy")
    group.history.map_writes.append(write)
    assert group.violated == violated
    write.granted_at = None
    assert group.violated == []


@pytest.mark.parametrize(("caller", "violated"), [("api-1", ["RPC fails over"]), ("api-2", [])])
def test_request_may_fail_only_across_sites(caller, violated):
    story = Story("sites rpc", "worker#1")
    story.history.requests.append(Request(0, story[caller], 5.0, "never ran", ended_at=6.0))
    assert story.violated == violated


@pytest.mark.parametrize(
    ("at", "is_graceful", "violated"),
    [(3.0, False, []), (6.0, False, ["key order"]), (3.0, True, ["key order"])],
)
def test_fifo_excuses_key_order_only_just_after_a_start_near_a_fault(at, is_graceful, violated):
    story = Story("groups keys fifo", "worker#1", "bystander-1")
    story.end("bystander-1", 1.0, is_graceful=is_graceful)
    story.call("worker#1", story.publish(at), 12.0)
    story.call("worker#1", story.publish(at + 1.0, "api-2"), 10.0)
    assert story.violated == violated


@pytest.mark.parametrize(("is_lost", "violated"), [(True, []), (False, ["key order"])])
def test_fifo_may_hold_a_publisher_back_while_it_waits_for_a_lost_message(is_lost, violated):
    story = Story("groups keys fifo", "worker#1")
    first = story.publish(1.0)
    if not is_lost:
        story["worker#1"].arrivals[first.number] = 1.0
        story.call("worker#1", first, 1.0)
    story.processes["api-1"] = story.end("api-1", 1.0, is_graceful=False, back_at=2.0)
    story.call("worker#1", story.publish(3.0), 3.0)
    story.call("worker#1", story.publish(50.0), 62.0)
    story.call("worker#1", story.publish(51.0, "api-2"), 60.0)
    assert story.violated == violated


@pytest.mark.parametrize(
    ("outcome", "runs", "violated"),
    [
        ("ok", 1, []),
        ("ok", 2, ["RPC at most once"]),
        ("never ran", 1, ["RPC at most once"]),
        ("wrong reply", 1, ["RPC replies"]),
        ("unknown", 1, ["RPC fails over"]),
    ],
)
def test_requests(group, outcome, runs, violated):
    group.history.requests.append(Request(0, group["api-1"], 5.0, outcome, runs=runs, ended_at=6.0))
    assert group.violated == violated


@pytest.mark.parametrize(
    ("name", "violated"),
    [
        ("api-1", []),
        ("worker#1", []),
        ("worker#2", ["RPC fails over"]),
        ("api-2", ["RPC fails over"]),
    ],
)
def test_only_a_fault_of_the_caller_or_its_server_excuses_a_request(group, name, violated):
    request = Request(0, group["api-1"], 5.0, ended_at=15.0, servers=["worker#1"])
    group.history.requests.append(request)
    group.partition(name, 4.0, 20.0)
    assert group.violated == violated


# --- reports, waits and health --------------------------------------------------------------------


@pytest.mark.parametrize("name", ["reader-1", "api-2"])
@pytest.mark.parametrize("reason", ["tree_ids_missed", "chunks_dropped_past", "gate_refused"])
def test_restart_excuses_no_report(name, reason):
    story = Story("", "reader-1")
    story.call("reader-1", story.publish(1.0), 1.0)
    story.end(name, 1.0, is_graceful=True, back_at=3.0).losses.append((4.0, reason, 1))
    assert story.violated == ["reports are true"]


@pytest.mark.parametrize(
    ("counts", "violated"), [([1], []), ([2], ["reports are true"]), ([1, 1], ["reports are true"])]
)
def test_lost_message_is_reported_once(counts, violated):
    story = Story("", "reader-1")
    story.publish(11.0)
    story.partition("reader-1", 10.0, 200.0)
    story["reader-1"].losses += [(300.0, "tree_ids_missed", count) for count in counts]
    assert story.violated == violated


def test_lost_job_is_reported_under_one_reason(group):
    group.publish(1.0)
    group["worker#1"].stopping_at = group["worker#2"].stopping_at = 2.0
    group["worker#1"].closed_at = group["worker#2"].closed_at = 9.0
    group["worker#1"].backlog.add(group.history.sent[0].id)
    group["worker#1"].losses.append((9.0, "group_dropped_abandoned", 1))
    assert group.violated == []
    group["worker#1"].losses.append((9.0, "group_dropped_overflow", 1))
    assert group.violated == ["reports are true"]


def test_unfinished_large_message_is_reported_only_if_its_publisher_could_not_say_so(group):
    sent = group.publish(1.0, size=LARGE_BYTES[0])
    group.history.unnumbered.append(attrs.evolve(sent, number=-1))
    sent.id = None
    sent.accepted_at = inf
    group.end("api-1", 2.0, is_graceful=True)
    group["worker#1"].losses.append((9.0, "group_dropped_abandoned", 1))
    assert group.violated == ["reports are true"]
    group.partition("api-1", 1.1, 8.0)
    assert group.violated == []


@pytest.mark.parametrize(
    ("is_graceful", "cut_off_at", "violated"),
    [(False, 2.0, []), (True, 2.0, ["reports are true"]), (False, 8.0, ["reports are true"])],
)
def test_returning_relay_causes_a_gap_only_after_a_crash(is_graceful, cut_off_at, violated):
    story = Story("fifo", "reader-1")
    sent = story.publish(1.0)
    story.call("reader-1", sent, 1.0)
    story.partition("api-2", cut_off_at, 30.0)
    restarted = story.end("reader-1", 12.0, is_graceful=is_graceful, back_at=15.0)
    restarted.gaps.append(Gap(sent.id.origin, 1, 1, 1))
    assert story.violated == violated


@pytest.mark.parametrize(
    ("is_graceful", "cut_off", "violated"),
    [
        (False, ("api-2", 2.0, 10.0), []),
        (True, ("api-2", 2.0, 10.0), ["no duplicates"]),
        (True, ("api-2", 2.0, 14.0), []),
        (True, ("reader-1", 15.5, 30.0), []),
        (True, ("reader-1", 16.5, 30.0), ["no duplicates"]),
    ],
)
def test_old_message_returns_only_if_a_fault_cost_the_checkpoint(is_graceful, cut_off, violated):
    story = Story("", "reader-1")
    sent = story.publish(1.0)
    story.call("reader-1", sent, 1.0)
    story.partition(*cut_off)
    restarted = story.end("reader-1", 12.0, is_graceful=is_graceful, back_at=15.0)
    restarted.ready_at = 16.0
    story.history.add_call(Call(sent, restarted, 31.0, 31.0, "ok"))
    assert story.violated == violated


def test_restart_of_all_nodes_excuses_neither_a_false_gap_nor_the_wait_for_it():
    story = Story("fifo declared", "reader-1", "witness")
    sent = story.publish(1.0)
    for name in ("reader-1", "witness"):
        story.call(name, sent, 1.0)
    for name in ("witness", "api-1", "reader-1"):
        story.processes[name] = story.end(name, 10.0, is_graceful=True, back_at=20.0)
    story["reader-1"].gaps.append(Gap(sent.id.origin, 1, 1, 1))
    later = story.publish(21.0)
    story.call("witness", later, 21.0)
    story.call("reader-1", later, 141.0)
    assert story.violated == ["reports are true", "waits are bounded"]


def test_store_evicts_no_unacknowledged_message_at_its_retention():
    story = Story("acks stores expiry", "reader-1")
    story.call("reader-1", story.publish(1.0), 1.0, acked_at=50.0)
    story["reader-1"].losses.append((45.0, "store_unacked_evicted", 1))
    assert story.violated == ["reports are true"]


def test_nothing_excuses_the_loss_of_a_backlog():
    story = Story("slow_readers", "reader-2")
    sent = story.publish(1.0)
    story["reader-2"].unstarted = [sent]
    story.processes["reader-2"] = story.end("reader-2", 5.0, is_graceful=True, back_at=400.0)
    story["reader-2"].on_gap_times.append(400.0)
    assert story.violated == ["backlogs are resumed"]
    story.call("reader-2", sent, 400.0)
    assert story.violated == []


@pytest.mark.parametrize(
    ("is_graceful", "violated"), [(False, []), (True, ["backlogs go to their subscriber"])]
)
def test_fast_subscriber_repeats_a_message_only_after_a_crash(is_graceful, violated):
    story = Story("slow_readers", "reader-2")
    sent = story.publish(1.0)
    old = story["reader-2"]
    story.call("reader-2", sent, 1.0)
    new = story.end("reader-2", 5.0, is_graceful=is_graceful, back_at=7.0)
    calls = [Call(sent, old, 4.9, 4.9, "ok"), Call(sent, new, 7.0, 7.0, "ok")]
    story.history.sibling_calls[sent.number] = calls
    assert story.violated == violated


@pytest.mark.parametrize(("back_at", "violated"), [(200.0, ["no loss"]), (400.0, [])])
def test_stopped_subscriber_misses_nothing_for_five_minutes(back_at, violated):
    story = Story("", "reader-2")
    story.end("reader-2", 5.0, is_graceful=True, back_at=back_at).on_gap_times.append(back_at)
    story.publish(10.0)
    assert story.violated == violated


@pytest.mark.parametrize(
    ("is_redelivered", "violated"), [(True, []), (False, ["cut-off calls are marked"])]
)
def test_call_that_a_stop_has_cut_off_is_no_repeat_but_is_marked(is_redelivered, violated):
    story = Story("", "reader-2")
    sent = story.publish(1.0)
    story.call("reader-2", sent, 1.0, "cancelled")
    story.processes["reader-2"] = story.end("reader-2", 1.5, is_graceful=True, back_at=7.0)
    story.call("reader-2", sent, 7.0, is_redelivered=is_redelivered)
    assert story.violated == violated


@pytest.mark.parametrize(
    ("stopping", "reported_at", "count", "is_true"),
    [
        (["api-1", "api-2"], 20.0, 1, True),
        (["api-1", "api-2"], 20.0, 2, False),
        (["api-1"], 20.0, 1, False),
        ([], 20.0, 1, False),
        ([], 305.0, 1, True),
    ],
)
def test_unclaimed_messages_are_reported_only_once_nobody_keeps_them(
    stopping, reported_at, count, is_true
):
    story = Story("", "reader-1")
    story.end("reader-1", 5.0, is_graceful=True)
    story.publish(10.0)
    for name in stopping:
        story.end(name, 20.0, is_graceful=True)
    story["api-1"].losses.append((reported_at, UNCLAIMED, count))
    assert story.violated == ([] if is_true else ["reports are true"])


def test_running_node_must_count_what_on_gap_announces():
    story = Story("fifo", "reader-2")
    story.publish(11.0)
    story.partition("reader-2", 10.0, 200.0)
    story["reader-2"].on_gap_times.append(201.0)
    assert story.violated == ["losses are reported"]


@pytest.mark.parametrize(
    ("features", "holder_back_at", "is_reported", "violated"),
    [
        ("fifo", 30.0, True, []),
        ("fifo", 30.0, False, ["losses are reported"]),
        ("fifo", 19.0, False, ["no loss"]),
        ("fifo stores", 30.0, False, ["no loss"]),
        ("", 30.0, False, ["no loss"]),
    ],
)
def test_fifo_skips_an_earlier_process_only_if_nobody_could_reveal_its_message(
    features, holder_back_at, is_reported, violated
):
    story = Story(features, "reader-2", "witness")
    story.partition("api-1", 1.0, 18.0)
    story.partition("api-2", 1.0, holder_back_at)
    early = story.publish(2.0)
    story["api-2"].arrivals[early.number] = 2.0
    story.call("witness", early, holder_back_at)
    story.processes["api-1"] = story.end("api-1", 10.0, is_graceful=True, back_at=12.0)
    late = story.publish(20.0)
    for name in ("reader-2", "witness"):
        story[name].arrivals[late.number] = 20.0
        story.call(name, late, 20.0)
    if is_reported:
        story["reader-2"].losses.append((31.0, "order_late", 1))
    assert story.violated == violated


def test_fifo_skip_is_not_excused_by_a_later_process_that_outlives_the_holders():
    story = Story("fifo", "reader-2", "witness")
    story.partition("api-1", 1.0, 8.0)
    early = story.publish(2.0)
    story["witness"].arrivals[early.number] = 8.0
    story.call("witness", early, 8.0)
    for name, at in [("api-1", 10.0), ("witness", 30.0), ("reader-2", 35.0)]:
        story.processes[name] = story.end(name, at, is_graceful=True, back_at=at + 1.0)
    late = story.publish(40.0)
    for name in ("reader-2", "witness"):
        story[name].arrivals[late.number] = 40.0
        story.call(name, late, 40.0)
    story["reader-2"].losses.append((41.0, "order_late", 1))
    assert "no loss" in story.violated


def test_retry_that_a_stop_cuts_short_must_be_reported():
    story = Story("retries", "reader-2")
    story.call("reader-2", story.publish(1.0, failures=ALWAYS), 1.0, "failed")
    story.end("reader-2", 2.1, is_graceful=True, back_at=3.0)
    assert story.violated == ["losses are reported"]
    story["reader-2"].losses.append((2.5, "messages_abandoned", 1))
    assert story.violated == []


@pytest.mark.parametrize("name", ["worker#1", "reader-1"])
@pytest.mark.parametrize(("wait_s", "violated"), [(15.0, []), (15.1, ["waits are bounded"])])
def test_message_starts_within_15_s(name, wait_s, violated):
    story = Story("", name)
    story.call(name, story.publish(1.0), 1.0 + wait_s)
    assert story.violated == violated


@pytest.mark.parametrize(
    ("name", "wait_s", "violated"),
    [
        ("worker#2", 45.0, []),
        ("worker#2", 45.1, ["waits are bounded"]),
        ("api-2", 20.0, ["waits are bounded"]),
    ],
)
def test_crash_extends_the_wait_only_of_those_it_touched(group, name, wait_s, violated):
    group.call("worker#1", group.publish(1.0), 1.0 + wait_s)
    group.end(name, 1.0, is_graceful=False)
    assert group.violated == violated


@pytest.mark.parametrize(
    ("features", "running", "violated"),
    [("", 1, ["waits are bounded"]), ("", 2, []), ("keys", 1, [])],
)
def test_message_may_wait_for_a_slot_or_its_key(features, running, violated):
    story = Story(f"groups {features}", "worker#1")
    for _ in range(running):
        story.call("worker#1", story.publish(1.0), 1.0).ended_at = 100.0
    story.call("worker#1", story.publish(2.0), 101.0)
    assert story.violated == violated


def fill_slots(story, name, until):
    for _ in range(story.history.plan.concurrency):
        story.call(name, story.publish(1.0), 1.0).ended_at = until


@pytest.mark.parametrize(
    ("full", "violated"), [("worker#1", []), ("worker#2", ["waits are bounded"])]
)
def test_borrowed_job_may_wait_only_for_the_slots_of_its_owner(full, violated):
    story = Story("groups", "worker#1", "worker#2")
    fill_slots(story, full, until=100.0)
    sent = story.publish(2.0)
    story.history.owners[sent.id] = [(2.0, story["worker#1"])]
    story.call("worker#2", sent, 100.0)
    assert story.violated == violated


@pytest.mark.parametrize(("started_at", "violated"), [(17.0, []), (17.1, ["waits are bounded"])])
def test_full_slots_of_a_former_owner_explain_no_wait(started_at, violated):
    story = Story("groups", "worker#1", "worker#2")
    fill_slots(story, "worker#1", until=100.0)
    sent = story.publish(2.0)
    story.history.owners[sent.id] = [(2.0, story["worker#1"]), (10.0, story["worker#2"])]
    story.call("worker#2", sent, started_at)
    assert story.violated == violated


def with_retries_at_100(features, count):
    """Return a story in which `count` jobs fail one after another, and wait for their retries."""
    story = Story(f"groups retries {features}", "worker#1")
    for number in range(count):
        sent = story.publish(1.0 + number)
        story.call("worker#1", sent, 1.0 + number, "failed")
        retry = story.call("worker#1", sent, 100.0 + number / 10, attempt=2)
        retry.ended_at = retry.started_at + 0.05
    return story


@pytest.mark.parametrize("features", ["", "max_retrying"])
@pytest.mark.parametrize(
    ("extra", "violated"), [(-1, ["waits are bounded"]), (0, []), (1, ["concurrency is limited"])]
)
def test_only_max_retrying_jobs_wait_for_a_retry_without_a_slot(features, extra, violated):
    plan = Plan(0, features.split())
    story = with_retries_at_100(features, plan.concurrency + plan.max_retrying + extra)
    story.call("worker#1", story.publish(30.0), 105.0)
    assert set(story.violated) == set(violated)


@pytest.mark.parametrize(("at", "violated"), [(1.9, ["concurrency is limited"]), (2.0, [])])
def test_max_retrying_allows_no_more_calls(at, violated):
    story = Story("groups retries max_retrying", "worker#1")
    fill_slots(story, "worker#1", until=2.0)
    story.call("worker#1", story.publish(1.0), at)
    assert story.violated == violated


@pytest.mark.parametrize(
    ("publisher", "violated"), [("api-1", []), ("api-2", ["waits are bounded"])]
)
def test_gap_delays_only_its_own_publisher(publisher, violated):
    story = Story("groups fifo", "worker#1")
    story.publish(1.0)
    story.processes["api-1"] = story.end("api-1", 1.0, is_graceful=False, back_at=2.0)
    story.call("worker#1", story.publish(3.0, publisher), 120.0)
    assert story.violated == violated


@pytest.mark.parametrize(
    ("features", "readers", "published_at", "started_at", "is_excused"),
    [
        ("keys", [], 1.0, 45.0, True),
        ("keys", [], 1.0, 45.1, False),
        ("keys", [], 3.0, 31.0, False),
        ("keys", ["worker-green"], 1.0, 31.0, False),
        ("", [], 1.0, 31.0, False),
    ],
)
def test_new_reader_waits_only_for_earlier_jobs_whose_keys_it_cannot_see(
    features, readers, published_at, started_at, is_excused
):
    story = Story(f"groups {features}", "worker#1", "worker-green#2")
    private = story.publish(published_at)
    private.key = "other"
    story.history.audiences[private.id] = {"worker", *readers}
    story.call("worker#1", private, published_at).ended_at = 30.0
    story.call("worker-green#2", story.publish(2.0, "api-2"), started_at)
    assert story.violated == ([] if is_excused else ["waits are bounded"])


@pytest.mark.parametrize(("reader_ready_at", "is_excused"), [(0.5, False), (5.0, True)])
def test_unreadable_job_is_overtaken_only_while_no_reader_runs(reader_ready_at, is_excused):
    story = Story("groups keys durable", "worker#1", "worker-green#2")
    story["worker#1"].ready_at = reader_ready_at
    private = story.publish(1.0)
    story.history.audiences[private.id] = {"worker"}
    story.call("worker-green#2", story.publish(2.0, "api-2"), 3.0)
    story.call("worker#1", private, 6.0)
    assert ("key order" not in story.violated) is is_excused


@pytest.mark.parametrize("has_spread", [False, True])
def test_job_of_a_crashed_publisher_is_overtaken_only_if_no_other_node_had_it(has_spread):
    story = Story("groups keys stores", "worker#1")
    story["worker#1"].ready_at = 2.0
    stored = story.publish(1.0)
    story.end("api-1", 1.01, is_graceful=False, back_at=6.0)
    story["api-2"].arrivals[stored.number] = 1.0 if has_spread else 6.0
    story.call("worker#1", story.publish(3.0, "api-2"), 3.0)
    story.call("worker#1", stored, 6.0)
    assert ("key order" in story.violated) is has_spread


@pytest.mark.parametrize(("ready_at", "violated"), [(15.0, []), (16.0, ["waits are bounded"])])
def test_node_is_ready_within_15_s(group, ready_at, violated):
    group["worker#2"].ready_at = ready_at
    assert group.violated == violated


@pytest.mark.parametrize(
    ("name", "denied_until", "violated"),
    [
        ("reader-1", 200.0, []),
        ("reader-1", 50.0, ["health returns"]),
        ("api-1", 200.0, ["health returns"]),
    ],
)
def test_health_returns_unless_its_cause_remains(name, denied_until, violated):
    story = Story("policies", "reader-1")
    story.history.health.append(HealthSample(story[name], 100.0, ("no key for 'orders.eu'",)))
    denial = Event("denial", ["reader-1"], 0.0, denied_until)
    story.history.denials["reader-1", "orders.eu"].append(denial)
    assert story.violated == violated


@pytest.mark.parametrize(
    ("began_at", "healed_at", "is_missing"),
    [(9.0, 11.0, True), (9.0, 10.2, False), (10.2, 11.0, False)],
)
def test_replica_is_missing_only_if_no_peer_could_hear_it_leave(
    group, began_at, healed_at, is_missing
):
    group.end("worker#1", 10.0, is_graceful=True)
    group.partition("worker#1", began_at, healed_at)
    group.history.health.append(HealthSample(group["api-1"], 100.0, ("this node has lost 1",)))
    assert group.violated == ([] if is_missing else ["health returns"])


@pytest.mark.parametrize(
    ("features", "heard_at", "is_lost"),
    [("stores", 20.0, False), ("stores", 1.0, True), ("", 20.0, True)],
)
def test_denial_excuses_a_message_until_its_crashed_publisher_has_resent_it(
    features, heard_at, is_lost
):
    story = Story(f"private policies {features}", "reader-1", "witness")
    sent = story.publish(1.0)
    story.history.audiences[sent.id] = {"reader-1", "witness"}
    story.end("api-1", 1.1, is_graceful=False, back_at=20.0)
    story["witness"].arrivals[sent.number] = heard_at
    story.call("witness", sent, heard_at)
    story.history.own_denials["reader-1", "orders.eu"].append(Event("denial", [], 15.0, inf))
    assert ("no loss" in story.violated) == is_lost


def test_uses_are_counted_and_a_graceful_plan_allows_none_for_a_fault(group):
    sent = group.publish(1.0)
    group.call("worker#1", sent, 1.0)
    group.call("worker#2", sent, 9.0)
    group.end("worker#1", 2.1, is_graceful=False)
    assert checks.judge(group.history).exemptions == {("result_lost_with_replica", "crash"): 1}
    assert group.violated == []
    group.history.plan = attrs.evolve(group.history.plan, is_graceful=True)
    assert group.violated == ["once in a group"]


# --- durable groups -------------------------------------------------------------------------------


def durable(features=""):
    return Story(f"groups durable {features}", "worker#1", "worker#2", "archive")


@pytest.mark.parametrize("features", ["", "stores", "declared", "expiry"])
@pytest.mark.parametrize("is_graceful", [True, False])
def test_blackout_loses_no_job_of_a_running_publisher(features, is_graceful):
    story = durable(features)
    sent = story.publish(5.0)
    back_at = 30 * 3_600.0
    story.black_out(10.0, back_at, is_graceful=is_graceful)
    story["api-1"].losses.append((back_at, "kept_expired", 1))
    assert story.violated == ["reports are true", "jobs are kept"]
    story["api-1"].losses.clear()
    story.call("worker#2", sent, back_at + 1.0)
    assert story.violated == []


def test_job_that_expires_in_a_store_with_a_short_retention_is_reported_by_its_own_keeper():
    story = durable("stores expiry")
    story.publish(5.0)
    story.black_out(10.0, 200.0)
    assert story.violated == ["losses are reported"]
    story["api-2"].losses.append((126.0, "kept_expired", 1))
    assert story.violated == ["losses are reported", "reports are true"]
    story["api-1"].losses.append(story["api-2"].losses.pop())
    assert story.violated == []


@pytest.mark.parametrize(
    ("features", "is_graceful", "violated"),
    [
        ("", False, []),
        ("", True, ["losses are reported", "exits with jobs raise"]),
        ("stores", False, ["jobs are kept"]),
        ("keeper", False, ["no loss"]),
    ],
)
def test_publisher_that_ends_in_a_blackout_loses_only_what_no_store_has(
    features, is_graceful, violated
):
    story = durable(features)
    story.publish(1.0).topic = "news"
    story["archive"].arrivals[story.publish(15.0).number] = 15.0
    story.black_out(10.0, 40.0)
    story.end("api-1", 25.0, is_graceful=is_graceful, back_at=26.0)
    assert story.violated == violated


@pytest.mark.parametrize(
    ("error", "is_reported", "violated"),
    [
        (f"1 of group '{GROUP}'", True, []),
        ("", True, ["exits with jobs raise"]),
        ("1 of another group", True, ["exit errors are true"]),
        (f"1 of group '{GROUP}'", False, ["losses are reported", "exit errors are true"]),
    ],
)
def test_exit_with_a_job_that_nobody_has_raises_and_reports(error, is_reported, violated):
    story = durable()
    story.publish(1.0).topic = "news"
    story.publish(15.0)
    story.black_out(10.0, 40.0)
    story.end("api-1", 25.0, is_graceful=True)
    story["api-1"].exit_error = error
    if is_reported:
        story["api-1"].losses.append((25.5, "kept_abandoned", 1))
    assert story.violated == violated


@pytest.mark.parametrize(
    ("features", "witness_since", "violated"),
    [
        ("", 0.0, ["jobs are kept", "stranded jobs degrade"]),
        ("", 15.0, []),
        ("explicit", 0.0, ["jobs are kept", "stranded jobs degrade"]),
        ("explicit", 15.0, []),
    ],
)
def test_new_publisher_loses_work_silently_only_if_nobody_remembers_the_group(
    features, witness_since, violated
):
    story = Story(f"groups durable {features}", "worker#1", "worker#2", "witness")
    story["witness"].started_at = story["witness"].ready_at = witness_since
    story.black_out(10.0, 200.0)
    story["api-1"].started_at = story["api-1"].ready_at = 20.0
    story.call("witness", story.publish(21.0), 21.0)
    story.history.health.append(HealthSample(story["api-1"], 40.0, (), is_final=False))
    assert story.violated == violated


@pytest.mark.parametrize(
    ("features", "violated"),
    [("", []), ("explicit", ["jobs are kept"]), ("stores", ["jobs are kept"])],
)
def test_only_a_forgotten_default_group_skips_what_precedes_its_start(features, violated):
    story = Story(f"groups durable {features}", "worker#1", "worker#2", "witness")
    story.black_out(10.0, 30.0)
    for name in ("witness", "api-1"):
        story[name].started_at = story[name].ready_at = 20.0
    story.call("witness", story.publish(21.0), 21.0)
    assert story.violated == violated


@pytest.mark.parametrize(
    ("reporter", "reason"), [("api-1", "kept_expired"), ("worker#1", "group_dropped_abandoned")]
)
def test_blackout_without_a_loss_reports_none(reporter, reason):
    story = durable()
    story.call("worker#2", story.publish(5.0), 21.0)
    story.black_out(10.0, 20.0)
    story[reporter].losses.append((11.0, reason, 1))
    assert story.violated == ["reports are true"]


@pytest.mark.parametrize(("back_at", "violated"), [(8.0, ["reports are true"]), (12.0, [])])
def test_last_replica_may_report_a_message_only_while_its_keeper_is_away(back_at, violated):
    story = durable("stores")
    sent = story.publish(5.0)
    story["worker#1"].held.add(sent.id)
    story.end("api-1", 7.0, is_graceful=True, back_at=back_at)
    story.black_out(10.0, 20.0)
    story["worker#1"].losses.append((10.5, "group_dropped_abandoned", 1))
    story.call("worker#2", sent, 21.0)
    assert story.violated == violated


@pytest.mark.parametrize(
    ("back_at", "violated"), [(4.0, ["once in a group"]), (11.0, [])], ids=["before", "after"]
)
def test_blackout_repeats_only_what_a_keeper_could_not_ask_about(back_at, violated):
    story = durable("stores")
    sent = story.publish(1.0)
    story.call("worker#1", sent, 2.0)
    story.black_out(10.0, 20.0)
    story.call("worker#2", sent, 21.0)
    assert story.violated == ["once in a group"]
    story.end("api-1", 2.0, is_graceful=True, back_at=back_at)
    assert story.violated == violated


@pytest.mark.parametrize(("features", "violated"), [("", []), ("keeper", ["once in a group"])])
def test_record_of_a_call_ends_with_the_last_ledger(features, violated):
    story = durable(features)
    sent = story.publish(1.0)
    story.call("worker#1", sent, 2.0)
    story.end("api-1", 7.0, is_graceful=True, back_at=8.0)
    story.black_out(10.0, 20.0)
    story.call("worker#2", sent, 21.0)
    assert story.violated == violated


@pytest.mark.parametrize(("reasons", "violated"), [((), ["stranded jobs degrade"]), (("...",), [])])
def test_keeper_is_degraded_while_its_jobs_have_no_replica(reasons, violated):
    story = durable("stores")
    story.call("worker#2", story.publish(11.0), 41.0)
    story.black_out(10.0, 40.0)
    story.history.health.append(HealthSample(story["api-1"], 39.0, reasons, is_final=False))
    assert story.violated == violated


@pytest.mark.parametrize(("ready_at", "violated"), [(55.0, []), (56.0, ["waits are bounded"])])
def test_replacements_work_once_the_old_replicas_are_declared_failed(ready_at, violated):
    story = durable()
    story.black_out(10.0, ready_at, is_graceful=False)
    story["worker#2"].started_at = 11.0
    assert story.violated == violated


@pytest.mark.parametrize("publisher", ["api-1", "api-2"])
def test_blackout_keeps_the_order_unless_a_keeper_is_late(publisher):
    story = durable("keys stores")
    story.call("worker#2", story.publish(11.0), 25.0)
    story.call("worker#2", story.publish(12.0, publisher), 21.0)
    story.black_out(10.0, 20.0)
    assert story.violated == ["key order"]
    story.end("api-1", 13.0, is_graceful=True, back_at=24.0)
    assert story.violated == []


@pytest.mark.parametrize(("is_kept", "violated"), [(True, ["key order"]), (False, [])])
def test_replacement_that_is_stopped_again_keeps_the_order_if_it_has_a_keeper(is_kept, violated):
    story = Story("groups durable keys stores", "worker#1", "worker#2", "worker#3")
    story.call("worker#2", story.publish(11.0), 41.0)
    story.call("worker#3", story.publish(12.0), 20.0)
    story.black_out(10.0, 40.0)
    story["worker#3"].started_at = 15.0
    story.end("worker#3", 21.0, is_graceful=True)
    if not is_kept:
        story.end("api-1", 18.0, is_graceful=True, back_at=22.0)
    assert story.violated == violated


@pytest.mark.parametrize("readers", [{"worker"}, {"worker", "worker-green"}])
def test_kept_job_excludes_its_key_even_at_a_replica_that_cannot_read_it(readers):
    story = Story("groups durable keys private", "worker#1", "worker#2", "worker-green#3")
    kept = story.publish(19.0)
    story.history.audiences[kept.id] = readers
    story.black_out(10.0, 20.0)
    story.call("worker#2", kept, 21.0)
    story.call("worker-green#3", story.publish(21.0), 21.5)
    assert story.violated == ["keys do not overlap"]


@pytest.mark.parametrize("is_kept", [True, False])
def test_last_replica_dead_letters_a_retry_only_without_a_keeper(is_kept):
    story = durable("dead_letters")
    sent = story.publish(1.0)
    story.call("worker#1", sent, 9.0, "failed")
    story["worker#1"].held.add(sent.id)
    story.history.dead_letters[GROUP, sent.number] = "ConnectionError"
    story.black_out(10.0, 20.0)
    if not is_kept:
        story.end("api-1", 5.0, is_graceful=True)
    assert story.violated == ["only failures are dead-lettered"] * is_kept
    story.call("worker#2", sent, 21.0)
    assert story.violated == ["only failures are dead-lettered"] * is_kept


@pytest.mark.parametrize(("has_crashed", "violated"), [(False, ["no loss"]), (True, [])])
def test_crash_loses_the_messages_that_the_last_shutdown_left_in_the_store(has_crashed, violated):
    story = Story("stores", "reader-1")
    story["reader-1"].arrivals[story.publish(10.1).number] = 10.1
    story.end("reader-1", 10.0, is_graceful=True, back_at=12.0)
    if has_crashed:
        story.history.processes[-1].crashed_at = 12.1
    assert story.violated == violated


@pytest.mark.parametrize(
    ("outcome", "was_held", "violated"),
    [
        ("ok", True, []),
        ("ok", False, ["accepted_by is true"]),
        ("NotCovered", True, ["accepted_by succeeds"]),
    ],
)
def test_accepted_by(outcome, was_held, violated):
    story = durable("receipts")
    sent = story.publish(1.0)
    call = story.call("worker#2", sent, 2.0)
    story.history.confirmations.append(Confirmation(sent, 10.0, outcome, was_held))
    assert story.violated == violated
    story.black_out(1.0, 20.0)
    call.started_at = 21.0
    assert story.violated == ([] if was_held else violated)


# --- declared groups ------------------------------------------------------------------------------


@pytest.mark.parametrize("is_graceful", [True, False])
def test_no_fault_excuses_the_loss_of_a_declared_job(is_graceful):
    story = durable("declared expiry")
    story.partition("api-1", 1.0, 500.0)
    story.publish(5.0)
    story.black_out(10.0, 400.0, is_graceful=is_graceful)
    story.end("api-1", 5.1, is_graceful=is_graceful, back_at=300.0)
    assert story.violated == ["jobs are kept"]


@pytest.mark.parametrize(
    ("called_at", "violated"),
    [(None, ["jobs are kept"]), (40.0, []), (50.0, ["waits are bounded"])],
)
def test_sibling_adopts_a_job_after_10_s(called_at, violated):
    story = Story("groups durable declared adoption", "worker#1", "worker#2", *INSTANCES)
    sent = story.publish(11.0, INSTANCES[0])
    story.black_out(10.0, 17.0)
    story.end(INSTANCES[0], 16.0, is_graceful=True)
    if called_at:
        story.call("worker#2", sent, called_at)
    assert story.violated == violated


class FailedJob(Story):
    """A job has failed at 2 s."""

    def __init__(self, features="declared"):
        super().__init__(f"groups durable failed_jobs {features}", "worker#1")
        self.job = self.publish(1.0, is_buggy=True)
        self.call("worker#1", self.job, 1.0, "failed")

    def list(self, at, *jobs, reasons=("has failed jobs",)):
        self.history.listings.append(Listing(self["api-1"], at, list(jobs), reasons))

    def resolve(self, at, **fields):
        resolution = Resolution(self.job, self["api-1"], at, **{"ended_at": at} | fields)
        self.history.resolutions.append(resolution)


@pytest.mark.parametrize("features", ["", "stores", "declared"])
def test_failed_job_is_listed_until_it_is_resolved(features):
    story = FailedJob(features)
    assert story.violated == ["jobs are kept"]
    story.resolve(30.0)
    story.list(10.0)
    story.list(29.0, story.job)
    story.list(31.0)
    assert story.violated == []
    story.list(20.0)
    story.list(32.0, story.job)
    assert story.violated == ["resolved jobs are not listed", "failed jobs are listed"]


@pytest.mark.parametrize("lister", INSTANCES)
@pytest.mark.parametrize(
    ("adoptions", "crashed_at", "is_own_copy_resolved", "is_excused"),
    [
        ([16.0], 16.001, False, True),
        ([16.0], 16.001, True, False),
        ([16.0], 17.0, False, False),
        ([16.0], 15.0, False, False),
        ([16.0, 27.0], 16.001, False, False),
        ([], 16.001, False, False),
    ],
)
def test_only_an_interrupted_adoption_leaves_a_copy_to_resolve_on_each_instance(
    lister, adoptions, crashed_at, is_own_copy_resolved, is_excused
):
    owner, heir = INSTANCES
    story = Story("groups durable declared failed_jobs adoption", "worker#1", *INSTANCES)
    job = story.publish(1.0, owner, is_buggy=True)
    story.call("worker#1", job, 1.0, "failed")
    story.history.adoptions += [Event("adoption", [owner], at, at) for at in adoptions]
    running = {
        owner: story.end(owner, 5.0, is_graceful=False, back_at=30.0),
        heir: story.end(heir, crashed_at, is_graceful=False, back_at=17.0),
    }
    for name, process in running.items():
        if name != lister or is_own_copy_resolved:
            story.history.resolutions.append(Resolution(job, process, 40.0, 40.0))
    story.history.listings.append(Listing(running[lister], 41.0, [job]))
    assert story.violated == ([] if is_excused else ["resolved jobs are not listed"])


def test_job_that_succeeds_is_never_listed():
    story = FailedJob()
    story.resolve(5.0)
    other = story.publish(3.0)
    story.call("worker#1", other, 3.0)
    story.list(4.5, story.job, other)
    assert story.violated == ["listed jobs have failed"]


@pytest.mark.parametrize("features", ["", "stores", "declared"])
def test_running_publisher_does_not_report_a_failed_job_as_lost(features):
    story = FailedJob(features)
    story.resolve(5.0)
    story["worker#1"].losses.append((3.0, "messages_failed", 1))
    assert story.violated == []
    story["api-1"].losses.append((3.0, "kept_dropped", 1))
    assert story.violated == ["reports are true"]


def test_failed_job_degrades_health():
    story = FailedJob()
    story.resolve(9.0)
    story.list(3.0, story.job, reasons=())
    assert story.violated == []
    story.list(6.0, story.job, reasons=())
    assert story.violated == ["failed jobs degrade"]


@pytest.mark.parametrize(
    ("features", "at", "violated"),
    [
        ("", 50.0, ["failed jobs degrade"]),
        ("", 70.0, []),
        ("declared", 70.0, ["failed jobs degrade"]),
    ],
)
def test_failed_job_degrades_health_for_a_minute_unless_it_is_declared(features, at, violated):
    story = FailedJob(features)
    story.resolve(80.0)
    story.list(3.0, story.job)
    story.list(at, story.job, reasons=())
    assert story.violated == violated


@pytest.mark.parametrize(
    ("features", "is_graceful", "violated"),
    [("", False, []), ("", True, ["losses are reported"]), ("stores", False, ["jobs are kept"])],
)
def test_failed_job_ends_unreported_only_in_a_crash_without_a_disk(features, is_graceful, violated):
    story = FailedJob(features)
    story.end("api-1", 30.0, is_graceful=is_graceful, back_at=31.0)
    assert story.violated == violated


def test_dead_lettered_job_is_listed_and_reported_only_when_its_publisher_exits():
    story = Story("groups durable dead_letters", "worker#1")
    sent = story.publish(1.0, failures=ALWAYS)
    story.call("worker#1", sent, 1.0, "failed")
    story.history.dead_letters[GROUP, sent.number] = "ConnectionError"
    story.history.listings.append(Listing(story["api-1"], 20.0, []))
    story["api-1"].losses.append((30.5, "kept_dropped", 1))
    assert story.violated == ["reports are true", "failed jobs are listed"]
    story.history.listings[0].jobs.append(sent)
    story.end("api-1", 30.0, is_graceful=True)
    assert story.violated == []


@pytest.mark.parametrize(
    ("features", "count", "violated"),
    [
        ("full_outbox", 1, []),
        ("full_outbox", 2, ["reports are true"]),
        ("", 1, ["reports are true"]),
    ],
)
def test_only_a_full_outbox_drops_a_declared_job_with_a_dead_letter(features, count, violated):
    story = Story(f"groups durable declared dead_letters {features}", "worker#1")
    sent = story.publish(1.0, failures=ALWAYS)
    story.call("worker#1", sent, 1.0, "failed")
    story.history.dead_letters[GROUP, sent.number] = "ConnectionError"
    story["api-1"].losses.append((30.0, "kept_dropped", count))
    assert story.violated == violated


@pytest.mark.parametrize(("resolved_at", "violated"), [(101.0, []), (90.0, ["health returns"])])
def test_health_returns_once_failed_jobs_are_resolved(resolved_at, violated):
    story = FailedJob()
    story.resolve(resolved_at)
    story.history.health.append(HealthSample(story["api-1"], 100.0, ("has failed jobs",)))
    assert story.violated == violated


def test_interrupted_retry_must_still_run_and_only_in_its_group():
    story = FailedJob()
    story.resolve(5.0, ended_at=inf, is_retry=True)
    retry = story.publish(5.0, original=story.job)
    retry.accepted_at = inf
    assert story.violated == ["jobs are kept"]
    story.call("worker#1", retry, 6.0)
    story.history.other_group.append(story.job)
    assert story.violated == []
    story.history.other_group.append(retry)
    assert story.violated == ["retries run in their group"]


def with_waiting_jobs(count):
    """Return a story in which these jobs wait from 11 s until after 20 s."""
    story = durable("declared full_outbox")
    story.history.plan = attrs.evolve(story.history.plan, concurrency=2 * SMALL_OUTBOX)
    story.black_out(10.0, 20.0)
    for _ in range(count):
        story.call("worker#2", story.publish(11.0), 21.0)
    return story


@pytest.mark.parametrize(
    ("count", "at", "violated"),
    [
        (SMALL_OUTBOX, 12.0, []),
        (SMALL_OUTBOX - 10, 12.0, ["only a full outbox refuses"]),
        (SMALL_OUTBOX, 30.0, ["only a full outbox refuses"]),
    ],
)
def test_only_a_nearly_full_outbox_refuses_and_sends_nothing(count, at, violated):
    story = with_waiting_jobs(count)
    refused = story.publish(at, refused_at=at)
    refused.accepted_at = inf
    assert story.violated == ["refused jobs are not sent", *violated]
    refused.id = None
    assert story.violated == violated


@pytest.mark.parametrize(("extra", "violated"), [(-1, []), (1, ["a full outbox refuses"])])
def test_outbox_keeps_its_limit(extra, violated):
    story = with_waiting_jobs(SMALL_OUTBOX + extra)
    story.call("worker#2", story.publish(12.0), 21.0)
    assert story.violated == violated


# --- restarts of the whole cluster ----------------------------------------------------------------


@pytest.fixture
def restarted():
    """A job is handled, and then api-1 and the replica are down from 10 s to 20 s."""
    story = Story("groups durable declared", "worker#1", "worker#2")
    story.call("worker#1", story.publish(1.0), 2.0)
    story.history.cluster_restarts.append(ClusterRestart(9.0, 11.0))
    story.black_out(10.0, 20.0)
    story.processes["api-1"] = story.end("api-1", 10.0, is_graceful=True, back_at=20.0)
    assert not violated_by_restart(story)
    return story


def violated_by_restart(story):
    return {name for name, _ in checks.judge(story.history, checks.RESTART_CHECKS).violations}


def test_job_that_was_recorded_as_finished_must_not_run_or_be_listed(restarted):
    history = restarted.history
    invariants = {"finished jobs stay finished", "finished jobs are not listed"}
    restarted.call("worker#2", history.sent[0], 21.0)
    history.listings.append(Listing(restarted["api-1"], 25.0, history.sent))
    assert invariants.isdisjoint(violated_by_restart(restarted))
    history.cluster_restarts[0].finished = history.sent
    assert invariants <= violated_by_restart(restarted)


def test_pending_job_must_run_after_a_cluster_restart(restarted):
    sent = restarted.publish(9.5, "api-2")
    assert violated_by_restart(restarted) == {"pending jobs survive a restart"}
    restarted.call("worker#2", sent, 21.0)
    assert not violated_by_restart(restarted)


def test_only_a_node_with_other_consumers_may_report_a_gap(restarted):
    restarted["api-1"].losses.append((25.0, "tree_ids_missed", 1))
    assert "no alarm without a loss" not in violated_by_restart(restarted)
    restarted["api-1"].has_other_consumers = False
    assert "no alarm without a loss" in violated_by_restart(restarted)


def test_stopping_replica_must_not_report_declared_work(restarted):
    restarted["worker#1"].losses.append((10.5, "group_dropped_abandoned", 1))
    assert "no alarm without a loss" in violated_by_restart(restarted)


def test_security_warning_after_a_cluster_restart_needs_a_cause(restarted):
    restarted["api-1"].security_warnings.append((25.0, "signature.refused", {"peer": "reader-2"}))
    assert violated_by_restart(restarted) == {"no security warning"}
    restarted.history.revoked["reader-2"] = 5.0
    assert not violated_by_restart(restarted)


def test_map_is_refused_after_a_cluster_restart_only_to_a_reader_that_is_denied(restarted):
    fields = {"peer": "spiffe://test/node/reader-2", "handler": "map:rates"}
    restarted["api-1"].security_warnings.append((25.0, "call.refused", fields))
    denials = restarted.history.denials["reader-2", "rates"]
    denials.append(Event("denial", ["reader-2"], 1.0, 9.0))
    assert violated_by_restart(restarted) == {"no security warning"}
    denials.append(Event("denial", ["reader-2"], 20.0, 30.0))
    assert not violated_by_restart(restarted)


# --- jobs that keepers have confirmed -------------------------------------------------------------


@pytest.fixture
def copies():
    return Story("groups durable declared copies", "worker#1", *KEEPERS)


def confirm(story, sent, outcome="ok", *, was_held=True, error=""):
    story.history.kept_by[sent] = Confirmation(sent, 10.0, outcome, was_held, error=error)
    return sent


@pytest.mark.parametrize("outcome", ["ok", "NodeClosed"])
def test_only_an_unconfirmed_job_may_be_lost_with_its_publisher(copies, outcome):
    confirm(copies, copies.publish(1.0), outcome)
    copies.end("api-1", 1.1, is_graceful=False)
    assert copies.violated == (["confirmed jobs are kept"] if outcome == "ok" else [])


def test_unconfirmed_job_of_a_running_publisher_must_run(copies):
    confirm(copies, copies.publish(1.0), "waiting")
    assert copies.violated == ["jobs are kept"]


def test_publisher_does_not_list_a_confirmed_job(copies):
    sent = copies.publish(1.0, is_buggy=True)
    copies.history.kept_by[sent] = Confirmation(sent, 10.0, "ok", was_held=True, ended_at=1.5)
    copies.call("worker#1", sent, 1.0, "failed")
    copies.history.listings.append(Listing(copies["api-1"], 5.0, [sent]))
    assert copies.violated == ["confirmed jobs are kept", "only keepers list confirmed jobs"]


def test_confirmed_job_that_failed_must_be_listed_by_a_running_keeper(copies):
    sent = confirm(copies, copies.publish(1.0, is_buggy=True))
    copies.call("worker#1", sent, 1.0, "failed")
    assert copies.violated == ["confirmed jobs are kept"]
    copies.history.listings.append(Listing(copies[KEEPERS[0]], 5.0, [sent]))
    assert copies.violated == []
    copies.end(KEEPERS[0], 6.0, is_graceful=False)
    assert copies.violated == ["confirmed jobs are kept"]


def test_retry_of_a_confirmed_job_must_run(copies):
    sent = confirm(copies, copies.publish(1.0, is_buggy=True))
    copies.call("worker#1", sent, 1.0, "failed")
    copies.history.resolutions.append(Resolution(sent, copies[KEEPERS[0]], 5.0, 5.0, is_retry=True))
    retry = copies.publish(5.0, KEEPERS[0], original=sent)
    assert copies.violated == ["confirmed jobs are kept"]
    copies.call("worker#1", retry, 5.0)
    assert copies.violated == []


@pytest.mark.parametrize("at", [5.0, 60.0])
def test_every_keeper_lists_a_failed_job_once_they_have_compared(copies, at):
    sent = confirm(copies, copies.publish(1.0, is_buggy=True))
    copies.call("worker#1", sent, 1.0, "failed")
    copies.history.listings.append(Listing(copies[KEEPERS[0]], at, [sent]))
    copies.history.listings.append(Listing(copies[KEEPERS[1]], at, []))
    assert copies.violated == (["failed jobs are listed"] if at == 60.0 else [])


@pytest.mark.parametrize(
    ("name", "at", "lost_at", "is_excused"),
    [
        (KEEPERS[1], 10.0, inf, True),
        (KEEPERS[0], 10.0, inf, False),
        (KEEPERS[1], 60.0, inf, False),
        (KEEPERS[1], 60.0, 6.0, True),
        (KEEPERS[1], 60.0, 40.0, False),
    ],
)
def test_discarded_job_is_listed_only_until_the_keepers_can_know(
    copies, name, at, lost_at, is_excused
):
    sent = confirm(copies, copies.publish(1.0, is_buggy=True))
    copies.call("worker#1", sent, 1.0, "failed")
    copies.history.resolutions.append(Resolution(sent, copies[KEEPERS[0]], 5.0, 5.0))
    copies.history.disk_losses.append(Event("lost disk", KEEPERS[:1], lost_at, lost_at))
    copies.history.listings.append(Listing(copies[name], at, [sent]))
    assert copies.violated == ([] if is_excused else ["resolved jobs are not listed"])


def test_kept_by_must_not_return_before_the_disks_have_the_job(copies):
    copies.call("worker#1", confirm(copies, copies.publish(1.0), was_held=False), 2.0)
    assert copies.violated == ["kept_by is true"]


@pytest.mark.parametrize("count", [0, 1, 2])
def test_kept_by_may_fail_only_if_two_keepers_are_away(copies, count):
    copies.call("worker#1", confirm(copies, copies.publish(1.0), "NotCovered"), 2.0)
    for name in KEEPERS[:count]:
        copies.end(name, 0.5, is_graceful=False)
    assert copies.violated == ([] if count == 2 else ["kept_by succeeds"])


@pytest.mark.parametrize("count", [2, 3])
@pytest.mark.parametrize("alarm", ["kept_expired", "group_dropped_abandoned", "health"])
def test_only_a_replica_that_sees_no_keeper_reports_a_confirmed_job(copies, alarm, count):
    copies.call("worker#1", confirm(copies, copies.publish(1.0)), 2.0)
    for name in KEEPERS[:count]:
        copies.end(name, 20.0, is_graceful=False)
    if alarm == "health":
        reasons = (f"group '{GROUP}' has no replica",)
        copies.history.health.append(HealthSample(copies["api-1"], 30.0, reasons, is_final=False))
    else:
        copies["api-1" if alarm == "kept_expired" else "worker#1"].losses.append((30.0, alarm, 1))
    assert len(copies.violated) == (count < 3 or alarm != "group_dropped_abandoned")


def hang(story, name, began_at, ended_at):
    story.history.disk_hangs.append(Event("hung disk", [name], began_at, ended_at))


def fail_to_confirm(story, at=20.0, **fields):
    """Add a job that runs, although `kept_by` fails. By default, that takes the whole 10 s."""
    sent = confirm(story, story.publish(at), "NotCovered")
    story.history.kept_by[sent] = attrs.evolve(story.history.kept_by[sent], **fields)
    story.call("worker#1", sent, at + 1.0)


@pytest.mark.parametrize("fault", [hang, Story.partition])
@pytest.mark.parametrize(
    ("periods", "is_excused"),
    [
        ([(19.0, 40.0)], False),
        ([(19.0, 40.0), (19.0, 40.0)], True),
        ([(19.0, 40.0), (19.0, 22.0)], True),
        ([(19.0, 40.0), (18.0, 19.0)], False),
        ([(19.0, 40.0), (26.0, 40.0)], False),
    ],
)
def test_kept_by_may_fail_only_if_two_keepers_had_no_time(copies, fault, periods, is_excused):
    fail_to_confirm(copies)
    for name, period in zip(KEEPERS, periods, strict=False):
        fault(copies, name, *period)
    assert copies.violated == ([] if is_excused else ["kept_by succeeds"])


@pytest.mark.parametrize("name", ["api-1", "worker#1"])
def test_kept_by_needs_a_path_to_the_keepers_but_none_to_a_replica(copies, name):
    fail_to_confirm(copies)
    copies.partition(name, 19.0, 40.0)
    assert copies.violated == ([] if name == "api-1" else ["kept_by succeeds"])


@pytest.mark.parametrize(
    ("ended_at", "crashed_at", "is_excused"),
    [(20.1, 20.1, True), (20.1, 25.0, False), (29.0, 29.0, False)],
)
def test_end_of_a_publisher_excuses_only_a_call_that_it_has_cut_short(
    copies, ended_at, crashed_at, is_excused
):
    fail_to_confirm(copies, ended_at=ended_at)
    copies.end("api-1", crashed_at, is_graceful=False)
    assert copies.violated == ([] if is_excused else ["kept_by succeeds"])


@pytest.mark.parametrize(
    ("full_count", "is_last_hung", "is_excused"),
    [(1, False, False), (1, True, True), (2, False, True)],
)
def test_one_full_keeper_does_not_excuse_kept_by(full_count, is_last_hung, is_excused):
    story = Story("groups durable declared copies full_outbox", "worker#1", *KEEPERS)
    error = "; ".join(f"{name}: its outbox is full" for name in KEEPERS[:full_count])
    fail_to_confirm(story, error=error, ended_at=20.1)
    if is_last_hung:
        hang(story, KEEPERS[-1], 10.0, 40.0)
    assert story.violated == ([] if is_excused else ["kept_by succeeds"])


@pytest.mark.parametrize(
    ("publisher", "blocked_s", "is_keeper_down", "is_violation"),
    [
        ("api-1", 20.0, False, True),
        ("api-1", 5.0, False, False),
        ("api-1", 20.0, True, False),
        (KEEPERS[0], 90.0, False, False),
    ],
)
def test_one_hung_disk_blocks_only_its_own_keeper(
    copies, publisher, blocked_s, is_keeper_down, is_violation
):
    hang(copies, KEEPERS[0], 10.0, 110.0)
    sent = copies.publish(20.0, publisher)
    sent.accepted_at += blocked_s
    copies.call("worker#1", sent, sent.accepted_at)
    if is_keeper_down:
        copies.end(KEEPERS[1], 15.0, is_graceful=True, back_at=50.0)
    assert copies.violated == (["a hung disk blocks no publisher"] if is_violation else [])


@pytest.mark.parametrize(
    ("hung", "is_retry", "at", "is_excused"),
    [
        (KEEPERS[1], True, 60.0, True),
        (KEEPERS[1], True, 120.0, False),
        (KEEPERS[1], False, 60.0, False),
        (KEEPERS[2], True, 60.0, False),
    ],
)
def test_hung_keeper_lists_a_retried_job_until_it_can_store_the_retry(
    copies, hung, is_retry, at, is_excused
):
    sent = confirm(copies, copies.publish(1.0, is_buggy=True))
    copies.call("worker#1", sent, 1.0, "failed")
    copies.history.resolutions.append(Resolution(sent, copies[KEEPERS[0]], 5.0, 5.0, is_retry))
    copies.history.listings.append(Listing(copies[KEEPERS[1]], at, [sent]))
    hang(copies, hung, 4.0, 100.0)
    assert ("resolved jobs are not listed" not in copies.violated) == is_excused


@pytest.mark.parametrize(("ended_at", "is_excused"), [(200.0, False), (400.0, True)])
def test_hung_keeper_misses_only_a_message_that_expires_meanwhile(ended_at, is_excused):
    story = Story("groups durable declared copies", "worker#1", *KEEPERS)
    story.call("worker#1", confirm(story, story.publish(100.0)), 101.0)
    hang(story, KEEPERS[0], 90.0, ended_at)
    story[KEEPERS[0]].losses.append((ended_at + 30.0, "tree_ids_missed", 1))
    assert story.violated == ([] if is_excused else ["reports are true"])


@pytest.mark.parametrize("size", [20, LARGE_BYTES[-1]])
def test_only_a_large_backlog_on_the_keepers_excuses_the_order_of_publishers(size):
    story = Story("groups keys durable declared copies", "worker#1", "worker#2", *KEEPERS)
    story.black_out(5.0, 30.0)
    earlier = confirm(story, story.publish(10.0))
    story.call("worker#2", confirm(story, story.publish(12.0, "api-2", size=size)), 36.0)
    story.call("worker#2", earlier, 38.0)
    assert story.violated == (["key order"] if size == 20 else [])


@pytest.fixture
def restarted_with_copies():
    """A confirmed job is handled, and then the replica is down from 10 s to 20 s."""
    story = Story("groups durable declared copies", "worker#1", "worker#2", *KEEPERS)
    story.call("worker#1", confirm(story, story.publish(1.0)), 2.0)
    story.history.cluster_restarts.append(ClusterRestart(9.0, 11.0, list(story.history.sent)))
    story.black_out(10.0, 20.0)
    assert not violated_by_restart(story)
    return story


def test_job_that_the_keepers_recorded_as_finished_must_not_run_before_they_return(
    restarted_with_copies,
):
    story = restarted_with_copies
    for name in KEEPERS:
        story.end(name, 10.0, is_graceful=True, back_at=40.0)
    story.call("worker#2", story.history.sent[0], 21.0)
    assert "finished jobs stay finished" in violated_by_restart(story)


@pytest.mark.parametrize("outcome", ["ok", "NodeClosed"])
def test_only_an_unconfirmed_job_may_be_lost_in_a_cluster_restart(restarted_with_copies, outcome):
    story = restarted_with_copies
    confirm(story, story.publish(9.5), outcome)
    story.end("api-1", 9.6, is_graceful=True)
    assert violated_by_restart(story) == ({"confirmed jobs are kept"} if outcome == "ok" else set())


@pytest.mark.parametrize("name", ["worker#1", KEEPERS[0]])
def test_confirmed_job_must_not_be_reported_in_a_cluster_restart(restarted_with_copies, name):
    story = restarted_with_copies
    story.call("worker#2", confirm(story, story.publish(9.5)), 21.0)
    story[name].losses.append((10.5, "group_dropped_abandoned", 1))
    assert "reports are true" in violated_by_restart(story)


@pytest.mark.parametrize(
    ("features", "cut_off", "healed_at", "is_excused"),
    [
        ("", "worker#1", 30.0, True),
        ("", "worker#1", 10.0, False),
        ("", "api-1", 30.0, False),
        ("keeper", "api-1", 30.0, True),
        ("keeper", "api-2", 30.0, False),
    ],
)
def test_canceled_job_starts_only_if_its_replica_could_not_know(
    features, cut_off, healed_at, is_excused
):
    story = Story(f"groups durable declared {features}", "worker#1")
    sent = story.publish(1.0)
    story.history.cancellations[sent] = [Cancellation(story["api-1"], 3.0, 3.0)]
    story.partition(cut_off, 2.0, healed_at)
    assert story.violated == []
    story.call("worker#1", sent, 20.0)
    assert ("canceled jobs do not start" not in story.violated) == is_excused
