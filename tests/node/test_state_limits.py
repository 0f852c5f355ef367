"""A bad file in the state directory causes an immediate error that names it without quoting it."""

import os
import sqlite3
import traceback
from contextlib import closing

import pytest

from plumtree_quic import ConfigError, PlumtreeConfig, StoreError
from plumtree_quic.config import StorageConfig
from plumtree_quic.store import sqlite_schema
from tests.rigs import nodes
from tests.rigs.store import opened, sqlite_store

STORE_FILES = ["messages.db", "messages.db-wal", "messages.db-shm", "messages.db-journal"]
SECRET = "hunter2"


async def start(pki, state_dir):
    config = PlumtreeConfig.lan(storage=StorageConfig(enabled=True))
    async with nodes.node(pki, config=config, state_dir=state_dir):
        pass


def sparse(path, size):
    with path.open("wb") as file:
        file.write(SECRET.encode())
        file.truncate(size)


@pytest.mark.parametrize(
    ("name", "limit"), [("epoch", "4,096 bytes"), *((each, "64 GiB") for each in STORE_FILES)]
)
async def test_oversized_file_is_rejected_with_its_limit(pki, tmp_path, name, limit):
    sparse(tmp_path / name, sqlite_schema.MAX_FILE_BYTES + 1)
    with pytest.raises((ConfigError, StoreError), match=f"{name} .*limit of {limit}") as raised:
        await start(pki, tmp_path)
    assert SECRET not in str(raised.value)


def test_store_size_limit_grows_with_its_capacity(tmp_path):
    sparse(tmp_path / "store.db", sqlite_schema.MAX_FILE_BYTES + 1)
    with pytest.raises(StoreError, match="not a database"):
        sqlite_store(tmp_path, bytes_max=sqlite_schema.MAX_FILE_BYTES).open(None, 0)


@pytest.mark.parametrize("name", ["epoch", *STORE_FILES, "messages.db.lock"])
@pytest.mark.parametrize(
    "make",
    [os.mkfifo, os.mkdir, lambda path: path.symlink_to("/dev/zero")],
    ids=["fifo", "directory", "device"],
)
async def test_special_file_is_rejected_without_blocking(pki, tmp_path, name, make):
    await start(pki, tmp_path)
    (tmp_path / name).unlink(missing_ok=True)
    make(tmp_path / name)
    with pytest.raises((ConfigError, StoreError), match=name.removesuffix(".lock")):
        await start(pki, tmp_path)
    if name in STORE_FILES:
        with pytest.raises(StoreError, match=f"{name} is not a regular file"):
            sqlite_schema.verify_file(tmp_path / "messages.db")


@pytest.mark.parametrize(
    "statement",
    [
        f"UPDATE sqlite_master SET sql = 'CREATE {SECRET}' WHERE name = 'chains'",
        f"INSERT INTO readers VALUES (CAST(x'{SECRET.encode().hex()}ff' AS TEXT), 1, x'', 0)",
    ],
    ids=["schema", "text"],
)
def test_error_for_a_corrupt_store_does_not_quote_it(tmp_path, statement):
    with opened(sqlite_store(tmp_path)):
        pass
    with closing(sqlite3.connect(tmp_path / "store.db", isolation_level=None)) as db:
        db.execute("PRAGMA writable_schema = ON")
        db.execute(statement)
    with pytest.raises(StoreError) as raised:
        sqlite_store(tmp_path).open(None, 0)
    assert SECRET not in "".join(traceback.format_exception(raised.value, limit=0))
