"""SIGTERM and SIGHUP handlers for use during startup, which also work as PID 1 in a container.

The kernel discards signals for which PID 1 has not installed a handler. This module is loaded
before everything else, so keep its imports minimal.
"""

import atexit
import os
import signal


def exit_on_signals(*, is_service: bool = False) -> None:
    """Exit on SIGTERM or SIGHUP until the command installs its own handlers.

    `is_service` means that a signal is the normal way to stop the command, so the exit code is 0.
    """
    pid = os.getpid()

    def on_signal(signum: int, _frame: object) -> None:
        if not is_service or os.getpid() != pid:  # a forked child is not the service
            signal.signal(signum, signal.SIG_DFL)
            signal.raise_signal(signum)  # returns only if this process is PID 1
        # Use os._exit, because SystemExit could be swallowed, for example by a weakref callback
        # during an import.
        os._exit(0 if is_service else 128 + signum)

    for signum in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(signum) is signal.SIG_DFL:  # under nohup, SIGHUP stays ignored
            signal.signal(signum, on_signal)
        if is_service:
            # Python removes its handlers as it exits, so a late signal would change the exit code.
            atexit.register(signal.signal, signum, signal.SIG_IGN)
    # Our container image starts with SIGTERM blocked, so that a signal sent during interpreter
    # startup stays pending. Unblock it now that there is a handler.
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
