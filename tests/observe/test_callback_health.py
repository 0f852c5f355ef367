"""When a function of the application is in trouble."""

from plumtree_quic.observe.callback_health import RAISED_MIN, STUCK_S, Trouble, Work
from plumtree_quic.observe.windows import WINDOW_S


def test_a_function_that_raises_each_time_is_in_trouble_until_it_works_or_rests():
    work = Work("f")
    for now in range(RAISED_MIN - 1):
        work.note_error(KeyError("tea"), now)
    assert work.look(now) is None
    work.note_error(ValueError("tea"), now)
    assert work.look(now) == Trouble("f", "ValueError")
    assert work.look(now + WINDOW_S + 1) is None
    work.note_success()
    assert work.look(now) is None


def test_the_longest_block_of_the_last_minute_counts():
    work = Work("f")
    work.note_blocked(2.0, 10.0)
    work.note_blocked(1.0, 20.0)
    assert work.look(30.0) == Trouble("f", blocked_s=2.0)
    assert work.look(10.0 + WINDOW_S + 1) is None
    work.note_blocked(1.0, 100.0)
    assert work.look(100.0) == Trouble("f", blocked_s=1.0)


def test_long_work_is_no_trouble_while_nothing_else_waits():
    work = Work("f", began_at=10.0)
    late = 10.0 + STUCK_S + 1
    assert work.look(late) is None
    assert work.look(late - 2, others_wait=True) is None
    assert work.look(late, others_wait=True) == Trouble("f", is_stuck=True)
    work.began_at = None
    assert work.look(late, others_wait=True) is None
