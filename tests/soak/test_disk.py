"""The hung disk of `scripts/soak system` behaves like a store whose commits do not return."""

from types import SimpleNamespace

import pytest

from plumtree_quic import NodeId
from plumtree_quic.store.contract import Committed
from tests.soak.system.disk import Disk

pytestmark = pytest.mark.soak

ORIGIN = NodeId.parse("spiffe://test/node/api-1")
STREAM = (b"origin", 1)


def bundle(seq):
    fields = {"origin": STREAM[0], "epoch": STREAM[1], "key_id": b"key", "signed_at": 0}
    return SimpleNamespace(topics=(), first=seq, last=seq, count=1, raw=bytes(100), **fields)


def stored_seqs(read):
    pages = []
    read(STREAM, 1, 10, 1_000, pages.append)
    return [each.first for each in pages[0].kept]


@pytest.fixture
def commits():
    return []


@pytest.fixture
def disk(commits):
    """It has committed message 1, and has queued message 2 with a row and a value."""
    disk = Disk()
    disk.attach(lambda callback: callback(), commits.append)
    disk.put(bundle(1), ORIGIN, 0, 0)
    disk.hang()
    assert disk.put(bundle(2), ORIGIN, 0, 0) == (2, 2)
    assert disk.put_outbox_row(bundle(2), ORIGIN, is_own=False) == 3
    assert disk.put_outbox_value("record", b"new") == 4
    return disk


def test_hung_disk_commits_nothing_until_it_recovers(disk, commits):
    assert commits == [Committed(1)]
    assert disk.waiting_bytes == 200
    assert (stored_seqs(disk.read), stored_seqs(disk.read_outbox)) == ([1], [])
    disk.recover()
    assert commits == [Committed(1), Committed(4)]
    assert (disk.waiting_bytes, disk.head) == (0, 3)
    assert (stored_seqs(disk.read), stored_seqs(disk.read_outbox)) == ([1, 2], [2])


def test_hung_disk_loses_its_queued_writes_with_its_process(disk):
    disk.close()
    disk.open(None, 0)
    assert (disk.waiting_bytes, disk.head) == (0, 2)
    assert stored_seqs(disk.read) == [1]
    assert disk.recover_outbox() == ([], {})
