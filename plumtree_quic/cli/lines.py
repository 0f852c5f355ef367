"""Reads lines of input, with a limit on their length."""

from collections.abc import Iterator
from typing import IO

from plumtree_quic.errors import ConfigError

# Far more than the longest valid line, which is a benchmark report of tens of kilobytes.
MAX_LINE_CHARACTERS = 16 << 20


def read_lines(file: IO[str]) -> Iterator[str]:
    """Yield the lines of `file`. Raises ConfigError if one is too long or cannot be decoded."""
    name = getattr(file, "name", "<stdin>")
    try:
        while line := file.readline(MAX_LINE_CHARACTERS + 1):
            if len(line.removesuffix("\n")) > MAX_LINE_CHARACTERS:
                raise ConfigError(
                    f"{name} has a line of more than {MAX_LINE_CHARACTERS:,} characters; "
                    "is it the right file?"
                )
            yield line
    except UnicodeDecodeError as error:
        raise ConfigError(f"{name} is not {error.encoding} text; save it as UTF-8")
