"""The outbox contract, checked on MemoryStore and SqliteStore."""

from random import Random

import pytest

from plumtree_quic import MemoryStore
from plumtree_quic.store.outbox import OutboxRow
from tests.rigs.broadcast import key, node
from tests.rigs.store import opened, signed, sqlite_store

STREAM = (key("o"), 1)


@pytest.fixture(params=["memory", "sqlite"])
def store(request, tmp_path):
    if request.param == "sqlite":
        return sqlite_store(tmp_path, messages_max=2)
    return MemoryStore(messages_max=2)


def read(driven, first=1, last=1 << 62, bytes_max=1 << 30, stream=STREAM):
    driven.settle()
    pages = []
    driven.store.read_outbox(stream, first, last, bytes_max, pages.append)
    while not pages:
        driven.step()
    return pages[0]


def firsts(page):
    return [stored.first for stored in page.kept]


def recovered(store, now_ms=0):
    with opened(store, now_ms):
        return store.recover_outbox()


def test_rows_outlive_limits_expiry_and_their_stream(store):
    bundles = [signed(first, count=3, key_id=b"k" * 16, signed_at=first) for first in (7, 1, 4)]
    with opened(store) as driven:
        for bundle in bundles:
            store.put_outbox_row(bundle, node("o"), is_own=bundle.first == 4)
            driven.put(bundle)
        store.expire(1 << 40)
        store.forget(STREAM)
        (stored,) = read(driven, 5, 6).kept
        assert (stored.bundle, stored.origin) == (bundles[2], node("o"))
    assert list(recovered(store, 1 << 40).rows) == [
        OutboxRow.of(bundles[index], node("o"), is_own=index == 2) for index in (1, 2, 0)
    ]


def test_page_respects_the_byte_limit_but_holds_at_least_one_bundle(store):
    with opened(store) as driven:
        for first in (1, 2, 3):
            store.put_outbox_row(signed(first), node("o"), is_own=True)
        size = len(signed(1).raw)
        for bytes_max, count, more in ((1, 1, True), (2 * size, 2, True), (3 * size, 3, False)):
            page = read(driven, bytes_max=bytes_max)
            assert (len(page.kept), page.more) == (count, more)
        assert firsts(read(driven, stream=(key("o"), 2))) == []


def test_values_are_replaced_forgotten_and_recovered(store):
    with opened(store):
        for name, data in (("a", b"1"), ("b", b"2"), ("a", b"3")):
            store.put_outbox_value(name, data)
        store.forget_outbox_value("b")
        store.forget_outbox_value("unknown")
    assert recovered(store).values == {"a": b"3"}


@pytest.mark.parametrize("seed", range(3))
def test_random_writes_match_a_model(store, seed):
    random = Random(seed)
    model = {}
    with opened(store) as driven:
        for _ in range(600):
            if random.random() < 0.8:
                first = random.randrange(1, 300, 3)
                model[first] = is_own = random.random() < 0.5
                store.put_outbox_row(signed(first, count=3), node("o"), is_own=is_own)
                continue
            starts = random.sample(range(1, 300), random.choice([0, 1, 2, 11]))
            ranges = [(start, start + random.randrange(8)) for start in starts]
            store.forget_outbox_rows(STREAM, ranges)
            for low, high in ranges:
                model = {
                    first: is_own for first, is_own in model.items() if not low <= first <= high
                }
            if random.random() < 0.3:
                low = random.randrange(1, 300)
                expected = [first for first in sorted(model) if low - 2 <= first <= low + 20]
                assert firsts(read(driven, low, low + 20)) == expected
    assert [(row.first, row.is_own) for row in recovered(store).rows] == sorted(model.items())
