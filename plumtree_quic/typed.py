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
from plumtree_quic.concurrency.user_code import is_awaitable, name_of
from plumtree_quic.errors import ConfigError, InvalidPayload, RejectedPayload

if TYPE_CHECKING:
    from plumtree_quic.node.rpc.handlers import Request

__all__ = ["decode", "encode", "typed"]

_T = TypeVar("_T")
_Item = TypeVar("_Item", bound="Message | Request")


def encode(value: object, kind: object = None) -> bytes:
    """Return `value` as JSON. A container of pydantic models needs `kind`, such as list[Order].

    Raises:
        ConfigError: the value has no JSON form.
    """
    return codec_for(type(value) if kind is None else kind).encode(value)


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

    The annotation of the first parameter selects the type. An optional second parameter receives
    the `Message` or `Request`. For a method, write ``typed(self.method)``. A result of type `bytes`
    is returned unchanged.

    An invalid payload never reaches the function. A subscriber skips or dead-letters the message,
    and a caller gets a `RemoteError` whose `kind` is "InvalidPayload".

    Raises:
        ConfigError: an annotation is missing, cannot be resolved, or has no JSON form.
    """
    kind, result_kind, wants_item = _read_signature(function)
    codec = codec_for(kind)
    encode_result = encode if result_kind is Any else codec_for(result_kind).encode

    def call(item: "Message | Request") -> Any:
        try:
            value = codec.decode(item.payload)
        except InvalidPayload as error:
            raise RejectedPayload(*error.args) from None
        return function(value, item) if wants_item else function(value)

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


def _read_signature(function: Callable[..., Any]) -> tuple[Any, Any, bool]:
    """Return the payload's type, the result's type, and whether there is a second parameter."""
    label = f"@typed {name_of(function)}"
    if not callable(function):
        raise ConfigError(f"{label}: must be applied to a function, without parentheses")
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise ConfigError(f"{label} contains `yield`, so calling it does nothing: use `return`")
    namespace = getattr(inspect.unwrap(getattr(function, "func", function)), "__globals__", {})
    try:
        signature = inspect.signature(function)
        parameters = list(signature.parameters.values())
        first = parameters[0] if parameters else None
        required = [each for each in parameters[1:] if each.default is each.empty]
        if first is None or first.annotation is first.empty or len(required) > 1:
            raise ConfigError(
                f"{label} must look like f(order: Order) or f(order: Order, message: Message); "
                "for a method, write typed(self.method)"
            )
        # Resolve only these two, so that the second parameter's type need not be imported.
        annotations = {"payload": first.annotation, "result": signature.return_annotation}
        holder = type("Holder", (), {"__annotations__": annotations})
        hints = typing.get_type_hints(holder, namespace, {}, include_extras=True)
    except (NameError, AttributeError) as error:
        raise ConfigError(f"{label}: {error}; import the type at run time, at module level")
    kind, result_kind = hints["payload"], hints["result"]
    if kind is bytes or getattr(kind, "__module__", "").startswith("plumtree_quic."):
        raise ConfigError(f"{label} takes {kind.__name__}, which needs no decoding: remove @typed")
    is_untyped = result_kind in (signature.empty, type(None), bytes)
    return kind, Any if is_untyped else result_kind, bool(required)
