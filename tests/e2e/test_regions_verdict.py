"""The rules of `scripts/soak regions` (tests/soak/regions.py), without processes or a network."""

import json
import sys

import attrs
import pytest

from tests.soak import border, regions
from tests.soak.log_checker import (
    Accepted,
    Attempted,
    Delivered,
    Member,
    Phase,
    Started,
    broken_rules,
    phase_figures,
)
from tests.soak.regions import Plan, RegionRecord

pytestmark = pytest.mark.soak


def clean_record():
    """eu1 publishes x before a partition, y while it considers us1 failed, and z afterward."""
    return RegionRecord(
        names=["eu1", "us1"],
        logs={
            "eu1": [
                Started(1, 10, 0.0),
                Member(1, "us1", "joined", 1.0),
                Attempted(1, "x"),
                Accepted(1, 10, 1, "x", 0.1, 5.0),
                Member(1, "us1", "failed", 20.0),
                Attempted(1, "y"),
                Accepted(1, 10, 2, "y", 0.1, 25.0),
                Member(1, "us1", "joined", 30.0),
                Attempted(1, "z"),
                Accepted(1, 10, 3, "z", 0.1, 40.0),
            ],
            "us1": [
                Started(1, 11, 0.0),
                Delivered(1, "eu1", 10, 1, "x", False, 5.5),
                Delivered(1, "eu1", 10, 3, "z", False, 40.25),
            ],
        },
        phases=[Phase("cut", 10.0, 30.0, 31.0, 0.5, None), Phase("loss", 31.0, 45.0, 50.0, 0.0)],
    )


def remove_entries(record, name, *kinds):
    record.logs[name] = [each for each in record.logs[name] if not isinstance(each, kinds)]


def test_node_may_miss_messages_sent_while_it_was_declared_failed():
    assert broken_rules(clean_record()) == []


BROKEN = {
    "missing_message": (
        lambda record: record.logs["us1"].pop(),
        "us1 is missing 1 accepted messages: eu1/10/3",
    ),
    "duplicate": (
        lambda record: record.logs["us1"].append(Delivered(1, "eu1", 10, 3, "z")),
        "us1 received eu1/10/3 twice in generation 1",
    ),
    "healthy_during_the_partition": (
        lambda record: record.healthy_when_cut.append("eu1"),
        "eu1 reported itself healthy during the partition",
    ),
    "not_converged": (
        lambda record: record.phases[1].unsettled.update(us1=["1 suspected: eu1"]),
        "us1 had not converged after phase loss: 1 suspected: eu1",
    ),
    "missing_before_a_restart": (
        lambda record: record.phases[1].missing.update(us1=2),
        "us1 was missing 2 accepted messages after phase loss",
    ),
    "honest_node_throttled": (
        lambda record: record.counters.update(us1={"frames_throttled": 7}),
        "us1 counted 7 frames_throttled among honest nodes",
    ),
    "nothing_published": (
        lambda record: (
            remove_entries(record, "eu1", Accepted),
            remove_entries(record, "us1", Delivered),
        ),
        "no message was accepted",
    ),
    "failed_step": (
        lambda record: record.failures.append("us1 did not leave cleanly: exit code -9"),
        "us1 did not leave cleanly: exit code -9",
    ),
}


@pytest.mark.parametrize(("corrupt", "expected"), BROKEN.values(), ids=BROKEN)
def test_each_broken_rule_is_reported(corrupt, expected):
    record = clean_record()
    corrupt(record)
    assert broken_rules(record) == [expected]


# Membership events at eu1 that exempt us1 from receiving z, which was accepted at 40 s.
EXEMPTIONS = {
    "failed_afterward": [Member(1, "us1", "failed", 41.0)],
    "left_afterward": [Member(1, "us1", "left", 41.0)],
    "left_behind": [Member(1, "us1", "left behind", 39.0)],
    "just_joined": [Member(1, "us1", "joined", 39.0)],
}


@pytest.mark.parametrize("seen", EXEMPTIONS.values(), ids=EXEMPTIONS)
def test_delivery_is_not_required_unless_the_publisher_waited_for_it(seen):
    record = clean_record()
    record.logs["us1"].pop()
    record.logs["eu1"] = sorted(
        record.logs["eu1"] + seen, key=lambda each: getattr(each, "at", float("-inf"))
    )
    assert broken_rules(record) == []


def test_restarted_node_may_miss_earlier_messages():
    record = clean_record()
    record.logs["us1"].pop()
    record.logs["us1"].append(Started(2, 12, 45.0))
    assert broken_rules(record) == []


def test_phase_figures_cover_the_messages_accepted_in_that_phase():
    figures = phase_figures(clean_record())
    assert (figures["cut"]["accepted"], figures["cut"]["declared_failed"]) == (1, 1)
    assert figures["cut"]["latency_s"] is None
    assert figures["loss"]["latency_s"]["max"] == 0.25
    assert (figures["loss"]["seconds"], figures["loss"]["converged_s"]) == (14.0, 0.0)


def test_in_flight_counts_optional_messages_since_the_last_restart():
    record = clean_record()
    assert record.in_flight(24.0) == 0
    assert record.in_flight(26.0) == 1
    record.logs["us1"].append(Started(2, 12, 30.0))
    assert record.in_flight(26.0) == 0


def test_only_required_messages_count_as_missing_after_a_phase():
    record = clean_record()
    assert record.missing_before(50.0) == {}
    record.logs["us1"].pop()
    assert record.missing_before(39.0) == {}
    assert record.missing_before(50.0) == {"us1": 1}


@pytest.mark.parametrize("is_broken", [False, True], ids=["clean", "broken"])
def test_command_exits_with_1_if_a_rule_was_broken(monkeypatch, capsys, is_broken):
    record = clean_record()
    record.figures["phases"] = phase_figures(record)
    if is_broken:
        record.healthy_when_cut.append("eu1")

    async def run(plan, report, keep):
        assert plan == attrs.evolve(Plan(), nodes=4, seconds=120.0, seed=9)
        return record

    monkeypatch.setattr(regions, "run", run)
    arguments = ["regions", "--nodes", "4", "--seconds", "120", "--seed", "9", "--json"]
    monkeypatch.setattr(sys, "argv", arguments)
    assert regions.main() == (1 if is_broken else 0)
    out, err = capsys.readouterr()
    assert json.loads(out)["broken_rules"] == broken_rules(record)
    assert ("BROKEN: eu1 reported" in err) == is_broken


def test_missing_program_exits_with_2_and_names_its_package(monkeypatch, capsys):
    monkeypatch.setattr(border.os, "geteuid", lambda: 0)
    monkeypatch.setattr(border.shutil, "which", lambda tool: None if tool == "nft" else tool)
    monkeypatch.setattr(sys, "argv", ["regions"])
    assert regions.main() == 2
    assert capsys.readouterr().err == "error: missing programs: apt-get install -y nftables\n"
