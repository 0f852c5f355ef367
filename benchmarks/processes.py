"""Child processes whose unexpected exit ends the benchmark at once, with the process's name."""

import asyncio
import contextlib
import multiprocessing
import signal
import time
from collections.abc import AsyncIterator, Callable, Iterator
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess

# A dying process closes its connections shortly before its exit status is available.
EXIT_STATUS_TIMEOUT_S = 2.0


def exit_error(name: str, status: int) -> SystemExit:
    if status < 0:
        return SystemExit(f"error: {name} was killed by signal {-status}")
    return SystemExit(f"error: {name} exited with status {status}")


class Supervisor:
    """Watches asyncio subprocesses. `supervise` creates it."""

    def __init__(self, interrupt: Callable[[], None]) -> None:
        self._interrupt = interrupt
        self._watchers: dict[asyncio.subprocess.Process, asyncio.Task] = {}
        self.error: SystemExit | None = None

    def watch(self, name: str, process: asyncio.subprocess.Process) -> None:
        async def report_exit() -> None:
            status = await process.wait()
            if self.error is None:
                self.error = exit_error(name, status)
                self._interrupt()

        self._watchers[process] = asyncio.create_task(report_exit())

    def expect_exit(self, process: asyncio.subprocess.Process) -> None:
        self._watchers[process].cancel()

    async def kill_all(self) -> None:
        for process in self._watchers:
            self.expect_exit(process)
            with contextlib.suppress(ProcessLookupError):
                process.kill()
        for process in self._watchers:
            await process.communicate()


@contextlib.asynccontextmanager
async def supervise() -> AsyncIterator[Supervisor]:
    """Interrupt the block with SystemExit if a watched process exits. Kill the rest at its end."""
    scope = asyncio.timeout(None)
    supervisor = Supervisor(lambda: scope.reschedule(0))
    try:
        async with scope:
            yield supervisor
    except TimeoutError:
        if supervisor.error is None:
            raise
    finally:
        await supervisor.kill_all()
    if supervisor.error is not None:
        raise supervisor.error


async def read_line(process: asyncio.subprocess.Process) -> bytes:
    """Read from a watched process. At the end of its output, wait for the supervisor's error."""
    return await process.stdout.readline() or await asyncio.Future()


class ProcessGroup:
    """Starts Python processes. `process_group` creates it."""

    def __init__(self, start_method: str) -> None:
        self._context = multiprocessing.get_context(start_method)
        self.processes: list[BaseProcess] = []

    def start(self, name: str, target: Callable[..., None], *arguments: object) -> Connection:
        """Run `target(pipe, *arguments)` in a new process, and return the pipe's other end."""
        ours, theirs = self._context.Pipe()
        process = self._context.Process(target=target, name=name, args=(theirs, *arguments))
        process.start()
        theirs.close()
        self.processes.append(process)
        return ours


@contextlib.contextmanager
def process_group(start_method: str) -> Iterator[ProcessGroup]:
    """Like `supervise`, but for blocking code on the main thread. Exit status 0 is not an error."""
    group = ProcessGroup(start_method)

    def check(*_: object) -> None:
        for process in group.processes:
            if process.exitcode:
                # A second exception would abort the cleanup.
                signal.signal(signal.SIGCHLD, previous)
                raise exit_error(process.name, process.exitcode)

    previous = signal.signal(signal.SIGCHLD, check)
    try:
        yield group
    except Exception:
        # If a dying process caused this error, SIGCHLD replaces it with the better one.
        time.sleep(EXIT_STATUS_TIMEOUT_S)
        check()
        raise
    finally:
        signal.signal(signal.SIGCHLD, previous)
        for process in group.processes:
            process.kill()
        for process in group.processes:
            process.join()


@contextlib.contextmanager
def spawn(target: Callable[..., None], arguments: dict[str, tuple]) -> Iterator[list[Connection]]:
    """Run `target(pipe, *arguments[name])` in one process per name, and yield the pipes."""
    with process_group("spawn") as group:
        yield [group.start(name, target, *each) for name, each in arguments.items()]
