"""An exemption for behavior that the manual describes applies only in that situation."""

from math import inf

import pytest

from plumtree_quic import Gap
from tests.soak.system import exemptions
from tests.soak.system.history import ClusterRestart, Confirmation, Event, HealthSample
from tests.soak.system.plan import KEEPERS
from tests.soak.test_checks import Story, confirm, violated_by_restart

pytestmark = pytest.mark.soak


def restart_everything(story, **back_at):
    """Stop all nodes at 10 s, and start the given ones again."""
    story.history.cluster_restarts.append(ClusterRestart(9.0, 11.0))
    for key, at in back_at.items():
        name = key.replace("_", "-")
        story.processes[name] = story.end(name, 10.0, is_graceful=True, back_at=at)


@pytest.mark.parametrize(
    "report", ["Gap", "order_gaps", "order_late", "sealed_unreadable", "tree_ids_missed"]
)
@pytest.mark.parametrize(
    ("features", "store_back_at", "published_at", "is_excused"),
    [
        ("fifo keeper", 25.0, 1.0, True),
        ("fifo keeper", 15.0, 1.0, False),
        ("fifo keeper", 25.0, 21.0, False),
        ("fifo keeper stores", 25.0, 1.0, False),
    ],
)
def test_old_message_is_reported_only_by_a_node_that_started_before_a_store(
    report, features, store_back_at, published_at, is_excused
):
    story = Story(features, "reader-1", "archive")
    restart_everything(story, reader_1=20.0, archive=store_back_at)
    sent = story.publish(published_at)
    if report == "Gap":
        story["reader-1"].gaps.append(Gap(sent.id.origin, 1, 1, 1))
    else:
        story["reader-1"].losses.append((50.0, report, 1))
    assert ("reports are true" not in violated_by_restart(story)) == is_excused


def test_store_that_started_first_excuses_no_report_by_restarting_later():
    story = Story("fifo keeper", "reader-1", "archive")
    story.publish(1.0)
    restart_everything(story, reader_1=20.0, archive=15.0)
    story.end("archive", 30.0, is_graceful=True, back_at=35.0)
    story["reader-1"].losses.append((50.0, "order_gaps", 1))
    assert "reports are true" in violated_by_restart(story)


@pytest.mark.parametrize(
    ("slowdown", "reported_at", "is_passed_on", "violated"),
    [
        (("reader-1", 2.0, 30.0), 8.1, True, []),
        (("reader-1", 2.0, 30.0), 8.1, False, ["no loss", "reports are true"]),
        (("reader-1", 2.0, 30.0), 7.0, True, ["reports are true"]),
        (("reader-1", 2.0, 6.0), 8.1, True, ["reports are true"]),
        (("api-2", 2.0, 30.0), 8.1, True, ["reports are true"]),
    ],
)
def test_slow_reader_counts_a_message_that_it_gets_later_only_while_it_stops(
    slowdown, reported_at, is_passed_on, violated
):
    story = Story("", "reader-1")
    sent = story.publish(3.0)
    story.slow_down(*slowdown)
    story["reader-1"].losses.append((reported_at, "tree_ids_missed", 1))
    story.processes["reader-1"] = story.end("reader-1", 8.0, is_graceful=True, back_at=10.0)
    if is_passed_on:
        story["reader-1"].arrivals[sent.number] = 11.0
        story.call("reader-1", sent, 11.0)
    assert story.violated == violated


@pytest.mark.parametrize(("is_counted", "violated"), [(True, []), (False, ["losses are reported"])])
def test_held_up_message_that_expires_during_a_restart_must_be_reported(is_counted, violated):
    story = Story("outages fifo", "reader-1")  # message_cache_ttl is 10 s
    story.publish(3.0)
    story.slow_down("reader-1", 2.0, 30.0)
    successor = story.end("reader-1", 8.0, is_graceful=True, back_at=14.0)
    if is_counted:
        successor.losses.append((16.0, "tree_ids_missed", 1))
    assert story.violated == violated


@pytest.mark.parametrize(
    ("features", "name", "back_at", "is_excused"),
    [
        ("outages", "reader-1", 20.0, True),
        ("outages", "reader-1", 17.0, False),
        ("outages", "reader-2", 20.0, False),
        ("outages stores", "reader-1", 20.0, False),
    ],
)
def test_only_an_iterator_skips_cached_messages_after_a_long_downtime(
    features, name, back_at, is_excused
):
    story = Story(features, name)  # message_cache_ttl is 10 s
    story.end(name, 8.0, is_graceful=True, back_at=back_at).on_gap_times.append(back_at)
    story.publish(16.0)
    assert story.violated == ([] if is_excused else ["no loss"])


def test_iterator_may_not_repeat_what_it_reads_while_its_node_stops():
    story = Story("", "reader-1")
    sent = story.publish(1.0)
    story.call("reader-1", sent, 8.2)
    story.processes["reader-1"] = story.end("reader-1", 8.0, is_graceful=True, back_at=10.0)
    story.call("reader-1", sent, 10.0)
    assert story.violated == ["no duplicates"]


def test_keyed_subscriber_does_not_repeat_what_has_overtaken_its_backlog():
    story = Story("keys", "reader-2")
    left, finished = story.publish(1.0), story.publish(2.0)
    story.call("reader-2", finished, 2.0)
    story["reader-2"].unstarted = [left]
    story.processes["reader-2"] = story.end("reader-2", 8.0, is_graceful=True, back_at=10.0)
    story.call("reader-2", left, 10.0)
    assert story.violated == []
    story.call("reader-2", finished, 11.0)
    assert story.violated == ["no duplicates"]


@pytest.mark.parametrize(
    ("features", "published_at", "is_reported", "is_excused"),
    [
        ("", 15.0, False, True),
        ("state_dirs", 15.0, False, False),
        ("state_dirs", 15.0, True, True),
        ("", 10.5, False, False),
        ("", 25.0, False, False),
    ],
)
def test_restart_of_all_nodes_loses_in_silence_only_if_a_subscriber_is_late_without_state(
    features, published_at, is_reported, is_excused
):
    story = Story(f"slow_readers {features}", "reader-2")
    restart_everything(story, api_1=12.0, reader_2=20.0)
    story.publish(published_at)
    if is_reported:
        story["reader-2"].losses.append((30.0, "tree_ids_missed", 1))
    assert ("losses are reported" not in violated_by_restart(story)) == is_excused


def test_late_store_excuses_no_missing_message():
    story = Story("fifo keeper", "reader-1", "archive")
    story.publish(1.0)
    restart_everything(story, reader_1=20.0, archive=25.0)
    assert story.violated == ["no loss"]


@pytest.mark.parametrize(
    ("report", "publisher_back_at", "finished_at", "is_excused"),
    [
        (("archive", 70.0, "kept_expired", 1), 90.0, inf, True),
        (("archive", 70.0, "kept_expired", 1), 20.0, inf, False),
        (("archive", 70.0, "kept_expired", 1), 90.0, 3.0, False),
        (("archive", 70.0, "kept_expired", 2), 90.0, inf, False),
        (("archive", 30.0, "kept_expired", 1), 90.0, inf, False),
        (("archive", 70.0, "kept_abandoned", 1), 90.0, inf, False),
        (("api-2", 70.0, "kept_expired", 1), 90.0, inf, False),
    ],
)
def test_named_keeper_reports_only_pending_jobs_that_expire_without_their_publisher(
    report, publisher_back_at, finished_at, is_excused
):
    story = Story("groups durable declared keeper expiry", "worker#1", "archive")
    sent = story.publish(1.0)
    if finished_at < inf:
        story.call("worker#1", sent, finished_at)
    restart_everything(story, api_1=publisher_back_at, archive=20.0)
    reporter, *loss = report
    story[reporter].losses.append(tuple(loss))
    assert ("no alarm without a loss" not in violated_by_restart(story)) == is_excused


@pytest.mark.parametrize(
    ("features", "called_at", "publisher_back_at", "is_excused"),
    [
        ("keeper", 9.2, 40.0, True),
        ("keeper", 2.0, 40.0, False),
        ("keeper", 9.2, 15.0, False),
        ("", 9.2, 40.0, False),
    ],
)
def test_recorded_job_repeats_only_if_the_named_keeper_missed_its_result(
    features, called_at, publisher_back_at, is_excused
):
    story = Story(f"groups durable declared {features}", "worker#1", "worker#2", "archive")
    sent = story.publish(1.0)
    story.call("worker#1", sent, called_at)
    story.black_out(10.5, 20.0)
    restart_everything(story, api_1=publisher_back_at, archive=15.0)
    story.history.cluster_restarts[0].finished = [sent]
    story.call("worker#2", sent, 21.0)
    assert ("finished jobs stay finished" not in violated_by_restart(story)) == is_excused


@pytest.mark.parametrize(
    ("slowdown", "missing", "is_graceful", "is_excused"),
    [
        (("reader-1", 2.0, 30.0), (3.0, "api-1"), True, False),
        (("reader-1", 2.0, 30.0), (3.0, "api-2"), False, True),
        (("reader-1", 2.0, 30.0), None, False, False),
        (("reader-1", 2.0, 12.0), (3.0, "api-1"), False, False),
        (("api-2", 2.0, 30.0), (3.0, "api-1"), False, False),
    ],
)
def test_slow_reader_repeats_only_if_it_crashed_before_it_had_caught_up(
    slowdown, missing, is_graceful, is_excused
):
    story = Story("", "reader-1")
    for at, publisher in sorted(filter(None, [missing, (4.0, "api-1")])):
        sent = story.publish(at, publisher)
        if at == 4.0:
            repeated = sent
    story["reader-1"].arrivals[repeated.number] = 4.0
    story.call("reader-1", repeated, 4.0)
    story.slow_down(*slowdown)
    story.processes["reader-1"] = story.end("reader-1", 16.0, is_graceful=is_graceful, back_at=20.0)
    story.call("reader-1", repeated, 21.0)
    assert ("no duplicates" not in story.violated) == is_excused


@pytest.mark.parametrize(
    ("features", "is_key_lost", "sampled_at", "is_excused"),
    [
        ("stores acks", True, 200.0, True),
        ("stores acks", True, 310.0, False),
        ("stores acks", False, 200.0, False),
        ("stores", True, 200.0, False),
    ],
)
def test_durable_reader_is_degraded_only_until_the_message_of_a_lost_key_expires(
    features, is_key_lost, sampled_at, is_excused
):
    story = Story(f"private {features}", "reader-1")
    sent = story.publish(1.0)
    story.history.audiences[sent.id] = {"reader-1"}
    story["api-1"].has_lost_keys = is_key_lost
    story.end("api-1", 1.5, is_graceful=False, back_at=5.0)
    reason = "this node kept failing to get the key of 'orders.eu'"
    story.history.health.append(HealthSample(story["reader-1"], sampled_at, (reason,)))
    assert ("health returns" not in story.violated) == is_excused


@pytest.mark.parametrize(
    ("is_buggy", "called_at", "is_dropped", "is_excused"),
    [
        (True, 1.0, True, True),
        (True, 1.0, False, False),
        (True, 5.0, True, False),
        (False, 1.0, True, False),
    ],
)
def test_accepted_by_says_that_a_job_was_dropped_only_if_it_has_failed(
    is_buggy, called_at, is_dropped, is_excused
):
    story = Story("groups durable declared receipts", "worker#1")
    sent = story.publish(1.0, is_buggy=is_buggy)
    story.call("worker#1", sent, called_at, "failed" if is_buggy else "ok")
    story.history.confirmations.append(Confirmation(sent, 2.0, "NotCovered", True, is_dropped))
    assert ("accepted_by succeeds" not in story.violated) == is_excused


@pytest.mark.parametrize(
    ("is_graceful", "is_keyless", "is_excused"),
    [(False, True, True), (False, False, False), (True, True, False)],
)
def test_only_a_crash_repeats_what_follows_a_keyless_message_from_before_the_process(
    is_graceful, is_keyless, is_excused
):
    story = Story("private", "reader-1")
    story["reader-1"].started_at = story["reader-1"].ready_at = 5.0
    awaited = story.publish(1.0)
    sent = story.publish(2.0)
    story.call("reader-1", sent, 6.0)
    story["reader-1"].keyless = {awaited.number} if is_keyless else set()
    story.processes["reader-1"] = story.end("reader-1", 20.0, is_graceful=is_graceful, back_at=25.0)
    story.call("reader-1", sent, 26.0)
    assert ("no duplicates" not in story.violated) == is_excused


@pytest.mark.parametrize(
    ("is_refused", "has_restarted", "is_excused"),
    [(True, True, True), (True, False, False), (False, True, False)],
)
def test_restart_of_a_keeper_repeats_only_a_refused_job(is_refused, has_restarted, is_excused):
    story = Story("groups durable declared copies full_outbox", "worker#1", "worker#2", *KEEPERS)
    sent = confirm(story, story.publish(1.0))
    if is_refused:
        confirm(story, sent, "NotCovered", error="its outbox is full")
    story.call("worker#1", sent, 2.0)
    story.black_out(20.0, 40.0)
    if has_restarted:
        story.end(KEEPERS[0], 25.0, is_graceful=True, back_at=26.0)
    story.call("worker#2", sent, 41.0)
    assert ("once in a group" not in story.violated) == is_excused


@pytest.mark.parametrize(
    ("name", "outcomes", "sampled_at", "reason", "is_excused"),
    [
        ("api-1", ["ok", "NotCovered"], 300.0, "had unconfirmed jobs", True),
        ("api-1", ["ok", "NotCovered"], 303.0, "had unconfirmed jobs", False),
        ("api-1", ["ok", "NotCovered"], 300.0, "has failed jobs", False),
        ("api-1", ["NotCovered", "ok"], 300.0, "had unconfirmed jobs", False),
        ("reader-1", ["ok", "NotCovered"], 300.0, "had unconfirmed jobs", False),
    ],
)
def test_publisher_stays_degraded_only_for_five_minutes_after_an_unconfirmed_call(
    name, outcomes, sampled_at, reason, is_excused
):
    story = Story("", "reader-1")
    for at, outcome in enumerate(outcomes, 1):
        sent = story.publish(at - 0.5)
        story.history.kept_by[sent] = Confirmation(sent, 10.0, outcome, True, ended_at=at)
    sample = HealthSample(story[name], sampled_at, (reason,))
    assert any(exemptions.last_jobs_were_unconfirmed(story.history, sample, reason)) == is_excused


@pytest.mark.parametrize(
    ("reader_denied_at", "writer_denied_at", "is_excused"),
    [(5.0, 50.0, True), (5.0, 5.0, False), (None, 50.0, False)],
)
def test_map_entry_is_refused_for_good_only_by_a_writer_that_is_denied_itself(
    reader_denied_at, writer_denied_at, is_excused
):
    story = Story("private_maps own_policies", "reader-1", "reader-2")
    for name, at in (("reader-2", reader_denied_at), ("reader-1", writer_denied_at)):
        if at is not None:
            story.history.denials[name, "rates"].append(Event("denial", [name], at - 1, at + 1))
    reason = "map 'rates' was refused entries whose authors did not let this node read them"
    story.history.health.append(HealthSample(story["reader-2"], 50.0, (reason,)))
    assert ("health returns" not in story.violated) == is_excused
