"""The entry point of `plumtree-quic` and `python -m plumtree_quic`."""

import gc
import importlib.util
import os
import sys

from plumtree_quic.errors import PlumtreeError


def main() -> int:
    """Run the command line and return its exit code, like `plumtree_quic.cli.main.run`."""
    try:
        from plumtree_quic.cli.signals import exit_on_signals

        # Install the signal handlers first: a command's imports can take up to a second.
        exit_on_signals(is_service=sys.argv[1:2] == ["node"])
        return _run()
    except PlumtreeError as error:  # on Windows, or without the `cli` extra
        print(f"error: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130


def _run() -> int:
    _reopen_closed_stdio()
    missing = [name for name in ("click", "rich") if importlib.util.find_spec(name) is None]
    if missing:
        from plumtree_quic.system import install_hint

        names = " and ".join(missing)
        raise PlumtreeError(f"the command-line tool requires {names}; {install_hint('cli')}")
    from plumtree_quic.cli.main import run

    exit_code = run(sys.argv[1:])
    try:
        sys.stderr.flush()
    except OSError:
        # The terminal is gone. Discard the buffered log lines, or Python would exit with code 120.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stderr.fileno())
    # Otherwise Python would collect all modules and classes on exit: a seventh of a short command.
    gc.freeze()
    return exit_code


def _reopen_closed_stdio() -> None:
    """Open the null device for any standard stream that the parent closed (`<&-`).

    Otherwise the next socket would get file descriptor 0 and be read as standard input.
    """
    for fd in range(3):
        try:
            os.fstat(fd)
        except OSError:
            os.open(os.devnull, os.O_RDWR)  # gets the lowest free descriptor, which is `fd`
    if sys.stdin is None:
        sys.stdin = os.fdopen(0, closefd=False)
    if sys.stdout is None:
        sys.stdout = os.fdopen(1, "w", closefd=False)
    if sys.stderr is None:
        sys.stderr = os.fdopen(2, "w", closefd=False)


if __name__ == "__main__":
    sys.exit(main())
