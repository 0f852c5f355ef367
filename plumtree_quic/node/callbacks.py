"""Calls the methods of the application's Delegate.

`Node` refuses a delegate that could not work. An error in a method that runs later is logged and
counted, and the node goes on.
"""

import asyncio
import difflib
import inspect
import logging
import time
from contextvars import Context
from types import CodeType, FunctionType

from plumtree_quic.api.delegate import Delegate
from plumtree_quic.api.message import Message, open_messages
from plumtree_quic.config.arguments import check_bytes
from plumtree_quic.errors import ConfigError, MessageTooLarge, WireError, quote
from plumtree_quic.ids import NodeId
from plumtree_quic.messages import Bundle, DirectKind
from plumtree_quic.wire import pack_failure

logger = logging.getLogger("plumtree_quic")

_METHODS = {name: what for name, what in vars(Delegate).items() if isinstance(what, FunctionType)}
# A method that asks a cancelled future for its result raises CancelledError, which is no Exception.
_FAILURES = (Exception, asyncio.CancelledError)
# A method whose name is this similar to one of Delegate's is taken for a misspelt one. A guess.
_TYPO = 0.85


class Callbacks:
    """One node's delegate, or none.

    Attributes:
        context: each call gets a copy of it.
        errors: calls that raised an exception or returned a wrong type.
        hears, answers, judges: whether the application overrides on_deliver, on_request, validate.

    Raises:
        ConfigError: the delegate has a method that a node could not call, or would never call.
    """

    def __init__(self, delegate: Delegate | None) -> None:
        if delegate is not None:
            _check(delegate)
        self._delegate = delegate
        self.context = Context()
        self.errors = 0
        self.hears = _overrides(delegate, "on_deliver")
        self.answers = _overrides(delegate, "on_request")
        self.judges = _overrides(delegate, "validate")

    def call(self, name: str, *args: object) -> None:
        """Call this method, if there is a delegate."""
        if self._delegate is None:
            return
        try:
            self._run(name, *args)
        except _FAILURES:
            self._note_error(name, args)

    def accepts(self, message: Message) -> bool:
        """Whether `validate` says True."""
        try:
            verdict = self._run("validate", message)
            if verdict is not True and verdict is not False:
                raise TypeError(
                    f"it returned {type(verdict).__name__} and not True or False, so the message "
                    "is refused"
                )
        except _FAILURES:
            self._note_error("validate", (message,))
            return False
        return verdict

    def accepts_all(self, bundle: Bundle, origin: NodeId) -> bool:
        """Whether `validate` says True to each message of this bundle."""
        try:
            messages = open_messages(bundle, origin, 0, time.monotonic())
        except WireError:
            return False
        return all(self.accepts(message) for message in messages)

    def answer(self, sender: NodeId, payload: bytes, bytes_max: int) -> tuple[DirectKind, bytes]:
        """Call `on_request`. Return its reply, or a FAILURE that says what went wrong."""
        try:
            reply = check_reply(self._run("on_request", sender, payload), bytes_max)
        except _FAILURES as error:
            self._note_error("on_request", ())
            return DirectKind.FAILURE, failure_of(error)
        return DirectKind.REPLY, reply

    def _run(self, name: str, *args: object) -> object:
        result = self.context.copy().run(getattr(self._delegate, name), *args)
        if result is not None and asyncio.iscoroutine(result):
            result.close()
            raise TypeError("it returned a coroutine, and a node awaits nothing of its delegate")
        return result

    def _note_error(self, name: str, args: tuple[object, ...]) -> None:
        self.errors += 1
        extra = {"event": "delegate.error"}
        if args and isinstance(args[0], Message) and args[0].trace:
            extra["trace_id"] = args[0].trace[3:35]
        logger.exception("Delegate.%s failed; the node goes on", name, extra=extra)


def check_reply(reply: object, bytes_max: int) -> bytes:
    """Take what answered a request. Raises TypeError or MessageTooLarge, for the asker to read."""
    try:
        checked = check_bytes("reply", reply)
    except ConfigError as error:
        raise TypeError(str(error))
    if len(checked) > bytes_max:
        raise MessageTooLarge(
            f"the reply has {len(checked)} bytes, and a direct message at most {bytes_max}"
        )
    return checked


def _overrides(delegate: Delegate | None, name: str) -> bool:
    """Whether the application overrides this method, in its class or on the object."""
    if delegate is None:
        return False
    return getattr(getattr(delegate, name), "__func__", None) is not getattr(Delegate, name)


# --- at the start -------------------------------------------------------------------------------


def _check(delegate: object) -> None:
    """Raise ConfigError for a method that the node could not call, or would never call."""
    if isinstance(delegate, type):
        raise ConfigError(
            f"delegate is the class {delegate.__name__}: pass an object, {delegate.__name__}()"
        )
    kind = type(delegate).__name__
    for name, method in _METHODS.items():
        try:
            own = getattr(delegate, name)
        except AttributeError:
            raise ConfigError(
                f"delegate is a {kind} without {name}: derive its class from plumtree_quic.Delegate"
            )
        if getattr(own, "__func__", None) is not method:
            _check_method(f"delegate: {kind}.{name}", name, own)
    functions = _own_functions(delegate)
    # A base class may call hooks of its own: on_deliver may call on_order, for instance.
    hooks = {
        called
        for name, function in functions
        for called in _names_in(function.__code__)
        if called != name
    }
    for name in dict.fromkeys(name for name, _ in functions):
        if name not in _METHODS and name not in hooks and (meant := _meant(name)) is not None:
            known = f"did you mean {meant}? " if meant else ""
            raise ConfigError(
                f"delegate: {kind}.{name} is no method of Delegate and would never be called: "
                f"{known}A method of your own needs a name that does not begin with on_"
            )


def _check_method(told: str, name: str, own: object) -> None:
    if not callable(own):
        raise ConfigError(f"{told} is {quote(own)}: must be a method")
    if _is_async(own) or _is_async(getattr(own, "__call__", None)):  # noqa: B004 - looked at
        cure = {
            "on_request": "return the reply as bytes",
            "validate": "return True or False",
            "on_deliver": "or read messages with `async for message in node.subscribe()`",
        }.get(name, "and begin what takes longer with asyncio.create_task()")
        raise ConfigError(
            f"{told} is `async def` or has a `yield`, and a node awaits nothing of its delegate: "
            f"write a plain `def`, {cure}"
        )
    wanted = list(inspect.signature(_METHODS[name]).parameters)[1:]
    try:
        inspect.signature(own).bind(*wanted)
    except TypeError:
        raise ConfigError(f"{told} must take the arguments ({', '.join(wanted)})")
    except ValueError:
        pass  # written in C, and says nothing of its arguments


def _is_async(method: object) -> bool:
    return (
        inspect.iscoroutinefunction(method)
        or inspect.isasyncgenfunction(method)
        or inspect.isgeneratorfunction(method)
    )


def _own_functions(delegate: object) -> list[tuple[str, FunctionType]]:
    """Return the delegate's own functions with their names. Mixins that do not derive from Delegate
    may have `on_...` methods for another framework.
    """
    classes = [each for each in type(delegate).__mro__ if issubclass(each, Delegate)]
    places = [getattr(delegate, "__dict__", {}), *(vars(each) for each in classes)]
    found = [
        (name, getattr(what, "__func__", what)) for place in places for name, what in place.items()
    ]
    return [(name, function) for name, function in found if isinstance(function, FunctionType)]


def _names_in(code: CodeType) -> set[str]:
    """Return the names of all attributes and globals that a function uses."""
    inner = (each for each in code.co_consts if isinstance(each, CodeType))
    return set(code.co_names).union(*map(_names_in, inner))


def _meant(name: str) -> str | None:
    """Return the method of Delegate that `name` is probably meant to be, or "" when it begins with
    on_ and resembles none. None: the name is the application's own, and fine.
    """
    plain = {_plain(each): each for each in _METHODS}
    found = difflib.get_close_matches(_plain(name), plain, n=1, cutoff=_TYPO)
    if found and found[0][0] == _plain(name)[0]:
        return plain[found[0]]
    if not name.startswith("on_"):
        return None
    nearest = difflib.get_close_matches(_plain(name), plain, n=1)
    return plain[nearest[0]] if nearest else ""


def _plain(name: str) -> str:
    """Return `name` in a form that is the same for onDeliver and on_deliver."""
    return name.lower().replace("_", "")


def failure_of(error: BaseException) -> bytes:
    """Return what an asker is told of an exception of the application."""
    try:
        text = str(error)
    except Exception:
        text = "its text cannot be made"
    return pack_failure(type(error).__name__, text)
