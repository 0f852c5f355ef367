"""Formats log records as JSON or text, and limits how many of one kind are written.

Applications can use it for their own handlers::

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

__all__ = [
    "LINES_MAX",
    "LINES_PER_PEER_MAX",
    "WINDOW_S",
    "JsonLines",
    "Limit",
    "LogLines",
    "TextLines",
    "log_uncaught",
]

# The most lines of one event in a window, and those that one peer can cause. A cluster of a hundred
# nodes needs fewer to start. At 300 bytes a line, an endless event writes 50 MB a day. Guesses.
LINES_MAX = 120
LINES_PER_PEER_MAX = 10
WINDOW_S = 60.0
# The most characters of one field, and of a traceback.
TEXT_CHARACTERS_MAX = 1_000
TRACEBACK_CHARACTERS_MAX = 8_000

_KNOWN = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime", "event", "taskName"}


class JsonLines(logging.Formatter):
    """Formats each record as one JSON object in ASCII.

    It has time (UTC, ISO 8601), level, event, message, and the fields that `extra` gave to the
    record; within a span also trace_id and span_id.
    """

    def format(self, record: logging.LogRecord) -> str:
        """Return the line, without its end."""
        line: dict[str, object] = {
            "time": _time_of(record),
            "level": record.levelname,
            "event": _event_of(record),
            "message": record.getMessage().rstrip("\n")[:TEXT_CHARACTERS_MAX],
        }
        line |= {name: value for name, value in _fields_of(record).items() if name not in line}
        if record.exc_info:
            line["exception"] = self.formatException(record.exc_info)[-TRACEBACK_CHARACTERS_MAX:]
        return json.dumps(line, ensure_ascii=True)


class TextLines(logging.Formatter):
    """Formats records like `logging`, with all texts of peers escaped."""

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802 - logging's name
        """Return the line, escaped so that no message can imitate a line or move a cursor."""
        text = super().formatMessage(record)
        suppressed = getattr(record, "suppressed", 0)
        if suppressed:
            text += f" ({suppressed} more like this were not told)"
        return _visible(text)

    def format(self, record: logging.LogRecord) -> str:
        """Return the line, and an indented traceback: an error may quote a peer, too."""
        first, *others = super().format(record).split("\n")
        return "\n".join((first, *(f"  {_visible(each)}" for each in others)))


class LogLines(TextLines):
    """Formats each record as text with the fields of JsonLines: time, level, event and message,
    then name=value for each field that the message does not contain.
    """

    def __init__(self) -> None:
        super().__init__("%(message)s")

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802 - logging's name
        """Return the line, escaped so that no text of a peer can look like another line."""
        record.message = record.message.rstrip("\n")
        text = super().formatMessage(record)
        fields = "".join(
            f" {name}={_quoted(str(value))}"
            for name, value in _fields_of(record).items()
            if name != "suppressed" and value not in (None, "") and str(value) not in text
        )
        return f"{_time_of(record)} {record.levelname} {_event_of(record)}: {text}{fields}"


def log_uncaught() -> None:
    """Turn Python's warnings and uncaught exceptions into log records."""
    logging.captureWarnings(True)
    logger = logging.getLogger("plumtree_quic")

    def tell(kind: type[BaseException], error: BaseException | None, trace: Any, text: str) -> None:
        if error is not None and not issubclass(kind, KeyboardInterrupt):
            extra = {"event": "uncaught"}
            logger.critical("%s", text, exc_info=(kind, error, trace), extra=extra)

    sys.excepthook = lambda kind, error, trace: tell(
        kind, error, trace, f"an error that nobody caught ends the process: {_summary(error)}"
    )
    threading.excepthook = lambda args: tell(
        args.exc_type,
        args.exc_value,
        args.exc_traceback,
        f"an error that nobody caught has ended a thread: {_summary(args.exc_value)}",
    )
    sys.unraisablehook = lambda args: tell(
        args.exc_type,
        args.exc_value,
        args.exc_traceback,
        f"{args.err_msg or 'an error was ignored'}: {_summary(args.exc_value)}",
    )


def _summary(error: BaseException | None) -> str:
    # The repr of a UnicodeError has the whole text, which may be a password or a file.
    return f"{type(error).__name__}: {error}" if isinstance(error, UnicodeError) else repr(error)


@attrs.define
class _Window:
    ends: float
    told: int = 0
    by_peer: Counter[str] = attrs.field(factory=Counter)
    suppressed: int = 0


class Limit(logging.Filter):
    """Lets at most LINES_MAX records of one event pass in WINDOW_S seconds, and LINES_PER_PEER_MAX
    of one event and peer.

    The next record that passes has the number of dropped ones in `suppressed`. Records without an
    event count by their line of code.

    Args:
        clock: monotonic seconds.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        super().__init__()
        self._clock = clock
        self._windows: dict[str, _Window] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        """Whether this record passes."""
        kind = getattr(record, "event", f"{record.pathname}:{record.lineno}")
        now = self._clock()
        window = self._windows.setdefault(kind, _Window(now + WINDOW_S))
        if now >= window.ends:
            window.ends = now + WINDOW_S
            window.told = 0
            window.by_peer.clear()
        peer = str(getattr(record, "peer", None) or "")
        if window.told >= LINES_MAX or (peer and window.by_peer[peer] >= LINES_PER_PEER_MAX):
            window.suppressed += 1
            return False
        window.told += 1
        if peer:
            window.by_peer[peer] += 1
        if window.suppressed:
            record.suppressed, window.suppressed = window.suppressed, 0
        return True


def _time_of(record: logging.LogRecord) -> str:
    at = datetime.datetime.fromtimestamp(record.created, datetime.UTC)
    return at.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _event_of(record: logging.LogRecord) -> str:
    """Return the event of a record. Records of other packages have the name of their logger."""
    return str(getattr(record, "event", record.name))


def _fields_of(record: logging.LogRecord) -> dict[str, object]:
    """Return the fields that `extra` gave to the record, and its span."""
    fields: dict[str, object] = {**_current_span()}
    for name, value in vars(record).items():
        if name not in _KNOWN and name not in fields:
            fields[name] = _plain(value)
    return fields


def _quoted(text: str) -> str:
    return text if text.isprintable() and " " not in text else json.dumps(text, ensure_ascii=True)


def _visible(text: str) -> str:
    return "".join(
        each if each.isprintable() else each.encode("unicode_escape").decode() for each in text
    )


def _plain(value: object) -> object:
    if value is None or isinstance(value, bool | int | float):
        return value
    return str(value)[:TEXT_CHARACTERS_MAX]


def _current_span() -> dict[str, str]:
    # If this process traces, the module is loaded. Otherwise do not load it.
    trace = sys.modules.get("opentelemetry.trace")
    if trace is None:
        return {}
    context = trace.get_current_span().get_span_context()
    if not context.is_valid:
        return {}
    return {"trace_id": f"{context.trace_id:032x}", "span_id": f"{context.span_id:016x}"}
