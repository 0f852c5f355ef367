"""Validation of delegates, and handling of errors in their callbacks."""

import asyncio
import functools
import unittest.mock

import pytest

from plumtree_quic import ConfigError, Delegate, PlumtreeConfig, PublicError, RemoteError, wire
from plumtree_quic.errors import PlumtreeError
from plumtree_quic.messages.direct import Direct, DirectKind
from plumtree_quic.runtime.callbacks import Callbacks
from tests.rigs import inside
from tests.rigs.nodes import cluster
from tests.rigs.waiting import WAIT_S


class Mixin:
    def on_startup(self):
        """A hook of another framework."""


class Shop(Delegate):
    on_sale = True

    def on_deliver(self, message):
        pass

    def price(self):
        pass

    def invalidate(self):
        pass


class ManyBases(Mixin, Shop):
    pass


class Orders(Delegate):
    """Defines a custom hook whose name starts with on_."""

    def on_deliver(self, message):
        self.on_order(message.payload)

    def on_order(self, order):
        """For subclasses."""


class Billing(Orders):
    def on_order(self, order):
        pass


def make_delegate(**methods):
    return type("Shop", (Delegate,), methods)()


async def async_function(*_arguments):
    pass


def yields(*_arguments):
    yield


class AsyncCallable:
    async def __call__(self, message):
        pass


@pytest.mark.parametrize(
    "delegate", [Delegate(), Shop(), ManyBases(), Billing(), unittest.mock.MagicMock(), None]
)
def test_delegate_can_have_additional_attributes(delegate):
    Callbacks(delegate)


@pytest.mark.parametrize(
    ("methods", "pattern"),
    [
        ({"on_deliver": async_function}, r"Shop\.on_deliver is `async def`.*node\.subscribe\(\)"),
        ({"on_request": async_function}, r"Shop\.on_request is `async def`.*return the reply"),
        ({"validate": async_function}, r"Shop\.validate is `async def`.*True or False"),
        ({"on_member_failed": async_function}, r"on_member_failed is `async def`.*create_task"),
        ({"on_deliver": staticmethod(functools.partial(async_function, 1))}, "is `async def`"),
        ({"on_deliver": staticmethod(async_function)}, "is `async def`"),
        ({"on_deliver": AsyncCallable()}, "is `async def`"),
        ({"on_deliver": yields}, "`yield`"),
        ({"on_deliver": None}, "must be a method"),
        ({"on_deliver": lambda self: None}, r"must take the arguments \(message\)"),
        ({"on_request": lambda self, sender: b""}, r"arguments \(sender, payload\)"),
        ({"on_delivered": lambda self, message: None}, "did you mean on_deliver"),
        ({"onDeliver": lambda self, message: None}, "did you mean on_deliver"),
        ({"on_member_join": lambda self, node_id: None}, "did you mean on_member_joined"),
        ({"valdiate": lambda self, message: True}, "did you mean validate"),
        ({"on_xyz": lambda self: None}, "must not start with on_"),
    ],
)
def test_uncallable_or_misspelled_method_is_rejected_with_a_hint(methods, pattern):
    with pytest.raises(ConfigError, match=pattern):
        Callbacks(make_delegate(**methods))


def test_non_delegate_is_rejected():
    with pytest.raises(ConfigError, match=r"pass an instance, Shop\(\)"):
        Callbacks(Shop)
    with pytest.raises(ConfigError, match=r"subclass plumtree_quic\.Delegate"):
        Callbacks(object())


def test_callback_assigned_to_the_instance_is_called():
    delegate, received = Delegate(), []
    delegate.on_deliver = received.append
    callbacks = Callbacks(delegate)
    assert callbacks.has_on_deliver
    callbacks.call("on_deliver", "message")
    assert received == ["message"]


def test_cancelled_error_from_a_callback_is_counted_not_propagated():
    async def scenario():
        future = asyncio.get_running_loop().create_future()
        future.cancel()
        callbacks = Callbacks(make_delegate(on_deliver=lambda self, message: future.result()))
        callbacks.call("on_deliver", None)
        assert callbacks.errors == 1

    asyncio.run(scenario())


@pytest.mark.filterwarnings("error")
def test_coroutine_returned_by_a_callback_is_counted_and_logged(caplog):
    callbacks = Callbacks(make_delegate(on_deliver=lambda self, message: async_function()))
    callbacks.call("on_deliver", None)
    assert callbacks.errors == 1
    assert "callbacks are never awaited" in caplog.text


@pytest.mark.parametrize("verdict", [None, 1, "yes"])
def test_non_bool_validate_result_rejects_the_message_and_is_logged(verdict, caplog):
    callbacks = Callbacks(make_delegate(validate=lambda self, message: verdict))
    assert not callbacks.accepts(None)
    assert callbacks.errors == 1
    assert "instead of True or False" in caplog.text


class Responder(Delegate):
    def on_request(self, sender, payload):
        match payload:
            case b"array":
                return bytearray(b"4.20")
            case b"view":
                return memoryview(b"4.20")
            case b"text":
                return "4.20"
            case b"nothing":
                return None
            case b"large":
                return bytes(100_000)
        raise PublicError("no such item:\n\x1b[2J")


async def test_caller_gets_any_bytes_like_reply_or_a_remote_error(pki):
    async with cluster(pki, "ab", delegates={"b": Responder()}) as (a, b):
        assert await a.request(b.id, b"array") == await a.request(b.id, b"view") == b"4.20"
        for payload, kind, pattern in (
            (b"text", "TypeError", "of type str"),
            (b"nothing", "TypeError", "of type NoneType"),
            (b"large", "MessageTooLarge", "100000 bytes"),
            (b"raise", "PublicError", r"no such item:\\n\\x1b"),
        ):
            with pytest.raises(RemoteError, match=pattern) as raised:
                await a.request(b.id, payload)
            error = raised.value
            assert (error.origin, error.kind) == (b.id, kind)
            assert b.id in str(error)
            assert isinstance(error, PlumtreeError)
            assert not isinstance(error, TimeoutError)
        assert b.stats()["delegate_errors"] == 4
        assert not inside.direct(a)._pending


async def test_delegate_request_does_not_pull_a_large_reply(pki):
    async with cluster(pki, "ab", config=PlumtreeConfig.lan(max_message_size=1 << 20)) as (a, b):

        def offer_large_reply(peer, request):
            offer = Direct(
                DirectKind.LARGE_REPLY, request.seq, wire.pack_large_announcement(100_000)
            )
            inside.send(b, peer, offer)

        inside.driver(b).listener.on_direct = offer_large_reply
        with pytest.raises(RemoteError, match="too large"):
            await a.request(b.id, b"", timeout=WAIT_S)
