"""Rate limits for unauthenticated peers, and the bound on their table."""

import pytest

from plumtree_quic.net.accept.acceptor import MAX_TRACKED_ADDRESSES, AcceptBudget

pytestmark = pytest.mark.aioquic


def successes(attempt, count):
    """Return how many of `count` attempts succeed."""
    return sum(attempt() for _ in range(count))


def test_retries_are_limited_to_5000_per_second():
    budget = AcceptBudget()
    assert successes(lambda: budget.may_send_retry(0.0), 20_000) == 5_000
    assert successes(lambda: budget.may_send_retry(1.0), 20_000) == 5_000


def test_address_gets_a_burst_of_100_and_20_handshakes_per_second():
    budget = AcceptBudget()
    assert successes(lambda: budget.may_accept("192.0.2.1", 0.0), 1_000) == 100
    assert successes(lambda: budget.may_accept("192.0.2.1", 1.01), 1_000) == 20


def test_exhausted_address_does_not_affect_others():
    budget = AcceptBudget()
    successes(lambda: budget.may_accept("192.0.2.1", 0.0), 100_000)
    assert successes(lambda: budget.may_accept("192.0.2.2", 0.0), 100) == 100


def test_socket_gets_200_handshakes_per_second():
    budget = AcceptBudget()
    hosts = [f"198.51.100.{number}" for number in range(250)]
    for host in hosts:
        budget.may_accept(host, 0.0)
        budget.may_accept(host, 0.0)
    assert sum(budget.may_accept(host, 1.01) for host in hosts) == 202


def test_retries_do_not_spend_the_handshake_budget():
    budget = AcceptBudget()
    successes(lambda: budget.may_send_retry(0.0), 100_000)
    assert budget.may_accept("192.0.2.1", 0.0)


def test_address_table_is_bounded_with_lru_eviction():
    budget = AcceptBudget()
    successes(lambda: budget.may_accept("busy", 0.0), 1_000)
    bucket = budget._addresses["busy"]
    for number in range(3 * MAX_TRACKED_ADDRESSES):
        budget.may_accept(f"host {number}", 0.0)
        if number % 1_000 == 0:
            budget.may_accept("busy", 0.0)
    assert len(budget._addresses) == MAX_TRACKED_ADDRESSES
    # A new bucket would be full again.
    assert budget._addresses["busy"] is bucket
    assert "host 0" not in budget._addresses
