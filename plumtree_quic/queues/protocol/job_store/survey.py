"""Limits how much of a fragmented backlog a job store asks about in each pass.

An answer covers a few hundred ranges, so asking about everything four times a second would cost
time in proportion to the backlog. A pass therefore begins at the oldest pending message, goes on
for as long as the answers have news, and always includes the messages that are new or were just
offered. Of the rest, it covers only a few pages, and the next pass resumes after those.

If all replicas crash, the jobs whose results the job store has not read run again. It reads about
3,000 ranges per second, and during a backlog transfer, it gets results only once per page.
"""

from collections import Counter

import attrs

from plumtree_quic.messages.groups import Process

# For each stream, a pass may spend this many answers without news, plus one for every
# FINISHED_PER_PAGE messages that the previous pass found finished.
MIN_PAGES = 2
FINISHED_PER_PAGE = 100


@attrs.define(eq=False, repr=False)
class Survey:
    """The passes of one visit. Add the messages that an answer finishes to `finished_count`."""

    finished_count: int = 0
    _max_pages: int = MIN_PAGES
    _pages: Counter[Process] = attrs.field(factory=Counter)
    _resume_at: dict[Process, int] = attrs.field(factory=dict)

    def begin_pass(self) -> None:
        """Renew the allowance."""
        self._resume_at = {key: seq for key, seq in self._resume_at.items() if key in self._pages}
        self._max_pages = MIN_PAGES + self.finished_count // FINISHED_PER_PAGE
        self.finished_count = 0
        self._pages.clear()

    def skip(self, stream: Process, following: int, required: int) -> int:
        """Return where to continue after an answer without news, from `following` to `required`."""
        self._pages[stream] += 1
        if self._pages[stream] > self._max_pages:
            if following < required:
                self._resume_at.setdefault(stream, following)
            return required
        if self._resume_at.get(stream, 0) > required:
            return required
        return max(following, self._resume_at.pop(stream, 0))
