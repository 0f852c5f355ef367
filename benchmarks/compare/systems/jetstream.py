"""NATS JetStream: a work queue on file storage, with mutual TLS.

The setup aims at throughput. Publishes are pipelined, and replicas do not wait for the server to
confirm an acknowledgment. The server keeps its default of acknowledging a publish without fsync.

Replicas share one durable consumer. NATS recommends a pull consumer, but a push consumer (the
option "push") costs less CPU in nats-py, so both are measured.

With the option "no_prefetch", the setup aims at short waits instead. Each free slot has one pull
request for one message, which never expires, so the server gives every job to a free slot.

With the option "stream_replicas", that many servers replicate the stream, and "is_synced" makes
them wait for fsync. The publisher connects to the stream's leader, which saves it a hop.
"""

import asyncio
import contextlib
import time

from nats.js import api, errors
from systems.nats import GROUP, SUBJECT, connect

STREAM = "work"
PUSH_SUBJECT = "deliveries"
# Messages per fetch for each concurrent call. A batch five times as large saves about 5% of the
# CPU, but lowers throughput, because one replica hoards messages while the others are idle.
BATCH_PER_CALL = 10
# A fetch can hold the messages that it has until the batch is full, or for this long.
FETCH_TIMEOUT_S = 0.5
ELECTION_TIMEOUT_S = 60.0


class Member:
    def __init__(self, role, options, on_message):
        self._role = role
        self._options = options
        self._on_message = on_message
        self._tasks = []
        self._is_stopping = False

    async def start(self):
        await self._connect(self._options["server"])
        if self._role == "publisher":
            await self._create_queue()
        elif self._options.get("push"):
            # nats-py runs a subscription's callbacks one at a time.
            for _ in range(self._options["concurrency"]):
                await self._client.subscribe(PUSH_SUBJECT, GROUP, cb=self._handle)
        elif self._options.get("no_prefetch"):
            for _ in range(self._options["concurrency"]):
                subscription = await self._jetstream.pull_subscribe_bind(GROUP, STREAM)
                self._tasks.append(asyncio.create_task(self._fetch_when_free(subscription)))
        else:
            await self._start_pulling()
        return self._options["server"]

    async def _connect(self, server):
        self._client = await connect(self._options | {"server": server})
        self._jetstream = self._client.jetstream(publish_async_max_pending=self._options["window"])

    async def _add_stream(self):
        """Retry while a new cluster elects its leader and finds its peers."""
        deadline = time.monotonic() + ELECTION_TIMEOUT_S
        while True:
            try:
                return await self._jetstream.add_stream(
                    name=STREAM,
                    subjects=[SUBJECT],
                    retention=api.RetentionPolicy.WORK_QUEUE,
                    storage=api.StorageType.FILE,
                    num_replicas=self._options.get("stream_replicas"),
                )
            except TimeoutError, errors.APIError:
                if time.monotonic() > deadline:
                    raise
            await asyncio.sleep(0.5)

    async def _create_queue(self):
        stream = await self._add_stream()
        if "stream_replicas" in self._options:
            await self._client.close()
            await self._connect(self._options["servers"][stream.cluster.leader])
        config = api.ConsumerConfig(durable_name=GROUP, ack_policy=api.AckPolicy.EXPLICIT)
        if self._options.get("push"):
            config.deliver_subject = PUSH_SUBJECT
            config.deliver_group = GROUP
        else:
            # The replicas' fetches already limit how many messages are unacknowledged.
            config.max_ack_pending = -1
        await self._jetstream.add_consumer(STREAM, config)

    async def _start_pulling(self):
        concurrency = self._options["concurrency"]
        subscription = await self._jetstream.pull_subscribe_bind(GROUP, STREAM)
        fetched = asyncio.Queue(BATCH_PER_CALL * concurrency)
        self._tasks.append(asyncio.create_task(self._fetch(subscription, fetched)))
        for _ in range(concurrency):
            self._tasks.append(asyncio.create_task(self._work(fetched)))

    async def _fetch(self, subscription, fetched):
        """Fetch the next batch while the workers are busy with the previous one."""
        # The client can swallow the cancellation of a fetch.
        while not self._is_stopping:
            with contextlib.suppress(TimeoutError):
                for message in await subscription.fetch(fetched.maxsize, FETCH_TIMEOUT_S):
                    await fetched.put(message)

    async def _work(self, fetched):
        while True:
            await self._handle(await fetched.get())

    async def _fetch_when_free(self, subscription):
        while not self._is_stopping:
            (message,) = await subscription.fetch(1, timeout=None)
            await self._handle(message)

    async def _handle(self, message):
        await self._on_message(message.data)
        await message.ack()

    async def settle(self, others):
        await self._jetstream.publish_async_completed()
        await self._client.flush()

    async def send(self, payload):
        await self._jetstream.publish_async(SUBJECT, payload)

    async def confirm(self, payload):
        acknowledgment = await self._jetstream.publish_async(SUBJECT, payload)
        await acknowledgment

    async def stop(self):
        self._is_stopping = True
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._client.flush()
        await self._client.close()
