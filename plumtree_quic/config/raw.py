"""A setting as it was written, with its place, and its conversion into a value."""

import contextlib
import difflib
import functools
import re
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Self, get_args

import attrs

from plumtree_quic.config.normalize import (
    expand_path,
    holds_pem,
    plain_text,
    tidy,
    unfilled,
    why_no_number,
)
from plumtree_quic.errors import ConfigError, quote, quote_name

if TYPE_CHECKING:
    from typed_settings.converters import TSConverter

PREFIX = "PLUMTREE_"

VALUE_CHARACTERS_MAX = 4_096
"""The longest value of a setting: the longest path on Linux."""
HOSTS_CHARACTERS_MAX = 512 << 10
"""The same for a list of hosts. It holds the most seeds with the longest names."""

# Kubernetes sets these variables in every pod if a Service's name begins with "plumtree". A port
# that an operator has set may have the same name, but another value.
_KUBERNETES = re.compile(
    r"PLUMTREE_(\w+_)?(SERVICE_HOST=|SERVICE_PORT(_\w+)?="
    r"|PORT_\d+_(TCP|UDP|SCTP)_(PROTO|PORT|ADDR)="
    r"|PORT(_\d+_(TCP|UDP|SCTP))?=(tcp|udp|sctp)://)",
    re.ASCII,
)
# A number as in TOML, and a unit.
_DURATION = re.compile(
    r"((?:\d+(?:_\d+)*(?:\.\d+)?|\.\d+)(?:[eE][+-]?\d{1,2})?)\s*(us|ms|s|m|h)?\Z", re.ASCII
)
_UNIT_S = {"us": 1e-6, "ms": 1e-3, "s": 1.0, "m": 60.0, "h": 3600.0, None: 1.0}

_SPOKEN = {int: "a whole number", float: "a number", bool: "true or false", str: "a text"}


@attrs.frozen
class Written:
    """A value as it was written, and its place: ``--listen``, ``PLUMTREE_LISTEN``, the key of a
    file.

    subject: the beginning of a sentence about the value: the place, unless that contains the value.
    note: a remark for the log; usually "".
    """

    value: object = attrs.field(repr=False)
    place: str
    subject: str = attrs.field()
    note: str = attrs.field(default="", kw_only=True)

    @subject.default
    def _is_the_place(self) -> str:
        return self.place

    def meant(self, kind: str, environ: Mapping[str, str]) -> Self:
        """Return the same with its text cleaned: without spaces and quotes around it, and with a
        full path.

        kind: "path", "secret", "domain", "hosts", or "text" for all else.

        Raises:
            ConfigError: the text has no meaning. The message begins with its place.
        """
        self._check(kind)
        text, note = self.value, ""
        if type(text) is not str:
            return self
        try:
            if kind == "secret":
                text = text.rstrip("\r\n")  # any other character may be meant
            elif kind == "path":
                place = expand_path(text, environ)
                text, note = place.path, place.note
            else:
                if re.search("[\udc80-\udcff]", text):
                    raise ConfigError(
                        f"is {quote(text)}, which is not UTF-8; save the env file as UTF-8"
                    )
                text = tidy(text) if kind == "hosts" else plain_text(text)
                if kind == "domain":
                    text = text.removeprefix("spiffe://").removesuffix("/")
                if why := unfilled(text):
                    raise ConfigError(f"is {quote(text)}: {why}")
                if " #" in text:
                    note = (
                        f"{quote(text)} has a # in it; docker --env-file takes a comment for the "
                        "value"
                    )
        except ConfigError as error:
            raise ConfigError(f"{self.subject} {error}")
        return attrs.evolve(self, value=text, note=note)

    def _check(self, kind: str) -> None:
        """Reject a value that is too long, or that would expose a secret if it were used."""
        values = self.value if isinstance(self.value, list | tuple) else [self.value]
        texts = [each for each in values if isinstance(each, str)]
        limit = HOSTS_CHARACTERS_MAX if kind == "hosts" else VALUE_CHARACTERS_MAX
        if kind == "secret" and type(self.value) is not str:
            raise ConfigError(f"{self.subject} must be a text")
        if kind != "secret" and any(map(holds_pem, texts)):
            raise ConfigError(
                f"{self.subject} holds the PEM text itself; write that into a file, and name the "
                "file as key, cert or ca"
            )
        if sum(map(len, texts)) > limit:
            raise ConfigError(f"{self.subject} is too long: the limit is {limit:,} characters")

    def read(self, field: "attrs.Attribute[Any]") -> object:
        """Return the value for `field`. A text is converted; the field checks all other values.

        Raises:
            ConfigError: the text is not of the field's kind.
        """
        text = self.value
        if type(text) is not str:
            return text
        kind = field.type
        if field.metadata.get("duration"):
            try:
                return parse_duration(text)
            except ConfigError as error:
                raise ConfigError(f"{self.subject}: {error}")
        options = get_args(kind)
        if options:
            if text.strip().lower() in ("", "none"):
                return None
            kind = options[0]
        assert isinstance(kind, type)
        # Raise outside the handler, because the converter's error quotes the text.
        with contextlib.suppress(TypeError, ValueError):
            return _converter().structure(text.strip(), kind)
        hint = why_no_number(text.strip()) if kind in (int, float) else ""
        raise ConfigError(f"{self.subject} is {quote(text)}, which is not {_SPOKEN[kind]}{hint}")


@functools.cache
def _converter() -> "TSConverter":
    # It is slow to import, and a node that is configured in Python does not need it.
    from typed_settings.converters import TSConverter

    return TSConverter()


def parse_duration(text: str) -> float:
    """Return the seconds in ``200ms``, ``1.5s``, ``2m``, ``1h`` or a bare number of seconds.

    Raises:
        ConfigError: `text` is none of these.
    """
    match = _DURATION.match(text.strip())
    if match is None:
        raise ConfigError(f"{quote(text)} is not a duration; write 200ms, 1.5s, 2m, 1h or seconds")
    return float(match[1]) * _UNIT_S[match[2]]


def is_of_kubernetes(name: str, value: str) -> bool:
    """Whether Kubernetes sets this variable for a Service whose name begins with "plumtree"."""
    return _KUBERNETES.match(f"{name}={value}") is not None


def unknown(what: str, name: str, known: Mapping[str, str]) -> ConfigError:
    """Return the error for an unknown name, with the nearest known one.

    known: known names, each with the text to show for it.
    """
    name = quote_name(name)
    if name == "key_password":
        # The password must not be in files, which others may read, or in arguments, which other
        # users see.
        return ConfigError(f"{what} {name}; it is read from {PREFIX}KEY_PASSWORD alone")
    # Ignore case and the common prefix when comparing.
    keys = {each.removeprefix(PREFIX).lower(): shown for each, shown in known.items()}
    nearest = difflib.get_close_matches(name.removeprefix(PREFIX).lower(), keys, n=1)
    hint = f"; did you mean {keys[nearest[0]]}?" if nearest else ""
    return ConfigError(f"{what} {name}{hint}")
