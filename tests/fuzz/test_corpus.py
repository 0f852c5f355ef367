"""A short run of every fuzz target on its corpus and on mutations of it."""

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.fuzz.corpus import FOLDER, saved_inputs, seed_inputs
from tests.fuzz.targets import TARGETS
from tests.rigs.fuzz import mutate
from tests.rigs.marks import sweep


@pytest.mark.parametrize("target", TARGETS)
def test_corpus_raises_nothing(target):
    inputs = seed_inputs(target) + saved_inputs(target)
    assert inputs
    for data in inputs:
        TARGETS[target](data)


@pytest.mark.slow
@pytest.mark.parametrize("seed", sweep(range(3), ci=[0]))
@pytest.mark.parametrize("target", TARGETS)
def test_mutated_corpus_raises_nothing(target, seed):
    rng = Random(f"{target}{seed}")
    inputs = seed_inputs(target) + saved_inputs(target)
    for _ in range(500 if target != "tls" else 100):
        data = bytearray(rng.choice(inputs))
        for _ in range(rng.choice((1, 1, 2, 8))):
            mutate(rng, data, inputs)
        TARGETS[target](bytes(data[:70_000]))


@pytest.mark.slow
@pytest.mark.parametrize("target", TARGETS)
@given(data=st.binary(max_size=400))
def test_random_bytes_raise_nothing(target, data):
    TARGETS[target](data)


def test_corpus_is_small_and_contains_no_private_key():
    files = [path for path in FOLDER.rglob("*") if path.is_file()]
    assert sum(path.stat().st_size for path in files) < 200_000
    assert not any(b"PRIVATE KEY" in path.read_bytes() for path in files)
