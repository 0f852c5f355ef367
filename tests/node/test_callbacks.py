"""What an application's delegate may be, and what becomes of what it does wrong."""

import asyncio
import functools
import logging
import unittest.mock

import pytest

from plumtree_quic import ConfigError, Delegate, RemoteError
from plumtree_quic.errors import PlumtreeError
from plumtree_quic.node.callbacks import Callbacks
from tests.rigs import inside
from tests.rigs.nodes import cluster


class Mixin:
    def on_startup(self):
        """Of another framework."""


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
    """Calls a hook of its own."""

    def on_deliver(self, message):
        self.on_order(message.payload)

    def on_order(self, order):
        """For subclasses."""


class Billing(Orders):
    def on_order(self, order):
        pass


def made(**methods):
    return type("Shop", (Delegate,), methods)()


async def awaited(*_arguments):
    pass


def yields(*_arguments):
    yield


class Awaited:
    async def __call__(self, message):
        pass


@pytest.mark.parametrize(
    "delegate", [Delegate(), Shop(), ManyBases(), Billing(), unittest.mock.MagicMock(), None]
)
def test_a_delegate_may_have_names_of_its_own(delegate):
    Callbacks(delegate)


@pytest.mark.parametrize(
    ("methods", "said"),
    [
        ({"on_deliver": awaited}, r"Shop\.on_deliver is `async def`.*node\.subscribe\(\)"),
        ({"on_request": awaited}, r"Shop\.on_request is `async def`.*return the reply"),
        ({"validate": awaited}, r"Shop\.validate is `async def`.*True or False"),
        ({"on_member_failed": awaited}, r"on_member_failed is `async def`.*create_task"),
        ({"on_deliver": staticmethod(functools.partial(awaited, 1))}, "is `async def`"),
        ({"on_deliver": staticmethod(awaited)}, "is `async def`"),
        ({"on_deliver": Awaited()}, "is `async def`"),
        ({"on_deliver": yields}, "`yield`"),
        ({"on_deliver": None}, "must be a method"),
        ({"on_deliver": lambda self: None}, r"must take the arguments \(message\)"),
        ({"on_request": lambda self, sender: b""}, r"arguments \(sender, payload\)"),
        ({"on_delivered": lambda self, message: None}, "did you mean on_deliver"),
        ({"onDeliver": lambda self, message: None}, "did you mean on_deliver"),
        ({"on_member_join": lambda self, node_id: None}, "did you mean on_member_joined"),
        ({"valdiate": lambda self, message: True}, "did you mean validate"),
        ({"on_xyz": lambda self: None}, "does not begin with on_"),
    ],
)
def test_a_method_that_could_not_be_called_or_never_would_is_refused_with_its_cure(methods, said):
    with pytest.raises(ConfigError, match=said):
        Callbacks(made(**methods))


def test_what_is_no_delegate_is_refused():
    with pytest.raises(ConfigError, match=r"pass an object, Shop\(\)"):
        Callbacks(Shop)
    with pytest.raises(ConfigError, match="derive its class"):
        Callbacks(object())


def test_a_method_that_was_put_on_the_object_counts():
    delegate, heard = Delegate(), []
    delegate.on_deliver = heard.append
    callbacks = Callbacks(delegate)
    assert callbacks.has_on_deliver
    callbacks.call("on_deliver", "message")
    assert heard == ["message"]


def test_the_result_of_a_cancelled_future_stops_nothing():
    async def scenario():
        future = asyncio.get_running_loop().create_future()
        future.cancel()
        callbacks = Callbacks(made(on_deliver=lambda self, message: future.result()))
        callbacks.call("on_deliver", None)
        assert callbacks.errors == 1

    asyncio.run(scenario())


@pytest.mark.filterwarnings("error")
def test_a_coroutine_that_a_plain_method_returns_is_counted_and_told(caplog):
    callbacks = Callbacks(made(on_deliver=lambda self, message: awaited()))
    callbacks.call("on_deliver", None)
    assert callbacks.errors == 1
    assert "awaits nothing of its delegate" in caplog.text


@pytest.mark.parametrize("verdict", [None, 1, "yes"])
def test_a_verdict_that_is_neither_true_nor_false_refuses_and_is_told(verdict, caplog):
    callbacks = Callbacks(made(validate=lambda self, message: verdict))
    assert not callbacks.accepts(None)
    assert callbacks.errors == 1
    assert "not True or False" in caplog.text


class Answers(Delegate):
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
        raise ValueError("no such item:\n\x1b[2J")


async def test_who_asks_gets_any_bytes_or_hears_whose_handler_gave_what(pki):
    async with cluster(pki, "ab", delegates={"b": Answers()}) as (a, b):
        assert await a.request(b.id, b"array") == await a.request(b.id, b"view") == b"4.20"
        for payload, kind, said in (
            (b"text", "TypeError", "of type str"),
            (b"nothing", "TypeError", "of type NoneType"),
            (b"large", "MessageTooLarge", "100000 bytes"),
            (b"raise", "ValueError", r"no such item:\\n\\x1b"),
        ):
            with pytest.raises(RemoteError, match=said) as raised:
                await a.request(b.id, payload)
            error = raised.value
            assert (error.origin, error.kind) == (b.id, kind)
            assert b.id in str(error)
            assert isinstance(error, PlumtreeError)
            # What a program of version 0.1 expects.
            assert isinstance(error, TimeoutError)
        assert b.stats()["delegate_errors"] == 4
        assert not inside.direct(a)._pending


async def test_an_older_asker_is_sent_nothing_that_it_would_not_know(pki, caplog):
    caplog.set_level(logging.WARNING)
    async with cluster(pki, "ab", delegates={"b": Answers()}) as (a, b):
        inside.link(b, a.id).version = (1, 1)
        with pytest.raises(TimeoutError, match="has not replied within"):
            await a.request(b.id, b"text", 0.2)
        assert await a.request(b.id, b"view") == b"4.20"
    assert "runs an older version" in caplog.text
