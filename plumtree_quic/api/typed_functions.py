"""Wraps a function that takes a decoded payload, so that it can be a subscriber or a handler."""

import contextlib
import functools
import inspect
import re
import typing
from annotationlib import Format
from collections.abc import Awaitable, Callable
from typing import Any

from plumtree_quic.api.message import Message
from plumtree_quic.api.payloads.type_hints import members_of
from plumtree_quic.api.request import Request
from plumtree_quic.concurrency.user_code import is_awaitable, name_of, signature_of
from plumtree_quic.errors import ConfigError, InvalidPayload, RejectedPayload, mark_public

# An attribute of each wrapper. `functools.wraps` copies it to any decorator around that.
_DECODES = "_plumtree_quic_decodes"
_CONTAINER = re.compile(r"\b(?!Annotated|Optional|Union)\w+\[.*?\]")


def with_decoding(
    label: str,
    function: Callable[..., Any],
    decode: Callable[[bytes], object],
    encode_result: Callable[[Any], bytes],
) -> Callable[[Any], Any]:
    """Return a function that calls `function` with the value in a `Message` or `Request`.

    Raises ConfigError if `function` requires an argument that neither this nor a decorator passes.
    """
    call_with_message = _caller_for(label, function, Message)
    call_with_request = _caller_for(label, function, Request)

    def call(item: Message | Request) -> Any:
        try:
            value = decode(item.payload)
        except InvalidPayload as error:
            raise RejectedPayload(*error.args) from None
        return (call_with_request if isinstance(item, Request) else call_with_message)(value, item)

    def reply(item: Message | Request, result: object) -> bytes:
        if isinstance(result, bytes):
            return result
        try:
            return b"null" if result is None else encode_result(result)
        except ConfigError as error:
            if isinstance(item, Message):
                return b""  # nothing reads a subscriber's result, so it must not cause a retry
            mark_public(error)  # it names types and fields, but no value
            raise

    async def reply_later(item: Message | Request, result: Awaitable[object]) -> bytes:
        return reply(item, await result)

    async def on_loop(item: Message | Request) -> bytes:
        return reply(item, await call(item))

    def in_thread(item: Message | Request) -> object:
        result = call(item)
        return reply_later(item, result) if is_awaitable(result) else reply(item, result)

    wrapper: Any = on_loop if inspect.iscoroutinefunction(function) else in_thread
    signature = inspect.signature(wrapper)
    functools.update_wrapper(wrapper, function)
    # A partial or a callable object has no name to copy, and logs and metrics need one.
    named = getattr(function, "func", function)
    wrapper.__module__ = getattr(named, "__module__", None)
    wrapper.__qualname__ = getattr(named, "__qualname__", type(named).__qualname__)
    wrapper.__signature__ = signature  # registration checks that it takes one argument
    setattr(wrapper, _DECODES, True)
    return typing.cast("Callable[[Any], Any]", wrapper)


def value_parameter(label: str, function: Callable[..., Any]) -> inspect.Parameter:
    """Return the parameter for the decoded value. Raises ConfigError."""
    if any(
        inspect.isgeneratorfunction(each) or inspect.isasyncgenfunction(each)
        for each in (function, type(function).__call__)
    ):
        raise ConfigError(f"{label} contains `yield`, so calling it does nothing: use `return`")
    try:
        first, *_ = signature_of(function).parameters.values()
    except ValueError:  # no parameters, or a C function without a signature
        raise wrong_signature(label)
    if first.kind in (first.KEYWORD_ONLY, first.VAR_KEYWORD):
        raise wrong_signature(label)
    return first


def _caller_for(
    label: str, function: Callable[..., Any], item_class: type
) -> Callable[[object, object], Any]:
    """Return a function that calls `function` with a value and, if it takes one, the item.

    A decorator may supply any other parameter, or the item's own.
    """
    _, *others = signature_of(function).parameters.values()
    for parameter in _item_parameters(label, function, others, item_class):
        is_second = parameter is others[0] and parameter.kind is not parameter.KEYWORD_ONLY
        if is_second and _accepts(function, None, None):
            return function
        if _accepts(function, None, **{parameter.name: None}):
            name = parameter.name
            return lambda value, item: function(value, **{name: item})
    if _accepts(function, None):
        return lambda value, _item: function(value)
    # A decorator takes the item itself, or its annotation is known only to type checkers.
    outer = list(_outer_signature(function).parameters.values())
    if _accepts(function, None, None) and not _has_other_type(function, outer[1]):
        return function
    raise wrong_signature(label)


def _has_other_type(function: Callable[..., Any], parameter: inspect.Parameter) -> bool:
    """Return whether a parameter is certainly annotated with something other than the item."""
    if parameter.annotation is parameter.empty or _admits(function, parameter, Message, Request):
        return False
    with contextlib.suppress(NameError):
        return resolve(parameter.annotation, function) is not Any
    return False


def _outer_signature(function: Callable[..., Any]) -> inspect.Signature:
    return inspect.signature(function, follow_wrapped=False, annotation_format=Format.FORWARDREF)


def _item_parameters(
    label: str, function: Callable[..., Any], parameters: list[inspect.Parameter], item_class: type
) -> list[inspect.Parameter]:
    """Return the parameters that may get the item, the best first."""
    required = []
    optional = []
    untyped = []
    for each in parameters:
        if each.kind in (each.VAR_POSITIONAL, each.VAR_KEYWORD):
            continue
        if each.default is not each.empty:
            if _admits(function, each, item_class):
                optional.append(each)
        elif _admits(function, each, Message, Request):
            required.append(each)
        elif each.annotation is each.empty or _admits(function, each, Any, object):
            untyped.append(each)
    if len(untyped) > 1 and not (required or optional):
        raise wrong_signature(label)
    return required + optional + untyped


def _accepts(function: Callable[..., Any], /, *args: object, **kwargs: object) -> bool:
    """Return whether `function` can be called this way, as its outermost decorator defines it."""
    try:
        _outer_signature(function).bind(*args, **kwargs)
    except TypeError:
        return False
    except ValueError:
        pass  # a decorator in C, such as `functools.cache`
    return True


def _admits(function: Callable[..., Any], parameter: inspect.Parameter, *classes: Any) -> bool:
    """Return whether a parameter is annotated with one of `classes`, alone or in a union."""
    with contextlib.suppress(Exception):  # an annotation can be any expression
        return any(each in classes for each in members_of(resolve(parameter.annotation, function)))
    # The type is imported only for type checkers, so its name has to do.
    names = re.findall(r"\w+", _CONTAINER.sub("", str(parameter.annotation)))
    return any(cls.__name__ in names for cls in classes)


def wrong_signature(label: str) -> ConfigError:
    """Return the error for a function that cannot take a decoded payload."""
    return ConfigError(
        f"{label} must look like f(order: Order) or f(order: Order, message: Message); "
        "for a method, write typed(self.method)"
    )


def resolve(annotation: object, function: object) -> Any:
    """Return an annotation of `function` as a type. Raises NameError, among others."""
    holder = type("Holder", (), {"__annotations__": {"value": annotation}})
    namespace = getattr(_innermost(function), "__globals__", {})
    return typing.get_type_hints(holder, namespace, {}, include_extras=True)["value"]


def takes_message(function: Callable[..., Any], kind: object) -> bool:
    """Return whether `function` is `@typed`, or is annotated to take a `Message`, not a `kind`."""
    if getattr(function, _DECODES, False) is True:  # a mock has every attribute
        return True
    first = value_parameter(f"subscriber {name_of(function)}", function)
    with contextlib.suppress(NameError, AttributeError, SyntaxError):
        return Message in members_of(resolve(first.annotation, function))
    # The type is imported only for type checkers, so its name has to do.
    has_name = re.compile(r"\bMessage\b").search
    return bool(has_name(str(first.annotation))) and not has_name(str(kind))


def _innermost(function: Any) -> Any:
    """Return the function that has the annotations, inside any decorators and partials."""
    function = inspect.unwrap(function)
    if isinstance(function, functools.partial):
        return _innermost(function.func)
    if inspect.isclass(function):
        return function.__init__
    return function if inspect.isroutine(function) else _innermost(function.__call__)
