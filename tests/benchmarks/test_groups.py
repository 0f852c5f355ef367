"""The load generator and the counting of benchmarks/groups.py."""

import array
import asyncio
import time

import pytest

from benchmarks import groups
from benchmarks.compare import member, replicas, report, run

pytestmark = pytest.mark.soak


def configured(name, *arguments):
    return groups.configure(groups.SYSTEMS[name], groups.parse_arguments(list(arguments)))


def test_durable_and_plain_group_differ_only_in_durability():
    arguments = ("--stores", "all", "--synchronous", "full")
    plain = configured("plumtree-stored", *arguments).options
    assert plain["stores"] == ["publisher", "replica"]
    assert plain["store_options"]["synchronous"] == "full"
    assert configured("plumtree-durable", *arguments).options == plain | {"durable": True}


def test_table_of_all_systems_fits_in_80_columns():
    turns = {name: [run.Result(*[999_999.4] * 4, 0, 0)] for name in groups.SYSTEMS}
    summary = report.summarize(turns, "nats", groups.RIVALS)
    assert {"nats", "plumtree-stored", "jetstream"} <= summary["plumtree-durable"]["ratios"].keys()
    assert max(map(len, report.table("a case", summary).splitlines())) <= 80


async def test_pipelined_publisher_fills_its_window_and_waits_for_every_acknowledgment():
    started = []
    acknowledged = []
    in_flight = []

    async def send(payload):
        started.append(payload)
        in_flight.append(len(started) - len(acknowledged))
        for _ in range(5):
            await asyncio.sleep(0)
        acknowledged.append(payload)

    await member.publish_pipelined(
        send, in_flight=3, payloads=member.make_payloads(10, 8), rate=None
    )
    assert max(in_flight) == 3
    assert len(set(acknowledged)) == 10


class ScriptedCluster:
    """Two replicas that both handle message 0. One of them handles message 1 at a later poll."""

    def __init__(self):
        self.members = [None, member.Arrivals(2), member.Arrivals(2)]
        self.polls = 0
        for each in self.members[1:]:
            each.on_message(bytes(4))
            each.call = self._poll_of(each)

    def _poll_of(self, arrivals):
        async def poll(*_, **__):
            self.polls += 1
            if self.polls == 5:
                arrivals.on_message((1).to_bytes(4, "big"))
            return {"lost": arrivals.left, "twice": arrivals.twice}

        return poll

    async def times(self, arrivals):
        return arrivals.at

    def cpu_s(self):
        return 0.0


async def test_duplicate_does_not_end_a_turn_early(monkeypatch):
    monkeypatch.setattr(replicas, "POLL_INTERVAL_S", 0)
    monkeypatch.setattr(groups, "TAIL_S", 0)
    due = array.array("d", [time.monotonic()] * 2)
    cluster = ScriptedCluster()
    await replicas.wait_until_handled(2, cluster)
    result = await groups.measure(cluster, due, 0.0)
    assert (result.lost, result.twice) == (0, 1)


@pytest.mark.parametrize(("last_at", "per_s", "missed"), [(2.1, 1, 0), (5, 0.5, 1)])
async def test_paced_turn_reports_its_achieved_rate(last_at, per_s, missed, monkeypatch):
    monkeypatch.setattr(groups, "TAIL_S", 0)
    cluster = ScriptedCluster()
    cluster.members[1].at = [1.1, 0]
    cluster.members[2].at = [0, last_at]
    result = await groups.measure(cluster, [1, 2], 0.0, rate=1)
    assert (result.per_s, result.missed_rate) == (per_s, missed)


async def test_durable_group_recovers_its_backlog():
    system = groups.with_options(configured("plumtree-durable"), engine="aioquic")
    result = await groups.recover(1_000, 2, system)
    assert result.lost == 0


def keeper_systems(*arguments):
    options = groups.parse_arguments(["--keepers", "confirm", *arguments])
    return [groups.configure_keepers(each, options) for each in groups.KEEPER_SYSTEMS.values()]


@pytest.mark.parametrize(("synchronous", "is_synced"), [("normal", False), ("full", True)])
def test_keepers_and_jetstream_have_the_same_fsync_setting(synchronous, is_synced):
    ours, theirs = keeper_systems("--synchronous", synchronous)
    assert ours.options["store_options"]["synchronous"] == synchronous
    assert theirs.options["is_synced"] == is_synced


async def test_confirmed_jobs_are_handled(monkeypatch):
    monkeypatch.setattr(groups, "TAIL_S", 0)
    system = groups.with_options(keeper_systems()[0], engine="aioquic")
    async with groups.start_replicated(system, 1) as cluster:
        result = await groups.confirm(run.Case(groups.SIZE, 20), 5, cluster)
    assert result.lost == 0


async def test_empty_keeper_refills(monkeypatch, capsys):
    monkeypatch.setattr(groups, "TAIL_S", 0)
    monkeypatch.setattr(groups, "IDLE_S", 0.01)
    await groups.refill(20, groups.with_options(keeper_systems()[0], engine="aioquic"))
    assert "an empty keeper refilled" in capsys.readouterr().out


def test_baseline_runs_only_the_groups_that_it_has(tmp_path):
    (tmp_path / "plumtree_quic").mkdir()
    names = ("plumtree-stored", "plumtree-durable", "plumtree-declared")
    assert [report.can_run(tmp_path, configured(each)) for each in names] == [True, True, False]
    assert all(report.can_run(run.ROOT, configured(each)) for each in names)
