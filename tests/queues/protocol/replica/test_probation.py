"""A replica whose calls fail borrows one message at a time, with exponential backoff."""

from plumtree_quic.queues.protocol.replica.probation import Probation

STREAM = (b"web", 1)


def fail(probation, *seqs, now=0.0):
    for seq in seqs:
        probation.on_attempt((STREAM, seq), now, has_failed=True)
    return probation


def assert_next_probe_at(probation, at):
    assert (probation.allowance(8, at - 0.1), probation.allowance(8, at)) == (0, 1)


def test_retries_of_two_messages_limit_nothing():
    assert fail(Probation(), 1, 2, 1, 2, 1).allowance(8, 0.0) == 8


def test_probe_needs_a_free_slot():
    assert fail(Probation(), 1, 2, 3).allowance(0, 100.0) == 0


def test_delay_counts_from_the_failure_of_a_slow_probe_but_not_from_its_retries():
    probation = fail(Probation(), 1, 2, 3)
    probation.on_borrowed((STREAM, 4), 5.0)
    fail(probation, 4, now=12.0)
    fail(probation, 4, 1, now=20.0)
    assert_next_probe_at(probation, 22.0)


def test_probe_without_an_outcome_does_not_end_the_probes():
    probation = fail(Probation(), 1, 2, 3)
    probation.on_borrowed((STREAM, 4), 5.0)
    assert_next_probe_at(probation, 15.0)


def test_success_resets_the_delay():
    probation = fail(Probation(), 1, 2, 3)
    probation.on_borrowed((STREAM, 4), 5.0)
    probation.on_attempt((STREAM, 4), 6.0, has_failed=False)
    assert probation.allowance(8, 6.0) == 8
    assert_next_probe_at(fail(probation, 5, 6, 7, now=10.0), 15.0)


def test_success_of_a_call_that_began_before_the_failures_is_no_recovery():
    probation = Probation()
    for now in (10.0, 11.0):
        probation.on_attempt((STREAM, 1), now, has_failed=True)
    probation.on_attempt((STREAM, 2), 12.0, has_failed=False, began_at=9.0)
    assert probation.is_failing
    probation.on_attempt((STREAM, 3), 12.0, has_failed=False, began_at=10.5)
    assert not probation.is_failing
