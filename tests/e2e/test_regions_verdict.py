"""The verdict of `scripts/soak regions` (tests/rigs/regions.py), without processes or a network."""

import json
import sys

import attrs
import pytest

from tests.rigs import border, regions
from tests.rigs.regions import Crossing, Plan
from tests.rigs.verdict import (
    Accepted,
    Got,
    Life,
    Member,
    Phase,
    Tried,
    broken_rules,
    phase_figures,
)


def crossing():
    """eu1 publishes x, y and z: before a cut, while it regards us1 as failed, and afterwards."""
    return Crossing(
        names=["eu1", "us1"],
        logs={
            "eu1": [
                Life(1, 10, 0.0),
                Member(1, "us1", "joined", 1.0),
                Tried(1, "x"),
                Accepted(1, 10, 1, "x", 0.1, 5.0),
                Member(1, "us1", "failed", 20.0),
                Tried(1, "y"),
                Accepted(1, 10, 2, "y", 0.1, 25.0),
                Member(1, "us1", "joined", 30.0),
                Tried(1, "z"),
                Accepted(1, 10, 3, "z", 0.1, 40.0),
            ],
            "us1": [
                Life(1, 11, 0.0),
                Got(1, "eu1", 10, 1, "x", False, 5.5),
                Got(1, "eu1", 10, 3, "z", False, 40.25),
            ],
        },
        phases=[Phase("cut", 10.0, 30.0, 31.0, 0.5, None), Phase("loss", 31.0, 45.0, 50.0, 0.0)],
    )


def without(record, name, *kinds):
    record.logs[name] = [each for each in record.logs[name] if not isinstance(each, kinds)]


def test_a_message_of_the_cut_may_be_missing_where_its_publisher_had_declared_the_node_failed():
    assert broken_rules(crossing()) == []


BROKEN = {
    "an_accepted_message_never_crossed": (
        lambda record: record.logs["us1"].pop(),
        "us1 lacks 1 accepted messages: eu1/10/3",
    ),
    "a_message_came_twice": (
        lambda record: record.logs["us1"].append(Got(1, "eu1", 10, 3, "z")),
        "us1 was given eu1/10/3 a second time in life 1",
    ),
    "a_node_was_healthy_during_the_cut": (
        lambda record: record.unaware.append("eu1"),
        "eu1 said during the cut that it was healthy",
    ),
    "the_cluster_did_not_converge": (
        lambda record: record.phases[1].unsettled.update(us1=["1 suspected: eu1"]),
        "us1 had not converged after the phase loss: 1 suspected: eu1",
    ),
    "a_message_was_missing_before_the_node_restarted": (
        lambda record: record.phases[1].lacking.update(us1=2),
        "us1 lacked 2 accepted messages after the phase loss",
    ),
    "an_honest_node_was_throttled": (
        lambda record: record.counters.update(us1={"frames_throttled": 7}),
        "us1 counted 7 frames_throttled among honest nodes",
    ),
    "nothing_was_published": (
        lambda record: (without(record, "eu1", Accepted), without(record, "us1", Got)),
        "no message was accepted",
    ),
    "a_phase_failed": (
        lambda record: record.unmet.append("us1 did not leave by itself: exit code -9"),
        "us1 did not leave by itself: exit code -9",
    ),
}


@pytest.mark.parametrize(("harm", "sentence"), BROKEN.values(), ids=BROKEN)
def test_each_broken_rule_is_reported(harm, sentence):
    record = crossing()
    harm(record)
    assert broken_rules(record) == [sentence]


# What eu1 saw of us1, and when us1 started, decide whether us1 must have z, accepted at 40 s.
EXCUSES = {
    "it_was_declared_failed_after_the_message": [Member(1, "us1", "failed", 41.0)],
    "it_left_after_the_message": [Member(1, "us1", "left", 41.0)],
    "it_was_left_behind": [Member(1, "us1", "left behind", 39.0)],
    "it_had_just_joined": [Member(1, "us1", "joined", 39.0)],
}


@pytest.mark.parametrize("seen", EXCUSES.values(), ids=EXCUSES)
def test_a_publisher_owes_nothing_to_a_node_on_which_it_did_not_count(seen):
    record = crossing()
    record.logs["us1"].pop()
    record.logs["eu1"] = sorted(
        record.logs["eu1"] + seen, key=lambda each: getattr(each, "at", float("-inf"))
    )
    assert broken_rules(record) == []


def test_a_restarted_node_needs_no_message_from_before_its_restart():
    record = crossing()
    record.logs["us1"].pop()
    record.logs["us1"].append(Life(2, 12, 45.0))
    assert broken_rules(record) == []


def test_the_figures_of_a_phase_are_those_of_the_messages_accepted_in_it():
    figures = phase_figures(crossing())
    assert (figures["cut"]["accepted"], figures["cut"]["declared_failed"]) == (1, 1)
    assert figures["cut"]["latency_s"] is None
    assert figures["loss"]["latency_s"]["most"] == 0.25
    assert (figures["loss"]["seconds"], figures["loss"]["converged_s"]) == (14.0, 0.0)


def test_a_phase_waits_for_messages_that_no_rule_demands_but_not_for_those_of_an_earlier_life():
    record = crossing()
    assert record.under_way(24.0) == 0
    assert record.under_way(26.0) == 1
    record.logs["us1"].append(Life(2, 12, 30.0))
    assert record.under_way(26.0) == 0


def test_after_a_phase_a_node_lacks_only_what_its_publisher_owed_it():
    record = crossing()
    assert record.lacked_before(50.0) == {}
    record.logs["us1"].pop()
    assert record.lacked_before(39.0) == {}
    assert record.lacked_before(50.0) == {"us1": 1}


@pytest.mark.parametrize("is_broken", [False, True], ids=["well", "broken"])
def test_the_command_exits_with_1_when_a_rule_was_broken(monkeypatch, capsys, is_broken):
    record = crossing()
    record.figures["phases"] = phase_figures(record)
    if is_broken:
        record.unaware.append("eu1")

    async def run(plan, say, keep):
        assert plan == attrs.evolve(Plan(), nodes=4, seconds=120.0, seed=9)
        return record

    monkeypatch.setattr(regions, "run", run)
    arguments = ["regions", "--nodes", "4", "--seconds", "120", "--seed", "9", "--json"]
    monkeypatch.setattr(sys, "argv", arguments)
    assert regions.main() == (1 if is_broken else 0)
    out, err = capsys.readouterr()
    assert json.loads(out)["broken_rules"] == broken_rules(record)
    assert ("BROKEN: eu1 said" in err) == is_broken


def test_a_missing_program_ends_the_command_with_2_and_names_the_package(monkeypatch, capsys):
    monkeypatch.setattr(border.os, "geteuid", lambda: 0)
    monkeypatch.setattr(border.shutil, "which", lambda tool: None if tool == "nft" else tool)
    monkeypatch.setattr(sys, "argv", ["regions"])
    assert regions.main() == 2
    assert capsys.readouterr().err == ("error: programs are missing: apt-get install -y nftables\n")
