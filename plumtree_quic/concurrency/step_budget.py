"""Limits how long the calls of handlers and subscribers run in one event loop iteration.

The loop runs every ready task before it reads a socket again. So the steps of concurrent calls add
up, and could keep the node from answering probes although each of them is short.
"""

import asyncio
from itertools import islice
from weakref import WeakKeyDictionary

import attrs

BUDGET_S = 0.05
"""No further call takes a step in an iteration once the steps so far have taken this long."""
# Noticing the end of an iteration costs a callback, so smaller totals carry over to the next one.
CARRY_OVER_S = 0.01
# Bounds the cost of waking calls that find the budget spent again.
MAX_WAKEUPS = 256


@attrs.define(eq=False, repr=False)
class StepBudget:
    """The time that one loop's calls have used, and the calls that wait for their turn.

    Attributes:
        spent_s: the duration of the steps in the current iteration.
        task_id: the id() of the task that took the last of them. It never has to wait, because
            `Yielder` decides when a running task may yield without overflowing a buffer.
        waiting: the future that wakes each waiting call, in the order of arrival.
    """

    spent_s: float = 0.0
    task_id: int = 0
    waiting: dict[object, asyncio.Future[None]] = attrs.field(factory=dict)
    _is_renewal_due: bool = False
    # The call that has waited longest. It goes next even if others have spent the budget again.
    _next: object = None

    def schedule_renewal(self) -> None:
        """Renew the budget in the next iteration. Call this if `spent_s` exceeds CARRY_OVER_S."""
        if not self._is_renewal_due:
            self._is_renewal_due = True
            asyncio.get_running_loop().call_soon(self._renew)

    def _renew(self) -> None:
        self._is_renewal_due = False
        self.spent_s = 0.0
        self.task_id = 0
        self._next = next(iter(self.waiting), None)
        if self.waiting:
            for future in islice(self.waiting.values(), MAX_WAKEUPS):
                if not future.done():
                    future.set_result(None)
            self.schedule_renewal()

    def join(self, call: object) -> asyncio.Future[None]:
        """Return a future that is done once `has_turn` may be true. A call keeps its place."""
        future = self.waiting[call] = asyncio.get_running_loop().create_future()
        return future

    def has_turn(self, call: object) -> bool:
        """Return whether a call that was woken, or canceled, may take its step now."""
        return self.spent_s <= BUDGET_S or call is self._next

    def leave(self, call: object) -> None:
        """Give up the place that `join` took."""
        del self.waiting[call]


_budgets: WeakKeyDictionary[asyncio.AbstractEventLoop, StepBudget] = WeakKeyDictionary()


def budget_of(loop: asyncio.AbstractEventLoop) -> StepBudget:
    """Return the budget that all nodes and clients on `loop` share."""
    return _budgets.get(loop) or _budgets.setdefault(loop, StepBudget())
