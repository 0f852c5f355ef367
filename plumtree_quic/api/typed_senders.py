"""Typed topics and handlers, for senders. They work with nodes and clients, blocking or not."""

from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from typing import Any, Generic, Protocol, TypedDict, TypeVar, Unpack, overload

from plumtree_quic.api.codecs import codec_for
from plumtree_quic.api.members import Member
from plumtree_quic.api.type_hints import members_of
from plumtree_quic.concurrency.user_code import is_awaitable
from plumtree_quic.config.arguments import check_string
from plumtree_quic.errors import ConfigError

_T = TypeVar("_T")
_Reply = TypeVar("_Reply")
_Result = TypeVar("_Result")
_Result_co = TypeVar("_Result_co", covariant=True)


class _Publisher(Protocol[_Result_co]):
    @property
    def broadcast(self) -> Callable[..., _Result_co]: ...


class _Caller(Protocol[_Result_co]):
    @property
    def request(self) -> Callable[..., _Result_co]: ...
    @property
    def request_any(self) -> Callable[..., _Result_co]: ...


class _Options(TypedDict, total=False):
    timeout: float
    headers: Mapping[str, str] | None


class _CallOptions(_Options, total=False):
    among: Iterable[str | Member] | None
    own: bool


class _PublishOptions(_Options, total=False):
    trace: str | None


def _encoder_for(kind: object) -> Callable[[Any], bytes]:
    # A receiver of `bytes` cannot use `@typed`, so it expects them unchanged.
    return (lambda payload: payload) if kind is bytes else codec_for(kind).encode


class TypedTopic(Generic[_T]):
    """A topic whose payloads have the type `kind`. `bytes` are sent unchanged, not as JSON.

    For a type that is not a class, name it twice: ``TypedTopic[A | B]("events", A | B)``.

    Raises:
        ConfigError: the type has no JSON form.
    """

    @overload
    def __init__(self, name: str, kind: type[_T]) -> None: ...
    @overload
    def __init__(self, name: str, kind: object) -> None: ...
    def __init__(self, name: str, kind: object) -> None:
        self.name = check_string("name", name)
        self._encode = _encoder_for(kind)

    def publish(
        self, node: _Publisher[_Result], value: _T, **options: Unpack[_PublishOptions]
    ) -> _Result:
        """Encode `value`, and return the result of `node.broadcast`, which takes the `options`."""
        return node.broadcast(self._encode(value), self.name, **options)


class TypedHandler(Generic[_T, _Reply]):
    """A handler that takes a `request_kind` and returns a `reply_kind`. `bytes` are not encoded.

    Raises:
        ConfigError: a type has no JSON form, or `reply_kind` is a union with `bytes`.
    """

    @overload
    def __init__(self, name: str, request_kind: type[_T], reply_kind: type[_Reply]) -> None: ...
    @overload
    def __init__(self, name: str, request_kind: object, reply_kind: object) -> None: ...
    def __init__(self, name: str, request_kind: object, reply_kind: object) -> None:
        self.name = check_string("name", name)
        self._encode_request = _encoder_for(request_kind)
        # `@typed` sends a result of type `bytes` unchanged.
        self._decode_reply = bytes if reply_kind is bytes else codec_for(reply_kind).decode
        if reply_kind is not bytes and bytes in members_of(reply_kind):
            raise ConfigError(
                f"reply_kind cannot be {reply_kind}, because a handler sends bytes without "
                "encoding them: use plain bytes, or a field of a class"
            )

    @overload
    def call(
        self,
        node: _Caller[Awaitable[bytes]],
        value: _T,
        *,
        to: str | None = None,
        **options: Unpack[_CallOptions],
    ) -> Coroutine[Any, Any, _Reply]: ...
    @overload
    def call(
        self,
        node: _Caller[bytes],
        value: _T,
        *,
        to: str | None = None,
        **options: Unpack[_CallOptions],
    ) -> _Reply: ...
    def call(
        self,
        node: _Caller[Any],
        value: _T,
        *,
        to: str | None = None,
        **options: Unpack[_CallOptions],
    ) -> object:
        """Call the handler with `node.request_any`, or with `node.request` on the member `to`.

        That method takes the `options`. Await the result if `node` is asynchronous.

        Raises:
            InvalidPayload: the handler ran, but its reply is not a valid `reply_kind`.
        """
        payload = self._encode_request(value)
        if to is None:
            reply = node.request_any(payload, handler=self.name, **options)
        elif "among" in options or "own" in options:
            raise ConfigError("`to` names the member, so it cannot be combined with among or own")
        else:
            reply = node.request(to, payload, handler=self.name, **options)
        return self._decode_later(reply) if is_awaitable(reply) else self._decode_reply(reply)

    async def _decode_later(self, reply: Awaitable[bytes]) -> object:
        return self._decode_reply(await reply)
