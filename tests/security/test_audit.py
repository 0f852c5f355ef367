"""The audit log: record format, rate limiting and file rotation."""

import json
import re
from pathlib import Path

import pytest

from plumtree_quic.security import audit as audit_module
from plumtree_quic.security.audit import KINDS, RECORDS_PER_MINUTE, AuditLog

SOURCE = Path(audit_module.__file__).parents[1]


def audit(path=None, at_ms=1_790_000_000_000):
    return AuditLog(path, lambda: at_ms)


def test_kinds_table_matches_the_events_that_the_code_emits():
    text = "\n".join(path.read_text() for path in SOURCE.rglob("*.py") if path.name != "audit.py")
    emit_call = r'(?:security_event|SecurityEvent|_log_event|_report)\(\s*"([a-z_]+\.[a-z_.]+)"'
    calls = emit_call + r'|(?<= )"([a-z_]+\.[a-z_]+)"'
    named = {first or second for first, second in re.findall(calls, text)}
    assert set(KINDS) <= named
    emitted = set(re.findall(emit_call, text))
    assert emitted <= set(KINDS)


def test_unknown_kind_is_an_assertion_error():
    with pytest.raises(AssertionError):
        audit().record("made.up", {}, 0.0)


def test_record_is_flat_escaped_and_truncated():
    hostile = "\x1b[31m\n2026 ERROR forged\u202e" + "x" * 1_000
    record = audit().record("handshake.rejected", {"subject": hostile, "step": 9, "ok": None}, 0.0)
    assert record.fields["step"] == 9
    assert record.fields["ok"] is None
    text = record.fields["subject"]
    assert text.isascii()
    assert text.isprintable()
    assert len(text) <= 300
    assert "\n" not in record.to_json()
    assert json.loads(record.to_json())["kind"] == "handshake.rejected"


def test_equivocation_proof_is_not_truncated():
    proof = {"header": "ab" * 2_000, "signature": "cd" * 512}
    record = audit().record("origin.equivocated", {"origin": "a", **proof, "held_header": ""}, 0.0)
    assert {name: record.fields[name] for name in proof} == proof


@pytest.mark.threat("disclosure")
@pytest.mark.parametrize("field", ["peer", "origin", "address"])
def test_source_is_rate_limited_and_suppressed_records_are_counted(field):
    """One source floods the security log. Ten records per minute are written, and the next one
    reports how many were suppressed.
    """
    log = audit()
    emitted = [
        log.record("limit.hit", {field: "198.51.100.7:1"}, second / 10) for second in range(100)
    ]
    assert sum(record is not None for record in emitted) == RECORDS_PER_MINUTE
    assert log.suppressed == 100 - RECORDS_PER_MINUTE
    # Each kind and each source has its own limit.
    assert log.record("handshake.rejected", {field: "198.51.100.7:1"}, 10.0)
    assert log.record("limit.hit", {field: "198.51.100.8:1"}, 10.0)
    later = log.record("limit.hit", {field: "198.51.100.7:1"}, 75.0)
    assert later.suppressed == 100 - RECORDS_PER_MINUTE
    assert json.loads(later.to_json())["suppressed"] == 100 - RECORDS_PER_MINUTE


def test_ports_of_one_host_are_one_source():
    log = audit()
    for port in range(100):
        log.record("handshake.rejected", {"address": f"198.51.100.7:{port}"}, 0.0)
    assert log.suppressed == 100 - RECORDS_PER_MINUTE


def test_number_of_tracked_sources_is_bounded(monkeypatch):
    monkeypatch.setattr(audit_module, "MAX_SOURCES", 10)
    log = audit()
    for number in range(100):
        log.record("limit.hit", {"address": f"10.0.0.{number}:1"}, 0.0)
    assert len(log._limiters) == 10


@pytest.mark.threat("disclosure")
def test_file_is_json_lines_with_mode_0600(tmp_path):
    """The security log has one JSON object per line, and mode 0600."""
    path = tmp_path / "security.jsonl"
    log = audit(path)
    log.record("policy.changed", {"file": "p.toml"}, 0.0)
    log.record("revoked.closed", {"peer": "spiffe://a/b"}, 0.0)
    lines = [json.loads(line) for line in path.read_text().splitlines()]
    assert [line["kind"] for line in lines] == ["policy.changed", "revoked.closed"]
    assert lines[0]["at_ms"] == 1_790_000_000_000
    assert path.stat().st_mode & 0o777 == 0o600


def test_file_is_rotated_with_one_backup(tmp_path, monkeypatch):
    monkeypatch.setattr(audit_module, "MAX_FILE_BYTES", 1_000)
    path = tmp_path / "security.jsonl"
    log = audit(path)
    for number in range(200):
        log.record("limit.hit", {"address": f"10.0.{number}.1:1", "what": "x" * 50}, 0.0)
    files = sorted(each.name for each in tmp_path.iterdir())
    assert files == ["security.jsonl", "security.jsonl.1"]
    assert all(each.stat().st_size <= 1_000 for each in tmp_path.iterdir())
    for each in tmp_path.iterdir():
        for line in each.read_text().splitlines():
            json.loads(line)


def test_write_error_raises_at_startup_and_is_only_counted_later(tmp_path):
    with pytest.raises(OSError, match="directory"):
        audit(tmp_path / "nowhere" / "security.jsonl")
    folder = tmp_path / "logs"
    folder.mkdir()
    log = audit(folder / "security.jsonl")
    (folder / "security.jsonl").unlink()
    folder.rmdir()
    assert log.record("policy.changed", {}, 0.0) is not None
    assert log.write_errors == 1
