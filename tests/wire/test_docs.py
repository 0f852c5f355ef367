"""docs/wire.md matches the code."""

import re
from pathlib import Path

from plumtree_quic import messages
from plumtree_quic.net.link import CloseCode
from plumtree_quic.wire import bundles, calls, frames, headers, link_codec, signed, values
from tests.rigs import wire_examples
from tests.rigs.wire_examples import DATAGRAMS, STREAMS

TEXT = (Path(__file__).parents[2] / "docs" / "wire.md").read_text()


def rows(pattern):
    found = re.findall(pattern, TEXT, re.MULTILINE)
    assert found
    return found


def test_lanes_match_the_code():
    table = {name.upper(): int(number) for name, number in rows(r"^\| ([a-z]+) \| (\d) \|")}
    assert table == {lane.name: lane.value for lane in messages.Lane}


def test_frame_types_match_the_code():
    found = rows(r"^\| (0x\d\d) \| ([A-Z]\w+) \|")
    table = {name: int(kind, 16) for kind, name in found if not name.isupper()}
    assert table == {
        type(message).__name__: body[0]
        for each in (*STREAMS.values(), *DATAGRAMS.values())
        for message, body in zip(each, wire_examples.frames(each), strict=True)
    }


def test_limits_match_the_code():
    table = {name: int(value.replace(",", "")) for name, value in rows(r"^\| (\w+) \| ([\d,]+) \|")
             if name.isupper()}  # fmt: skip
    in_prose = ("MAX_SEQ", "MAX_EPOCH", "MAX_INCARNATION", "MAX_MILLISECONDS", "MAX_HOP")
    in_code = {
        name: value
        for module in (bundles, calls, frames, headers, link_codec, signed, values)
        for name, value in vars(module).items()
        if re.fullmatch(r"MAX_[A-Z_]+", name)
    }
    assert {name: value for name, value in in_code.items() if name not in in_prose} == table
    assert [in_code[name] for name in in_prose] == [
        2**62 - 1, 2**48 - 1, 2**48 - 1, 2**48 - 1, 255
    ]  # fmt: skip


def test_close_codes_match_the_code():
    table = {name: int(code, 16) for code, name in rows(r"^\| (0x1\d) \| ([A-Z_]+) \|")}
    in_code = {name: code for name, code in vars(CloseCode).items() if name.isupper()}
    assert table == in_code


def test_version_matches_the_code():
    assert f"Version {values.MAJOR}.{values.MINOR}." in TEXT
