"""Forks the test process, as a process pool or a pre-fork server does."""

import contextlib
import os
import signal
import warnings


def fork():
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # the test process has threads
        return os.fork()


def in_child(check):
    """Run `check` in a forked child, and return its result or exception as a string."""
    read_fd, write_fd = os.pipe()
    child = fork()
    if child == 0:
        try:
            result = check()
        except BaseException as error:
            result = f"{type(error).__name__}: {error}"
        os.write(write_fd, str(result).encode())
        os._exit(0)
    os.close(write_fd)
    with open(read_fd, "rb") as pipe:
        result = pipe.read().decode()
    os.waitpid(child, 0)
    return result


@contextlib.contextmanager
def idle_child():
    """Keep an idle forked child alive during the block."""
    read_fd, write_fd = os.pipe()
    child = fork()
    if child == 0:
        os.write(write_fd, b"!")
        signal.pause()
        os._exit(0)
    # Wait until the child has released the resources that it inherited.
    os.read(read_fd, 1)
    os.close(read_fd)
    os.close(write_fd)
    try:
        yield
    finally:
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)
