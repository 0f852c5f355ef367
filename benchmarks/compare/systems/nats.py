"""NATS: one server, to which the publisher and subscribers connect with mutual TLS."""

import asyncio
import logging
import ssl

import nats

SUBJECT = "compared"
GROUP = "workers"
REPLY_S = 60.0
# Limit for a subscription's buffer, so that unread messages are queued instead of dropped.
UNLIMITED = 1 << 40
# asyncio warns about the way the client closes TLS connections.
logging.getLogger("asyncio").setLevel(logging.ERROR)


async def connect(options):
    own = f"{options['certs']}/{options['name']}"
    tls = ssl.create_default_context(cafile=f"{options['certs']}/ca.crt")
    tls.load_cert_chain(f"{own}.crt", f"{own}.key")
    # Keep the default `pending_size`. With no limit, `publish` would never yield, and nothing
    # would be sent until the last message was queued.
    return await nats.connect(f"tls://{options['server']}", tls=tls)


class Member:
    def __init__(self, role, options, on_message):
        self._options = options
        self._on_message = on_message if role not in ("publisher", "bystander") else None
        self._is_worker = role == "worker"
        self._replica_options = options if role == "replica" else None
        self._tasks = set()

    async def start(self):
        self._client = await connect(self._options)
        if self._is_worker:
            await self._client.subscribe("return", GROUP, cb=self._reply)
            await self._client.subscribe("await", GROUP, cb=self._start_task)
            await self._client.flush()
        elif self._replica_options is not None:
            # nats-py runs a subscription's callbacks one at a time.
            for _ in range(self._replica_options["concurrency"]):
                await self._client.subscribe(SUBJECT, GROUP, cb=self._work)
            await self._client.flush()
        elif self._on_message is not None:
            limits = {"pending_msgs_limit": UNLIMITED, "pending_bytes_limit": UNLIMITED}
            await self._client.subscribe(SUBJECT, cb=self._read, **limits)
            await self._client.flush()
        return self._options["server"]

    async def _read(self, message):
        self._on_message(message.data)

    async def _work(self, message):
        await self._on_message(message.data)

    async def _reply(self, request):
        self._on_message(request.data)
        await request.respond(request.data)

    async def _start_task(self, request):
        # nats-py runs a subscription's callbacks one at a time. A handler that waits needs its own
        # task, or it would block the requests behind it.
        task = asyncio.create_task(self._reply_later(request))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _reply_later(self, request):
        self._on_message(request.data)
        await asyncio.sleep(0)
        await request.respond(request.data)

    async def request(self, handler, payload):
        return (await self._client.request(handler, payload, timeout=REPLY_S)).data

    async def settle(self, others):
        await self._client.flush()

    async def send(self, payload):
        await self._client.publish(SUBJECT, payload)

    async def stop(self):
        await self._client.close()
