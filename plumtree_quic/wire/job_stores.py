"""Encodes and decodes the calls of job stores, and their saved ledgers.

Each `read_` function raises WireError if its input is malformed.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from typing import Any

from plumtree_quic.config.patterns import Topic, compile_patterns
from plumtree_quic.errors import WireError
from plumtree_quic.ids import NodeId
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages import job_stores
from plumtree_quic.messages.builtin_names import KEEP_PREFIX
from plumtree_quic.messages.groups import Process
from plumtree_quic.messages.job_stores import (
    Age,
    Answer,
    Inquiry,
    Offer,
    Progress,
    Question,
    SavedLedger,
    Shape,
)
from plumtree_quic.wire import groups, values
from plumtree_quic.wire.calls import MAX_HANDLER_NAME_BYTES
from plumtree_quic.wire.groups import read_process, read_rows
from plumtree_quic.wire.values import MAX_SEQ, read_array, read_flag, read_integer, read_ranges

_PIECE_BYTES = 65_536


def pack_offer(offer: Offer) -> bytes:
    """Encode an offer."""
    fields = (
        offer.receiver_epoch,
        offer.is_greeting,
        offer.has_store,
        offer.has_marks,
        offer.confirms,
        list(map(str, offer.former_ids)),
        [(*stream, first, last) for stream, first, last in offer.questions],
        groups.pack_numbers(offer.barriers),
        groups.pack_set(offer.done),
        groups.pack_marks(offer.marks),
        list(map(groups.pack_bundle, offer.bundles)),
    )
    optional = [groups.pack_set(offer.dropped), list(map(str, offer.publishers)), offer.is_stopping]
    while optional and not optional[-1]:
        optional.pop()
    return values.pack((*fields, *optional))


def read_offer(data: bytes) -> Offer:
    """Decode an offer, but not its bundles."""
    fields = values.unpack_array(data, 11)
    return Offer(
        receiver_epoch=values.read_epoch(fields[0]),
        is_greeting=read_flag(fields[1]),
        has_store=read_flag(fields[2]),
        has_marks=read_flag(fields[3]),
        confirms=read_integer(fields[4], 0, MAX_SEQ),
        former_ids=tuple(
            map(groups.read_node_id, read_array(fields[5], job_stores.MAX_FORMER_IDS))
        ),
        questions=tuple(map(_read_question, read_rows(fields[6], job_stores.MAX_QUESTIONS, 4))),
        barriers=groups.read_numbers(read_array(fields[7], job_stores.MAX_QUESTIONS), 1),
        done=groups.read_set(fields[8]),
        marks=groups.read_marks(fields[9]),
        bundles=groups.read_bundles(fields[10]),
        dropped=groups.read_set(fields[11]) if fields[11:] else (),
        publishers=read_patterns(fields[12]) if fields[12:] else (),
        is_stopping=len(fields) > 13 and read_flag(fields[13]),
    )


def pack_answer(answer: Answer) -> bytes:
    """Encode an answer."""
    fields = (
        answer.counter,
        answer.room,
        answer.is_leaving,
        answer.took_bundles,
        answer.awaits_confirmation,
        list(map(_pack_progress, answer.progress)),
        groups.pack_marks(answer.announced),
        [] if answer.shape is None else [pack_shape(answer.shape)],
        [] if answer.idle_s is None else [answer.idle_s],
        answer.waits_for,
    )
    turns = (answer.is_waiting, answer.has_more)
    if answer.refuses_delays:
        return values.pack((*fields, *turns, answer.refuses_delays))
    return values.pack((*fields, *turns) if any(turns) else fields)


def read_answer(data: bytes) -> Answer:
    """Decode an answer."""
    fields = values.unpack_array(data, 10)
    idle = read_array(fields[8], 1)
    awaited = read_array(fields[9], job_stores.MAX_AWAITED_GROUPS)
    return Answer(
        counter=read_integer(fields[0], 1, MAX_SEQ),
        room=read_integer(fields[1], 0, MAX_SEQ),
        is_leaving=read_flag(fields[2]),
        took_bundles=read_flag(fields[3]),
        awaits_confirmation=read_flag(fields[4]),
        progress=tuple(map(_read_progress, read_rows(fields[5], job_stores.MAX_QUESTIONS, 7))),
        announced=groups.read_marks(read_array(fields[6], job_stores.MAX_ANNOUNCED)),
        shape=next(map(read_shape, read_rows(fields[7], 1, 3)), None),
        idle_s=read_integer(idle[0], 0, MAX_SEQ) if idle else None,
        waits_for=tuple(values.read_text(each, MAX_HANDLER_NAME_BYTES) for each in awaited),
        is_waiting=len(fields) > 10 and read_flag(fields[10]),
        has_more=len(fields) > 11 and read_flag(fields[11]),
        refuses_delays=len(fields) > 12 and read_flag(fields[12]),
    )


def pack_inquiry(inquiry: Inquiry) -> bytes:
    """Encode an inquiry."""
    fields = (
        inquiry.handler,
        str(inquiry.identity),
        list(map(str, inquiry.replicas)),
        [(*stream, first, last) for stream, first, last in inquiry.questions],
    )
    return values.pack(fields)


def read_inquiry(data: bytes) -> Inquiry:
    """Decode an inquiry."""
    fields = values.unpack_array(data, 4)
    return Inquiry(
        handler=values.read_text(fields[0], MAX_HANDLER_NAME_BYTES),
        identity=groups.read_node_id(fields[1]),
        replicas=read_patterns(fields[2]),
        questions=tuple(map(_read_question, read_rows(fields[3], job_stores.MAX_QUESTIONS, 4))),
    )


def pack_claim(claim: Iterable[Progress]) -> bytes:
    """Encode the reply to an inquiry."""
    return values.pack((list(map(_pack_progress, claim)),))


def read_claim(data: bytes) -> tuple[Progress, ...]:
    """Decode the reply to an inquiry."""
    fields = values.unpack_array(data, 1)
    return tuple(map(_read_progress, read_rows(fields[0], job_stores.MAX_QUESTIONS, 7)))


def pack_ledger(saved: SavedLedger, sets: Sequence[Mapping[Process, Intervals]] = ()) -> bytes:
    """Encode a ledger, with `Ledger.saved_sets`."""
    done, dropped, *others = map(pack_whole_set, sets or ({}, {}))
    times = (saved.seen_at, saved.begins_at)
    fields = (
        saved.handler,
        str(saved.identity),
        [pack_shape(saved.shape)],
        groups.pack_set(saved.done),
        groups.pack_set(saved.pending),
        saved.unlisted_count,
        groups.pack_marks(saved.marks),
        [] if saved.local_replica is None else [saved.local_replica],
        done,
        dropped,
        (*times, True) if saved.is_rolling_out else times,
        *others,
    )
    return values.pack(fields)


def read_ledger(data: bytes) -> SavedLedger:
    """Decode a ledger."""
    fields = values.unpack_array(data, 8)
    shape = next(map(read_shape, read_rows(fields[2], 1, 3)), None)
    if shape is None:
        raise WireError("a ledger has no shape")
    handler = values.read_text(fields[0], MAX_HANDLER_NAME_BYTES)
    if not handler.startswith(KEEP_PREFIX):
        raise WireError("a ledger has an invalid handler name")
    times = next(iter(read_rows(fields[10:11], 1, 2)), (0, 0))
    return SavedLedger(
        handler=handler,
        identity=groups.read_node_id(fields[1]),
        shape=shape,
        done=groups.read_set(fields[3]),
        pending=groups.read_set(fields[4]),
        unlisted_count=read_integer(fields[5], 0, MAX_SEQ),
        marks=groups.read_marks(fields[6]),
        local_replica=next(map(read_process, read_rows(fields[7], 1, 2)), None),
        seen_at=read_integer(times[0], 0, values.MAX_MILLISECONDS),
        begins_at=read_integer(times[1], 0, values.MAX_MILLISECONDS),
        is_rolling_out=len(times) > 2 and read_flag(times[2]),
    )


def read_ledger_sets(data: bytes) -> list[dict[Process, Intervals]]:
    """Decode the sets that follow a ledger. 0.4.0 wrote none, and 0.9.0 two."""
    fields = values.unpack_array(data, 8)
    return list(map(read_whole_set, (*fields[8:10], *fields[11:16])))


def pack_whole_set(sets: Mapping[Process, Intervals]) -> list[object]:
    """Prepare any number of ranges for a store, in pieces that `unpack_array` accepts."""
    rows: list[object] = []
    for stream, seqs in sets.items():
        data = seqs.to_bytes()
        rows += [
            (*stream, data[at : at + _PIECE_BYTES]) for at in range(0, len(data), _PIECE_BYTES)
        ]
    return [rows[at : at + values.MAX_ITEMS] for at in range(0, len(rows), values.MAX_ITEMS)]


def read_whole_set(value: object) -> dict[Process, Intervals]:
    """Reverse `pack_whole_set`."""
    pieces = defaultdict(list)
    for page in read_array(value, values.MAX_ITEMS):
        for row in read_rows(page, values.MAX_ITEMS, 3):
            pieces[read_process(row)].append(values.read_bytes(row[2], 1, _PIECE_BYTES))
    try:
        return {stream: Intervals.from_bytes(b"".join(each)) for stream, each in pieces.items()}
    except ValueError:
        raise WireError("invalid ranges in a ledger")


def pack_node_ids(node_ids: Iterable[NodeId]) -> bytes:
    """Encode the IDs that have published from a store."""
    return values.pack(list(map(str, node_ids)))


def read_node_ids(data: bytes) -> list[NodeId]:
    """Decode the IDs that have published from a store."""
    return list(map(groups.read_node_id, values.unpack_array(data, 0)))


def _read_question(row: tuple[Any, ...]) -> Question:
    first = read_integer(row[2], 1, MAX_SEQ)
    return Question(read_process(row), first, read_integer(row[3], first, MAX_SEQ))


def _pack_progress(progress: Progress) -> tuple[object, ...]:
    stream, *fields, dead_lettered, kept, retries = progress
    if retries:
        return (*stream, *fields, dead_lettered, kept or (), retries)
    if kept is not None:
        return (*stream, *fields, dead_lettered, kept)
    return (*stream, *fields, dead_lettered) if dead_lettered else (*stream, *fields)


def _read_progress(row: tuple[Any, ...]) -> Progress:
    stream, first, last = _read_question(row)
    sets = [read_ranges(each, 2 * job_stores.MAX_RANGES) for each in row[4:9]]
    if any(ranges and (ranges[0][0] < first or ranges[-1][1] > last) for ranges in sets):
        raise WireError("an answer exceeds its range")
    progress = Progress(stream, first, last, *sets)
    if row[9:]:
        retries = tuple(
            (read_integer(seq, first, last), read_integer(due_ms, 1, values.MAX_MILLISECONDS))
            for seq, due_ms, *_ in read_rows(row[9], job_stores.MAX_RETRIES, 2)
        )
        progress = progress._replace(retries=retries)
    if failed := progress.dropped + progress.dead_lettered:
        done = Intervals.of(progress.done)
        if not all(done.covers(*each) for each in failed):
            raise WireError("an answer drops a message that is not done")
    return progress


def pack_shape(shape: Shape) -> tuple[object, ...]:
    """Return the fields of a shape."""
    fields = (pack_topics(shape.topics), list(map(str, shape.replicas)), shape.is_named)
    if shape.age is not None:
        return (*fields, list(map(str, shape.keepers)), *shape.age)
    return (*fields, list(map(str, shape.keepers))) if shape.keepers else fields


def read_shape(row: tuple[Any, ...]) -> Shape:
    """Read the fields of a shape."""
    topics = read_topics(row[0])
    replicas = read_patterns(row[1])
    named = read_patterns(row[3]) if len(row) > 3 else ()
    _check_size((*topics, *replicas, *named))
    times = [read_integer(each, 1, values.MAX_MILLISECONDS) for each in row[4:6]]
    age = Age(*times) if len(times) == 2 else None
    return Shape(topics, replicas, read_flag(row[2]), named, age)


def pack_declarations(rows: Iterable[tuple[str, Sequence[str], bytes]]) -> bytes:
    """Encode for each declared group its name, `replicas`, and indexes into a bundle's topics."""
    fields = [(name, list(map(str, replicas)), indexes) for name, replicas, indexes in rows]
    return values.pack(fields) if fields else b""


def read_declarations(data: bytes) -> list[tuple[str, tuple[str, ...], bytes]]:
    """Reverse `pack_declarations`."""
    limit = len(data)
    return [
        (
            values.read_text(name, limit),
            read_patterns(replicas),
            values.read_bytes(indexes, 1, limit),
        )
        for name, replicas, indexes, *_ in read_rows(values.unpack_array(data, 0), limit, 3)
    ]


@lru_cache(maxsize=256)
def declared_topics(declarations: bytes, group: str, replica: NodeId) -> frozenset[int]:
    """Return the indexes of a bundle's topics that are declared for a replica's identity."""
    try:
        rows = read_declarations(declarations)
    except WireError:
        return frozenset()  # so its jobs run, and their loss is reported
    for name, replicas, indexes in rows:
        if name == group and compile_patterns(replicas, "/").find(replica.identity.path):
            return frozenset(indexes)
    return frozenset()


def pack_topics(topics: Iterable[str]) -> list[tuple[str, bool]]:
    """Prepare topics and patterns for `values.pack`."""
    return [(str(each), isinstance(each, Topic)) for each in topics]


def read_topics(value: object) -> tuple[str, ...]:
    """Reverse `pack_topics`."""
    topics = []
    for text, is_literal, *_ in read_rows(value, job_stores.MAX_SHAPE_PATTERNS, 2):
        topic = values.read_text(text, job_stores.MAX_SHAPE_BYTES)
        topics.append(Topic(topic) if read_flag(is_literal) else topic)
    return tuple(topics)


def read_patterns(value: object) -> tuple[str, ...]:
    """Read identity patterns."""
    items = read_array(value, job_stores.MAX_SHAPE_PATTERNS)
    patterns = tuple(values.read_text(each, job_stores.MAX_SHAPE_BYTES) for each in items)
    _check_size(patterns)
    return patterns


def _check_size(patterns: Iterable[str]) -> None:
    if len("".join(patterns).encode()) > job_stores.MAX_SHAPE_BYTES:
        raise WireError("a group's patterns are too long")
