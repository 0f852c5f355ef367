"""A released replica keeps the copies of held-back jobs in order, and ignores `stranded`."""

import pytest

from plumtree_quic.proto.groups import horizon
from tests.compat.conftest import since
from tests.compat.test_wire_1_5 import (  # noqa: F401
    KEY,
    add_replica,
    assert_undisturbed,
    mixed,
    stall_large_message,
)
from tests.rigs.waiting import until

pytestmark = pytest.mark.slow


@since("0.4.0", ci=[])
async def test_released_replica_takes_copies_of_held_back_jobs(mixed, released, monkeypatch):  # noqa: F811
    monkeypatch.setattr(horizon, "TIMEOUT_S", 0.0)
    handled = []
    web = await mixed.run(mixed.node("web"))
    first = await mixed.run(add_replica(mixed.node("replica-a", web), handled))
    await web.broadcast(b"0", "orders", headers=KEY)
    await until(lambda: handled)
    sending, resume = await stall_large_message(web, b"1".ljust(200_000), "orders")
    await web.broadcast(b"2", "orders", headers=KEY)
    (group,) = first._lifecycle.groups
    await until(lambda: group.subscription.held_back)
    (parcel,) = group.subscription.held_back
    second = await mixed.spawn(released, "group_member.py", "replica-b", web.address)

    def has_copy(peer):
        return peer.horizon.stranded and peer.held(parcel.stream, parcel.first, parcel.last)

    await until(lambda: any(map(has_copy, group.replica.peers.values())))
    resume()
    await sending
    await second.expect("at")
    calls = mixed.site.folder / "calls"
    await until(lambda: len(handled) + calls.read_text().count("end") == 3)
    ended = [int(line.split()[1]) for line in calls.read_text().splitlines() if "end" in line]
    assert handled + ended == [0, 1, 2]
    await assert_undisturbed(second)
