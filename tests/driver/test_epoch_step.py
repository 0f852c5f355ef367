"""The epoch of a process whose clock is behind its predecessor's."""

from plumtree_quic.driver.epochs import MAX_EPOCH_STEP_MS, epoch_after

PREVIOUS = 1_800_000_000_000


def test_clock_that_is_ahead_gives_the_epoch():
    assert epoch_after(PREVIOUS, PREVIOUS + 5) == PREVIOUS + 5


def test_processes_that_know_the_same_predecessor_take_different_epochs():
    epochs = {epoch_after(PREVIOUS, PREVIOUS - 55_000 + ms) for ms in range(MAX_EPOCH_STEP_MS)}
    assert epochs == set(range(PREVIOUS + 1, PREVIOUS + MAX_EPOCH_STEP_MS + 1))
