"""Watches one function of the application, a handler or a subscriber, for `Node.health`."""

import attrs

from plumtree_quic.observe.windows import WINDOW_S

# A function that raised in so many calls, one after the other, is reported. A guess: a handler may
# also raise to tell one asker that its request is wrong.
RAISED_MIN = 5
# A function that works on one message for this long while others wait is reported. A guess.
STUCK_S = 30.0
# Requests may wait this long for a place before that is reported: a burst is no reason.
CROWDED_S = 2.0


@attrs.frozen
class Trouble:
    """What is wrong with a function now.

    said: what it is, with its name. raised: the name of its last exception, if it raises again and
    again. blocked_s: how long it blocked the event loop. is_stuck: whether it does not return.
    waiting: how many requests have waited for a while, because all `places` are taken.
    """

    said: str
    raised: str = ""
    blocked_s: float = 0.0
    is_stuck: bool = False
    places: int = 0
    waiting: int = 0


@attrs.define(eq=False)
class Work:
    """How a function has worked lately. `now` is monotonic seconds.

    Attributes:
        began_at: since when it has worked on a message; None between two messages.
    """

    said: str
    began_at: float | None = None
    _raised: int = 0
    _error: str = ""
    _raised_at: float = 0.0
    _blocked_s: float = 0.0
    _blocked_at: float = float("-inf")

    def note_success(self) -> None:
        """It has returned what it should."""
        self._raised = 0

    def note_error(self, error: BaseException, now: float) -> None:
        """It has raised, or returned what it should not."""
        self._raised += 1
        self._error, self._raised_at = type(error).__name__, now

    def note_blocked(self, took_s: float, now: float) -> None:
        """It has blocked the event loop."""
        if now - self._blocked_at > WINDOW_S or took_s > self._blocked_s:
            self._blocked_s, self._blocked_at = took_s, now

    def look(
        self, now: float, *, others_wait: bool = False, is_overdue: bool = False
    ) -> Trouble | None:
        """Return what is wrong, or None.

        others_wait: whether more messages wait for it. is_overdue: whether calls of it go on for
        which nobody waits.
        """
        raises = self._raised >= RAISED_MIN and now - self._raised_at <= WINDOW_S
        has_blocked = now - self._blocked_at <= WINDOW_S
        began_at = self.began_at
        is_slow = others_wait and began_at is not None and now - began_at > STUCK_S
        if not (raises or has_blocked or is_slow or is_overdue):
            return None
        return Trouble(
            self.said,
            self._error if raises else "",
            self._blocked_s if has_blocked else 0.0,
            is_slow or is_overdue,
        )
