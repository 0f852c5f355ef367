"""After any crash, the file holds a prefix of the transactions, including all reported commits."""

import json
import math
import shutil
import subprocess
import sys
from pathlib import Path
from random import Random

import pytest

from plumtree_quic.errors import StoreError
from tests.rigs.store import SCRIPT, memory_states, opened, run_script, sqlite_store, state, streams

ROOT = Path(__file__).parents[2]
FRAME_BYTES = 4_096 + 24
WAL_HEADER_BYTES = 32


@pytest.fixture(scope="module")
def states():
    """The expected state after each number of batches."""
    made = memory_states()
    assert all(a != b for i, a in enumerate(made) for b in made[:i]), "the states must be distinct"
    return made


def recover(directory):
    with opened(sqlite_store(directory)) as store:
        return state(store, store.recovered)


def test_run_without_a_crash_matches_the_memory_store(tmp_path, states):
    with opened(sqlite_store(tmp_path)) as store:
        run_script(store)
    assert recover(tmp_path) == states[-1]


@pytest.mark.slow
def test_reported_commits_survive_kill_9_at_any_call(tmp_path, states):
    done = subprocess.run(
        [sys.executable, "-m", "tests.rigs.store_crash", str(tmp_path)],
        cwd=ROOT, capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    commits = json.loads(done.stdout)
    assert len(commits) > 150
    found = set()
    for name, reported in commits.items():
        directory = tmp_path / name
        # `state` creates readers, which modifies the file, so resume the script on a copy.
        shutil.copytree(directory, tmp_path / "copy")
        recovered = recover(directory)
        # No reported commit is missing, and any later transaction is complete.
        count = next((n for n in range(reported, len(states)) if states[n] == recovered), None)
        assert count is not None, f"{name}: {reported} commits were reported; found {recovered}"
        assert count <= reported + 1, f"{name}: each commit is reported before the next batch"
        found.add(count)
        with opened(sqlite_store(tmp_path / "copy")) as store:
            run_script(store, start=count)
        assert recover(tmp_path / "copy") == states[-1], f"{name}: cannot resume from batch {count}"
        shutil.rmtree(tmp_path / "copy")
    assert found == set(range(len(SCRIPT) + 1))


@pytest.fixture(scope="module")
def torn(tmp_path_factory):
    """The database and its write-ahead log after the script, before any checkpoint."""
    directory = tmp_path_factory.mktemp("torn")
    with opened(sqlite_store(directory / "live")) as store:
        run_script(store)
        for suffix in ("", "-wal"):
            shutil.copy(directory / "live" / f"store.db{suffix}", directory / f"store.db{suffix}")
    log = (directory / "store.db-wal").read_bytes()
    # Omit the preallocated zeros after the last frame.
    frames = math.ceil((len(log.rstrip(b"\0")) - WAL_HEADER_BYTES) / FRAME_BYTES)
    return (directory / "store.db").read_bytes(), log[: WAL_HEADER_BYTES + frames * FRAME_BYTES]


def recover_files(directory, database, log):
    """Return the state recovered from these files, or None if they are rejected with a hint."""
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir()
    (directory / "store.db").write_bytes(database)
    (directory / "store.db-wal").write_bytes(log)
    try:
        return recover(directory)
    except StoreError as error:
        text = str(error)
    assert str(directory / "store.db") in text
    assert "move it away" in text or "choose another path" in text
    return None


@pytest.mark.slow
def test_truncated_wal_recovers_a_prefix(tmp_path, torn, states):
    database, log = torn
    frames = (len(log) - WAL_HEADER_BYTES) // FRAME_BYTES
    ends = {0, 1, 31, 32, 33, len(log) - 1, len(log)}
    for frame in range(frames + 1):
        edge = WAL_HEADER_BYTES + frame * FRAME_BYTES
        ends |= {edge - 1, edge, edge + 1, edge + FRAME_BYTES // 2}
    found = []
    for end in sorted(end for end in ends if end <= len(log)):
        recovered = recover_files(tmp_path / "t", database, log[:end])
        assert recovered in states, f"the log ends at {end}"
        found.append(states.index(recovered))
    assert found == sorted(found)
    assert set(found) == set(range(len(SCRIPT) + 1))


@pytest.mark.slow
def test_bit_flips_in_the_wal_recover_a_prefix(tmp_path, torn, states):
    database, log = torn
    random = Random(7)
    found = set()
    for at in [*range(0, WAL_HEADER_BYTES, 3), *(random.randrange(len(log)) for _ in range(150))]:
        bad = bytearray(log)
        bad[at] ^= 1 << random.randrange(8)
        recovered = recover_files(tmp_path / "t", database, bytes(bad))
        assert recovered in states, f"a bit of byte {at} is flipped"
        found.add(states.index(recovered))
    assert len(found) > 5


@pytest.mark.slow
def test_bit_flips_are_rejected_or_lose_only_the_damaged_rows(tmp_path, states):
    with opened(sqlite_store(tmp_path)) as store:
        run_script(store)
    intact = (tmp_path / "store.db").read_bytes()
    random = Random(11)
    outcomes = {"rejected": 0, "intact": 0, "partial": 0}
    # Random offsets mostly hit bundles, so target the other nonzero bytes too.
    offsets = [random.randrange(len(intact)) for _ in range(100)]
    offsets += [at for at, byte in enumerate(intact) if byte][::37]
    for at in offsets:
        bad = bytearray(intact)
        bad[at] ^= 1 << random.randrange(8)
        outcomes[classify_damage(tmp_path / "t", bytes(bad), states[-1])] += 1
    assert all(outcomes.values()), outcomes


def classify_damage(directory, database, expected):
    recovered = recover_files(directory, database, b"")
    if recovered is None:
        return "rejected"
    if recovered == expected:
        return "intact"
    seen, chains, joined, entries, head, readers = recovered
    all_seen, all_chains, all_joined, all_entries, *rest = expected
    assert [joined, head, readers] == [all_joined, *rest]
    assert {key: each[:2] for key, each in seen.items()} == {
        key: each[:2] for key, each in all_seen.items()
    }
    assert chains.items() <= all_chains.items()
    assert [each for each in all_entries if each in entries] == entries
    return "partial"


def test_zeroed_page_is_rejected_or_loses_only_the_damaged_rows(tmp_path, states):
    with opened(sqlite_store(tmp_path)) as store:
        run_script(store)
    intact = (tmp_path / "store.db").read_bytes()
    outcomes = set()
    for start in range(0, len(intact), 4_096):
        bad = intact[:start] + bytes(4_096) + intact[start + 4_096 :]
        outcomes.add(classify_damage(tmp_path / "t", bad, states[-1]))
    for end in range(0, len(intact), 2_048):
        if end:
            outcomes.add(classify_damage(tmp_path / "t", intact[:end], states[-1]))
    assert "rejected" in outcomes


def test_empty_database_with_a_leftover_wal_is_an_empty_store(tmp_path, torn, states):
    assert recover_files(tmp_path / "t", b"", torn[1]) == states[0]


@pytest.mark.slow
def test_stored_bundles_are_marked_seen_after_any_crash(tmp_path, torn):
    database, log = torn
    for frame in range((len(log) - WAL_HEADER_BYTES) // FRAME_BYTES):
        directory = tmp_path / str(frame)
        directory.mkdir()
        (directory / "store.db").write_bytes(database)
        (directory / "store.db-wal").write_bytes(log[: WAL_HEADER_BYTES + frame * FRAME_BYTES])
        with opened(sqlite_store(directory)) as store:
            for seen, _, held in streams(store.recovered).values():
                assert all(any(a <= c and d <= b for a, b in seen) for c, d in held)
