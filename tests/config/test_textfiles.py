"""Text and TOML files as people save them: read rightly, or refused with the line and a cure."""

import errno
import os
import tomllib
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from plumtree_quic.config import PlumtreeConfig, Settings
from plumtree_quic.config.raw import HOSTS_CHARACTERS_MAX, VALUE_CHARACTERS_MAX
from plumtree_quic.config.textfiles import (
    CONFIG_BYTES_MAX,
    TOML_DEPTH_MAX,
    TOML_DOTS_MAX,
    decode,
    parse_toml,
    read_text,
)
from plumtree_quic.errors import ConfigError

TEXT = '[node]\ncluster = "Zürich"\nlisten = ":7946"\n'


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r", "\r\r\n"])
def test_a_file_is_read_in_every_encoding_and_with_every_line_end(encoding, line_end):
    content = TEXT.replace("\n", line_end).encode(encoding)
    assert decode(content, "node.toml") == TEXT


def test_settings_and_protocol_are_read_out_of_a_file_that_windows_saved(tmp_path):
    path = tmp_path / "node.toml"
    path.write_bytes('[plumtree]\r\npreset = "lan"\r\n'.encode("utf-16"))
    assert PlumtreeConfig.from_toml(path) == PlumtreeConfig.lan()
    assert Settings.read({"PLUMTREE_CONFIG": str(path)}).preset == "lan"


def test_another_encoding_is_reported_with_line_and_column():
    with pytest.raises(ConfigError) as refused:
        decode(TEXT.encode("cp1252"), "node.toml")
    said = str(refused.value)
    assert said.startswith("node.toml cannot be read: line 2 is not UTF-8 text")
    assert "(column 13)" in said
    assert "iconv -f WINDOWS-1252 -t UTF-8" in said


def test_a_file_that_is_no_text_is_called_so():
    with pytest.raises(ConfigError, match="not a text file"):
        decode(b"SQLite format 3\0\x10", "node.toml")
    with pytest.raises(ConfigError, match="begins as UTF-16"):
        decode("[node]".encode("utf-16") + b"x", "node.toml")


def test_a_file_that_cannot_be_opened_says_what_to_do(tmp_path, monkeypatch):
    with pytest.raises(ConfigError, match="Is a directory; name the file in it"):
        read_text(tmp_path)
    with pytest.raises(ConfigError, match=r"\(policy\) cannot be read: No such file or directory$"):
        read_text(tmp_path / "nowhere", description="policy")

    def closed(*_):
        raise PermissionError(errno.EACCES, "Permission denied")

    monkeypatch.setattr(type(tmp_path), "open", closed)
    with pytest.raises(ConfigError, match=r"Permission denied; let uid \d+ read it"):
        read_text(tmp_path / "secret")


def test_a_file_above_its_limit_is_refused(tmp_path):
    path = tmp_path / "policy.toml"
    path.write_bytes(b"#" * (1 << 20))
    assert len(read_text(path, 1 << 20)) == 1 << 20
    path.write_bytes(b"#" * ((1 << 20) + 1))
    with pytest.raises(ConfigError, match="larger than 1 MiB"):
        read_text(path, 1 << 20)


@pytest.mark.parametrize(
    ("line", "says"),
    [
        ("listen = “:7946”", "it has U+201C, left double quotation mark: type plain quotes"),
        ("listen = ':7946", "the quote is not closed"),
        ("\u00a0listen = ':7946'", "it has U+00A0, no-break space"),
        ("listen\u200b = ':7946'", "it has U+200B, zero width space"),
        ("listen = 10.0.0.5:7946", "(column 14); a text needs quotes"),
        ("listen: ':7946'", "TOML has = between key and value"),
        ("enabled = True", "write true or false in small letters"),
        (r'cert = "C:\Users\a.crt"', "a backslash has a meaning in double quotes"),
        ('{"listen": ":7946"}', "this looks like JSON or YAML"),
        ("```toml", "delete the lines with ```"),
        ("PLUMTREE_LISTEN=:7946", "this is an env file"),
        ("export PLUMTREE_LISTEN=:7946", "this is an env file"),
    ],
)
def test_a_line_that_is_not_toml_is_explained_with_its_number(line, says):
    with pytest.raises(ConfigError) as refused:
        parse_toml(f"# first\n{line}\n", "node.toml")
    assert "node.toml is not valid TOML: " in str(refused.value)
    assert "line 2: " in str(refused.value)
    assert says in str(refused.value)


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("[node]\na = 1\n[x]\na = 2\nb = 1\na = 3", "a key stands in line 4 and again in line 6"),
        ("a = 1\nb = 'x’", "line 2: it has U+2019, right single quotation mark: type plain quotes"),
        ("a = 1\nb =", "line 2: there is no value"),
    ],
)
def test_a_fault_that_the_parser_sees_only_at_the_end_is_found(text, says):
    with pytest.raises(ConfigError) as refused:
        parse_toml(text, "node.toml")
    assert says in str(refused.value)


def test_what_the_parser_cannot_bear_is_an_error_of_the_file():
    for text in ("x = " + "[" * 50_000 + "]" * 50_000, "x = " + "9" * 5_000):
        with pytest.raises(ConfigError, match="not valid TOML"):
            parse_toml(text, "node.toml")


# --- limits -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "read", [PlumtreeConfig.from_toml, lambda path: Settings.read({"PLUMTREE_CONFIG": str(path)})]
)
def test_a_huge_or_endless_configuration_names_the_limit(read, tmp_path):
    path = tmp_path / "node.toml"
    path.write_bytes(b"[plumtree]\n".ljust(CONFIG_BYTES_MAX, b"#"))
    read(path)
    os.truncate(path, 1 << 36)  # sparse
    for each in (path, "/dev/zero"):
        with pytest.raises(ConfigError, match=f"{each} is larger than 1 MiB"):
            read(each)


def test_a_pipe_is_read_as_in_process_substitution():
    reader, writer = os.pipe()
    os.write(writer, b"[plumtree]\npreset = 'lan'\n")
    os.close(writer)
    assert PlumtreeConfig.from_toml(f"/dev/fd/{reader}") == PlumtreeConfig.lan()
    os.close(reader)


def test_a_pipe_without_a_writer_or_without_an_end_times_out(tmp_path):
    os.mkfifo(tmp_path / "fifo")
    reader, writer = os.pipe()
    os.write(writer, b"[plumtree]\n")
    for path in (tmp_path / "fifo", Path(f"/dev/fd/{reader}")):
        with pytest.raises(ConfigError, match=r"did not end within 0\.01 s"):
            read_text(path, timeout_s=0.01)
    os.close(reader)
    os.close(writer)


NESTED = {
    "dotted key": lambda depth: "a." * depth + "a = 1",
    "quoted dotted key": lambda depth: "\"a\" . 'b'." * (depth // 2) + "a." * (depth % 2) + "a = 1",
    "table": lambda depth: "[" + "a." * (depth - 1) + "a]",
    "array": lambda depth: "a = " + "[\n" * depth + "]" * depth,
    "inline table": lambda depth: "a = " + "{b = 1, a = " * depth + "1" + "}" * depth,
    "key in an inline table": lambda depth: "a = {" + "a." * (depth - 1) + "a = 1}",
}


@pytest.mark.parametrize("make", NESTED.values(), ids=NESTED)
def test_deep_nesting_is_rejected_before_it_is_parsed(make, monkeypatch):
    assert parse_toml(make(TOML_DEPTH_MAX), "node.toml")
    monkeypatch.delattr(tomllib, "loads")
    for depth in (TOML_DEPTH_MAX + 1, 20_000):
        with pytest.raises(ConfigError, match=rf"line \d+: .* limit is {TOML_DEPTH_MAX} levels"):
            parse_toml(make(depth), "node.toml")


@given(st.sampled_from(['"', "'", '"""', "'''"]), st.text("\"'\\#\n[a", max_size=6), st.booleans())
def test_strings_and_comments_neither_count_as_nesting_nor_hide_it(quote, text, is_first):
    deep = ".[{" * TOML_DEPTH_MAX
    toml = f"a = {quote}{deep + text if is_first else text + deep}{quote} # {deep}\n"
    try:
        expected = tomllib.loads(toml)
    except tomllib.TOMLDecodeError:
        return
    assert parse_toml(toml, "node.toml") == expected
    with pytest.raises(ConfigError, match="nested too deeply"):
        parse_toml(toml + "b." * 2 * TOML_DEPTH_MAX + "b = 1", "node.toml")


def test_too_many_dotted_keys_are_rejected():
    text = "".join(f"key{number}{'.a' * 20} = 1\n" for number in range(TOML_DOTS_MAX // 20 + 1))
    with pytest.raises(ConfigError, match=f"the limit is {TOML_DOTS_MAX:,} dots"):
        parse_toml(text, "node.toml")


def test_a_long_flat_file_is_not_limited():
    entry = '[[deny_certificates.serials]]\nissuer = "CN=a.b"\nserials = ["1f"]\nx = [1.5, 2.5]\n'
    assert len(parse_toml(entry * 10_000, "policy")["deny_certificates"]["serials"]) == 10_000


@pytest.mark.parametrize(
    ("start", "filler"), [("", "a"), ("", "\r"), ("a = b", " "), ('a = "', '\\"'), ("", '"""\\')]
)
def test_a_long_wrong_line_gets_an_error_and_not_a_hang(start, filler):
    """With backtracking, these would not end within the timeout of the test suite."""
    content = start + filler * (CONFIG_BYTES_MAX // len(filler)) + "!"
    with pytest.raises(ConfigError, match="not valid TOML"):
        parse_toml(decode(content.encode(), "node.toml"), "node.toml")


@pytest.mark.parametrize(
    ("variable", "limit"),
    [
        ("PLUMTREE_CERT", VALUE_CHARACTERS_MAX),
        ("PLUMTREE_LINGER", VALUE_CHARACTERS_MAX),
        ("PLUMTREE_KEY_PASSWORD", VALUE_CHARACTERS_MAX),
        ("PLUMTREE_SOCKET_GROUP", VALUE_CHARACTERS_MAX),
        ("PLUMTREE_SEEDS", HOSTS_CHARACTERS_MAX),
    ],
)
def test_an_overlong_value_names_the_limit(variable, limit):
    with pytest.raises(ConfigError, match=f"^{variable} is too long: the limit is {limit:,} "):
        Settings.read({variable: "a" * (limit + 1)})


@pytest.mark.parametrize("setting", ["linger", "eager_fanout", "zone"])
def test_a_huge_number_is_a_configuration_error(setting, tmp_path):
    path = tmp_path / "node.toml"
    path.write_text(f"[plumtree]\n{setting} = 0x{'f' * 5_000}")
    with pytest.raises(ConfigError, match=f"{setting} is <int>"):
        PlumtreeConfig.from_toml(path)
