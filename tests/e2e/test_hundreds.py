"""`scripts/soak hundreds` (tests/soak/hundreds.py): its rules, and a run with nine nodes."""

import pytest

from tests.soak.hundreds import HundredsRecord, Plan, run, usage
from tests.soak.log_checker import Accepted, Attempted, Delivered, Member, Started, broken_rules


def clean_record():
    """Three nodes: c is killed at 10 s."""
    started, failed = Started(1, 1, 0.0), Member(1, "c", "failed", 15.0)
    return HundredsRecord(
        names=["a", "b", "c"],
        logs={
            "a": [started, Attempted(1, "x"), Accepted(1, 1, 1, "x", 0.1, 11.0), failed],
            "b": [started, Delivered(1, "a", 1, 1, "x"), failed],
            "c": [started],
        },
        killed={"c": 10.0},
    )


@pytest.mark.parametrize(
    ("corrupt", "expected"),
    [
        (lambda log: None, []),
        (lambda log: log.pop(1), ["b is missing 1 accepted messages: a/1/1"]),
        (lambda log: log.append(log[1]), ["b received a/1/1 twice in generation 1"]),
        (lambda log: log.pop(2), ["b did not declare c failed"]),
        (
            lambda log: log.append(Member(1, "a", "failed", 15.0)),
            ["b declared a failed, although it was alive and reachable"],
        ),
    ],
    ids=["clean", "lost", "duplicate", "undetected", "false_positive"],
)
def test_each_broken_rule_is_reported(corrupt, expected):
    record = clean_record()
    corrupt(record.logs["b"])
    assert broken_rules(record) == expected


def test_usage_is_per_node_and_second():
    def status(at, cpu_s, traffic):
        stats = {"net_bytes_in": traffic, "net_bytes_out": 2 * traffic}
        return {"at": at, "cpu_s": cpu_s, "memory_mb": 60.0, "links": 12, "stats": stats}

    before = dict.fromkeys("ab", status(5.0, 1.0, 1_000))
    figures = usage(before, {"a": status(15.0, 2.0, 11_000), "b": status(15.0, 4.0, 31_000)})
    assert list(figures["mean"].values()) == [0.2, 60.0, 12, 2.0, 4.0]
    assert list(figures["max"].values()) == [0.3, 60.0, 12, 3.0, 6.0]


@pytest.mark.soak  # CI kills nodes of the same overlay in test_twelve.py
@pytest.mark.slow
async def test_nine_nodes_in_three_processes_survive_the_loss_of_one_process():
    few_links = {"eager_fanout": 2, "lazy_fanout": 2, "max_peers": 6}
    plan = Plan(nodes=9, processes=3, rate=20.0, steady_s=1.0, timeout_s=45.0, settings=few_links)
    record = await run(plan, print)
    assert broken_rules(record) == []
    assert len(record.killed) == 3
    assert record.figures["phases"]["kill"]["declared_failed"] == 6 * 3
    assert record.figures["per node, at 20 messages/s (mean)"]["received_kb_per_s"] > 0
