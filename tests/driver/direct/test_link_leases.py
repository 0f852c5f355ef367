"""A link with a pending reply stays open, even if the overlay no longer wants it."""

from types import SimpleNamespace

import pytest

from plumtree_quic.driver.direct.channel import LINGER_S, DirectChannel

PEER = "spiffe://test/node/b"


class Endpoint:
    """Records which links it has been told to maintain."""

    def __init__(self):
        self.maintained = set()

    def link(self, _peer):
        return SimpleNamespace(address=("127.0.0.1", 7946))

    def links(self):
        return []

    def maintain_link(self, peer, _addresses, _now):
        self.maintained.add(peer)

    def release_link(self, peer, _now):
        self.maintained.discard(peer)


@pytest.fixture
def neighbors():
    """The peers that the overlay wants links to."""
    return set()


@pytest.fixture
def endpoint():
    return Endpoint()


@pytest.fixture
def leases(endpoint, neighbors):
    core = SimpleNamespace(overlay=SimpleNamespace(wants=neighbors.__contains__))
    loop = SimpleNamespace(time=lambda: 0.0)
    driver = SimpleNamespace(core=core, endpoint=endpoint, loop=loop, schedule_turn=lambda: None)
    return DirectChannel(driver, None, None, None)


def test_link_lingers_after_the_last_lease_is_released(leases, endpoint):
    leases.lease(PEER).pending_requests -= 1
    leases.expire_leases(1.0)
    lease = leases.lease(PEER)
    leases.expire_leases(50.0)
    assert endpoint.maintained == {PEER}
    lease.pending_requests -= 1
    leases.expire_leases(100.0)
    leases.expire_leases(100.0 + LINGER_S - 1)
    assert endpoint.maintained == {PEER}
    leases.expire_leases(100.0 + LINGER_S)
    assert not endpoint.maintained


def test_link_dropped_by_the_overlay_stays_open_while_leased(leases, endpoint, neighbors):
    neighbors.add(PEER)
    endpoint.maintained.add(PEER)
    lease = leases.lease(PEER)
    neighbors.remove(PEER)
    leases.disconnect_if_idle(PEER, 2.0)
    assert endpoint.maintained == {PEER}
    lease.pending_requests -= 1
    leases.expire_leases(3.0)
    leases.expire_leases(3.0 + LINGER_S)
    assert not endpoint.maintained


def test_link_wanted_by_the_overlay_outlives_its_lease(leases, endpoint, neighbors):
    leases.lease(PEER).pending_requests -= 1
    neighbors.add(PEER)
    leases.expire_leases(1.0)
    leases.expire_leases(1.0 + LINGER_S)
    assert endpoint.maintained == {PEER}
    leases.disconnect_if_idle(PEER, 100.0)
    assert not endpoint.maintained
