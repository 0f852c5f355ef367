"""JSON and text log formatters, and a rate-limiting log filter.

Applications can attach them to their own handlers::

    handler = logging.StreamHandler()
    handler.setFormatter(JsonLines())
    handler.addFilter(Limit())
"""

import datetime
import json
import logging
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable
from typing import Any

import attrs

from plumtree_quic import structs
from plumtree_quic.errors import escape

__all__ = [
    "MAX_LINES",
    "MAX_LINES_PER_PEER",
    "WINDOW_S",
    "JsonLines",
    "Limit",
    "LogLines",
    "TextLines",
    "log_uncaught",
]

# The maximum number of lines per event type in each window, in total and per peer. Not tuned:
# starting a 100-node cluster stays below these limits, and they cap an endlessly repeating event at
# 50 MB a day, assuming 300 bytes per line.
MAX_LINES = 120
MAX_LINES_PER_PEER = 10
WINDOW_S = 60.0
# Fields and tracebacks are truncated to these lengths.
MAX_TEXT_CHARACTERS = 1_000
MAX_TRACEBACK_CHARACTERS = 8_000

_STANDARD_FIELDS = {*vars(logging.makeLogRecord({})), "message", "asctime", "event", "taskName"}


class JsonLines(logging.Formatter):
    """Formats each record as a single-line, ASCII-only JSON object.

    The keys are time (UTC, ISO 8601), level, event, message and the record's `extra` fields, plus
    trace_id and span_id inside a span.
    """

    def format(self, record: logging.LogRecord) -> str:
        """Return the JSON line, without a trailing newline."""
        line: dict[str, object] = {
            "time": _format_time(record),
            "level": record.levelname,
            "event": _event_name(record),
            "message": record.getMessage().rstrip("\n")[:MAX_TEXT_CHARACTERS],
        }
        line |= {name: value for name, value in _extra_fields(record).items() if name not in line}
        if record.exc_info:
            line["exception"] = self.formatException(record.exc_info)[-MAX_TRACEBACK_CHARACTERS:]
        return json.dumps(line, ensure_ascii=True)


class TextLines(logging.Formatter):
    """Like `logging.Formatter`, but escapes control characters to prevent log injection."""

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802 - logging's name
        """Return the line, escaped so that a message cannot forge a line or move the cursor."""
        text = super().formatMessage(record)
        suppressed = getattr(record, "suppressed", 0)
        if suppressed:
            text += f" ({suppressed} similar messages suppressed)"
        return escape(text)

    def format(self, record: logging.LogRecord) -> str:
        """Return the line and its indented traceback, both escaped: they may contain peer input."""
        first_line, *traceback_lines = super().format(record).split("\n")
        return "\n".join((first_line, *(f"  {escape(line)}" for line in traceback_lines)))


class LogLines(TextLines):
    """Formats each record as text, with the same fields as JsonLines.

    A line has the time, level, event and message, followed by name=value for each field that does
    not already appear in the message.
    """

    def __init__(self) -> None:
        super().__init__("%(message)s")

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802 - logging's name
        """Return the line, escaped so that text from a peer cannot forge another line."""
        record.message = record.message.rstrip("\n")
        text = super().formatMessage(record)
        fields = "".join(
            f" {name}={_quote_if_needed(str(value))}"
            for name, value in _extra_fields(record).items()
            if name != "suppressed" and value not in (None, "") and str(value) not in text
        )
        return f"{_format_time(record)} {record.levelname} {_event_name(record)}: {text}{fields}"


def log_uncaught() -> None:
    """Turn Python's warnings and uncaught exceptions into log records."""
    logging.captureWarnings(True)
    logger = logging.getLogger("plumtree_quic")

    def log(text: str, exc_type: type[BaseException], error: Any, traceback: Any) -> None:
        if error is not None and not issubclass(exc_type, KeyboardInterrupt):
            exc_info = (exc_type, error, traceback)
            extra = {"event": "uncaught"}
            logger.critical(
                "%s", f"{text}: {_summarize_error(error)}", exc_info=exc_info, extra=extra
            )

    sys.excepthook = lambda *exc_info: log("uncaught exception, exiting", *exc_info)
    threading.excepthook = lambda args: log(
        "uncaught exception in a thread", args.exc_type, args.exc_value, args.exc_traceback
    )
    sys.unraisablehook = lambda args: log(
        args.err_msg or "exception ignored", args.exc_type, args.exc_value, args.exc_traceback
    )


def _summarize_error(error: BaseException) -> str:
    # A UnicodeError's repr includes the whole input, which may be a password or a file.
    return f"{type(error).__name__}: {error}" if isinstance(error, UnicodeError) else repr(error)


@structs.define
class _Window:
    ends_at: float
    logged_count: int = 0
    logged_by_peer: Counter[str] = attrs.field(factory=Counter)
    suppressed: int = 0


class Limit(logging.Filter):
    """Rate-limits log records by event type.

    In each window of WINDOW_S seconds, at most MAX_LINES records pass per event type, and at most
    MAX_LINES_PER_PEER of those for any one peer. The next record of that type to pass carries the
    number of dropped records in its `suppressed` attribute. Records without an `event` attribute
    are grouped by the source line that logged them.

    Records of failed jobs, whose `outcome` is "kept", always pass, because nothing else has the
    reason for the failure. So do those of canceled jobs, because nothing else has their IDs.

    Args:
        clock: returns monotonic time in seconds.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        super().__init__()
        self._clock = clock
        self._windows: dict[str, _Window] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether to log this record."""
        event_type = getattr(record, "event", f"{record.pathname}:{record.lineno}")
        if getattr(record, "outcome", None) == "kept" or event_type == "group.canceled":
            return True
        now = self._clock()
        window = self._windows.setdefault(event_type, _Window(now + WINDOW_S))
        if now >= window.ends_at:
            window.ends_at = now + WINDOW_S
            window.logged_count = 0
            window.logged_by_peer.clear()
        peer = str(getattr(record, "peer", None) or "")
        if window.logged_count >= MAX_LINES or (
            peer and window.logged_by_peer[peer] >= MAX_LINES_PER_PEER
        ):
            window.suppressed += 1
            return False
        window.logged_count += 1
        if peer:
            window.logged_by_peer[peer] += 1
        if window.suppressed:
            record.suppressed = window.suppressed
            window.suppressed = 0
        return True


def _format_time(record: logging.LogRecord) -> str:
    timestamp = datetime.datetime.fromtimestamp(record.created, datetime.UTC)
    return timestamp.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _event_name(record: logging.LogRecord) -> str:
    """Return the record's event name, or its logger name if it has none (other packages)."""
    return str(getattr(record, "event", record.name))


def _extra_fields(record: logging.LogRecord) -> dict[str, object]:
    fields: dict[str, object] = {**_current_span_ids()}
    for name, value in vars(record).items():
        if name not in _STANDARD_FIELDS and name not in fields:
            fields[name] = _to_json_value(value)
    return fields


def _quote_if_needed(text: str) -> str:
    return text if text.isprintable() and " " not in text else json.dumps(text, ensure_ascii=True)


def _to_json_value(value: object) -> object:
    if value is None or isinstance(value, bool | int | float):
        return value
    return str(value)[:MAX_TEXT_CHARACTERS]


def _current_span_ids() -> dict[str, str]:
    # Avoid importing OpenTelemetry: if this process uses tracing, it is already loaded.
    trace = sys.modules.get("opentelemetry.trace")
    if trace is None:
        return {}
    context = trace.get_current_span().get_span_context()
    if not context.is_valid:
        return {}
    return {"trace_id": f"{context.trace_id:032x}", "span_id": f"{context.span_id:016x}"}
