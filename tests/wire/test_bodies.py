"""The body of a bundle: the fast path for uniform messages must agree with the general one."""

from random import Random

import pytest

from plumtree_quic.errors import WireError
from plumtree_quic.wire import bodies

COUNT = bodies.MIN_UNIFORM_COUNT


def read(data):
    try:
        return list(zip(*bodies.read_body(b"before" + data, 6, COUNT, ("a", "b")), strict=True))
    except WireError:
        return None


@pytest.mark.parametrize("size", [0, 1, 63, 64, 300])
def test_uniform_body_round_trips(size):
    messages = [("a", bytes([number]) * size) for number in range(COUNT)]
    assert read(bodies.pack_body(messages)[0]) == messages


def test_sizes_that_only_add_up_to_a_uniform_body_are_kept():
    messages = [("a", bytes(size)) for size in (4, 3, 5, *[4] * (COUNT - 3))]
    assert read(bodies.pack_body(messages)[0]) == messages


def test_altered_uniform_body_decodes_as_on_the_general_path(monkeypatch):
    rng, altered = Random(1), []
    for _ in range(500):
        body = bytearray(bodies.pack_body([("a", bytes(rng.choice((0, 2, 70))))] * COUNT)[0])
        body[rng.randrange(len(body))] = rng.choice((0, 1, 2, 0x40, 0x80))
        altered.append(bytes(body[: len(body) - rng.choice((0, 0, 1))]))
    results = list(map(read, altered))
    monkeypatch.setattr(bodies, "MIN_UNIFORM_COUNT", COUNT + 1)
    assert results == list(map(read, altered))
    assert 0 < results.count(None) < len(results)
