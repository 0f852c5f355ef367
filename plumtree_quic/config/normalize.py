"""Cleans values from env files, shells and web pages: spaces, quotes, lists and paths.

`docker --env-file` keeps quotes and comments, Windows line ends leave a carriage return at each
value, and only a shell replaces ``$HOME``. Arguments, variables and configuration files have the
same rules.
"""

import ipaddress
import json
import os
import re
import unicodedata
from collections.abc import Mapping
from urllib.parse import urlsplit

import attrs

from plumtree_quic.errors import ConfigError, is_document, quote, redact

# Characters that str.strip() keeps: zero-width ones, marks of writing direction, a byte order mark.
_INVISIBLE = "\u200b\u200c\u200d\u200e\u200f\u2060\ufeff\0"
_BLANKS = _INVISIBLE + "".join(filter(str.isspace, map(chr, range(0x3001))))
_PAIRS = {'"': '"', "'": "'", "\u201c": "\u201d", "\u2018": "\u2019", "\u201e": "\u201c"}

_UNFILLED = re.compile(
    r"\$\([^()]*\)|\$\{[^{}]*\}|\{\{[^{}]*\}\}|(?<!\w)\$[A-Za-z_]\w*|(?<!\w)%[A-Za-z_]\w*%"
)
_VARIABLE = re.compile(r"\$(?:\{([A-Za-z_]\w*)\}|([A-Za-z_]\w*))", re.ASCII)
_SEPARATORS = re.compile(r"[\s,;]+")

_SIZE = re.compile(r"(\d[\d_]*)\s*(?:([kmgt])(i?)b|b|bytes)", re.ASCII | re.IGNORECASE)
_EXPONENT = re.compile(r"\d+(?:\.\d+)?e\+?\d{1,2}", re.ASCII | re.IGNORECASE)


def tidy(text: str) -> str:
    """Return `text` without blanks, line ends, invisible characters and quotes around it."""
    while True:
        shorter = text.strip(_BLANKS)
        if len(shorter) > 1 and _PAIRS.get(shorter[0]) == shorter[-1]:
            inner = shorter[1:-1]
            if shorter[0] not in inner and shorter[-1] not in inner:
                shorter = inner
        if shorter == text:
            return text
        text = shorter


def plain_text(text: str) -> str:
    """Return `text` tidied, with letters and blanks as most keyboards write them, because two nodes
    compare such texts byte by byte.
    """
    return unicodedata.normalize("NFC", re.sub(r"[^\S\r\n]", " ", tidy(text)))


def unfilled(text: str) -> str:
    """Return the placeholder in `text`, with the remedy; "" if there is none.

    An example is ``$(POD_IP)``, which only Kubernetes replaces, if it knows the variable.
    """
    found = _UNFILLED.search(redact(text))
    if found is None:
        return ""
    if found[0].startswith("$("):
        cure = "Kubernetes does so for variables that stand above this one under env:"
    elif found[0].startswith("{{"):
        cure = "run the template through its tool first"
    else:
        cure = "a shell does so; docker --env-file, systemd and TOML do not"
    return f"nobody has put a value in the place of {found[0]} ({cure})"


# --- lists --------------------------------------------------------------------------------------


def split_list(text: str) -> tuple[str, ...]:
    """Return the entries of a list in a text, each once.

    Commas, semicolons, blanks and lines separate them. Brackets and quotes, as in JSON and YAML,
    are removed.
    """
    text = tidy(text)
    if text.startswith("["):
        try:
            entries = json.loads(text)
        except (ValueError, RecursionError):
            entries = None
        if isinstance(entries, list) and all(isinstance(each, str) for each in entries):
            text = " ".join(entries)
        elif _is_list(text):
            text = text[1:-1]
    found = (tidy(each) for each in _SEPARATORS.split(text))
    return tuple(dict.fromkeys(each for each in found if each))


def _is_list(text: str) -> bool:
    """Whether the brackets around `text` are those of a list, not of an IPv6 address."""
    depth = 0
    for at, each in enumerate(text):
        depth += (each == "[") - (each == "]")
        if depth == 0:
            return at == len(text) - 1 and not _is_ip(text[1:-1])
    return False


def _is_ip(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


def host_names(text: str) -> tuple[str, ...]:
    """Return the hosts in a list. Of URLs and of hosts with a port, return the host."""
    names = []
    for each in split_list(text):
        try:
            host = urlsplit(each if "://" in each else f"//{each}").hostname
        except ValueError:
            host = None
        if _is_ip(each):
            host = each
        if not host:
            raise ConfigError(f"{quote(each)} is no host name, like node-5.example")
        names.append(host)
    return tuple(dict.fromkeys(names))


# --- paths --------------------------------------------------------------------------------------


@attrs.frozen
class Place:
    """The place of a file or directory. note: why the path was taken literally; usually ""."""

    path: str
    note: str = ""


def expand_path(text: str, environ: Mapping[str, str] | None = None) -> Place:
    """Return the path that `text` means: tidied, with ``~`` and ``$NAME`` replaced as in a shell.

    If only the literal path exists, it is taken, because earlier versions made folders named ``~``.

    Raises:
        ConfigError: a variable is not set, or `text` is no path.
    """
    known = os.environ if environ is None else {**os.environ, **environ}
    if holds_pem(text):
        raise ConfigError("holds the PEM text itself; write that into a file, and name the file")
    if "\0" in text:
        raise ConfigError(f"is {quote(text)}, and no path has a zero byte")
    try:
        path = _expanded(tidy(text), known)
    except ConfigError:
        if text and os.path.lexists(text):
            return Place(text)
        raise
    if path == text or os.path.lexists(path) or not os.path.lexists(text):
        return Place(path)
    return Place(
        text,
        f"{text!r} is used as it is written, for it exists, as earlier versions made it; it means "
        f"{path!r}: move it there",
    )


def _expanded(path: str, known: Mapping[str, str]) -> str:
    _check_path_text(path)

    def value_of(found: re.Match[str]) -> str:
        name = found[1] or found[2]
        if known.get(name):
            return known[name]
        if _is_there(path, found.end()):
            return found[0]
        raise ConfigError(
            f"is {path!r}, and the variable {name} is not set; set it, or write the whole path"
        )

    filled = _VARIABLE.sub(value_of, path)
    if not filled.startswith("~"):
        return filled
    user, slash, rest = filled.partition("/")
    home = (user == "~" and known.get("HOME")) or os.path.expanduser(user)
    if home.startswith("~"):
        raise ConfigError(
            f"is {path!r}, and there is no user {user[1:]!r}; write ./{path} for a file of that "
            "name"
        )
    return home.rstrip("/") + slash + rest or "/"


def _check_path_text(path: str) -> None:
    """Raise ConfigError for texts that are no path, or more than one."""
    if any(each in path for each in "\b\t\n\f\r"):
        # "C:\temp" in TOML has a tab.
        raise ConfigError(
            f"is {quote(path)}, with a tab or a line end in it; in TOML write paths with "
            "backslashes in single quotes"
        )
    if is_document(path):
        raise ConfigError("holds the content of a file; write that into a file, and name the file")
    if "://" in path:
        raise ConfigError(f"is the URL {quote(path)}; write the path of a file on this machine")
    if redact(path) != path:
        raise ConfigError(f"is {quote(path)}, which holds a password; write the path alone")
    comment = path.find(" #")
    if comment >= 0 and not _is_there(path, comment):
        raise ConfigError(
            f"is {quote(path[:comment])}, with a comment behind the value; put the comment into a "
            "line of its own"
        )
    left = _UNFILLED.search(_VARIABLE.sub("", path))
    if left is not None and not _is_there(path, path.find(left[0])):
        raise ConfigError(f"is {path!r}: {unfilled(left[0])}")


def _is_there(path: str, at: int) -> bool:
    """Whether `path` exists up to the end of the name at offset `at`, so that it is meant
    literally.
    """
    end = path.find("/", at)
    return os.path.lexists(path if end < 0 else path[:end])


# --- numbers ------------------------------------------------------------------------------------


def why_no_number(text: str) -> str:
    """Return how to write a number that no setting accepts; "" without an idea."""
    if found := _SIZE.fullmatch(text):
        factor = (1024 if found[3] else 1000) ** " kmgt".index((found[2] or " ").lower())
        return f"; write {int(found[1].replace('_', '')) * factor}"
    if _EXPONENT.fullmatch(text) and float(text).is_integer():
        return f"; write {float(text):.0f}"
    if re.fullmatch(r"\d{1,3}([ ,.']\d{3})+", text, re.ASCII):
        return f"; write {re.sub(r'[^0-9]', '', text)}, without separators"
    if re.fullmatch(r"\d+,\d+", text, re.ASCII):
        return f"; write {text.replace(',', '.')}"
    return ""


def holds_pem(text: str) -> bool:
    """Whether `text` is a key or a certificate, also in base64, as a Secret of Kubernetes is,
    or without its first and last line.
    """
    # DER begins with 0x30 and a length, which is "MC" to "MI" in base64.
    is_bare = re.fullmatch(r"M[C-I][A-Za-z0-9+/=\s]{62,}", tidy(text)) is not None
    return is_bare or "-----BEGIN " in text or "LS0tLS1CRUdJTi" in text
