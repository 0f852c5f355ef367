"""Typed payloads: JSON that is validated against a function's annotation.

pydantic handles the types that contain its models. msgspec, from the `typed` extra, handles
dataclasses, attrs classes, Structs and containers. The receiver's annotation alone selects the
type: a payload names no class, and nothing is unpickled.
"""

import functools
import inspect
import typing
from collections.abc import Awaitable, Callable, Coroutine
from typing import TYPE_CHECKING, Any, TypeVar, overload

from plumtree_quic.api.codecs import codec_for
from plumtree_quic.api.message import Message
from plumtree_quic.api.typed_senders import TypedHandler, TypedTopic
from plumtree_quic.concurrency.user_code import is_awaitable, name_of, registered
from plumtree_quic.errors import ConfigError, InvalidPayload, RejectedPayload
from plumtree_quic.ids import NodeId

if TYPE_CHECKING:
    from plumtree_quic.node.rpc.handlers import Request

__all__ = ["TypedHandler", "TypedTopic", "decode", "encode", "typed"]

_T = TypeVar("_T")
_Item = TypeVar("_Item", bound="Message | Request")


def encode(value: object, kind: object = None) -> bytes:
    """Return `value` as JSON. A container of pydantic models needs `kind`, such as list[Order].

    The result is decoded again, to check that the value would arrive as it was sent. The check
    rejects:

    - a secret without a serializer;
    - infinity and NaN, unless the model sets `ser_json_inf_nan`;
    - a serializer that loses information, or a validator that changes its own result;
    - a member of a union that would arrive as another member.

    It accepts a value of another type that converts without loss, such as a `dict` for a dataclass.
    It skips untyped containers, such as a `dict` without `kind`, and whatever is never serialized:
    excluded fields, private attributes, and the fields that a subclass adds to a declared pydantic
    model.

    Raises:
        ConfigError: the value has no JSON form, or `decode` would not restore one of its fields.
    """
    if kind is None:
        kind = type(value)
        if isinstance(value, str | dict):
            kind = str if isinstance(value, str) else dict
    return codec_for(kind).encode(value)


@overload
def decode(payload: bytes, kind: type[_T]) -> _T: ...
@overload
def decode(payload: bytes, kind: object) -> Any: ...
def decode(payload: bytes, kind: object) -> Any:
    """Return the value of type `kind` in `payload`. Unknown fields are ignored by default.

    Raises:
        InvalidPayload: the payload is not JSON of that type.
        ConfigError: the type has no JSON form.
    """
    return codec_for(kind).decode(payload)


@overload
def typed(  # type: ignore[overload-overlap]
    function: Callable[[Any], Awaitable[object]],
) -> "Callable[[Message | Request], Coroutine[Any, Any, bytes]]": ...
@overload
def typed(function: Callable[[Any], object]) -> "Callable[[Message | Request], bytes]": ...
@overload
def typed(  # type: ignore[overload-overlap]
    function: Callable[[Any, _Item], Awaitable[object]],
) -> Callable[[_Item], Coroutine[Any, Any, bytes]]: ...
@overload
def typed(function: Callable[[Any, _Item], object]) -> Callable[[_Item], bytes]: ...
def typed(function: Callable[..., Any]) -> Callable[[Any], Any]:
    """Decode the payload for a subscriber or handler, and encode what it returns.

    The annotation of the first parameter selects the type. A second parameter without a default
    receives the `Message` or `Request`. For a method, write ``typed(self.method)``. A result of
    type `bytes` is returned unchanged.

    An invalid payload never reaches the function, and does not affect health. A subscriber skips or
    dead-letters the message, and a caller gets a `RemoteError` whose `kind` is "InvalidPayload". If
    a validator raises anything but `ValueError` or `AssertionError`, the call fails as if the
    function had raised it.

    Raises:
        ConfigError: an annotation is missing, cannot be resolved, or has no JSON form, or the
            function is already registered.
    """
    kind, result_kind, item_parameter = _read_signature(function)
    codec = codec_for(kind)
    encode_result = encode if result_kind is Any else codec_for(result_kind).encode

    def call(item: "Message | Request") -> Any:
        try:
            value = codec.decode(item.payload)
        except InvalidPayload as error:
            raise RejectedPayload(*error.args) from None
        if item_parameter is None:
            return function(value)
        if item_parameter.kind is item_parameter.KEYWORD_ONLY:
            return function(value, **{item_parameter.name: item})
        return function(value, item)

    def reply(item: "Message | Request", result: object) -> bytes:
        if isinstance(result, bytes):
            return result
        try:
            return b"null" if result is None else encode_result(result)
        except ConfigError:
            if isinstance(item, Message):
                return b""  # nothing reads a subscriber's result, so it must not cause a retry
            raise

    async def reply_later(item: "Message | Request", result: Awaitable[object]) -> bytes:
        return reply(item, await result)

    async def on_loop(item: "Message | Request") -> bytes:
        return reply(item, await call(item))

    def in_thread(item: "Message | Request") -> object:
        result = call(item)
        return reply_later(item, result) if is_awaitable(result) else reply(item, result)

    wrapper: Any = on_loop if inspect.iscoroutinefunction(function) else in_thread
    signature = inspect.signature(wrapper)
    functools.update_wrapper(wrapper, function)
    wrapper.__signature__ = signature  # registration checks that it takes one argument
    return typing.cast("Callable[[Any], Any]", wrapper)


def _read_signature(function: Callable[..., Any]) -> tuple[Any, Any, inspect.Parameter | None]:
    """Return the payload's type, the result's type, and the parameter for the item, if any."""
    label = f"@typed {name_of(function)}"
    if not callable(function):
        raise ConfigError(f"{label}: must be applied to a function, without parentheses")
    if any(
        inspect.isgeneratorfunction(each) or inspect.isasyncgenfunction(each)
        for each in (function, type(function).__call__)
    ):
        raise ConfigError(f"{label} contains `yield`, so calling it does nothing: use `return`")
    signature = inspect.signature(function)
    parameters = list(signature.parameters.values())
    first = parameters[0] if parameters else None
    required = [each for each in parameters[1:] if _is_required(each)]
    if (
        first is None
        or first.annotation is first.empty
        or first.kind in (first.KEYWORD_ONLY, first.VAR_KEYWORD)
        or len(required) > 1
    ):
        raise ConfigError(
            f"{label} must look like f(order: Order) or f(order: Order, message: Message); "
            "for a method, write typed(self.method)"
        )
    # Resolve only these two, so that the second parameter's type need not be imported.
    annotations = {"payload": first.annotation, "result": signature.return_annotation}
    holder = type("Holder", (), {"__annotations__": annotations})
    namespace = getattr(_innermost(function), "__globals__", {})
    try:
        hints = typing.get_type_hints(holder, namespace, {}, include_extras=True)
    except (NameError, AttributeError, SyntaxError) as error:
        raise ConfigError(f"{label}: {error}; import the type at run time, at module level")
    kind = hints["payload"]
    is_ours = getattr(kind, "__module__", "").startswith("plumtree_quic.")
    if kind is bytes or (is_ours and kind is not NodeId):
        raise ConfigError(f"{label} takes {kind.__name__}, which needs no decoding: remove @typed")
    if kind is not Any and inspect.isfunction(function) and function in registered:
        raise ConfigError(
            f"{label} is already registered, and would get undecoded payloads: put @typed below "
            "@node.subscriber(...) or @node.handler(...)"
        )
    is_untyped = hints["result"] in (signature.empty, type(None), bytes)
    return kind, Any if is_untyped else hints["result"], required[0] if required else None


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
