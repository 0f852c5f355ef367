"""`plumtree-quic node`: runs one node until SIGTERM, SIGINT or `plumtree-quic leave`."""

import asyncio
import gc
import logging
import os
import sys
import threading
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import click

import plumtree_quic
from plumtree_quic.admin.exits import WRONG, exit_status
from plumtree_quic.admin.server import AdminServer
from plumtree_quic.cli.control import escaped
from plumtree_quic.cli.flags import read_settings, settings_flags
from plumtree_quic.cli.shutdown import Ending
from plumtree_quic.config import Settings
from plumtree_quic.errors import (
    ConfigError,
    IdentityConflict,
    JoinError,
    MessageTooLarge,
    PlumtreeError,
    quote,
)
from plumtree_quic.logs import JsonLines, Limit, LogLines, log_uncaught
from plumtree_quic.node import Delegate, Message, Node, Subscription
from plumtree_quic.node.events import members_logger
from plumtree_quic.wire import TOPIC_BYTES_MAX

if TYPE_CHECKING:
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.trace import Tracer

    from plumtree_quic.admin.http import HttpServer

# The logger for the lines of this command itself.
_told = logging.getLogger("plumtree_quic.cli.node")
_LISTENS = "node.listens"

# A dial fails after 5 s, so the first timeout can report a reason. The last one is the longest
# pause between dials of a seed.
_JOIN_TIMEOUTS_S = (6.0, 30.0, 300.0)


@click.command()
@settings_flags
@click.option("--print", "prints", is_flag=True, help="Print each delivered message.")
@click.option("--stdin", "reads", is_flag=True, help="Broadcast each line of standard input.")
@click.option("--topic", default="", help="Topic of the lines read from standard input.")
@click.option("-v", "--verbose", is_flag=True, help="The same as --log-level=info.")
def node(prints: bool, reads: bool, topic: str, verbose: bool, **flags: Any) -> int:
    """Run one node. Its settings come from these options, from PLUMTREE_ variables
    (PLUMTREE_LISTEN, ...) and from a file, in this order. `plumtree-quic config show` shows each
    value and its place.

    With --print it prints each delivered message, and broadcasts the lines typed at a terminal, so
    that three terminals make a chat. The password of an encrypted key comes from
    PLUMTREE_KEY_PASSWORD alone, because other users can see arguments.

    SIGTERM or Ctrl-C lets it leave the cluster within shutdown_timeout. A second one ends it at
    once.

    Exits with 2 if a setting is wrong, and with 3 if another process that started later has its
    certificate. A restart helps in neither case. Exits with 1 for problems that may pass, like a
    full disk or a port in use.
    """
    try:
        settings = read_settings(flags)
    except PlumtreeError as error:
        if (flags["log_format"] or os.environ.get("PLUMTREE_LOG_FORMAT")) != "json":
            raise
        _open_log("json", verbose)
        return _fail(error)
    _open_log(settings.node.log_format, verbose or settings.node.log_level == "info")
    try:
        _serve(settings, prints=prints, reads=reads or sys.stdin.isatty(), topic=topic)
    except (PlumtreeError, OSError) as error:
        # Report a wrong call as every command does. Later errors of a node go to its log.
        is_wrong = isinstance(error, ConfigError) and exit_status(error) == WRONG
        if (is_wrong and settings.node.log_format != "json") or isinstance(error, BrokenPipeError):
            raise
        return _fail(error)
    return 0


def _serve(settings: Settings, *, prints: bool, reads: bool, topic: str) -> None:
    """Run the node until it ends."""
    if len(topic.encode("utf-8", "surrogateescape")) > TOPIC_BYTES_MAX:
        raise ConfigError(f"--topic {quote(topic)} is too long: {TOPIC_BYTES_MAX} bytes at most")
    tracing = _open_tracing(settings)
    try:
        tracer = tracing.get_tracer("plumtree_quic") if tracing is not None else None
        with Ending() as ending:
            asyncio.run(_run(settings, ending, tracer, prints=prints, reads=reads, topic=topic))
    finally:
        if tracing is not None:
            from plumtree_quic.node.tracing import flush

            flush(tracing)


def _fail(error: Exception) -> int:
    # The node has already logged a conflict of identities.
    if not isinstance(error, IdentityConflict):
        _say(str(error), logging.ERROR, event="node.failed")
    return exit_status(error)


class _TextLines(LogLines):
    """The line that says where the node listens is plain text, because programs read it."""

    def format(self, record: logging.LogRecord) -> str:
        """Return the line, and those of a traceback."""
        if getattr(record, "event", "") == _LISTENS:
            return record.getMessage()
        return super().format(record)


def _open_log(lines: str, verbose: bool) -> None:
    """Send the log to standard error. lines: "text" or "json"."""
    handler = logging.StreamHandler()
    handler.setFormatter(JsonLines() if lines == "json" else _TextLines())
    handler.addFilter(Limit())
    logging.basicConfig(level=logging.INFO if verbose else logging.WARNING, handlers=[handler])
    # Show news of members and the lines of this command without --verbose, too.
    for each in (_told, members_logger):
        each.handlers, each.propagate = [handler], False
        each.setLevel(logging.INFO)
    log_uncaught()
    # Hide aioquic's own lines: the self-test provokes errors in them that look like failures.
    logging.getLogger("quic").setLevel(logging.ERROR)


def _open_tracing(settings: Settings) -> "TracerProvider | None":
    exporter = settings.node.tracing
    if exporter is None:
        return None
    with settings.naming("tracing"):
        try:
            from plumtree_quic.node.tracing import make_provider
        except ImportError:
            raise ConfigError("tracing needs OpenTelemetry: pip install 'plumtree-quic[tracing]'")
        return make_provider(exporter)


class _Narrator(Delegate):
    """Says on standard error which files the node has taken."""

    def on_security_event(self, kind: str, fields: Mapping[str, object]) -> None:
        # Problems are warnings in the log. These lines confirm what an operator has done.
        if kind == "credentials.rotated":
            text = f"new certificate files are in use; our certificate ends {fields['not_after']}"
            _say(text, event="files.taken")
        elif kind == "credentials.refused":
            text = "the former certificate files stay in use; a new start would need good ones"
            _say(text, logging.WARNING, event="files.refused")
        elif kind == "policy.changed":
            _say("the new policy is in use", event="files.taken")


async def _run(
    settings: Settings,
    ending: Ending,
    tracer: "Tracer | None",
    *,
    prints: bool,
    reads: bool,
    topic: str,
) -> None:
    running = Node.from_settings(settings, join=True, delegate=_Narrator(), tracer=tracer)
    seeds = settings.node.seeds
    admin = AdminServer(running, settings)
    stop = admin.leave_asked
    loop = asyncio.get_running_loop()
    ending.watch_signals(running, stop)
    tasks: list[asyncio.Task[None]] = []
    joining: asyncio.Task[None] | None = None
    await running.start()
    # Exclude all imported objects from garbage collection, for they stay anyway. Otherwise each
    # full collection stops the node for 50 to 150 ms, and delays every message on its way.
    gc.freeze()
    try:
        if admin.control is not None:
            await admin.control.start()
        _say(f"{running.id} listens on {running.address}", event=_LISTENS)
        version = f"plumtree-quic {plumtree_quic.__version__}, process {os.getpid()}"
        engine = f"packets are carried by {running.engine.name} ({running.engine.reason})"
        _say(f"{version}; {engine}", event="node.started")
        if prints:
            tasks.append(loop.create_task(_print(running.subscribe(), stop)))
        joined = asyncio.Event()
        if seeds:
            joining = loop.create_task(_join(running, seeds, joined))
            tasks.append(joining)
        else:
            joined.set()
        if reads:
            _read_lines(loop, running, topic, joined, tasks)
        # After the join: a node is not ready before that has ended.
        await _start_http(admin.http)
        watch = loop.create_task(_until_closed(running, stop))
        tasks.append(watch)
        await stop.wait()
        ending.begin(running.config.shutdown_timeout)
        if not watch.done():
            _say("leaving", event="node.leaving")
        await running.leave()
        conflict = watch.exception() if watch.done() and not watch.cancelled() else None
        if conflict is not None:
            raise conflict
    finally:
        if joining is not None:
            joining.cancel()  # that the node ends is no news of its seeds
        await running.shutdown()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await admin.close()


async def _start_http(servers: "list[HttpServer]") -> None:
    for server in servers:
        await server.start()
        if server.probes_only:
            _say(f"health and metrics at http://{server.address}", event="http.started")
            continue
        _say(f"live page at http://{server.address}/", event="http.started")
        if server.is_exposed:
            _say(
                "whoever reaches that address can read who is in this cluster, and where; "
                "--http-probes serves health and metrics alone",
                logging.WARNING,
                event="http.exposed",
            )


async def _until_closed(running: Node, stop: asyncio.Event) -> None:
    """End the command when the node stops by itself, because another process has its identity."""
    try:
        async for _ in running.events():
            pass
        running.members()
    finally:
        stop.set()


async def _join(running: Node, seeds: tuple[str, ...], joined: asyncio.Event) -> None:
    """Report whether a seed has answered. The node goes on trying them as long as it runs."""
    patience = iter(_JOIN_TIMEOUTS_S)
    timeout_s = next(patience)
    while True:
        try:
            count = await running.join(seeds, timeout=timeout_s)
        except JoinError as error:
            _say(str(error), logging.WARNING, event="join.failed")
            timeout_s = next(patience, timeout_s)
        except IdentityConflict:
            return  # the node ends, and says why
        except PlumtreeError as error:
            _say(str(error), logging.ERROR, event="join.failed")
            return
        else:
            # All nodes may have the same list.
            others = len({*seeds}) - (running.id in running.seeds())
            if count:
                _say(f"joined through {count} of {others} seeds", event="join.done")
            elif running.peer_count():
                _say("joined", event="join.done")
            elif others:
                _say(
                    f"none of the {others} other seeds has answered: this node is alone, and goes "
                    "on trying",
                    logging.WARNING,
                    event="join.failed",
                )
            joined.set()
            return


async def _print(subscription: Subscription, stop: asyncio.Event) -> None:
    """Print messages until the node ends. End the node when nobody reads standard output."""
    try:
        async with subscription:
            async for message in subscription:
                print(render(message), flush=True)
    except BrokenPipeError:
        # The rest of the buffer must not raise again at exit (Python's "Note on SIGPIPE").
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        stop.set()
    except OSError as error:
        text = f"standard output cannot be written: {error.strerror}"
        _say(text, logging.ERROR, event="stdout.failed")
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        stop.set()
    except IdentityConflict:
        stop.set()  # the node ends, and says why
    except PlumtreeError as error:
        _say(str(error), logging.ERROR, event="print.ended")
        stop.set()


def render(message: Message) -> str:
    """Return a message as one line for a terminal, escaped, because a peer may have written
    anything.
    """
    topic = f" [{message.topic}]" if message.topic else ""
    return f"{message.origin.name}{topic}: {escaped(message.payload)}"


def _read_lines(
    loop: asyncio.AbstractEventLoop,
    running: Node,
    topic: str,
    joined: asyncio.Event,
    tasks: list[asyncio.Task[None]],
) -> None:
    chunks: asyncio.Queue[list[bytes]] = asyncio.Queue()
    # Only one chunk is on its way at a time, so a slow cluster stops the pipe, and memory stays
    # flat.
    sent = threading.Semaphore(1)

    def hand_over(whole: list[bytes]) -> None:
        if whole:
            sent.acquire()
            loop.call_soon_threadsafe(chunks.put_nowait, whole)

    def read() -> None:
        # A thread, because standard input may be a file, and event loops cannot wait for files.
        # os.read instead of sys.stdin, whose lock would abort the interpreter at exit.
        rest = b""
        try:
            while chunk := os.read(0, 65_536):
                *whole, rest = (rest + chunk).split(b"\n")
                # A line that is too long for a message is rejected anyway, so do not collect all of
                # it.
                rest = rest[: running.config.max_message_size + 1]
                hand_over(whole)
            hand_over([rest] if rest else [])
        except OSError as error:  # a terminal that is gone, for one
            text = f"standard input cannot be read: {error.strerror}; no more lines are sent"
            _say(text, logging.WARNING, event="stdin.failed")
        except RuntimeError:
            return  # the loop is closed: the node is gone

    threading.Thread(target=read, daemon=True, name="stdin").start()
    tasks.append(loop.create_task(_broadcast_lines(chunks, sent, running, topic, joined)))


async def _broadcast_lines(
    chunks: "asyncio.Queue[list[bytes]]",
    sent: threading.Semaphore,
    running: Node,
    topic: str,
    joined: asyncio.Event,
) -> None:
    while True:
        lines = await chunks.get()
        if not joined.is_set():
            # Nobody would get these lines: a new member receives no older messages.
            _say("lines wait until a seed answers", event="stdin.waits")
            await joined.wait()
        for line in lines:
            try:
                await running.broadcast(line.rstrip(b"\r"), topic=topic)
            except MessageTooLarge as error:
                _say(f"not sent: {error}", logging.WARNING, event="stdin.refused")
            except PlumtreeError as error:
                text = f"no more lines are sent: {error}"
                _say(text, logging.WARNING, event="stdin.refused")
                return
        sent.release()


def _say(text: str, level: int = logging.INFO, *, event: str, **fields: object) -> None:
    # The terminal may be gone (SIGHUP). logging ignores that, so the node can still leave.
    _told.log(level, "%s", text, extra={"event": event, **fields}, stacklevel=2)
