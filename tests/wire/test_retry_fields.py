"""The fields of a report that move retries between replicas."""

import attrs
import msgpack
import pytest

from plumtree_quic.errors import WireError
from plumtree_quic.messages.groups import MAX_REPORT_RANGES, Report, Retry, Running
from plumtree_quic.wire.groups import pack_report, read_report

STREAM = (b"k" * 16, 7)
LOAN = Running(b"d" * 8, STREAM, 5, is_taken_over=False)
PLAIN = Report(epoch=1, receiver_epoch=2, counter=3, view=4, borrows=True, seen=2, lent=(LOAN,))
REPORT = attrs.evolve(
    PLAIN,
    lent=(LOAN._replace(attempts=2),),
    takes_retries=True,
    is_sound=True,
    is_slow=True,
    retry_slots=9,
    retries=(Retry(STREAM, 5, 2, 0), Retry(STREAM, 6, 11, 1_750_000_000_000)),
)
ROW = [*STREAM, 5, 2, 0]


def test_fields_have_their_positions_and_round_trip():
    fields = msgpack.unpackb(data := pack_report(REPORT))
    assert fields[12] == 128 | 256 | 1024 | 2048 | 4096
    assert fields[24][0][6] == 2
    assert fields[25:] == [9, [ROW, [*STREAM, 6, 11, 1_750_000_000_000]]]
    assert read_report(data) == REPORT


def test_replica_without_retries_sends_none_of_them():
    fields = msgpack.unpackb(pack_report(PLAIN))
    assert (fields[12], len(fields), len(fields[24][0])) == (128 | 256, 25, 6)


def test_due_times_and_kept_ranges_round_trip():
    report = Report(
        epoch=1,
        receiver_epoch=2,
        counter=3,
        view=4,
        idle=((STREAM, 0),),
        kept=((STREAM, (2, 9)),),
        takes_due_times=True,
        retries=(Retry(STREAM, 5, 0, 1_750_000_000_000),),
    )
    fields = msgpack.unpackb(data := pack_report(report))
    assert (fields[12], fields[15]) == (128 | 8192, [[*STREAM, 0, False, 2, 9]])
    assert read_report(data) == report


@pytest.mark.parametrize(
    ("index", "value"),
    [
        *((25, each) for each in (-1, 1001, None, "1")),
        *((26, [[*STREAM, *each]]) for each in ([0, 1, 0], [1, 0, 0], [1, 1, -1], [1, 1])),
        (26, [ROW] * (MAX_REPORT_RANGES + 1)),
        (15, [[*STREAM, 0, False, 9, 2]]),
        (24, [[LOAN.key_digest, *STREAM, 5, False, False, -1]]),
    ],
)
def test_invalid_field_is_rejected(index, value):
    fields = msgpack.unpackb(pack_report(REPORT))
    fields[index] = value
    with pytest.raises(WireError):
        read_report(msgpack.packb(fields))
