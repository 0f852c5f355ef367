"""Log lines: one record per line, control characters escaped, and each event rate-limited."""

import json
import logging
import sys

import pytest
from opentelemetry import trace
from opentelemetry.trace import NonRecordingSpan, SpanContext

from plumtree_quic.logs import (
    MAX_LINES,
    MAX_LINES_PER_PEER,
    MAX_TEXT_CHARACTERS,
    WINDOW_S,
    JsonLines,
    Limit,
    LogLines,
    TextLines,
)


def record(message="link up: %s", *args, level=logging.INFO, exc_info=None, **extra):
    entry = logging.getLogger("test").makeRecord(
        "test", level, "file.py", 7, message, args, exc_info, extra=extra
    )
    entry.created = 1_700_000_000.25
    return entry


def test_record_is_one_json_object_with_its_fields():
    line = JsonLines().format(record("link up: %s", "b", event="link.up", peer="b", code=16))
    assert json.loads(line) == {
        "time": "2023-11-14T22:13:20.250Z",
        "level": "INFO",
        "event": "link.up",
        "message": "link up: b",
        "peer": "b",
        "code": 16,
    }


@pytest.mark.threat("disclosure")
@pytest.mark.parametrize("hostile", ["a\nERROR forged", "\x1b[2J", "\u202egnp.exe", "\u2028x", "é"])
def test_peer_input_cannot_break_out_of_its_line(hostile):
    """A peer's text contains newlines or control characters. It cannot break out of its log
    line.
    """
    line = JsonLines().format(record("%s", hostile, event="x", reason=hostile))
    assert line.isascii()
    assert line.isprintable()
    assert json.loads(line)["message"] == json.loads(line)["reason"] == hostile
    text = TextLines("%(levelname)s %(message)s").format(record("%s", hostile))
    assert text.isprintable()


def test_text_format_has_the_same_fields_as_json():
    entry = record("3 were lost", event="loss", reason="order_gaps", count=3, what="a b", peer="")
    line = LogLines().format(entry)
    assert line == ('2023-11-14T22:13:20.250Z INFO loss: 3 were lost reason=order_gaps what="a b"')
    fields = json.loads(JsonLines().format(entry))
    assert all(str(value) in line for value in fields.values())
    assert LogLines().format(record("x", event="y", reason="\x1b[2J")).isprintable()
    assert " INFO test: x" in LogLines().format(record("x\n")), "a record from another package"


def test_line_length_is_bounded():
    line = JsonLines().format(record("%s", "x" * 10**6, event="x", reason="y" * 10**6))
    assert len(line) < 2 * MAX_TEXT_CHARACTERS + 200


def test_traceback_is_a_json_field():
    try:
        raise ValueError("two\nlines")
    except ValueError:
        line = JsonLines().format(record("failed", event="x", exc_info=sys.exc_info()))
    assert "\n" not in line
    assert json.loads(line)["exception"].endswith("ValueError: two\nlines")


def test_traceback_lines_cannot_forge_a_record():
    try:
        raise ValueError("\x1b[2Jtwo\nERROR forged\rERROR forged")
    except ValueError:
        failed = record("failed", level=logging.ERROR, exc_info=sys.exc_info())
    first, *others = TextLines("%(levelname)s %(message)s").format(failed).split("\n")
    assert first == "ERROR failed"
    assert others[-1] == r"  ERROR forged\rERROR forged"
    assert all(each.startswith("  ") and each.isprintable() for each in others)


def test_record_in_a_span_has_its_trace_id():
    with trace.use_span(NonRecordingSpan(SpanContext(0xABC, 0xDEF, is_remote=False))):
        line = json.loads(JsonLines().format(record(event="x", trace_id="of the message")))
    assert (line["trace_id"], line["span_id"]) == (f"{0xABC:032x}", f"{0xDEF:016x}")
    line = json.loads(JsonLines().format(record(event="x", trace_id="of the message")))
    assert line["trace_id"] == "of the message"


def test_event_is_rate_limited_and_suppressed_lines_are_counted():
    now = [5.0]
    limit = Limit(lambda: now[0])
    passed = [limit.filter(record(event="dial.failed")) for _ in range(MAX_LINES + 30)]
    assert passed == [True] * MAX_LINES + [False] * 30
    assert limit.filter(record(event="link.up")), "other events still pass"
    now[0] += WINDOW_S
    after = record("dial failed", event="dial.failed")
    assert limit.filter(after)
    assert json.loads(JsonLines().format(after))["suppressed"] == 30
    assert TextLines("%(message)s").format(after) == "dial failed (30 similar messages suppressed)"
    after = record("dial failed", event="dial.failed")
    assert limit.filter(after)
    assert not hasattr(after, "suppressed")


def test_one_peer_cannot_exhaust_the_shared_limit():
    limit = Limit(lambda: 0.0)
    noisy = [limit.filter(record(event="link.down", peer="b")) for _ in range(1_000)]
    assert sum(noisy) == MAX_LINES_PER_PEER
    assert limit.filter(record(event="link.down", peer="c"))


def test_records_without_an_event_are_limited_by_source_line():
    limit = Limit(lambda: 0.0)
    assert sum(limit.filter(record("text %d", number)) for number in range(1_000)) == MAX_LINES
    other = record("text")
    other.lineno = 8
    assert limit.filter(other)
