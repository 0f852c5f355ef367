"""A link on which a reply is awaited stays, whatever the overlay wants."""

from types import SimpleNamespace

import pytest

from plumtree_quic.driver.direct.channel import LINGER_S, LinkLeases

PEER = "spiffe://test/node/b"


class Endpoint:
    """Knows which links are wanted."""

    def __init__(self):
        self.wanted = set()

    def link(self, _peer):
        return SimpleNamespace(address=("127.0.0.1", 7946))

    def want(self, peer, _addresses, _now):
        self.wanted.add(peer)

    def unwant(self, peer, _now):
        self.wanted.discard(peer)


@pytest.fixture
def neighbours():
    """The links that the overlay wants."""
    return set()


@pytest.fixture
def endpoint():
    return Endpoint()


@pytest.fixture
def kept(endpoint, neighbours):
    core = SimpleNamespace(overlay=SimpleNamespace(wants=neighbours.__contains__))
    return LinkLeases(lambda: core, endpoint, lambda: None)


def test_a_link_stays_until_some_time_after_the_last_reply(kept, endpoint):
    kept.acquire(PEER, 1.0)
    kept.acquire(PEER, 2.0)
    kept.release(PEER, 3.0)
    kept.expire(100.0)
    assert endpoint.wanted == {PEER}
    kept.release(PEER, 100.0)
    kept.expire(100.0 + LINGER_S - 1)
    assert endpoint.wanted == {PEER}
    kept.expire(100.0 + LINGER_S)
    assert not endpoint.wanted


def test_a_link_that_the_overlay_gives_up_stays_while_a_reply_is_awaited(
    kept, endpoint, neighbours
):
    neighbours.add(PEER)
    endpoint.wanted.add(PEER)
    kept.acquire(PEER, 1.0)
    neighbours.remove(PEER)
    kept.disconnect_if_idle(PEER, 2.0)
    assert endpoint.wanted == {PEER}
    kept.release(PEER, 3.0)
    kept.expire(3.0 + LINGER_S)
    assert not endpoint.wanted


def test_a_link_that_the_overlay_wants_stays_for_good(kept, endpoint, neighbours):
    kept.acquire(PEER, 1.0)
    neighbours.add(PEER)
    kept.release(PEER, 1.0)
    kept.expire(1.0 + LINGER_S)
    assert endpoint.wanted == {PEER}
    kept.disconnect_if_idle(PEER, 100.0)
    assert not endpoint.wanted
