"""A value that the last release pickled loads with every field that its class has now."""

import pickle
import subprocess
import sys

import attrs
import pytest

from tests.compat import pickled_values


def compared_fields(value):
    return attrs.asdict(value, filter=lambda field, _: field.eq)


@pytest.mark.slow
def test_pickles_of_a_release_load_whole(released, tmp_path):
    command = [sys.executable, pickled_values.__file__]
    output = subprocess.check_output(command, env=released, cwd=tmp_path, text=True)
    pickles = dict(map(str.split, output.splitlines()))
    for name, expected in pickled_values.values().items():
        loaded = pickle.loads(bytes.fromhex(pickles[name]))
        assert type(loaded) is type(expected)
        # This reads every field, including those of nested values.
        again = pickle.loads(pickle.dumps(loaded))
        assert compared_fields(again) == compared_fields(loaded), name
