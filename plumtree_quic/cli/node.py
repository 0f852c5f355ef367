"""`plumtree-quic node`: runs one node until SIGTERM, SIGINT or `plumtree-quic leave`."""

import asyncio
import errno
import gc
import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

import click

import plumtree_quic
from plumtree_quic.admin.exits import MISCONFIGURED, exit_status
from plumtree_quic.admin.server import AdminServer
from plumtree_quic.cli.control import escape_payload
from plumtree_quic.cli.flags import read_settings, settings_options
from plumtree_quic.cli.shutdown import SignalHandler
from plumtree_quic.config import PlumtreeConfig, Settings
from plumtree_quic.config.sources import read_file_setting
from plumtree_quic.errors import (
    ConfigError,
    IdentityConflict,
    JoinError,
    MessageTooLarge,
    PlumtreeError,
    quote,
)
from plumtree_quic.logs import JsonLines, Limit, LogLines, log_uncaught
from plumtree_quic.node import Delegate, Message, Node
from plumtree_quic.node.events import members_logger
from plumtree_quic.node.node import runtime_of
from plumtree_quic.pubsub.subscription import Subscription
from plumtree_quic.system import install_hint
from plumtree_quic.wire import MAX_TOPIC_BYTES
lazy from plumtree_quic.runtime.tracing import flush

if TYPE_CHECKING:
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.trace import Tracer

    from plumtree_quic.admin.http import HttpServer

_logger = logging.getLogger("plumtree_quic.cli.node")
_LISTENING_EVENT = "node.listens"

# Timeouts of successive join attempts. The first outlasts the 5 s dial timeout, so that it can
# report why the dial failed. The last is used for all further attempts, and equals the maximum
# backoff between dials to a seed.
_JOIN_TIMEOUTS_S = (6.0, 30.0, 300.0)
# No event signals that a job has moved to the foreground, so poll.
_FOREGROUND_POLL_S = 0.25


class _StdioOptions(NamedTuple):
    print_messages: bool
    read_stdin: bool
    topic: str  # the topic on which stdin lines are broadcast


@click.command()
@settings_options
@click.option("--print", "print_messages", is_flag=True, help="Print each delivered message.")
@click.option("--stdin", "read_stdin", is_flag=True, help="Publish each line of standard input.")
@click.option("--topic", metavar="TOPIC", default="", help="Topic for lines from standard input.")
@click.option("--map", "maps", metavar="NAME", multiple=True, help="Open a shared map. Repeatable.")
@click.option("-v", "--verbose", is_flag=True, help="Same as --log-level=info.")
def node(
    print_messages: bool,
    read_stdin: bool,
    topic: str,
    maps: tuple[str, ...],
    verbose: bool,
    **flags: Any,
) -> int:
    """Run a standalone node, which other commands and local clients reach through --state-dir.

    Settings come from these options, PLUMTREE_* environment variables and the configuration file,
    in that order of precedence. `plumtree-quic config show` lists each value and its source. The
    password for an encrypted key is read only from PLUMTREE_KEY_PASSWORD, because other users can
    see command-line arguments.

    Lines typed at a terminal are published, so a few nodes with --print make a simple chat.

    SIGTERM or Ctrl-C makes the node leave the cluster gracefully within shutdown_timeout. A second
    signal forces it to exit.

    Exits with 2 if a setting is invalid, and with 3 if a newer process is using the same
    certificate; restarting will not help in either case. Exits with 1 on errors that may be
    transient, such as a full disk or a port in use, and if it stops without a store while it has
    jobs that no worker or keeper has taken.
    """
    try:
        settings = read_settings(flags)
    except PlumtreeError as error:
        if _log_format(flags) != "json":
            raise
        _configure_logging("json", verbose)
        return _report_failure(error)
    _configure_logging(settings.node.log_format, verbose or settings.node.log_level == "info")
    try:
        _serve(
            settings, _StdioOptions(print_messages, read_stdin or sys.stdin.isatty(), topic), maps
        )
    except (PlumtreeError, OSError) as error:
        # Re-raise usage errors, so that they are printed as for any other command. Log the rest.
        is_usage_error = isinstance(error, ConfigError) and exit_status(error) == MISCONFIGURED
        is_text_log = settings.node.log_format != "json"
        if (is_usage_error and is_text_log) or isinstance(error, BrokenPipeError):
            raise
        return _report_failure(error)
    return 0


def _log_format(flags: dict[str, Any]) -> str | None:
    """Return the log format, for reporting that other settings are invalid."""
    override: str | None = flags["log_format"] or os.environ.get("PLUMTREE_LOG_FORMAT")
    try:
        return override or read_file_setting(PlumtreeConfig, "log_format", flags["config"])
    except ConfigError:
        return None


def _serve(settings: Settings, stdio: _StdioOptions, maps: tuple[str, ...]) -> None:
    if len(stdio.topic.encode("utf-8", "surrogateescape")) > MAX_TOPIC_BYTES:
        topic = quote(stdio.topic)
        raise ConfigError(f"--topic {topic} is too long: the limit is {MAX_TOPIC_BYTES} bytes")
    provider = _configure_tracing(settings)
    try:
        tracer = provider.get_tracer("plumtree_quic") if provider is not None else None
        with SignalHandler() as signals:
            asyncio.run(_run(settings, signals, tracer, stdio, maps))
    finally:
        if provider is not None:
            flush(provider)


def _report_failure(error: Exception) -> int:
    # Skip an identity conflict, which the node itself has already logged.
    if not isinstance(error, IdentityConflict):
        _log(str(error), logging.ERROR, event="node.failed")
    return exit_status(error)


class _TextFormatter(LogLines):
    """Text log format. The "listens on" line gets no prefix, because scripts parse it."""

    def format(self, record: logging.LogRecord) -> str:
        if getattr(record, "event", "") == _LISTENING_EVENT:
            return record.getMessage()
        return super().format(record)


def _configure_logging(log_format: str, verbose: bool) -> None:
    """Log to stderr in `log_format`, which is "text" or "json"."""
    handler = logging.StreamHandler()
    handler.setFormatter(JsonLines() if log_format == "json" else _TextFormatter())
    handler.addFilter(Limit())
    logging.basicConfig(level=logging.INFO if verbose else logging.WARNING, handlers=[handler])
    # Show membership changes and this command's messages even without --verbose.
    for logger in (_logger, members_logger):
        logger.handlers = [handler]
        logger.propagate = False
        logger.setLevel(logging.INFO)
    log_uncaught()
    # Quiet aioquic's logger: our startup self-test provokes errors that would look real.
    logging.getLogger("quic").setLevel(logging.ERROR)


def _configure_tracing(settings: Settings) -> "TracerProvider | None":
    exporter = settings.node.tracing
    if exporter is None:
        return None
    with settings.naming("tracing"):
        try:
            from plumtree_quic.runtime.tracing import make_provider
        except ImportError:
            raise ConfigError(f"tracing needs OpenTelemetry; {install_hint('tracing')}")
        return make_provider(exporter)


class _ReloadLogger(Delegate):
    """Logs certificate and policy reloads."""

    def on_security_event(self, kind: str, fields: Mapping[str, object]) -> None:
        # The node logs the details of any problem. These lines tell the operator the outcome.
        if kind == "credentials.rotated":
            text = f"reloaded the certificate files; the certificate expires {fields['not_after']}"
            _log(text, event="files.taken")  # "taken" means that the new files are now in use
        elif kind == "credentials.refused":
            text = "keeping the previous certificate files; fix the new ones before restarting"
            _log(text, logging.WARNING, event="files.refused")
        elif kind == "policy.changed":
            _log("reloaded the policy", event="files.taken")
        elif kind == "policy.refused":
            text = "keeping the previous policy; fix the policy file before restarting"
            _log(text, logging.WARNING, event="files.refused")


async def _run(
    settings: Settings,
    signals: SignalHandler,
    tracer: "Tracer | None",
    stdio: _StdioOptions,
    maps: tuple[str, ...],
) -> None:
    node = Node.from_settings(settings, delegate=_ReloadLogger(), tracer=tracer)
    for name in maps:
        node.shared_map(name)
    seeds = settings.node.seeds
    admin = AdminServer(node, settings)
    stop_event = admin.leave_asked  # set by `plumtree-quic leave`
    loop = asyncio.get_running_loop()
    signals.watch_signals(node, stop_event)
    tasks: list[asyncio.Task[None]] = []
    join_task: asyncio.Task[None] | None = None
    await node.start()
    # Exempt long-lived startup objects from garbage collection. Otherwise every full collection
    # pauses the node for 50 to 150 ms and delays all messages in flight.
    gc.freeze()
    try:
        if admin.control is not None:
            await admin.control.start()
        _log(f"{node.id} listens on {node.address}", event=_LISTENING_EVENT)
        version = f"plumtree-quic {plumtree_quic.__version__}, process {os.getpid()}"
        engine = f"packet engine: {node.engine.name} ({node.engine.reason})"
        _log(f"{version}; {engine}", event="node.started")
        if stdio.print_messages:
            tasks.append(loop.create_task(_print_messages(node.subscribe(), stop_event)))
        joined = asyncio.Event()
        if seeds:
            join_task = loop.create_task(_join(node, seeds, joined))
            tasks.append(join_task)
        else:
            joined.set()
        if stdio.read_stdin:
            tasks.append(_start_stdin_reader(node, stdio.topic, joined))
        # Start HTTP after the join has begun, so that the node does not report ready too early.
        await _start_http(admin.http)
        close_watcher = loop.create_task(_stop_when_closed(node, stop_event))
        tasks.append(close_watcher)
        await stop_event.wait()
        signals.start_deadline(node.config.shutdown_timeout)
        if not close_watcher.done():
            _log("leaving", event="node.leaving")
        await node.leave()
        if close_watcher.done() and not close_watcher.cancelled():
            close_watcher.result()  # raises IdentityConflict if that is why the node stopped
    finally:
        if join_task is not None:
            join_task.cancel()  # otherwise the shutdown would be logged as a failed join
        await node.shutdown()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await admin.close()
    if (error := runtime_of(node).state.stranded_error) is not None:
        raise error


async def _start_http(servers: "list[HttpServer]") -> None:
    for server in servers:
        await server.start()
        if server.probes_only:
            _log(f"health and metrics at http://{server.address}", event="http.started")
            continue
        _log(f"live page at http://{server.address}/", event="http.started")
        if server.is_exposed:
            _log(
                "anyone who can reach this address can list the cluster's members and addresses; "
                "use --http-probes to expose only health and metrics",
                logging.WARNING,
                event="http.exposed",
            )


async def _stop_when_closed(node: Node, stop_event: asyncio.Event) -> None:
    """Set `stop_event` when the node closes, e.g. because another process took its identity."""
    try:
        async for _ in node.events():
            pass
        node.members()  # raises the error that closed the node
    finally:
        stop_event.set()


async def _join(node: Node, seeds: tuple[str, ...], joined: asyncio.Event) -> None:
    """Join through the seeds and log each attempt's outcome, retrying while the node runs."""
    timeouts = iter(_JOIN_TIMEOUTS_S)
    timeout_s = next(timeouts)
    while True:
        try:
            reached_count = await node.join(seeds, timeout=timeout_s)
        except JoinError as error:
            _log(str(error), logging.WARNING, event="join.failed")
            timeout_s = next(timeouts, timeout_s)
        except IdentityConflict:
            return  # the node logs the conflict and stops
        except PlumtreeError as error:
            _log(str(error), logging.ERROR, event="join.failed")
            return
        else:
            # The seed list may include this node.
            other_count = len({*seeds}) - (node.id in node.seeds())
            if reached_count:
                _log(f"joined through {reached_count} of {other_count} seeds", event="join.done")
            elif node.peer_count():
                _log("joined", event="join.done")
            elif other_count:
                text = (
                    f"none of the {other_count} other seeds responded; running alone and retrying"
                )
                _log(text, logging.WARNING, event="join.failed")
            joined.set()
            return


async def _print_messages(subscription: Subscription, stop_event: asyncio.Event) -> None:
    """Print messages until the node stops. Stop the node if stdout is closed."""
    try:
        async with subscription:
            async for message in subscription:
                print(format_message(message), flush=True)
    except OSError as error:
        if not isinstance(error, BrokenPipeError):
            text = f"cannot write to standard output: {error.strerror}"
            _log(text, logging.ERROR, event="stdout.failed")
        # Redirect stdout so that the flush at exit cannot fail (Python's "Note on SIGPIPE").
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        stop_event.set()
    except IdentityConflict:
        stop_event.set()  # the node logs the conflict and stops
    except PlumtreeError as error:
        _log(str(error), logging.ERROR, event="print.ended")
        stop_event.set()


def format_message(message: Message) -> str:
    """Format a message as one line, escaping the untrusted payload."""
    topic = f" [{message.topic}]" if message.topic else ""
    return f"{message.origin.name}{topic}: {escape_payload(message.payload)}"


def _read_stdin() -> bytes:
    """Read from standard input. In a terminal's background job, wait for the foreground."""
    # With SIGTTIN blocked, a read in the background fails with EIO instead of stopping the process.
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTTIN])
    while True:
        try:
            # Not sys.stdin: the interpreter aborts at exit if a daemon thread holds its lock.
            return os.read(0, 65_536)
        except OSError as error:
            # A terminal that was closed is no longer a tty.
            if error.errno != errno.EIO or not os.isatty(0):
                raise
        time.sleep(_FOREGROUND_POLL_S)


def _start_stdin_reader(node: Node, topic: str, joined: asyncio.Event) -> asyncio.Task[None]:
    loop = asyncio.get_running_loop()
    batches: asyncio.Queue[list[bytes]] = asyncio.Queue()
    # Allow only one batch of lines in flight, so that a slow cluster applies backpressure to stdin.
    in_flight = threading.Semaphore(1)

    def enqueue(lines: list[bytes]) -> None:
        if lines:
            in_flight.acquire()
            loop.call_soon_threadsafe(batches.put_nowait, lines)

    def read() -> None:
        # Runs in a thread because stdin may be a regular file, which event loops cannot poll.
        partial_line = b""
        try:
            while chunk := _read_stdin():
                *lines, partial_line = (partial_line + chunk).split(b"\n")
                # An oversized line will be rejected anyway, so do not buffer all of it.
                partial_line = partial_line[: node.config.max_message_size + 1]
                enqueue(lines)
            enqueue([partial_line] if partial_line else [])
        except OSError as error:  # for example, the terminal was closed
            text = f"cannot read standard input: {error.strerror}; no more lines will be sent"
            _log(text, logging.WARNING, event="stdin.failed")
        except RuntimeError:
            return  # the event loop is closed, so the node has stopped

    threading.Thread(target=read, daemon=True, name="stdin").start()
    return loop.create_task(_broadcast_lines(batches, in_flight, node, topic, joined))


async def _broadcast_lines(
    batches: "asyncio.Queue[list[bytes]]",
    in_flight: threading.Semaphore,
    node: Node,
    topic: str,
    joined: asyncio.Event,
) -> None:
    while True:
        lines = await batches.get()
        if not joined.is_set():
            # Lines sent before joining would be lost: new members do not receive older messages.
            _log("holding input until a seed responds", event="stdin.waits")
            await joined.wait()
        for line in lines:
            try:
                await node.broadcast(line.rstrip(b"\r"), topic=topic)
            except MessageTooLarge as error:
                _log(f"not sent: {error}", logging.WARNING, event="stdin.refused")
            except PlumtreeError as error:
                text = f"no more lines will be sent: {error}"
                _log(text, logging.WARNING, event="stdin.refused")
                return
        in_flight.release()


def _log(text: str, level: int = logging.INFO, *, event: str) -> None:
    # The terminal may be gone (SIGHUP). The logging module ignores write errors, so the node can
    # still leave gracefully.
    _logger.log(level, "%s", text, extra={"event": event}, stacklevel=2)
