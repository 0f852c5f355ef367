"""A small shop in which the application has one problem of each kind."""

import asyncio
import contextlib
import time

import pytest

from plumtree_quic import Node, NotCovered, PlumtreeConfig, QuicConfig, RemoteError, SqliteStore
from plumtree_quic.admin.http import HttpServer
from plumtree_quic.messages.delays import DUE_HEADER
from tests.rigs.nodes import node, running
from tests.rigs.pki import crl, utc
from tests.rigs.waiting import WAIT_S, until

# Only "orders" has this policy.
POLICY = """
[[allow]]
identities = ["/node/*"]
may = ["join", "relay", "publish"]

[[deny]]
identities = ["/node/mallory"]
may = ["publish"]
topics = ["**"]
"""


async def send_receipt(_message):
    raise KeyError


async def charge(_message):
    pass


async def fail(_request):
    raise ValueError


class Shop:
    """The problems show on "orders", whose HTTP address is the first of `addresses`."""

    def __init__(self, orders, web, mallory):
        self.orders, self.web, self.mallory = orders, web, mallory
        self.addresses = []
        self.gate = asyncio.Event()
        orders.subscriber("payments", send_receipt, retries=1, dead_letter="failed", concurrency=2)
        orders.subscriber("stock", self.update_stock)
        orders.subscriber("orders", charge, group="billing", durable=True)
        orders.keep_for("billing", topics="orders", replicas="/node/orders")
        orders.handler("price", fail)
        web.handler("stock", fail)

    async def update_stock(self, _message):
        await self.gate.wait()

    async def cause_trouble(self):
        """Cause 2 dead letters, a backlog, 2 failed requests and a rejected bundle."""
        orders, web, before = self.orders, self.web, self.orders.stats()
        await web.broadcast_many([b"x"] * 2, "payments")
        await web.broadcast_many([b"x"] * 5, "stock")
        await (await orders.broadcast(b"x", "orders")).accepted_by("billing", timeout=WAIT_S)
        await self.mallory.broadcast(b"x", "refunds")
        for caller, target, handler in ((web, orders, "price"), (orders, web, "stock")):
            with pytest.raises(RemoteError):
                await caller.request(target.id, b"", WAIT_S, handler=handler)
        await until(lambda: orders.stats()["bundles_not_allowed"] > before["bundles_not_allowed"])
        await until(
            lambda: orders.stats()["messages_delivered"] >= before["messages_delivered"] + 7
        )
        letters = before["dead_letters_published"] + 2
        await until(lambda: orders.stats()["dead_letters_published"] == letters)

    async def schedule_a_job(self):
        """Publish a job that is due in an hour."""
        headers = {DUE_HEADER: str(int(1000 * (time.time() + 3_600)))}
        await self.orders.broadcast(b"x", "orders", headers=headers)

    async def miss_a_confirmation(self):
        """Call `kept_by`, although no keeper is running."""
        receipt = await self.orders.broadcast(b"x", "charges")
        with pytest.raises(NotCovered):
            await receipt.kept_by("/node/keeper", group="payments", timeout=0.01)


@contextlib.asynccontextmanager
async def incident(pki, folder):
    """Yield a running `Shop`."""
    policy = folder / "policy.toml"
    policy.write_text(POLICY)
    cert = pki.node("orders", not_after=utc(days=90))
    (folder / "ca.crt").write_bytes(pki.ca_pem)
    (folder / "ca.crl").write_bytes(crl(pki, next_update=utc(days=21)))
    quic = QuicConfig(*cert.write(folder, "orders"), folder / "ca.crt", crl_path=folder / "ca.crl")
    store = SqliteStore(folder / "messages.db")
    orders = Node(quic, PlumtreeConfig.lan(), listen="127.0.0.1:0", policy=policy, store=store)
    shop = Shop(orders, node(pki, "web"), node(pki, "mallory"))
    async with running(orders, shop.web, shop.mallory), contextlib.AsyncExitStack() as stack:
        stack.callback(shop.gate.set)
        await orders.shared_map("flags").put("sale", b"on")
        await orders.ready(WAIT_S)
        for each in (orders, shop.web):
            server = HttpServer(each, "127.0.0.1:0")
            await server.start()
            stack.push_async_callback(server.close)
            shop.addresses.append(server.address)
        yield shop
