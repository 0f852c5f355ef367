"""Validates the application's Delegate and invokes its callbacks.

An invalid delegate is rejected when the `Node` is created. An exception in a callback is logged and
counted, and the node keeps running.
"""

import asyncio
import inspect
import logging
from contextvars import Context
from types import CodeType, FunctionType
lazy import difflib

from plumtree_quic.api.delegate import Delegate
from plumtree_quic.api.failures import Failures
from plumtree_quic.api.message import Message
from plumtree_quic.concurrency.tasks import call_deferring_tasks
from plumtree_quic.concurrency.user_code import signature_of
from plumtree_quic.errors import ConfigError, quote
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.direct import DirectKind
from plumtree_quic.runtime.replies import check_reply, encode_failure, new_reference

logger = logging.getLogger("plumtree_quic")

_DELEGATE_METHODS = {
    name: attr for name, attr in vars(Delegate).items() if isinstance(attr, FunctionType)
}
# Reading a cancelled future's result raises CancelledError, which is not an Exception subclass.
_CALLBACK_ERRORS = (Exception, asyncio.CancelledError)
# A name at least this similar to a Delegate method (difflib ratio, 0 to 1) is treated as a typo.
# The threshold has not been tuned.
_TYPO_SIMILARITY = 0.85


class Callbacks:
    """Wraps a node's optional delegate.

    Attributes:
        context: the `contextvars` context. Each callback runs in a copy of it.
        errors: the number of callbacks that raised or returned the wrong type.
        failures: counts retries, dead letters and invalid payloads.
        has_on_deliver, has_on_request, has_validate: whether the delegate overrides that method.

    Raises:
        ConfigError: a callback is missing, misspelled or async, or has the wrong signature.
    """

    def __init__(self, delegate: Delegate | None) -> None:
        if delegate is not None:
            _check_delegate(delegate)
        self._delegate = delegate
        self.context = Context()
        self.errors = 0
        self.failures = Failures()
        self.has_on_deliver = _overrides(delegate, "on_deliver")
        self.has_on_request = _overrides(delegate, "on_request")
        self.has_validate = _overrides(delegate, "validate")

    def call(self, name: str, *args: object) -> None:
        """Invoke the callback `name`, if there is a delegate."""
        if self._delegate is None:
            return
        try:
            self._run(name, *args)
        except _CALLBACK_ERRORS:
            self._record_error(name, args)

    def accepts(self, message: Message) -> bool:
        """Return whether the delegate accepts the message."""
        try:
            verdict = self._run("validate", message)
            if verdict is not True and verdict is not False:
                raise TypeError(
                    f"validate returned {type(verdict).__name__} instead of True or False; "
                    "rejecting the message"
                )
        except _CALLBACK_ERRORS:
            self._record_error("validate", (message,))
            return False
        return verdict

    def handle_request(
        self, sender: NodeId, payload: bytes, max_bytes: int
    ) -> tuple[DirectKind, bytes]:
        """Call `Delegate.on_request`, and return (REPLY, the reply) or (FAILURE, the error)."""
        try:
            reply = check_reply(self._run("on_request", sender, payload), max_bytes)
        except _CALLBACK_ERRORS as error:
            reference = new_reference()
            self._record_error("on_request", (), f" ({reference})")
            return DirectKind.FAILURE, encode_failure(error, reference)
        return DirectKind.REPLY, reply

    def _run(self, name: str, *args: object) -> object:
        # The driver is in the middle of an update, which the callback's tasks must not reenter.
        result = call_deferring_tasks(self.context.copy().run, getattr(self._delegate, name), *args)
        if result is not None and asyncio.iscoroutine(result):
            result.close()
            raise TypeError("the callback returned a coroutine, but callbacks are never awaited")
        return result

    def _record_error(self, name: str, args: tuple[object, ...], suffix: str = "") -> None:
        self.errors += 1
        extra = {"event": "delegate.error"}
        if args and isinstance(args[0], Message) and args[0].trace:
            extra["trace_id"] = args[0].trace[3:35]  # the trace ID within a W3C traceparent
        logger.exception("Delegate.%s failed%s; continuing", name, suffix, extra=extra)


def _overrides(delegate: Delegate | None, name: str) -> bool:
    if delegate is None:
        return False
    return getattr(getattr(delegate, name), "__func__", None) is not getattr(Delegate, name)


def _check_delegate(delegate: object) -> None:
    if isinstance(delegate, type):
        raise ConfigError(
            f"delegate is the class {delegate.__name__}: pass an instance, {delegate.__name__}()"
        )
    class_name = type(delegate).__name__
    for name, method in _DELEGATE_METHODS.items():
        try:
            override = getattr(delegate, name)
        except AttributeError:
            raise ConfigError(
                f"delegate {class_name} has no {name} method: subclass plumtree_quic.Delegate"
            )
        if getattr(override, "__func__", None) is not method:
            _check_method(f"delegate: {class_name}.{name}", name, override)
    functions = _defined_functions(delegate)
    # Allow an `on_...` helper that another method calls, such as on_order called by on_deliver.
    called_helpers = {
        called
        for name, function in functions
        for called in _names_in(function.__code__)
        if called != name
    }
    for name, _ in functions:
        if name in _DELEGATE_METHODS or name in called_helpers:
            continue
        if (suggestion := _suggest_callback(name)) is not None:
            hint = f"did you mean {suggestion}? " if suggestion else ""
            raise ConfigError(
                f"delegate: {class_name}.{name} is not a Delegate method and would never be "
                f"called: {hint}Names of helper methods must not start with on_"
            )


def _check_method(label: str, name: str, method: object) -> None:
    if not callable(method):
        raise ConfigError(f"{label} is {quote(method)}: must be a method")
    if _is_async(method) or _is_async(getattr(method, "__call__", None)):  # noqa: B004
        hint = {
            "on_request": "return the reply as bytes",
            "validate": "return True or False",
            "on_deliver": "or read messages with `async for message in node.subscribe()`",
        }.get(name, "and start slow work with asyncio.create_task()")
        raise ConfigError(
            f"{label} is `async def` or contains `yield`, but callbacks are never awaited: "
            f"write a plain `def`, {hint}"
        )
    parameters = list(signature_of(_DELEGATE_METHODS[name]).parameters)[1:]
    try:
        signature_of(method).bind(*parameters)
    except TypeError:
        raise ConfigError(f"{label} must take the arguments ({', '.join(parameters)})")
    except ValueError:
        pass  # a C function without a signature


def _is_async(method: object) -> bool:
    return (
        inspect.iscoroutinefunction(method)
        or inspect.isasyncgenfunction(method)
        or inspect.isgeneratorfunction(method)
    )


def _defined_functions(delegate: object) -> list[tuple[str, FunctionType]]:
    """Return the (name, function) pairs of the delegate and of its Delegate-derived classes.

    Other mixins are skipped, because they may have `on_...` methods for another framework.
    """
    classes = [cls for cls in type(delegate).__mro__ if issubclass(cls, Delegate)]
    namespaces = [getattr(delegate, "__dict__", {}), *(vars(cls) for cls in classes)]
    return [
        (name, function)
        for namespace in namespaces
        for name, attr in namespace.items()
        if isinstance(function := getattr(attr, "__func__", attr), FunctionType)
    ]


def _names_in(code: CodeType) -> set[str]:
    """Return the names of all attributes and globals that a function uses."""
    nested_code = (const for const in code.co_consts if isinstance(const, CodeType))
    return set(code.co_names).union(*map(_names_in, nested_code))


def _suggest_callback(name: str) -> str | None:
    """Return the Delegate method that was probably intended instead of `name`.

    Returns "" if `name` starts with on_ but resembles no callback, and None if it is not a typo.
    """
    methods = {_normalize(method): method for method in _DELEGATE_METHODS}
    matches = difflib.get_close_matches(_normalize(name), methods, n=1, cutoff=_TYPO_SIMILARITY)
    if matches and matches[0][0] == _normalize(name)[0]:
        return methods[matches[0]]
    if not name.startswith("on_"):
        return None
    nearest = difflib.get_close_matches(_normalize(name), methods, n=1)
    return methods[nearest[0]] if nearest else ""


def _normalize(name: str) -> str:
    """Normalize `name`, so that onDeliver and on_deliver compare equal."""
    return name.lower().replace("_", "")
