"""The log checker (tests/soak/log_checker.py) and the chaos fault schedule, without processes."""

import json
import sys

import attrs
import pytest

from tests.soak import chaos
from tests.soak.chaos import Kill, Partition, Plan, fault_schedule
from tests.soak.log_checker import (
    COUNTERS,
    Accepted,
    Acked,
    Attempted,
    Delivered,
    Failed,
    Gap,
    Health,
    Log,
    Record,
    Started,
    broken_rules,
    run_figures,
)
from tests.soak.rolling import RollingRecord

pytestmark = pytest.mark.soak


def clean_record():
    """a publishes three messages across a restart; b is killed with one still unacknowledged."""
    return Record(
        names=["a", "b"],
        logs={
            "a": [
                Started(1, 10, 0.0),
                Attempted(1, "x"),
                Accepted(1, 10, 1, "x", 0.1, 1.0),
                Attempted(1, "y"),
                Accepted(1, 10, 2, "y", 0.1, 2.0),
                Started(2, 20, 5.0),
                Attempted(2, "z"),
                Accepted(2, 20, 1, "z", 0.1, 6.0),
            ],
            "b": [
                Started(1, 11, 0.0),
                Delivered(1, "a", 10, 1, "x", False, 1.5),
                Acked(1, "a", 10, 1),
                Delivered(1, "a", 10, 2, "y", False, 2.5),
                Started(2, 21, 7.0),
                Delivered(2, "a", 10, 2, "y", True, 8.0),
                Delivered(2, "a", 20, 1, "z", False, 9.0),
                Acked(2, "a", 10, 2),
            ],
        },
        counters={"a": dict.fromkeys(COUNTERS, 0)},
    )


def test_clean_run_breaks_no_rule():
    assert broken_rules(clean_record()) == []


def remove_entry(record, name, entry):
    record.logs[name].remove(entry)


BROKEN = {
    "missing_message": (
        lambda record: remove_entry(record, "b", Delivered(2, "a", 20, 1, "z", False, 9.0)),
        "b is missing 1 accepted messages: a/20/1",
    ),
    "duplicate": (
        lambda record: record.logs["b"].append(Delivered(2, "a", 20, 1, "z", True)),
        "b received a/20/1 twice in generation 2",
    ),
    "redelivery_after_ack": (
        lambda record: record.logs["b"].insert(5, Delivered(2, "a", 10, 1, "x", True)),
        "b received a/10/1 in generation 2, after acknowledging it",
    ),
    "unmarked_redelivery": (
        lambda record: record.logs["b"].__setitem__(5, Delivered(2, "a", 10, 2, "y", False)),
        "b received a/10/2 in generations 1 and 2, not marked redelivered",
    ),
    "out_of_order": (
        lambda record: record.logs["b"].insert(5, record.logs["b"].pop(6)),
        "b received a/10/2 after a/20/1 in generation 2",
    ),
    "own_message": (
        lambda record: record.logs["a"].append(Delivered(2, "a", 20, 1, "z")),
        "a received a/20/1, its own message",
    ),
    "never_broadcast": (
        lambda record: record.logs["b"].append(Delivered(2, "a", 20, 2, "w")),
        "b received a/20/2, which was never broadcast",
    ),
    "one_id_for_two_messages": (
        lambda record: record.logs["a"].extend([Attempted(2, "w"), Accepted(2, 20, 1, "w")]),
        "a/20/1 identifies 2 different messages",
    ),
    "two_ids_for_one_message": (
        lambda record: record.logs["b"].append(Delivered(2, "a", 20, 2, "z")),
        "one message has 2 IDs: a/20/1, a/20/2",
    ),
    "gap_covers_accepted_message": (
        lambda record: record.logs["b"].append(Gap(2, "a", 20, 1, 3)),
        "b reported in generation 2 that 1 accepted messages of a/20 are lost, such as 1",
    ),
    "failed_subscription": (
        lambda record: record.logs["b"].append(Failed(2, "it ended")),
        "b failed in generation 2: it ended",
    ),
    "equivocation": (
        lambda record: record.counters["a"].update(tree_equivocations=1),
        "a counted 1 tree_equivocations among honest nodes",
    ),
    "failed_step": (
        lambda record: record.failures.append("n1 exited unexpectedly"),
        "n1 exited unexpectedly",
    ),
}


@pytest.mark.parametrize(("corrupt", "expected"), BROKEN.values(), ids=BROKEN)
def test_each_broken_rule_is_reported(corrupt, expected):
    record = clean_record()
    corrupt(record)
    assert broken_rules(record) == [expected]


def test_rolling_restart_forbids_unhealthy_status_after_the_join():
    record = RollingRecord(names=["a", "b"], logs=clean_record().logs)
    record.logs["a"] += [Health(2, "unhealthy", ["no link"], 5.0), Health(2, "healthy", [], 6.0)]
    assert broken_rules(record) == []
    record.logs["a"].append(Health(2, "unhealthy", ["no link"], 7.0))
    assert broken_rules(record) == ["a was unhealthy in generation 2: no link"]


def test_delivery_of_an_unconfirmed_broadcast_is_optional():
    record = clean_record()
    record.logs["a"].append(Attempted(2, "w"))
    assert broken_rules(record) == []
    record.logs["b"].append(Delivered(2, "a", 20, 2, "w"))
    assert broken_rules(record) == []
    assert run_figures(record)["delivered_unconfirmed"] == 1


def test_figures_match_the_logs():
    figures = run_figures(clean_record())
    assert (figures["accepted"], figures["deliveries"], figures["acked"]) == (3, 4, 2)
    assert (figures["starts"], figures["redelivered"], figures["repeated"]) == (4, 1, 1)
    # a/20/1 was accepted before b restarted, and arrived two seconds after the restart.
    assert figures["catch_up_s"]["max"] == 2.0


def test_partial_line_from_a_killed_process_is_skipped(tmp_path):
    path = tmp_path / "log"
    log = Log(path, {"spiffe://a": "a"})
    log.read_new()
    path.write_text(
        '["started", 1, 10, 0.5]\n["delivered", 1, "spiffe://a", 9, 1, "x", false, 1.0]\n["ack'
    )
    log.read_new()
    assert log.entries == [Started(1, 10, 0.5), Delivered(1, "a", 9, 1, "x", False, 1.0)]
    with path.open("a") as file:
        file.write('\n["started", 2, 11, 2.0]\n')
    log.read_new()
    assert log.entries[2:] == [Started(2, 11, 2.0)]
    assert log.torn == 1


def test_fault_schedule_is_seeded_and_kills_only_running_nodes():
    plan, names = Plan(minutes=10.0), [f"n{number}" for number in range(7)]
    faults = fault_schedule(plan, names)
    assert faults == fault_schedule(plan, names)
    assert faults != fault_schedule(attrs.evolve(plan, seed=2), names)
    assert [each.at for each in faults] == sorted(each.at for each in faults)
    down_until = dict.fromkeys(names, 0.0)
    for each in faults:
        assert each.at < plan.duration_s
        if isinstance(each, Kill):
            assert each.at >= down_until[each.name]
            down_until[each.name] = each.at + each.down_s
    partitions = [each for each in faults if isinstance(each, Partition)]
    assert partitions
    assert all(0 < len(each.group) < len(names) for each in partitions)
    assert max(each.duration_s for each in partitions) <= 60.0
    short = fault_schedule(attrs.evolve(plan, minutes=1.0), names)
    assert max(each.duration_s for each in short if isinstance(each, Partition)) <= 15.0


@pytest.mark.parametrize("is_broken", [False, True], ids=["clean", "broken"])
def test_command_exits_with_1_if_a_rule_was_broken(monkeypatch, capsys, is_broken):
    record = clean_record()
    if is_broken:
        record.failures.append("a step failed")

    async def run(plan, report, keep):
        assert plan == attrs.evolve(Plan(), nodes=4, minutes=2.0, seed=9)
        return record

    monkeypatch.setattr(chaos, "run", run)
    arguments = ["chaos", "--nodes", "4", "--minutes", "2", "--seed", "9", "--json"]
    monkeypatch.setattr(sys, "argv", arguments)
    assert chaos.main() == (1 if is_broken else 0)
    out, err = capsys.readouterr()
    assert json.loads(out)["broken_rules"] == broken_rules(record)
    assert ("BROKEN: a step failed" if is_broken else "no rule was broken") in err
    assert "scripts/soak chaos --nodes 4 --rate 10 --seed 9 --minutes 2" in err
