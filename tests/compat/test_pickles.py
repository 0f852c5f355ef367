"""A value that a release pickled loads with every field that its class has gained since."""

import pickle
import subprocess
import sys

import attrs
import pytest

from plumtree_quic import FailedMessage, MessageId
from tests.compat import pickled_values

# These pickles of 0.2.0 name private modules that no longer exist, so loading them raises.
MOVED_SINCE_0_2_0 = {"Message", "Peer", "RawValue"}


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*has moved:DeprecationWarning")
def test_pickles_of_a_release_load_whole(release, released, tmp_path):
    command = [sys.executable, pickled_values.__file__]
    output = subprocess.check_output(command, env=released, cwd=tmp_path, text=True)
    pickles = dict(map(str.split, output.splitlines()))
    expected = pickled_values.values()
    for name in pickles.keys() - (MOVED_SINCE_0_2_0 if release == "0.2.0" else set()):
        loaded = pickle.loads(bytes.fromhex(pickles[name]))
        assert type(loaded) is type(expected[name])
        # This reads every field, including those of nested values.
        assert attrs.asdict(pickle.loads(pickle.dumps(loaded))) == attrs.asdict(loaded), name


def test_missing_field_gets_its_default_and_the_others_keep_their_values():
    message_id = MessageId(pickled_values.ORIGIN, 5, 1)
    old = FailedMessage.__new__(FailedMessage)
    old.__setstate__({"id": message_id, "topic": "charges"})
    assert attrs.astuple(old, recurse=False) == (message_id, "charges", None)
    assert pickle.loads(pickle.dumps(FailedMessage(message_id, "charges", 7.0))).published_at == 7.0
