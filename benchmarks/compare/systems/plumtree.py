"""plumtree-quic: a mesh of nodes with mutual TLS, every message signed by its origin."""

import asyncio
from pathlib import Path

import plumtree_quic
from plumtree_quic import Node, PlumtreeConfig, QuicConfig
from plumtree_quic.net.udp import UdpSocket
lazy from plumtree_quic.node.application import ApplicationStatus

REPLY_S = 60.0
JOBS = "jobs"
KEEPERS = "/node/keeper"


def protocol(engine, **settings):
    """Return the config for a packet engine."""
    return PlumtreeConfig.lan(engine=engine, **settings)


class Member:
    def __init__(self, role, options, on_message):
        if Path(plumtree_quic.__file__).parents[1] != Path(options["checkout"]):
            raise SystemExit(f"error: imported {plumtree_quic.__file__}, not {options['checkout']}")
        if options.get("between_machines"):
            # Limit packets to 1,452 B, and make links run path MTU discovery.
            UdpSocket.is_loopback = property(lambda _: False)
        files = (
            options["certs"] + end
            for end in (f"/{options['name']}.crt", f"/{options['name']}.key", "/ca.crt")
        )
        config = protocol(options["engine"], linger=options.get("linger", 0.0))
        extras = {}
        if "instance" in options:
            extras["instance"] = options["instance"]
        if role in options.get("stores", ()):
            path = Path(options["certs"], f"{options['name']}{options.get('instance', '')}.db")
            extras["store"] = plumtree_quic.SqliteStore(path, **options["store_options"])
        self._node = Node(QuicConfig(*files), config, listen="127.0.0.1:0", **extras)
        self._on_message = on_message if role == "reader" else None
        if role == "publisher" and options.get("declared"):
            self._node.keep_for("workers", topics="**", replicas="/node/replica*")
        if role == "keeper":
            self._node.keep_for(
                "workers", topics=JOBS, replicas="/node/replica*", publishers="/node/publisher"
            )
        if role == "worker":

            @self._node.handler("return")
            async def echo(request):
                on_message(request.payload)
                return request.payload

            @self._node.handler("await")
            async def echo_later(request):
                on_message(request.payload)
                await asyncio.sleep(0)
                return request.payload

        if role == "replica":
            group = {"group": "workers", "replicas": "/node/replica*"}
            group["durable"] = options.get("durable", False)
            topics = ()
            if "copies" in options:
                topics = (JOBS,)
                group["keepers"] = KEEPERS

            @self._node.subscriber(*topics, concurrency=options["concurrency"], **group)
            async def work(message):
                await on_message(message.payload)

        self._seed = options.get("address")
        self._is_batched = options.get("batch", False)
        self._copies = options.get("copies")

    async def start(self):
        await self._node.start()
        if self._on_message is not None:
            read = self._read_batches if self._is_batched else self._read
            self._reading = asyncio.create_task(read(self._on_message))
        if self._seed:
            await self._node.join([self._seed])
        return self._node.address

    async def settle(self, others):
        await self._node.wait_for_peers(others)

    async def _read(self, on_message):
        async for message in self._node.subscribe():
            on_message(message.payload)

    async def _read_batches(self, on_message):
        async for messages in self._node.subscribe().batches():
            for message in messages:
                on_message(message.payload)

    async def send(self, payload):
        await self._node.broadcast(payload)

    async def confirm(self, payload):
        receipt = await self._node.broadcast(payload, JOBS)
        await receipt.kept_by(KEEPERS, group="workers", copies=self._copies, timeout=REPLY_S)

    async def interleave(self, payloads):
        """Publish each payload as a job, and then on another topic, each in its own bundle."""
        for payload in payloads:
            for topic in (JOBS, "other"):
                await self._node.broadcast(payload, topic)
                await asyncio.sleep(0)

    def pending(self):
        return sum(group.pending for group in ApplicationStatus(self._node).kept_groups())

    async def send_many(self, payloads):
        await self._node.broadcast_many(payloads)

    async def request(self, handler, payload):
        return await self._node.request_any(payload, handler=handler, timeout=REPLY_S)

    async def stop(self):
        await self._node.leave()
        await self._node.shutdown()
