"""A default group's `keep:` name takes one bit in the member record."""

import msgpack
import pytest

from plumtree_quic import NodeId, wire
from plumtree_quic.driver.auth.app_data import AppData
from plumtree_quic.messages.builtin_names import ImpliedName


def plain(number):
    return (f"group:g{number:03}:00000000",)


def durable(number):
    return *plain(number), f"keep:g{number:03}:00000000"


def default(number):
    return *plain(number), ImpliedName(durable(number)[1])


def record_of(names, **fields):
    app_data = AppData(handlers=names)
    first, extra = app_data.split()
    return wire.build_record(
        node_id=NodeId("spiffe://shop/billing"),
        epoch=1,
        incarnation=0,
        addresses=("127.0.0.1:7946",),
        valid_until=1,
        minor=wire.MINOR,
        handlers=first,
        extra_handlers=extra,
        implied_handlers=app_data.implied,
        **fields,
    )


def fields_of(record):
    return msgpack.unpackb(record.signed_parts[0])


@pytest.mark.parametrize("count", [3, 8, 9, 100])
def test_record_restores_the_names_of_every_kind_of_group(count):
    kinds = (default, plain, durable)
    groups = [kinds[number % 3](number) for number in range(count)]
    names = ("echo", *(name for each in groups for name in each), "map:flags")
    record = wire.parse_record(record_of(names).raw)
    assert sorted(record.handlers) == sorted(names)


def test_default_groups_add_only_one_bit_each_to_the_names_of_plain_groups():
    as_default, as_plain = (
        fields_of(record_of(tuple(name for number in range(60) for name in kind(number))))
        for kind in (default, plain)
    )
    assert as_default == [*as_plain, b"\xff" * 7 + b"\x0f"]


@pytest.mark.parametrize("names", [(), plain(0), durable(0), default(0)])
@pytest.mark.parametrize("has_disk_outbox", [False, True])
def test_record_says_whether_the_outbox_is_on_disk(names, has_disk_outbox):
    record = wire.parse_record(record_of(names, has_disk_outbox=has_disk_outbox).raw)
    assert (record.handlers, record.has_disk_outbox) == (names, has_disk_outbox)


def test_size_bounds_the_growth_of_the_record():
    names = tuple(name for number in range(100) for name in default(number))
    as_plain = tuple(name for number in range(100) for name in plain(number))
    growth = len(record_of(names).raw) - len(record_of(as_plain).raw)
    assert 0 < growth <= AppData(handlers=names).size - AppData(handlers=as_plain).size <= 100


def test_trimming_keeps_both_names_of_a_group_or_neither():
    app_data = AppData(b"meta", ("echo", *default(0), *durable(1), *default(2)))
    seen = set()
    for room in range(app_data.size + 1):
        trimmed = app_data.trim(room)
        assert trimmed.size <= room
        names = wire.parse_record(record_of(trimmed.handlers).raw).handlers
        assert names == trimmed.handlers
        seen.add(tuple(each for each in names if each != "echo"))
    assert seen == {
        (),
        default(0),
        (*default(0), *default(2)),
        (*default(0), *durable(1)),
        (*default(0), *durable(1), *default(2)),
    }
