"""Makes SIGTERM and SIGHUP end a command from its start, also as PID 1 of a container.

The kernel discards a signal for PID 1 unless the process handles it. This module is loaded before
everything else, so keep its imports few.
"""

import os
import signal


def exit_on_signals(*, is_service: bool = False) -> None:
    """Exit on these signals until the command installs handlers of its own.

    is_service: a signal is the normal way to stop the command, so its exit code is 0.
    """

    def end(number: int, _frame: object) -> None:
        if not is_service:
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)  # returns only in PID 1
        # SystemExit could be swallowed, for example by a weakref callback during an import.
        os._exit(0 if is_service else 128 + number)

    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is signal.SIG_DFL:  # nohup ignores SIGHUP
            signal.signal(number, end)
    # The container image blocks SIGTERM, so that it stays pending while the interpreter starts.
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
