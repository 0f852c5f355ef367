"""A timer heap for the links (QUIC connections) of an endpoint."""

import heapq

from plumtree_quic.net.link import Link


class Timers:
    """One timer per link. A timer may fire early, but never late.

    Every packet postpones a link's deadline. Updating the heap that often would be expensive, so
    `reschedule` updates a timer lazily, once it reaches the top of the heap.
    """

    def __init__(self) -> None:
        self._heap: list[tuple[float, int, Link]] = []
        # Tie-breaker: timers with equal deadlines fire in the order they were set.
        self._sequence = 0

    def arm(self, link: Link) -> None:
        """Ensure that the timer of `link` fires no later than its deadline."""
        due = link.next_deadline()
        if link.timer_at is not None and link.timer_at <= due:
            return
        link.timer_at = due
        self._sequence += 1
        heapq.heappush(self._heap, (due, self._sequence, link))

    def next_deadline(self) -> float | None:
        """Return the time at which the next timer fires, or None."""
        heap = self._heap
        while heap:
            due, _, link = heap[0]
            if link.timer_at == due:
                return due
            # Stale entry: the link has ended or has an earlier timer.
            heapq.heappop(heap)
        return None

    def reschedule(self) -> None:
        """Move early timers to their links' current deadlines, until the next to fire is exact."""
        heap = self._heap
        while heap:
            due, _, link = heap[0]
            if link.timer_at != due:
                heapq.heappop(heap)
                continue
            try:
                deadline = link.next_deadline()
            except Exception:
                # The link will raise again when its timer fires, and the endpoint will drop it.
                return
            if deadline <= due:
                return
            link.timer_at = deadline
            self._sequence += 1
            heapq.heapreplace(heap, (deadline, self._sequence, link))

    def pop(self, now: float) -> Link | None:
        """Return a link whose timer is due at `now` and clear that timer, or return None."""
        heap = self._heap
        while heap and heap[0][0] <= now:
            due, _, link = heapq.heappop(heap)
            if link.timer_at == due:
                link.timer_at = None
                return link
        return None
