"""Functions and classes whose annotations use names that are imported only for type checkers.

Deferred annotations and those of the `__future__` import must behave the same.
"""

import __future__

import asyncio
import functools
import sys
import types

import pytest

from plumtree_quic import AsyncClient, Client, ConfigError, Request
from plumtree_quic.testing import cluster, fake_nodes, run_in_virtual_time
from plumtree_quic.typed import TypedTopic, decode, encode, typed
from tests.rigs import nodes

SOURCE = """
import dataclasses, functools, typing
import pydantic
import plumtree_quic
from plumtree_quic import Delegate

seen = []
T = typing.TypeVar("T")

@dataclasses.dataclass
class Order:
    cents: pydantic.PositiveInt
    parts: list[Order] = dataclasses.field(default_factory=list)

@dataclasses.dataclass
class Gift(Order):
    note: Missing = ""

@dataclasses.dataclass
class Envelope(typing.Generic[T]):
    body: T
    note: Missing = ""

async def plain(message: Message) -> Missing:
    seen.append(message.payload)

async def decoded(order: Order, message: plumtree_quic.missing.Message) -> None:
    seen.append(order)

def on_gap() -> Missing | None: ...

def key(message: Message) -> Missing[str]:
    return "key"

async def echo(request: Request, unused: list[Missing] = ()) -> Missing:
    return request.payload

def gift(order: list[Order], *, request: Request) -> Order:
    return Gift(order[0].cents, note="a")

class Service:
    async def __call__(self: Self, order: Order, request: Request) -> int:
        return order.cents

    async def method(self: Self, order: Order, request: Request) -> int:
        return order.cents

class Watcher(Delegate):
    def on_deliver(self, message: Message) -> None:
        seen.append("delegate")

    def validate(self, message: Message) -> bool:
        return True

def undefined(order: Missing) -> None: ...
def undefined_item(orders: list[Missing]) -> None: ...
def undefined_attribute(order: typing.Missing) -> None: ...
def undefined_result(order: Order) -> Missing: ...
def undefined_field(order: Gift) -> None: ...
def undefined_generic_field(order: Envelope[int]) -> None: ...
def too_many(message: Message, other: Missing) -> None: ...
"""


@pytest.fixture(params=[0, __future__.annotations.compiler_flag], ids=["deferred", "future"])
def app(request, monkeypatch):
    module = types.ModuleType("deferred_app")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    exec(compile(SOURCE, "deferred_app.py", "exec", request.param), vars(module))
    return module


def test_node_calls_every_kind_of_function(app):
    orders = TypedTopic("orders", app.Order)

    async def main():
        async with cluster(1) as net, net.node("watcher", delegate=app.Watcher()) as node:
            node.subscriber("orders", app.plain, on_gap=app.on_gap, key=app.key)
            node.subscriber(orders, app.plain)
            node.subscriber("orders", typed(app.decoded))
            node.subscriber(orders, app.decoded)
            node.subscribe("other", on_gap=app.on_gap).close()
            node.handler("echo", functools.partial(app.echo))
            await asyncio.sleep(5)
            await orders.publish(net[0], app.Order(1))
            assert await net[0].request_any(b"x", handler="echo") == b"x"
            await asyncio.sleep(1)

    run_in_virtual_time(main())
    expected = ["delegate", *2 * [b'{"cents":1,"parts":[]}', app.Order(1)]]
    assert sorted(app.seen, key=repr) == sorted(expected, key=repr)


async def test_other_apis_accept_the_functions(app, pki, tmp_path):
    blocking = nodes.node(pki, "a", delegate=app.Watcher()).blocking
    blocking.handler("echo", app.echo)
    async with AsyncClient(tmp_path) as async_client:
        with Client(tmp_path) as client:
            for api in (blocking, fake_nodes()[0], client, async_client):
                for function in (app.plain, typed(app.decoded)):
                    assert api.subscriber("a", function, on_gap=app.on_gap, key=app.key) is function
                with pytest.raises(ConfigError, match="must take one argument"):
                    api.subscriber("a", app.too_many)


async def test_typed_resolves_only_the_payload_and_the_result(app):
    for function in (app.Service(), app.Service().method):
        assert await typed(function)(Request(b'{"cents":1}')) == b"1"
    assert typed(app.gift)(Request(b'[{"cents":1}]')) == b'{"cents":1,"parts":[],"note":"a"}'
    nested = app.Order(1, [app.Order(2)])
    assert decode(encode(nested), app.Order) == nested


@pytest.mark.parametrize(
    "suffix", ["", "_item", "_attribute", "_result", "_field", "_generic_field"]
)
def test_undefined_payload_type_is_a_config_error(app, suffix):
    with pytest.raises(ConfigError, match="Missing"):
        typed(getattr(app, f"undefined{suffix}"))
