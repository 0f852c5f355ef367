"""The error classes of this package, and how their messages quote input::

    PlumtreeError
      ConfigError (ValueError)     a setting or an argument is wrong
        CredentialsError           a certificate, key or CA file cannot be used
      LocalProtocolError           the caller used the node wrongly, or read too slowly
        MessageTooLarge            a node does not accept so large a payload
        NodeClosed                 the node, subscription or client is not open
        NotAllowed                 this node, or this program, has no right to do that
      RemoteProtocolError          a peer broke the protocol
        WireError                  a peer sent undecodable, oversized or unknown bytes
      IdentityError                a node and a peer do not accept each other
        IdentityConflict           another process has taken the name of this node
      LinkError                    a node or an address cannot be used; nothing has started
        NoHandler                  no member that was asked has this handler
        HandlerBusy                the member cannot take this request now
      JoinError                    no seed let the node in; it retries in the background
      RemoteError (TimeoutError)   the handler of a request failed
      TimedOut (TimeoutError)      a call did not end in time
        ReplyLost                  no reply will come; the call may have been carried out
        NotCovered                 too few members had a message in time
      StoreError                   a store cannot be used

After a LinkError the handler of a request has not started, so you can ask again. After a
RemoteError it has run. After a TimedOut it may have run::

    try:
        print(await node.request_any(b"tea", handler="brew", timeout=2))
    except LinkError as error:  # or NoHandler, HandlerBusy
        print("ask again later:", error)
    except RemoteError as error:
        print(f"{error.origin} failed with {error.kind}: {error.text}")
    except TimedOut as error:  # or ReplyLost
        print("ask again if it may run twice:", error)

An error's message says what happened, and often what to do. It names paths, addresses, patterns and
numbers, but no password, key, header value or line of a file.
"""

import os
import re

__all__ = [
    "ConfigError",
    "CredentialsError",
    "HandlerBusy",
    "IdentityConflict",
    "IdentityError",
    "JoinError",
    "LinkError",
    "LocalProtocolError",
    "MessageTooLarge",
    "NoHandler",
    "NodeClosed",
    "NotAllowed",
    "NotCovered",
    "PlumtreeError",
    "RemoteError",
    "RemoteProtocolError",
    "ReplyLost",
    "StoreError",
    "TimedOut",
    "WireError",
]


_QUOTED_CHARACTERS_MAX = 300

# Peers choose some of the input, so each pattern takes linear time.
_SECRETS = (
    (r"""(?is)-----BEGIN .*?(?:-----END [^-]*-----|(?=['"])|\Z)""", "***"),
    # In base64, DER begins with "MC" to "MI", and PEM with "LS0t...".
    (r"(?:(?<![\w+/])M[C-I][A-Za-z0-9+/]{62}|LS0tLS1CRUdJTi)(?:[A-Za-z0-9+/=\s]|\\[rn])*", "***"),
    # scheme://user:password@host, and user:password@host
    (r"(?<!\S)((?>[^\s@]*?://|[^\s/:@]*:))\S*@", r"\1***@"),
    # scheme://host/path?query
    (r"""(?<!\S)((?>\S*?://)[^\s?]*\?)[^\s'"]+""", r"\1***"),
    # DB_PASSWORD=value, as in env files and connection strings
    (r"""(?i)((?:passw|secret|token)\w{0,32}(?:=| ?= ?(?=")))(?:"[^"]*"?|[^\s'"]+)""", r"\1***"),
)


def redact(text: str) -> str:
    """Replace the keys, URL credentials and password assignments in `text` with ``***``."""
    for pattern, replacement in _SECRETS:
        text = re.sub(pattern, replacement, text)
    return text


def is_document(text: str) -> bool:
    """Whether `text` looks like the content of a file: several lines, or a JSON object."""
    return re.search(r'[\r\n]|\A\{\s*"', text.strip()) is not None


def quote(value: object) -> str:
    """Format a rejected value for an error message. Use it instead of `repr`.

    Numbers, paths and single lines of text are shown, redacted and shortened. Of bytes and other
    objects only the type is shown, because they may hold anything.
    """
    if isinstance(value, os.PathLike):
        value = os.fspath(value)
    if isinstance(value, str):
        if is_document(value):
            return f"<text of {len(value):,} characters>"
        text = redact(str.__str__(value))
        return repr(text[:_QUOTED_CHARACTERS_MAX]) + "..." * (len(text) > _QUOTED_CHARACTERS_MAX)
    items = value if isinstance(value, list | tuple) and len(value) <= 8 else [value]
    if value is None or isinstance(value, type) or all(map(_is_number, items)):
        return repr(value)
    return f"<{type(value).__name__}>"


def _is_number(value: object) -> bool:
    # Python refuses to format an integer with thousands of digits.
    return isinstance(value, float) or (isinstance(value, int) and value.bit_length() < 1_000)


def quote_name(name: str) -> str:
    """Format an unknown name, up to the first character that no name has: after a mistyped
    separator, the rest is its value.
    """
    shown = re.split(r"[^\w.\[\]-]", redact(name)[:80], maxsplit=1)[0]
    return shown if shown == name else f"{shown}..."


class PlumtreeError(Exception):
    """The base class of this package's own errors."""


class ConfigError(PlumtreeError, ValueError):
    """A setting or an argument is wrong."""

    # Any setting may have been given a secret by mistake, and errors are logged.
    def __str__(self) -> str:
        return redact(super().__str__())

    def __repr__(self) -> str:
        return f"{type(self).__name__}({str(self)!r})"


class CredentialsError(ConfigError):
    """A certificate, key, CA or revocation list cannot be used."""


class LocalProtocolError(PlumtreeError):
    """The caller used the node wrongly, or a subscription has lost messages, as when it is read too
    slowly.
    """


class MessageTooLarge(LocalProtocolError):
    """The payload is larger than this node sends, or than the other member accepts. Nothing has
    started.
    """


class NodeClosed(LocalProtocolError):
    """The node does not run or was drained, or a subscription or a client has ended."""


class NotAllowed(LocalProtocolError):
    """The policy does not let this node publish to the topic or call the handler, or does not let
    the target serve it. Or the node signs and would reject its own certificate, such as an expired
    one. Or the user of a client lacks the right to this call.
    """


class RemoteProtocolError(PlumtreeError):
    """A peer broke the protocol. The node handles that, and your calls do not raise it."""


class WireError(RemoteProtocolError):
    """A peer sent undecodable, oversized or unknown bytes."""


class IdentityError(PlumtreeError):
    """This node and a peer do not accept each other. Your calls raise only IdentityConflict."""


class IdentityConflict(IdentityError):
    """Another process under this node's name counts as started later, so this node stops. After a
    restart with a clock that was set back, that may be its own former process.
    """


class LinkError(PlumtreeError):
    """A node cannot be reached or takes no more, or an address cannot be used. Nothing has
    started.
    """


class NoHandler(LinkError):
    """No member that was asked has this handler."""


class HandlerBusy(LinkError):
    """The member cannot take this request now: ask again."""


class JoinError(PlumtreeError):
    """No seed let the node in, in time. The node goes on trying in the background."""


class StoreError(PlumtreeError):
    """A store cannot be used, or does not take the name of a subscription."""


# Version 0.1 raised a TimeoutError in this case.
class RemoteError(PlumtreeError, TimeoutError):
    """The handler of a request failed: it raised an exception, or its reply was too large or not
    bytes.

    origin: the member with the handler. It logs the traceback of an exception.
    kind: the class of the exception, like "ValueError". Compare this, for `text` may change.
    handler: the handler's name; "" for `Delegate.on_request`.
    """

    def __init__(self, origin: str, kind: str, text: str, handler: str = "") -> None:
        function = f"handler {handler!r}" if handler else "Delegate.on_request"
        super().__init__(f"{kind}: {text} ({function} of {origin})")
        self.origin = origin
        self.kind = kind
        self.text = text
        self.handler = handler

    def __reduce__(self) -> tuple[type, tuple[str, str, str, str]]:
        return type(self), (self.origin, self.kind, self.text, self.handler)


class TimedOut(PlumtreeError, TimeoutError):
    """A call did not end in time."""


class ReplyLost(TimedOut):
    """No reply will come from the member that had the request, or from the node that a client uses.
    The call may have been carried out.
    """


class NotCovered(TimedOut):
    """Too few members have confirmed in time that they have a message. missing: the other living
    ones.
    """

    def __init__(self, said: str, missing: tuple[str, ...]) -> None:
        super().__init__(said)
        self.missing = missing

    def __reduce__(self) -> tuple[type, tuple[str, tuple[str, ...]]]:
        return type(self), (str(self), self.missing)
