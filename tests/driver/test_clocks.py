"""Detection of system suspend and wall-clock steps."""

import pytest

from plumtree_quic.driver.clocks import ClockJump, Clocks


class Machine:
    """Three fake clocks. The monotonic clock stops while the machine is suspended."""

    def __init__(self, *, counts_sleep=True):
        self.monotonic, self.wall, self.boot = 500.0, 1_700_000_000.0, 900.0
        # Seconds for which the process is preempted after each successive clock read.
        self.preemptions = []
        boottime = (lambda: self.read("boot")) if counts_sleep else None
        self.clocks = Clocks(lambda: self.read("monotonic"), lambda: self.read("wall"), boottime)

    def read(self, clock):
        value = getattr(self, clock)
        self.run(self.preemptions.pop(0) if self.preemptions else 0.0)
        return value

    def run(self, seconds):
        self.monotonic += seconds
        self.sleep(seconds)

    def sleep(self, seconds):
        self.boot += seconds
        self.wall += seconds

    def check(self):
        return self.clocks.check()


def near(slept_s, stepped_s):
    return ClockJump(pytest.approx(slept_s, abs=1e-3), pytest.approx(stepped_s, abs=1e-3))


def test_clocks_that_advance_together_report_no_jump():
    machine = Machine()
    for _ in range(100):
        machine.run(3_600.0)
        assert machine.check() is None


def test_suspend_is_reported_once_with_its_duration():
    machine = Machine()
    machine.run(5.0)
    machine.sleep(40.0)
    assert machine.check() == near(40.0, 0.0)
    machine.run(5.0)
    assert machine.check() is None


@pytest.mark.parametrize("step_s", [86_400.0, -86_400.0, 3.0])
def test_wall_clock_step_is_reported_once_and_not_as_a_suspend(step_s):
    machine = Machine()
    machine.run(5.0)
    machine.wall += step_s
    assert machine.check() == near(0.0, step_s)
    machine.run(5.0)
    assert machine.check() is None


def test_suspend_looks_like_a_step_without_a_boot_clock():
    machine = Machine(counts_sleep=False)
    machine.sleep(40.0)
    assert machine.check() == near(0.0, 40.0)


def test_leap_second_and_read_jitter_are_not_jumps():
    machine = Machine()
    machine.wall += 1.0
    assert machine.check() is None
    for _ in range(100):
        machine.run(1.0)
        machine.boot += 0.3
        assert machine.check() is None
        machine.boot -= 0.3
        assert machine.check() is None


def test_real_clocks_agree():
    clocks = Clocks()
    jumps = [clocks.check() for _ in range(100)]
    assert jumps.count(None) > 90


@pytest.mark.parametrize("preemptions", [[3.0], [0.0, 3.0], [0.0, 0.0, 3.0], [3.0, 3.0, 0.0, 3.0]])
def test_preemption_between_reads_is_not_a_jump(preemptions):
    machine = Machine()
    for _ in range(3):
        machine.run(5.0)
        machine.preemptions = list(preemptions)
        assert machine.check() is None


def test_preemption_during_the_initial_reads_is_not_a_later_jump():
    machine = Machine()
    machine.preemptions = [3.0, 3.0, 3.0]
    clocks = Clocks(
        lambda: machine.read("monotonic"),
        lambda: machine.read("wall"),
        lambda: machine.read("boot"),
    )
    machine.run(5.0)
    assert clocks.check() is None


def test_real_jump_is_reported_even_if_every_read_is_preempted():
    machine = Machine()
    machine.run(5.0)
    machine.sleep(40.0)
    machine.preemptions = [0.02] * 60
    jump = machine.check()
    assert jump.suspended_s == pytest.approx(40.0, abs=0.1)
    assert jump.stepped_s == 0.0
