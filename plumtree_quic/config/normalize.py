"""Normalization of setting values: whitespace, quotes, lists and paths.

Values often arrive malformed: `docker --env-file` keeps quotes and comments, Windows line endings
leave a carriage return, and only a shell expands ``$HOME``. Arguments, environment variables and
configuration files are all normalized the same way.
"""

import ipaddress
import json
import os
import re
import string
import unicodedata
from collections import defaultdict
from collections.abc import Mapping
from urllib.parse import urlsplit

from plumtree_quic import structs
from plumtree_quic.errors import ConfigError, looks_like_file_contents, quote, redact

# Characters that str.strip() keeps: zero-width characters, direction marks, the BOM and NUL.
_INVISIBLE = "\u200b\u200c\u200d\u200e\u200f\u2060\ufeff\0"
_WHITESPACE = _INVISIBLE + "".join(filter(str.isspace, map(chr, range(0x3001))))
_QUOTE_PAIRS = {'"': '"', "'": "'", "\u201c": "\u201d", "\u2018": "\u2019", "\u201e": "\u201c"}

_PLACEHOLDER = re.compile(
    r"\$\([^()]*\)|\$\{[^{}]*\}|\{\{[^{}]*\}\}|(?<!\w)\$[A-Za-z_]\w*|(?<!\w)%[A-Za-z_]\w*%"
)
_SEPARATORS = re.compile(r"[\s,;]+")


def clean(text: str) -> str:
    """Strip surrounding whitespace, invisible characters and quotes from `text`."""
    while True:
        stripped = text.strip(_WHITESPACE)
        if len(stripped) > 1 and _QUOTE_PAIRS.get(stripped[0]) == stripped[-1]:
            inner = stripped[1:-1]
            if stripped[0] not in inner and stripped[-1] not in inner:
                stripped = inner
        if stripped == text:
            return text
        text = stripped


def normalize_text(text: str) -> str:
    """Apply `clean` and normalize Unicode and spaces, since nodes compare names byte by byte."""
    return unicodedata.normalize("NFC", re.sub(r"[^\S\r\n]", " ", clean(text)))


def placeholder_problem(text: str) -> str:
    """Describe an unexpanded placeholder in `text`, or return "".

    For example, Kubernetes leaves ``$(POD_IP)`` unexpanded if the variable is not defined.
    """
    match = _PLACEHOLDER.search(redact(text))
    return f"the placeholder {match[0]} was not expanded; write the value itself" if match else ""


def split_list(text: str) -> tuple[str, ...]:
    """Split a string into its unique entries.

    Entries are separated by commas, semicolons or whitespace. JSON- and YAML-style brackets and
    quotes are removed.
    """
    text = clean(text)
    if text.startswith("["):
        try:
            entries = json.loads(text)
        except ValueError, RecursionError:
            entries = None
        if isinstance(entries, list) and all(isinstance(entry, str) for entry in entries):
            text = " ".join(entries)
        elif _is_bracketed_list(text):
            text = text[1:-1]
    cleaned = (clean(entry) for entry in _SEPARATORS.split(text))
    return tuple(dict.fromkeys(entry for entry in cleaned if entry))


def _is_bracketed_list(text: str) -> bool:
    """Whether the brackets around `text` enclose a list rather than an IPv6 address."""
    depth = 0
    for index, char in enumerate(text):
        depth += (char == "[") - (char == "]")
        if depth == 0:
            return index == len(text) - 1 and not _is_ip(text[1:-1])
    return False


def _is_ip(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


def host_names(text: str) -> tuple[str, ...]:
    """Return the host names in a list, without URL schemes and ports."""
    names = []
    for entry in split_list(text):
        try:
            host = urlsplit(entry if "://" in entry else f"//{entry}").hostname
        except ValueError:
            host = None
        if _is_ip(entry):
            host = entry
        if not host:
            raise ConfigError(f"{quote(entry)} is not a host name such as node-5.example")
        names.append(host)
    return tuple(dict.fromkeys(names))


@structs.frozen
class ExpandedPath:
    """An expanded path. If expansion was skipped, `note` is a warning that explains why."""

    path: str
    note: str = ""


def expand_path(text: str, environ: Mapping[str, str] | None = None) -> ExpandedPath:
    """Clean `text` and expand ``~`` and ``$NAME`` as a shell would.

    If only the unexpanded path exists, it is returned instead. Earlier releases did not expand
    paths, so they may have created a directory literally named ``~``.

    Raises:
        ConfigError: A variable is not set, or `text` is not a path. The caller must prefix the
            message with the name of the setting.
    """
    variables = os.environ if environ is None else {**os.environ, **environ}
    if looks_like_pem(text):
        raise ConfigError("contains PEM data; save it to a file and pass the path")
    if "\0" in text:
        raise ConfigError(f"is {quote(text)}, but a path cannot contain a NUL byte")
    try:
        path = _expand(clean(text), variables)
    except ConfigError:
        if text and os.path.lexists(text):
            return ExpandedPath(text)
        raise
    if path == text or os.path.lexists(path) or not os.path.lexists(text):
        return ExpandedPath(path)
    advice = f"probably created by an earlier version; move it to the expanded path {path!r}"
    return ExpandedPath(text, f"using {text!r} literally because it exists, {advice}")


def _expand(path: str, variables: Mapping[str, str]) -> str:
    _check_path_text(path)
    # `$$` is not an escape, because a path may be expanded twice: as a setting and as an argument.
    template = string.Template(path.replace("$$", "$$$$"))
    placeholder = _PLACEHOLDER.search(template.safe_substitute(defaultdict(str)))
    if placeholder is not None and not _exists_literally(path, path.find(placeholder[0])):
        raise ConfigError(f"is {path!r}: {placeholder_problem(placeholder[0])}")
    # An empty variable counts as unset, or "$DATA/state" would become "/state".
    values = {name: value for name, value in variables.items() if value}
    for match in template.pattern.finditer(path):
        name = match["named"] or match["braced"]
        if name and name not in values and not _exists_literally(path, match.end()):
            raise ConfigError(
                f"is {path!r}, but the variable {name} is not set; set it or use the full path"
            )
    expanded = template.safe_substitute(values)
    if expanded.partition("/")[0] == "~" and "HOME" in values:  # expanduser reads only os.environ
        return values["HOME"].rstrip("/") + expanded[1:] or "/"
    expanded = os.path.expanduser(expanded)
    if expanded.startswith("~"):
        raise ConfigError(f"is {path!r}, but that user has no home directory; use the full path")
    return expanded


def _check_path_text(path: str) -> None:
    """Reject a value that would otherwise be created as a directory, or be logged as a path."""
    may_be_secret = looks_like_file_contents(path) or redact(path) != path
    if may_be_secret or re.search(r"[\b\t\n\f\r]|://", path):
        raise ConfigError(f"is {quote(path)}; write the path of a local file or directory")
    comment_start = path.find(" #")
    if comment_start >= 0 and not _exists_literally(path, comment_start):
        hint = "move the comment to a line of its own"
        raise ConfigError(f"is {quote(path[:comment_start])}, followed by a comment; {hint}")


def _exists_literally(path: str, offset: int) -> bool:
    """Whether `path` exists unexpanded, up to the end of the component that contains `offset`."""
    end = path.find("/", offset)
    return os.path.lexists(path if end < 0 else path[:end])


def looks_like_pem(text: str) -> bool:
    """Whether `text` looks like PEM data, even if base64-encoded or missing its BEGIN line."""
    # DER starts with 0x30 and a length, which is "MC" to "MI" in base64. "LS0tLS1CRUdJTi" is the
    # base64 encoding of "-----BEGIN".
    is_base64_der = re.fullmatch(r"M[C-I][A-Za-z0-9+/=\s]{62,}", clean(text)) is not None
    return is_base64_der or "-----BEGIN " in text or "LS0tLS1CRUdJTi" in text
