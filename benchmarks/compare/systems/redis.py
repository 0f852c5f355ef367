"""Redis pub/sub: one server, to which the publisher and subscribers connect with mutual TLS.

The client is redis-py's asyncio API, with the hiredis parser.
"""

import asyncio

from redis.asyncio import Redis
from redis.utils import HIREDIS_AVAILABLE

CHANNEL = "compared"
# Publishing waits once this many messages are queued for the next pipeline.
PIPELINE_MESSAGES = 1_000

assert HIREDIS_AVAILABLE, "without hiredis, the comparison would be unfair to Redis"


class Member:
    def __init__(self, role, options, on_message):
        own = f"{options['certs']}/{options['name']}"
        self._address = options["server"]
        host, _, port = self._address.rpartition(":")
        self._client = Redis(
            host=host,
            port=int(port),
            # Subscribers are idle between workloads, and a timeout would cost a timer per read.
            socket_timeout=None,
            ssl=True,
            ssl_ca_certs=f"{options['certs']}/ca.crt",
            ssl_certfile=f"{own}.crt",
            ssl_keyfile=f"{own}.key",
        )
        self._on_message = on_message if role == "reader" else None
        self._queue = asyncio.Queue(PIPELINE_MESSAGES)

    async def start(self):
        if self._on_message is None:
            self._task = asyncio.create_task(self._publish())
        else:
            subscription = self._client.pubsub()
            await subscription.subscribe(CHANNEL)
            await subscription.get_message(timeout=None)  # the server's confirmation
            self._task = asyncio.create_task(self._read(subscription))
        return self._address

    async def _read(self, subscription):
        async with subscription:
            async for message in subscription.listen():
                self._on_message(message["data"])

    async def _publish(self):
        """Send whatever is queued as one pipeline. A lone message goes out immediately."""
        while True:
            payload = await self._queue.get()
            if self._queue.empty():
                await self._client.publish(CHANNEL, payload)
                continue
            pipeline = self._client.pipeline(transaction=False).publish(CHANNEL, payload)
            while not self._queue.empty():
                pipeline.publish(CHANNEL, self._queue.get_nowait())
            await pipeline.execute()

    async def settle(self, others):
        if self._on_message is None:
            await self._client.ping()

    async def send(self, payload):
        await self._queue.put(payload)

    async def stop(self):
        self._task.cancel()
        await asyncio.wait([self._task])
        await self._client.aclose()
