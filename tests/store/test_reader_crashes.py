"""Publishing, delivery and acknowledgment survive kill -9 at any SQLite call."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.rigs.reader_crash import MESSAGES, OWN

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]


@pytest.fixture(scope="module")
def crashes(tmp_path_factory):
    """Map each crash point to its events, in order: (run, kind, *message)."""
    directory = tmp_path_factory.mktemp("crashes")
    done = subprocess.run(
        [sys.executable, "-m", "tests.rigs.reader_crash", str(directory)],
        cwd=ROOT, capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    found = {name: list(map(tuple, events)) for name, events in json.loads(done.stdout).items()}
    assert len(found) > 60
    return found


def of(events, kind, run=None):
    return [fields for number, each, *fields in events if each == kind and run in (None, number)]


def test_accepted_broadcasts_are_never_lost_or_renumbered(crashes):
    total = 0
    for name, events in crashes.items():
        accepted = of(events, "accepted", 1)
        total += len(accepted)
        for run in (2, 3):
            recovered = of(events, "recovered", run)
            assert all(each in recovered for each in accepted), (name, events)
        # A sequence number refers to the same message in every run.
        names = {
            (epoch, seq): text
            for epoch, seq, text in of(events, "recovered") + of(events, "accepted")
        }
        assert len(
            {tuple(each) for each in of(events, "recovered") + of(events, "accepted")}
        ) == len(names)
        assert len(of(events, "accepted", 2)) == len(of(events, "accepted", 3)) == OWN
    assert total > 0


def test_unacked_messages_are_redelivered_and_marked(crashes):
    total = 0
    for name, events in crashes.items():
        first, second = of(events, "delivered", 1), of(events, "redelivered", 2)
        acked = of(events, "acked", 1)
        for each in first:
            if each not in acked:
                # An ack may have become durable without being reported.
                may_be_durable = each[0] % 2 == 1
                assert each in second or may_be_durable, (name, events)
                total += each in second
        assert not any(each in of(events, "delivered", 2) for each in first), "not marked"
    assert total > 0


def test_acked_messages_are_not_redelivered(crashes):
    total = 0
    for name, events in crashes.items():
        acked = of(events, "acked", 1)
        total += len(acked)
        later = [each for run in (2, 3) for each in of(events, "redelivered", run)]
        assert not any(each in later for each in acked), (name, events)
        # The second run acknowledged everything.
        assert of(events, "redelivered", 3) == of(events, "delivered", 3) == []
    assert total > 0


def test_manual_ack_delivers_at_least_once(crashes):
    for name, events in crashes.items():
        delivered = {seq for (seq,) in of(events, "delivered") + of(events, "redelivered")}
        assert delivered == set(range(1, MESSAGES + 1)), (name, events)


def test_auto_ack_delivers_at_most_once(crashes):
    for name, events in crashes.items():
        auto = of(events, "auto")
        assert len({seq for (seq,) in auto}) == len(auto), (name, events)
