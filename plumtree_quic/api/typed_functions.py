"""Wraps a function that takes a decoded payload, so that it can be a subscriber or a handler."""

import contextlib
import functools
import inspect
import re
import typing
from collections.abc import Awaitable, Callable
from typing import Any

from plumtree_quic.api.message import Message
from plumtree_quic.api.payloads.type_hints import members_of
from plumtree_quic.api.request import Request
from plumtree_quic.concurrency.user_code import is_awaitable, name_of, signature_of
from plumtree_quic.errors import ConfigError, InvalidPayload, RejectedPayload, mark_public

# An attribute of each wrapper. `functools.wraps` copies it to any decorator around that.
_DECODES = "_plumtree_quic_decodes"


def with_decoding(
    function: Callable[..., Any],
    item_parameter: inspect.Parameter | None,
    decode: Callable[[bytes], object],
    encode_result: Callable[[Any], bytes],
) -> Callable[[Any], Any]:
    """Return a function that calls `function` with the value in a `Message` or `Request`."""

    def call(item: Message | Request) -> Any:
        try:
            value = decode(item.payload)
        except InvalidPayload as error:
            raise RejectedPayload(*error.args) from None
        if item_parameter is None:
            return function(value)
        if item_parameter.kind is item_parameter.KEYWORD_ONLY:
            return function(value, **{item_parameter.name: item})
        return function(value, item)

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


def read_parameters(
    label: str, function: Callable[..., Any]
) -> tuple[inspect.Parameter, inspect.Parameter | None]:
    """Return the parameter for the value, and any for the item. Raises ConfigError."""
    if any(
        inspect.isgeneratorfunction(each) or inspect.isasyncgenfunction(each)
        for each in (function, type(function).__call__)
    ):
        raise ConfigError(f"{label} contains `yield`, so calling it does nothing: use `return`")
    try:
        first, *others = signature_of(function).parameters.values()
    except ValueError:  # no parameters, or a C function without a signature
        raise wrong_signature(label)
    required = [each for each in others if _is_required(each)]
    if first.kind in (first.KEYWORD_ONLY, first.VAR_KEYWORD) or len(required) > 1:
        raise wrong_signature(label)
    return first, required[0] if required else None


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
    first, _ = read_parameters(f"subscriber {name_of(function)}", function)
    with contextlib.suppress(NameError, AttributeError, SyntaxError):
        return Message in members_of(resolve(first.annotation, function))
    # The type is imported only for type checkers, so its name has to do.
    has_name = re.compile(r"\bMessage\b").search
    return bool(has_name(str(first.annotation))) and not has_name(str(kind))


def _is_required(parameter: inspect.Parameter) -> bool:
    is_variadic = parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
    return parameter.default is parameter.empty and not is_variadic


def _innermost(function: Any) -> Any:
    """Return the function that has the annotations, inside any decorators and partials."""
    function = inspect.unwrap(function)
    if isinstance(function, functools.partial):
        return _innermost(function.func)
    if inspect.isclass(function):
        return function.__init__
    return function if inspect.isroutine(function) else _innermost(function.__call__)
