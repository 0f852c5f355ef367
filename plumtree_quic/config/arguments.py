"""Checks the arguments of public calls, with one function for each kind of argument.

A call checks its arguments before it changes anything. Each function returns the value in the form
in which the package works with it, or raises a ConfigError that names the argument, the value that
came, and the values that are allowed.
"""

import contextlib
import math
import operator
import os
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice
from typing import Any, TypeVar

from plumtree_quic.config.normalize import expand_path, holds_pem
from plumtree_quic.errors import ConfigError, TimedOut, is_document, quote, redact
from plumtree_quic.ids import NodeId, check_text

TOPIC_BYTES_MAX = 255
"""The most bytes of a topic."""

Payload = bytes | bytearray | memoryview
"""What an application may pass as bytes to send."""

_T = TypeVar("_T")


class TimeIsUp(TimedOut, ConfigError):
    """A timeout below 0. It may be a mistake, or the result of `deadline - now` in a program that
    expects a TimeoutError. So it is both errors.
    """


def refuse(name: str, value: object, right: str) -> ConfigError:
    """Return the error for a wrong argument."""
    return ConfigError(f"{name}={quote(value)}: must be {right}")


def check_bytes(name: str, value: object) -> bytes:
    """Take bytes, and whatever holds bytes: bytearray, memoryview, arrays."""
    if type(value) is bytes:
        return value
    try:
        return memoryview(value).tobytes()  # type: ignore[arg-type]
    except ValueError as error:
        raise ConfigError(f"{name} cannot be read: {error}")
    except TypeError:
        from plumtree_quic.config.encoding_advice import suggest_encoding

        example = suggest_encoding(name, value)
        fix = f", like {example}" if example else "; serialize it first"
        # Errors are logged and payloads may be secret, so name only the type.
        raise ConfigError(f"{name} is of type {type(value).__name__}: must be bytes{fix}")


def check_payloads(payloads: object) -> list[bytes]:
    """Take a list of what `check_bytes` takes, or anything else that gives them one by one."""
    if isinstance(payloads, str | bytes | bytearray | memoryview):
        raise ConfigError("payloads is one payload: give a list, [payload], or call broadcast")
    # Iterating over a dict or a pydantic model gives its fields, and then a misleading error.
    is_dict = isinstance(payloads, Mapping) and any(isinstance(key, str) for key in payloads)
    if is_dict or hasattr(payloads, "model_dump") or not isinstance(payloads, Iterable):
        raise ConfigError(f"payloads is of type {type(payloads).__name__}: must be a list of bytes")
    found = [
        each if type(each) is bytes else check_bytes(f"payloads[{at}]", each)
        for at, each in enumerate(payloads)
    ]
    if not found:
        raise ConfigError("payloads is empty: must be a list of one payload or more")
    return found


def check_topic(topic: object) -> str:
    """Take a text of at most 255 bytes without control characters; it may be empty."""
    if type(topic) is not str:
        if topic is None:
            raise refuse("topic", topic, 'a text; a message without a topic has ""')
        topic = check_text_type("topic", topic)
    if topic:
        try:
            check_text(topic, TOPIC_BYTES_MAX)
        except ConfigError as error:
            raise ConfigError(f"topic {quote(topic)}: {error}")
    return topic


def check_text_type(name: str, value: object) -> str:
    """Take a text, of a subclass like StrEnum as well, which becomes a plain one."""
    if isinstance(value, bytes | bytearray):
        raise refuse(name, value, f"a text, like {name}.decode()")
    if not isinstance(value, str):
        many = isinstance(value, list | tuple | set | frozenset)
        raise refuse(name, value, "one text, not several" if many else "a text")
    return str.__str__(value)


def check_texts(name: str, values: object, like: str, count: int | None = None) -> tuple[str, ...]:
    """Take a list of texts, or anything else that gives them one by one; but not one text alone.

    count: read no more than this many, because an iterator may be endless.
    """
    if isinstance(values, str):
        raise ConfigError(f"{name}={quote(values)} is one text: give a list, [{quote(values)}]")
    if isinstance(values, bytes | bytearray | memoryview) or not isinstance(values, Iterable):
        raise refuse(name, values, f"a list of texts, like [{like!r}]")
    texts = tuple(islice(values, count))
    for each in texts:
        if not isinstance(each, str):
            raise refuse(name, values, f"a list of texts, like [{like!r}]; {quote(each)} is none")
    return tuple(str.__str__(each) for each in texts)


def check_node_id(name: str, value: object) -> NodeId:
    """Take an identity, as a text or as a NodeId."""
    if not isinstance(value, str):
        found = getattr(value, "node_id", None)
        cure = f"{name}.node_id" if isinstance(found, str) else "'spiffe://example.org/node/a'"
        raise refuse(name, value, f"the identity of a member, like {cure}")
    try:
        return NodeId.parse(str.__str__(value))
    except ConfigError as error:
        raise ConfigError(f"{name}: {error}")


def check_number(name: str, value: object, right: str, *, above: float = 0.0) -> float:
    """Take a number of `above` or more: an int, a float, or what can be made one; infinity, too."""
    if not isinstance(value, bool | str | bytes | bytearray):
        try:
            number = float(value)  # type: ignore[arg-type]
        except (TypeError, ValueError, OverflowError):
            pass
        else:
            if number >= above:
                return number
    cure = f", like {name}.total_seconds()" if hasattr(value, "total_seconds") else ""
    raise refuse(name, value, right + cure)


def check_timeout(value: object) -> float | None:
    """Take seconds to wait at most; None, and infinity, mean as long as it takes.

    Raises:
        TimeIsUp: below 0.
    """
    if value is None:
        return None
    right = "seconds, 0 or more, or None to wait as long as it takes"
    seconds = check_number("timeout", value, right, above=-math.inf)
    if seconds < 0:
        raise TimeIsUp(f"timeout={value}: the time was up before the call; must be {right}")
    return seconds if seconds < math.inf else None


def check_count(name: str, value: object, least: int, of: str) -> int:
    """Take a whole number of `least` or more."""
    right = f"at least {least} {of}"
    if isinstance(value, bool):
        raise refuse(name, value, right)
    try:
        number = operator.index(value)  # type: ignore[arg-type]
    except TypeError:
        raise refuse(name, value, f"{right}, as a whole number")
    if number < least:
        raise refuse(name, value, right)
    return number


def check_flag(name: str, value: object) -> bool:
    """Take True or False; a text like "false" would count as True."""
    if isinstance(value, bool):
        return value
    if type(value) is int and value in (0, 1):
        return bool(value)
    raise refuse(name, value, "True or False")


def check_choice(name: str, value: object, choices: Sequence[str]) -> str:
    """Take one of a few words."""
    if isinstance(value, str) and value in choices:
        return str.__str__(value)
    among = [repr(each) for each in choices]
    raise refuse(name, value, " or ".join(among) if len(among) < 3 else f"one of {among}")


def check_path(name: str, value: object) -> str:
    """Take a path of a file or a directory, as a text or as a Path. In a text ``~`` and ``$NAME``
    are replaced, as in a setting; what names no variable stays as it is.
    """
    if isinstance(value, str):
        with contextlib.suppress(ConfigError):
            value = expand_path(value).path
    try:
        path = os.fspath(value)  # type: ignore[call-overload]
    except TypeError:
        path = None
    if not isinstance(path, str) or not path or "\0" in path:
        raise refuse(name, value, "a path, as a text or a pathlib.Path")
    # Later errors name the path, so it must not be a secret that was given in its place.
    if holds_pem(path):
        raise ConfigError(f"{name} holds PEM text, not the path of a file; see QuicConfig.from_pem")
    if (is_document(path) or redact(path) != path) and not os.path.lexists(path):
        raise refuse(name, path, "the path of a file, not its content or a password")
    return path


def check_instance(name: str, value: Any, kind: type[_T], right: str) -> _T:
    """Take an object of a class of ours. The class itself, and what belongs elsewhere, are told."""
    if isinstance(value, kind):
        return value
    if isinstance(value, type) and issubclass(value, kind):
        raise refuse(name, value, f"an object and not its class: {value.__name__}(...)")
    raise refuse(name, value, right)


def check_methods(name: str, value: object, needed: type | Sequence[str], right: str) -> None:
    """Take any object that has the methods of a protocol, or these."""
    if isinstance(needed, type):
        needed = [each for each, what in vars(needed).items() if each[0] != "_" and callable(what)]
    lacking = [each for each in needed if not callable(getattr(value, each, None))]
    if isinstance(value, type) and not lacking:
        raise refuse(name, value, f"an object and not its class: {value.__name__}(...)")
    if lacking:
        raise refuse(name, value, f"{right}; this has no {lacking[0]}()")
