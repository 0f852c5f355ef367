"""The suspicion timeout as a function of confirmations (Lifeguard)."""

import pytest

from plumtree_quic.ids import MemberKey
from plumtree_quic.proto.membership.suspicion import Suspicion, suspicion_timeout_s


def test_timeout_falls_logarithmically_with_confirmations():
    assert suspicion_timeout_s(5.0, 2, 100) == pytest.approx(8.69, abs=0.01)


@pytest.mark.parametrize("members", [2, 3])
def test_cluster_of_two_or_three_uses_the_minimum_timeout(members):
    assert suspicion_timeout_s(5.0, 1, members) == 5.0


def test_timeout_never_grows_with_confirmations():
    for members in range(2, 20):
        times = [suspicion_timeout_s(5.0, votes, members) for votes in range(1, 8)]
        assert times == sorted(times, reverse=True)
        assert min(times) == 5.0


def test_confirmation_only_brings_the_deadline_forward():
    suspicion = Suspicion(MemberKey(bytes(16)), 100.0, 115.0, timeout_start=100.0)
    suspicion.confirm(5.0, 3, 100)
    assert suspicion.deadline == 105.0
    suspicion.confirm(5.0, 1, 100)
    assert suspicion.deadline == 105.0
