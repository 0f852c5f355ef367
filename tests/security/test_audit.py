"""The audit log: record format, rate limiting and file rotation."""

import errno
import json
import os
import random
import re
from collections import Counter
from pathlib import Path

import pytest

from plumtree_quic.security import audit as audit_module
from plumtree_quic.security import audit_file, audit_limits
from plumtree_quic.security.audit import KINDS, AuditLog
from plumtree_quic.security.audit_limits import RECORDS_PER_MINUTE

SOURCE = Path(audit_module.__file__).parents[1]
A = "spiffe://test/node/a"
B = "spiffe://test/node/b"
REJECTED = "handshake.rejected"


def audit(path=None, at_ms=1_790_000_000_000):
    return AuditLog(path, lambda: at_ms)


@pytest.mark.slow
def test_kinds_table_matches_the_events_that_the_code_emits():
    text = "\n".join(path.read_text() for path in SOURCE.rglob("*.py") if path.name != "audit.py")
    emit_call = r'(?:security_event|SecurityEvent|_log_event|_report)\(\s*"([a-z_]+\.[a-z_.]+)"'
    calls = emit_call + r'|(?<= )"([a-z_]+\.[a-z_]+)"'
    named = {first or second for first, second in re.findall(calls, text)}
    assert set(KINDS) - named == {"log.incomplete"}  # which the log itself emits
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
    noisy, quiet = ("198.51.100.7:1", "198.51.100.8:1") if field == "address" else (A, B)
    emitted = [log.record("limit.hit", {field: noisy}, second / 10) for second in range(100)]
    assert sum(record is not None for record in emitted) == RECORDS_PER_MINUTE
    assert log.suppressed == 100 - RECORDS_PER_MINUTE
    # Each kind and each source has its own limit.
    assert log.record("handshake.rejected", {field: noisy}, 10.0)
    assert log.record("limit.hit", {field: quiet}, 10.0)
    later = log.record("limit.hit", {field: noisy}, 75.0)
    assert later.suppressed == 100 - RECORDS_PER_MINUTE
    assert json.loads(later.to_json())["suppressed"] == 100 - RECORDS_PER_MINUTE


def test_ports_of_one_host_are_one_source():
    log = audit()
    for port in range(100):
        log.record("handshake.rejected", {"address": f"198.51.100.7:{port}"}, 0.0)
    assert log.suppressed == 100 - RECORDS_PER_MINUTE


def collecting(path=None):
    records = []
    return AuditLog(
        path, lambda: 0, lambda kind, fields: records.append({"kind": kind, **fields})
    ), records


def total(records):
    return sum(1 + each.get("suppressed", 0) for each in records)


def address(number):
    return f"10.{number >> 16}.{number >> 8 & 255}.{number & 255}:1"


@pytest.mark.parametrize(
    ("vary", "source"),
    [
        (lambda n: {"peer": f"{A}#{n}"}, A),
        (lambda n: {"peer": A, "address": address(n)}, A),
        (lambda n: {"peer": None, "address": f"10.0.0.1:{n}"}, "10.0.0.1"),
        (
            lambda n: {"address": "10.0.0.1:1", "identities": f"{B}{n}", "leaf_sha256": n},
            "10.0.0.1",
        ),
        (lambda n: {"address": f"[2001:db8::{n}]:1"}, "2001:db8::/64"),
        (lambda n: {"address": f"[::ffff:10.0.0.1]:{n}"}, "10.0.0.1"),
        (lambda n: {"origin": f"{n:032x}"}, "*"),
    ],
    ids=["instance", "address", "port", "claimed name", "IPv6", "mapped IPv4", "unknown origin"],
)
def test_peer_cannot_escape_its_limit_and_is_counted_without_another_event(vary, source):
    log, records = collecting()
    for number in range(100):
        log.record(REJECTED, vary(number), 0.0)
    log.flush(59.0)
    assert len(records) == RECORDS_PER_MINUTE
    log.flush(60.0)
    assert records[-1] == {"kind": REJECTED, **vary(99), "suppressed": 89, "source": source}
    log.flush(120.0)
    assert total(records) == 100


@pytest.mark.parametrize(
    ("noisy", "quiet"),
    [
        ({"peer": A}, {"peer": B}),
        ({"peer": A}, {"leaf_sha256": "2"}),
        ({"peer": f"{A}#1"}, {"peer": f"{A}#2"}),
        ({"leaf_sha256": "1"}, {"leaf_sha256": "2"}),
        ({"peer": A, "reason": "too old"}, {"peer": A, "reason": "forged"}),
    ],
)
def test_repeats_do_not_hide_another_event_from_the_same_address(noisy, quiet):
    log = audit()
    for _ in range(100):
        log.record(REJECTED, {"address": address(1), **noisy}, 0.0)
    assert log.record(REJECTED, {"address": address(1), **quiet}, 0.0)


def test_hours_of_repeats_leave_budget_for_a_new_source():
    log = audit()
    for now in range(0, 7_200, 5):
        log.flush(now)
        for host in range(20):
            log.record(REJECTED, {"address": address(host)}, now)
    assert all(log.record(REJECTED, {"address": address(100 + n)}, now) for n in range(100))


@pytest.mark.slow
@pytest.mark.threat("unauthenticated")
def test_flood_from_many_addresses_is_bounded_counted_and_hides_no_member():
    """Thousands of addresses flood the security log. Its memory and growth are bounded, every event
    is counted, and events about authenticated peers are still recorded.
    """
    per_minute, burst = audit_limits.UNAUTHENTICATED_BUDGET
    log, records = collecting()
    for now in range(0, 600, 60):
        log.flush(now)
        for number in range(6_000):
            log.record(REJECTED, {"address": address(number // 2)}, now)
        assert len(log._limiter._unauthenticated.windows) <= burst + 1
        assert log.record(REJECTED, {"peer": A, "address": address(1)}, now)
        assert log.record("identity.conflict", {"address": address(1)}, now)
    log.flush(now, is_final=True)
    assert total(records) == 60_020
    assert len(records) <= 2 * burst + 10 * per_minute


@pytest.mark.parametrize("seed", range(5))
def test_every_event_is_recorded_or_counted_once(seed, monkeypatch):
    monkeypatch.setattr(audit_limits, "AUTHENTICATED_BUDGET", (5, 20))
    monkeypatch.setattr(audit_limits, "UNAUTHENTICATED_BUDGET", (5, 20))
    rng = random.Random(seed)
    log, records = collecting()
    emitted = Counter()
    now = 0.0
    for _ in range(3_000):
        now += 200 if rng.random() < 0.003 else 0.1
        kind = rng.choice([REJECTED, "limit.hit", "quota.throttled"])
        number = int(rng.paretovariate(0.7))
        log.record(kind, rng.choice([{"peer": f"{A}{number}"}, {"address": address(number)}]), now)
        emitted[kind] += 1
        if rng.random() < 0.02:
            log.flush(now)
    log.flush(now, is_final=True)
    assert {kind: total(r for r in records if r["kind"] == kind) for kind in emitted} == emitted


def test_policy_changes_are_never_suppressed():
    log = audit()
    assert all(log.record("policy.changed", {}, 0.0) for _ in range(50))


def test_listener_gets_no_control_characters():
    log, records = collecting()
    log.record("bundle.malformed", {"reason": "a\nb"}, 0.0)
    assert records[0]["reason"] == r"a\nb"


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
    monkeypatch.setattr(audit_file, "MAX_FILE_BYTES", 1_000)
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


def test_full_disk_leaves_whole_lines_and_a_count_of_the_lost_events(tmp_path, monkeypatch, caplog):
    path = tmp_path / "security.jsonl"
    log, records = collecting(path)
    log.record("policy.changed", {}, 0.0)
    capacity = path.stat().st_size + 7
    real_write = os.write

    def write(descriptor, data):
        if free := capacity - path.stat().st_size:
            return real_write(descriptor, data[:free])
        raise OSError(errno.ENOSPC, "disk full")

    with monkeypatch.context() as patch:
        patch.setattr(os, "write", write)
        for _ in range(25):
            log.record("limit.hit", {"peer": A}, 0.0)
        log.flush(60.0)
    assert total(records) == 26
    assert caplog.text.count(f"cannot write to the security log {path}: disk full") == 1
    log.flush(61.0)
    log.flush(62.0)
    _, gap = map(json.loads, path.read_text().splitlines())
    assert (gap["kind"], gap["events"], gap["reason"]) == ("log.incomplete", 25, "disk full")


def test_failed_rotation_keeps_the_size_limit_and_is_reported(tmp_path, monkeypatch):
    monkeypatch.setattr(audit_file, "MAX_FILE_BYTES", 200)
    path, backup = tmp_path / "log", tmp_path / "log.1"
    backup.mkdir()
    log = audit(path)
    for _ in range(20):
        log.record("policy.changed", {}, 0.0)
    assert path.stat().st_size <= 200
    backup.rmdir()
    log.flush(1.0)
    assert json.loads(path.read_text())["events"] + len(backup.read_text().splitlines()) == 20


def test_rotation_by_another_process_is_not_repeated(tmp_path, monkeypatch):
    monkeypatch.setattr(audit_file, "MAX_FILE_BYTES", 10)
    path, backup = tmp_path / "log", tmp_path / "log.1"
    path.write_text("history\n")

    def rotate_first(*_):
        path.rename(backup)
        path.write_text("a\n")

    monkeypatch.setattr("fcntl.flock", rotate_first)
    audit_file.append(path, b"new\n")
    assert (backup.read_text(), path.read_text()) == ("history\n", "a\nnew\n")


def test_backup_that_is_a_hard_link_to_the_log_is_rotated(tmp_path, monkeypatch):
    monkeypatch.setattr(audit_file, "MAX_FILE_BYTES", 10)
    path, backup = tmp_path / "log", tmp_path / "log.1"
    path.write_text("history\n")
    backup.hardlink_to(path)
    audit_file.append(path, b"new\n")
    assert (backup.read_text(), path.read_text()) == ("history\n", "new\n")


def test_file_is_rotated_on_a_file_system_without_locks(tmp_path, monkeypatch):
    def flock(*_):
        raise OSError(errno.ENOLCK, "no locks available")

    monkeypatch.setattr("fcntl.flock", flock)
    monkeypatch.setattr(audit_file, "MAX_FILE_BYTES", 10)
    path = tmp_path / "log"
    path.write_text("history\n")
    audit_file.append(path, b"new\n")
    assert path.read_text() == "new\n"


def test_pipe_without_a_reader_does_not_block(tmp_path):
    path = tmp_path / "log"
    log = audit(path)
    path.unlink()
    os.mkfifo(path)
    log.record("policy.changed", {}, 0.0)
    assert log.write_errors == 1
