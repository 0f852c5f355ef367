"""Member data: either JSON that every member can read, or an error for the caller."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from plumtree_quic import ConfigError
from plumtree_quic.wire import pack_data, read_data
from plumtree_quic.wire.signed import MAX_META_BYTES


@pytest.mark.parametrize("data", [
    {}, {"role": "primary"}, {"a b": [1, 2.5, None, True, {"é": "\n"}]}, {"x": "y" * 504},
], ids=lambda each: repr(each)[:40])  # fmt: skip
def test_member_data_round_trips(data):
    packed = pack_data(data)
    assert read_data(packed) == data
    assert len(packed) <= MAX_META_BYTES


@pytest.mark.parametrize(("data", "message"), [
    ({"role": b"primary"}, "'role' cannot be written as JSON"),
    ({"load": float("nan")}, "'load' cannot be written"),
    ({"name": "\ud800"}, "'name' cannot be written"),
    ({"x": "y" * 505}, "513 bytes of JSON, the limit is 512"),
], ids=lambda each: repr(each)[:40])  # fmt: skip
def test_invalid_or_oversized_data_raises_config_error(data, message):
    with pytest.raises(ConfigError, match=message):
        pack_data(data)


@pytest.mark.parametrize("packed", [
    b"x", b"[1]", b"5", b'{"a":NaN}', b'{"a":-Infinity}', b'{"a":1e999}', b"\xff", b"[" * 512,
], ids=repr)  # fmt: skip
def test_anything_but_a_json_object_is_read_as_empty(packed):
    assert read_data(packed) == {}


@pytest.mark.slow
@given(st.binary(max_size=60) | st.from_regex(r'\{"a":[][{}0-9eE.,:"-]{0,12}\}').map(str.encode))
def test_received_data_can_always_be_serialized_again(packed):
    json.dumps(read_data(packed), allow_nan=False)
