"""Commands that read lines reject input that is not made of lines of text."""

import io

import pytest

from plumtree_quic import ConfigError
from plumtree_quic.cli import lines
from plumtree_quic.cli.main import run


@pytest.fixture(autouse=True)
def short_limit(monkeypatch):
    monkeypatch.setattr(lines, "MAX_LINE_CHARACTERS", 4)


@pytest.mark.parametrize("command", ["cluster --merge -", "failed g --state-dir none --discard -"])
def test_overlong_line_is_rejected_before_its_end_is_read(command, monkeypatch, capsys):
    source = io.BytesIO(bytes(1 << 20))
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(source))
    assert run(command.split()) == 2
    assert "a line of more than 4 characters" in capsys.readouterr().err
    assert source.read(1)


def test_lines_at_the_limit_are_unchanged():
    assert list(lines.read_lines(io.StringIO("abcd\n\nefgh"))) == ["abcd\n", "\n", "efgh"]


def test_binary_input_is_rejected():
    with pytest.raises(ConfigError, match="is not utf-8 text"):
        list(lines.read_lines(io.TextIOWrapper(io.BytesIO(b"\xff"), encoding="utf-8")))
