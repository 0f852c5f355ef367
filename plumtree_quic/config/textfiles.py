"""Reads text and TOML files as people save them, or names the wrong line and the remedy.

Windows writes byte order marks, UTF-16 and other line ends. Text from web pages has curly quotes
and unusual spaces. Unambiguous texts are read, and all others raise an error that names the
character. No error quotes a line, a key or a value: the file may hold another program's passwords.
"""

import codecs
import errno
import os
import re
import select
import time
import unicodedata
from pathlib import Path
from typing import Any

from plumtree_quic.errors import ConfigError

CONFIG_BYTES_MAX = 1 << 20
"""The largest configuration file."""
STREAM_SECONDS_MAX = 5.0
"""How long to read a pipe or a device that is given as a file."""
# tomllib needs quadratic time and memory for a dotted key, and recurses into nested values.
TOML_DEPTH_MAX = 32
"""The most levels of dotted keys, arrays and inline tables in one TOML statement."""
TOML_DOTS_MAX = 100_000
"""The most dots outside strings and comments. Each may make a table, which costs tomllib 1 KB."""

# The longer marks first, because that of UTF-32 begins with that of UTF-16.
_MARKS = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)

# Strings and comments, which may be unterminated, and the punctuation outside them.
_TOKEN = re.compile(
    r'"""(?:[^"\\]+|\\.|"(?!""))*"{0,5}|"(?:[^"\\\n]+|\\.)*"?'
    r"|'{3}(?:[^']+|'(?!''))*'{0,5}|'[^'\n]*'?"
    r"|#[^\n]*|[\[\]{}.,\n]",
    re.DOTALL,
)
# The messages of tomllib that go on with a key or a character of the file.
_QUOTING = re.compile(
    r"(Cannot (?:declare|redefine|mutate)|Duplicate inline)|Found invalid character|Illegal char"
)
_PLACE = re.compile(r" \(at line (\d+), column (\d+)\)$")
_TABLE = re.compile(r"\s*(\[\[?[^\]]*\]\]?)")
_ENTRY = re.compile(r"""\s*((?>[\w.-]+|"[^"]*"|'[^']*')+)\s*([=:])\s*(.*\S|)""", re.ASCII)
_ENV_FILE = re.compile(r"\s*(?:export\s+)?PLUMTREE_\w+\s*=")
_QUOTES = "\u2018\u2019\u201a\u201b\u201c\u201d\u201e\u201f\u00ab\u00bb\u2039\u203a\u0060\u00b4"


# --- text ---------------------------------------------------------------------------------------


def read_text(
    path: Path,
    bytes_max: int = CONFIG_BYTES_MAX,
    what: str = "",
    *,
    wait_s: float = STREAM_SECONDS_MAX,
) -> str:
    """Return the text of a file, with ``\n`` as its only line end.

    what: its kind, for errors. wait_s: as in `read_bytes`.

    Raises:
        ConfigError: it cannot be read, is larger than `bytes_max`, or is no text.
    """
    name = f"{path} ({what})" if what else str(path)
    try:
        content = read_bytes(path, bytes_max + 1, wait_s)
    except OSError as error:
        raise ConfigError(f"{name} cannot be read: {error.strerror}{_cure(error)}")
    if len(content) > bytes_max:
        raise ConfigError(f"{name} is larger than {bytes_max >> 20} MiB; is it the right file?")
    return decode(content, name)


def read_bytes(path: Path, size: int, wait_s: float = STREAM_SECONDS_MAX) -> bytes:
    """Return the first `size` bytes of a file, a pipe or a device.

    Raises:
        OSError: it cannot be read, or is a pipe or a device that has not ended after `wait_s`.
    """
    if not (path.is_fifo() or path.is_char_device()):
        with path.open("rb") as file:
            return file.read(size)
    deadline, content = time.monotonic() + wait_s, bytearray()
    # Without O_NONBLOCK, opening a FIFO waits for a writer forever.
    with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY), "rb", 0) as stream:
        poller = select.poll()
        poller.register(stream, select.POLLIN)
        while len(content) < size:
            if not poller.poll(max(0.0, deadline - time.monotonic()) * 1000):
                reason = f"it is a pipe or a device, and did not end within {wait_s:g} s"
                raise TimeoutError(errno.ETIMEDOUT, reason, str(path))
            chunk = stream.read(min(size - len(content), 65_536))
            if chunk == b"":
                break
            content += chunk or b""
    return bytes(content)


def _cure(error: OSError) -> str:
    match error:
        case IsADirectoryError():
            return "; name the file in it"
        case PermissionError():
            return f"; let uid {os.geteuid()} read it, and enter the directories above it"
    return ""


def decode(content: bytes, name: str) -> str:
    """Return the text in `content`, with ``\n`` as its only line end.

    It may be UTF-8 or UTF-16, with or without a byte order mark. Raises ConfigError for all else.
    """
    encoding = next((each for mark, each in _MARKS if content.startswith(mark)), "")
    if not encoding and content[:2].count(0) == 1:
        # In UTF-16, every other byte of ASCII text is zero.
        encoding = "utf-16-be" if content[0] == 0 else "utf-16-le"
    try:
        text = content.decode(encoding or "utf-8")
    except UnicodeDecodeError as error:
        problem = _not_text(error)
    else:
        if "\0" not in text:
            return re.sub(r"(?<!\r)\r+\n|\r", "\n", text)
        problem = "it has zero bytes, so it is not a text file"
    # Outside the handler, because a chained UnicodeDecodeError would hold the whole content.
    raise ConfigError(f"{name} cannot be read: {problem}")


def _not_text(error: UnicodeDecodeError) -> str:
    if error.encoding not in ("utf-8", "utf-8-sig"):
        return f"it begins as {error.encoding.upper()} and goes on as something else; save it anew"
    lines = re.split(r"\r\n|\r|\n", error.object[: error.start].decode())
    return (
        f"line {len(lines)} is not UTF-8 text (column {len(lines[-1]) + 1}); save it as UTF-8, or: "
        "iconv -f WINDOWS-1252 -t UTF-8 OLD > NEW"
    )


# --- TOML ---------------------------------------------------------------------------------------


def parse_toml(text: str, name: str) -> dict[str, Any]:
    """Return the tables of a TOML file. Errors call the file `name`. Raises ConfigError."""
    text = text.removeprefix("\ufeff")
    _check_limits(text, name)
    try:
        import tomllib

        return tomllib.loads(text)
    except (ValueError, RecursionError) as error:
        # Numbers with thousands of digits raise ValueError.
        message = str(error)
    # Outside the handler, because a chained TOMLDecodeError would quote the file.
    raise ConfigError(f"{name} is not valid TOML: {_explain(text, message)}")


def _check_limits(text: str, name: str) -> None:
    """Raise ConfigError for a text that exceeds TOML_DEPTH_MAX or TOML_DOTS_MAX."""
    depth, dots, opened = 0, 0, [0]
    for token in _TOKEN.finditer(text):
        match token[0]:
            case ".":
                depth += 1
                dots += 1
            case "[" | "{":
                depth += 1
                opened.append(depth)
            case "]" | "}" if len(opened) > 1:
                depth = opened.pop() - 1
            case "," | "\n":
                depth = opened[-1]
        if dots > TOML_DOTS_MAX:
            raise ConfigError(
                f"{name} has too many dotted keys and decimals: the limit is {TOML_DOTS_MAX:,} dots"
            )
        if depth > TOML_DEPTH_MAX:
            line = text.count("\n", 0, token.start()) + 1
            raise ConfigError(
                f"{name} is not valid TOML: line {line}: keys or values are nested too deeply; the "
                f"limit is {TOML_DEPTH_MAX} levels"
            )


def _explain(text: str, message: str) -> str:
    """Return the parser's message without what it quotes, and the real mistake if it is found."""
    lines = text.split("\n")
    place = _PLACE.search(message)
    reason = message[: place.start()] if place else message
    if quoting := _QUOTING.match(reason):
        reason = "A key or table is defined twice" if quoting[1] else "Invalid character"
    if place is None:
        return reason + (_twice(lines) if "overwrite" in reason else _at_the_end(lines))
    number, column = int(place[1]), int(place[2])
    line = lines[number - 1] if number <= len(lines) else ""
    return f"line {number}: {reason} (column {column}){_fault(line, column)}"


def _at_the_end(lines: list[str]) -> str:
    """The parser failed after the last line, so look for a missing or open value."""
    for number, line in enumerate(lines, 1):
        entry = _ENTRY.match(line)
        if entry is not None and (not entry[3] or _is_open(entry[3])):
            return f"; line {number}: {_fault(line, 1).removeprefix('; ')}"
    return ""


def _is_open(value: str) -> bool:
    return value[0] in "\"'" and value.count(value[0]) == 1


def _twice(lines: list[str]) -> str:
    """Find the key or the table that appears twice."""
    seen: dict[tuple[str, str], int] = {}
    table = ""
    for number, line in enumerate(lines, 1):
        if header := _TABLE.match(line):
            table = str(number) if header[1].startswith("[[") else header[1]
        elif (entry := _ENTRY.match(line)) and (first := seen.get((table, entry[1]))):
            return f"; a key stands in line {first} and again in line {number}: take one out"
        elif entry is not None:
            seen[table, entry[1]] = number
    return ""


def _fault(line: str, column: int) -> str:
    """Return what is wrong with this line of TOML, after a semicolon; "" if nothing was found."""
    if line.strip().startswith("```"):
        return "; it is of the page that this was copied from: delete the lines with ```"
    if _ENV_FILE.match(line):
        return (
            "; this is an env file: give it to docker --env-file or systemd's EnvironmentFile, or "
            "load it in a shell: set -a; . FILE"
        )
    odd = next((each for each in line[column - 1 :] + line if _is_odd(each)), None)
    if odd is not None:
        what = f"; it has U+{ord(odd):04X}, {unicodedata.name(odd, 'a control character').lower()}"
        if odd in _QUOTES:
            return f"""{what}: type plain quotes, " or '"""
        return f"{what}, which looks like nothing or a space: delete it, or type a plain space"
    entry = _ENTRY.match(line)
    if entry is None:
        if line.startswith("-----BEGIN "):
            return "; this is a certificate, a key or a revocation list"
        if line.lstrip().startswith(("{", "---")):
            return "; this looks like JSON or YAML: TOML has lines like key = value"
        return ""
    _, sign, value = entry.groups()
    if sign == ":" and not value.startswith("="):
        return "; TOML has = between key and value"
    if value.lower() in ("true", "false", "yes", "no", "on", "off"):
        return "; write true or false in small letters"
    if "\\" in value and value.startswith('"'):
        return "; a backslash has a meaning in double quotes: use single quotes"
    if not value:
        return "; there is no value"
    if _is_open(value):
        return "; the quote is not closed"
    if value[0] not in "\"'[{":
        return '; a text needs quotes: key = "value"'
    return ""


def _is_odd(character: str) -> bool:
    """Whether `character` looks like one that TOML accepts, or is invisible."""
    if character in _QUOTES:
        return True
    return not character.isascii() and not character.isprintable()
