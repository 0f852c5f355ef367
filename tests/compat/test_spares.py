"""A replica of 0.7.0 gets no spares, which it would run out of turn."""

import pytest

from plumtree_quic.proto.groups import horizon
from plumtree_quic.proto.groups.peer import Peer
from tests.compat.conftest import between
from tests.compat.test_wire_1_5 import (  # noqa: F401
    KEY,
    add_replica,
    assert_undisturbed,
    environ,
    is_old,
    mixed,
    record_results,
    stall_large_message,
)
from tests.rigs.waiting import until

pytestmark = pytest.mark.slow


@between("0.7.0", "0.7.0")
async def test_only_an_upgraded_replica_gets_spares(mixed, environ, is_old, monkeypatch):  # noqa: F811
    reports = record_results(monkeypatch, Peer, "start_report")
    monkeypatch.setattr(horizon, "TIMEOUT_S", 0.0)
    handled = []
    web = await mixed.run(mixed.node("web"))
    first = await mixed.run(add_replica(mixed.node("replica-a", web), handled))
    await web.broadcast(b"0", "orders", headers=KEY)
    await until(lambda: handled)
    sending, resume = await stall_large_message(web, b"1".ljust(200_000), "orders")
    await web.broadcast(b"2", "orders", headers=KEY)
    (group,) = first._lifecycle.groups
    second = await mixed.spawn(environ, "group_member.py", "replica-b", web.address)
    await until(lambda: any(each.horizon.barriers for each in group.replica.peers.values()))
    count = len(reports)
    await until(lambda: len(reports) > count)
    has_spares = any(bundle.is_spare for each in reports for bundle in each.bundles)
    assert has_spares == any(each.stranded for each in reports) == (not is_old)
    resume()
    await sending
    await second.expect("at")
    calls = mixed.site.folder / "calls"
    await until(lambda: len(handled) + calls.read_text().count("end") == 3)
    ended = [int(line.split()[1]) for line in calls.read_text().splitlines() if "end" in line]
    assert handled + ended == [0, 1, 2]
    await assert_undisturbed(second)
