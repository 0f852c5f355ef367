"""The application: publishers, subscribers, a queue group and RPC, which record what they do.

- The "api" nodes publish orders on shared keys, and send requests.
- The "worker" nodes are the replicas of a group.
- "reader-1" iterates over a subscription, and "reader-2" has a subscriber with keys and retries.
  With "slow_readers", it also has a fast one with the same topics and the default options.
- The witness reads everything, including results and dead letters. With "failed_jobs", it is also
  the only replica of a second, plain group.
"""

import asyncio
import contextlib
import itertools
import time
from collections import OrderedDict
from functools import partial
from math import inf
from unittest import mock

import attrs

from plumtree_quic import (
    Gap,
    LinkError,
    MessageId,
    NodeClosed,
    NodeId,
    NotCovered,
    OutboxFull,
    PlumtreeError,
    wire,
)
from plumtree_quic.driver.clocks import wall_ms
from plumtree_quic.messages.delays import DUE_HEADER
from plumtree_quic.queues.protocol.job_store.offer_planner import DROPPED
from plumtree_quic.queues.protocol.replica.replica import Replica
from plumtree_quic.queues.protocol.replica.schedule import Schedule
from plumtree_quic.rpc.routing import Router
from tests.rigs import inside
from tests.soak.system import copies
from tests.soak.system.breakdowns import could_have_moved
from tests.soak.system.history import ALWAYS, GROUP, Call, Confirmation, Request, Sent
from tests.soak.system.pauses import owned_by
from tests.soak.system.plan import (
    ARCHIVE,
    BANDWIDTH,
    BATCH,
    COPIES,
    KEPT_BY_TIMEOUT_S,
    LARGE_BYTES,
    MAX_SLOW_CALL_S,
    READER_CONCURRENCY,
    RETRY_FOR_S,
)
from tests.soak.system.policies import DEAD_LETTERS, PRIVATE_TOPICS, PUBLIC_TOPIC
from tests.soak.system.sites import serves_requests

ORDERS = "orders.*"
SECRET = b"top secret "
FLOOD_PAYLOAD = bytes(16_000)
LARGE_SHARE = 0.02
FLAKY_SHARE = 0.04
RESTING_SHARE = 0.2  # of the jobs that also fail on replicas, with "max_retrying"
DOOMED_SHARE = 0.02
BUGGY_SHARE = 0.06
REFAILING_SHARE = 0.25  # of the retries of a failed job
CONFIRMED_SHARE = 0.3
DELAYED_SHARE = 0.15
# From less than a hand-over takes, to more than caches and short-lived stores retain a message.
DELAYS_S = (0.1, 2.0, 8.0, 20.0, 60.0, 150.0)
AILING_SHARE = 0.15  # of the jobs, which fail for a while with "retry_for"
OTHER_GROUP = "shipping"
REPLICAS = "/node/worker*"
PUBLISHERS = ("/node/api*", f"/node/{BATCH}*")
MAX_TRAFFIC_S = 60.0  # limits the cost of a run in which a node never becomes ready


def payload_of(sent):
    prefix = SECRET if sent.topic in PRIVATE_TOPICS else b""
    return (prefix + b"%d" % (sent.original or sent).number).ljust(sent.size, b".")


def key_of(message):
    return message.headers["key"]


class _Entries(OrderedDict):
    """A backlog's entries, which adds the ID of each message to `held`."""

    def __init__(self, held, entries):
        self._held = held
        super().__init__(entries)

    def __setitem__(self, entry, value):
        self._held.add(entry.message.id)
        super().__setitem__(entry, value)


class Workload:
    """The application on all nodes.

    Attributes:
        work_s: the average duration of a replica's call, for messages published from now on.
        max_work_s: limits the calls that start from now on.
        slow_readers: how long a reader takes for each message, by its name.
        broken_name: the replica whose calls fail, if there is one.
        database: the replicas' calls wait while this is cleared.
    """

    def __init__(self, deployment):
        self._deployment = deployment
        self._history = deployment.history
        self._plan = deployment.plan
        self._rng = self._plan.rng("workload")
        self._receipt_rng = self._plan.rng("receipts")
        self._resting_rng = self._plan.rng("resting")
        self._delay_rng = self._plan.rng("delays")
        self._ailing_rng = self._plan.rng("ailing")
        self._call_factors = itertools.cycle(self._plan.call_factors)
        self._now = deployment.now
        self._unsigned = {}  # the rest of each batch, by its first number
        self.work_s = self._plan.work_s
        self.max_work_s = inf
        self.slow_readers = {}
        self.broken_name = None
        self.publishes_results = "results" in self._plan
        self.database = asyncio.Event()
        self.database.set()
        deployment.before_start.append(self._register)
        deployment.after_start.append(self._subscribe)
        deployment.after_start.append(self._watch_bundles)
        deployment.before_stop.append(self._note_backlog)
        self._watch_replicas()
        if "durable" in self._plan:
            deployment.after_start.append(self._watch_backlog)
        if "rpc" in self._plan:
            self._watch_requests()

    # --- publishing -------------------------------------------------------------------------------

    async def publish(self, process, *, topic=None, key=None, **traits):
        """Publish one message, with random values for the fields of `Sent` that are not given.

        `delay_s` sets its due time.
        """
        await self._deployment.until_resumed(process)
        sent = self._record_message(process, topic, key, **traits)
        await self._broadcast(process, [sent])
        return sent

    async def publish_many(self, process, count):
        """Publish random messages of one topic and key with `broadcast_many`."""
        await self._deployment.until_resumed(process)
        first = self._record_message(process, None, None)
        rest = [self._record_message(process, first.topic, first.key) for _ in range(count - 1)]
        for sent in rest:  # they share their headers
            sent.due_ms = first.due_ms
            sent.due_at = first.due_at
        self._unsigned[first.number] = iter([first, *rest])
        self._history.counts["batches"] += 1
        await self._broadcast(process, [first, *rest])

    def _record_message(self, process, topic, key, delay_s=None, **traits):
        plan, rng = self._plan, self._rng
        sent = Sent(
            len(self._history.sent),
            process,
            topic or rng.choice((*PRIVATE_TOPICS, PUBLIC_TOPIC)),
            key or str(rng.randrange(plan.keys)),
            self._now(),
            **self._random_traits() | traits,
        )
        is_flaky = "max_retrying" in plan and self._resting_rng.random() < RESTING_SHARE
        if is_flaky and "failures" not in traits:
            sent.replica_failures = self._resting_rng.randint(1, plan.retries)
        is_ailing = "retry_for" in plan and self._ailing_rng.random() < AILING_SHARE
        if is_ailing and "failures" not in traits:
            sent.fails_for_s = self._ailing_rng.uniform(0.0, RETRY_FOR_S)
        if delay_s is None and "delays" in plan and self._delay_rng.random() < DELAYED_SHARE:
            delay_s = self._delay_rng.choice(DELAYS_S) * self._delay_rng.uniform(0.5, 1.0)
        if delay_s and sent.is_job:
            sent.due_ms = wall_ms() + round(1000 * delay_s)
            sent.due_at = self._deployment.time_of(sent.due_ms)
        if "full_outbox" in plan:  # the publishers' stores must hold all chunks
            sent.size = min(sent.size, LARGE_BYTES[0])
        self._history.sent.append(sent)
        return sent

    async def _broadcast(self, process, batch):
        plan, sent = self._plan, batch[0]
        node = self._deployment.nodes.get(process)
        if node is None:
            return
        headers = {"number": str(sent.number), "key": sent.key}
        if sent.due_ms:
            headers[DUE_HEADER] = str(sent.due_ms)
        try:
            with owned_by(process):
                if len(batch) == 1:
                    receipt = await node.broadcast(payload_of(sent), sent.topic, headers=headers)
                else:
                    headers["count"] = str(len(batch))
                    payloads = map(payload_of, batch)
                    receipt = await node.broadcast_many(payloads, sent.topic, headers=headers)
                sent.id = receipt.id
                for each in batch:
                    each.accepted_at = self._now()
                if "copies" in plan and sent.is_job:
                    self._deployment.spawn(self._wait_for_keepers(batch, receipt))
                is_eligible = "receipts" in plan and sent.is_job
                if is_eligible and self._receipt_rng.random() < CONFIRMED_SHARE:
                    self._deployment.spawn(self._confirm(sent, receipt))
        except OutboxFull:
            sent.refused_at = self._now()
            self._history.counts["refused by a full outbox"] += 1
        except NodeClosed:
            pass

    async def _wait_for_keepers(self, batch, receipt):
        deployment, history = self._deployment, self._history
        timeout_s = KEPT_BY_TIMEOUT_S
        for sent in batch:
            history.kept_by[sent] = Confirmation(sent, timeout_s, "waiting", was_held=False)
        outcome = "ok"
        text = ""
        try:
            await receipt.kept_by(f"/node/{ARCHIVE}", group=GROUP, copies=COPIES, timeout=timeout_s)
        except (NotCovered, NodeClosed) as error:
            outcome = type(error).__name__
            text = str(error)
        history.counts[f"kept_by {outcome}"] += len(batch)
        disks = [*deployment.stores.values(), *deployment.lost_stores]
        for sent in batch:
            was_held = outcome == "ok" and copies.is_kept(history, sent, disks)
            history.kept_by[sent] = Confirmation(
                sent, timeout_s, outcome, was_held, error=text, ended_at=self._now()
            )

    async def _confirm(self, sent, receipt):
        timeout_s = self._receipt_rng.choice((2.0, 10.0, 10.0))
        replicas = self._receipt_rng.choice((None, REPLICAS))
        outcome = "ok"
        is_dropped = False
        try:
            await receipt.accepted_by(GROUP, timeout_s, replicas=replicas)
        except (NotCovered, NodeClosed) as error:
            outcome = type(error).__name__
            is_dropped = DROPPED in str(error)
        was_held = any(sent.id in each.held for each in self._history.processes_of(GROUP))
        was_held = was_held or sent in self._history.cancellations
        confirmation = Confirmation(sent, timeout_s, outcome, was_held, is_dropped)
        self._history.confirmations.append(confirmation)
        self._history.counts[f"accepted_by {outcome}"] += 1

    def _watch_backlog(self, process, node):
        """Record what enters a replica's backlog. `on_deliver` misses what keepers send."""
        for group in node._runtime.queues:
            backlog = group.replica.backlog
            backlog.entries = _Entries(process.held, backlog.entries)

    def _watch_replicas(self):
        """Record the owners of each job, the loans, and the jobs that rest or are released."""
        deployment, history = self._deployment, self._history
        add = Schedule.add
        rest = Schedule.rest
        release = Replica.release
        processes = {}

        def register(process, node):
            for group in node._runtime.queues if process.role == "worker" else ():
                processes[group.replica._schedule] = process
                process.job_counts = group.replica.counts

        def record_owner(schedule, entry):
            if process := processes.get(schedule):
                history.owners.setdefault(entry.message.id, []).append((self._now(), process))
            add(schedule, entry)

        def record_rest(schedule, entry):
            if is_resting := rest(schedule, entry):
                history.rested.add(entry.message.id)
            return is_resting

        def record_release(replica, entry, now, due_ms):
            if process := processes.get(replica._schedule):
                calls = history.calls_of(GROUP, history.sent_of(entry.message))
                for call in [each for each in calls if each.process is process][-1:]:
                    call.released_at = min(self._now(), process.crashed_at)
                history.counts["retries that slept" if due_ms else "retries that moved"] += 1
            release(replica, entry, now, due_ms)

        deployment.after_start.append(register)
        deployment.patches.enter_context(mock.patch.object(Replica, "release", record_release))
        deployment.patches.enter_context(mock.patch.object(Schedule, "add", record_owner))
        deployment.patches.enter_context(mock.patch.object(Schedule, "rest", record_rest))

    def _note_backlog(self, process, node):
        for group in node._runtime.queues:
            process.backlog.update(each.message.id for each in group.replica.backlog.all_entries())

    def _watch_bundles(self, process, node):
        """Record the sequence numbers that are not those of `publish`."""
        signer = inside.driver(node).signer
        build = signer.build_bundle
        chunks = {}

        def record(bundle, seq, topic, size=0):
            sent = Sent(-1, process, topic, "", self._now(), size=size)
            sent.id = MessageId(node.id, bundle.epoch, seq)
            self._history.unnumbered.append(sent)
            return sent

        def build_bundle(first, messages, traces=(), headers=(), *arguments, **options):
            bundle = build(first, messages, traces, headers, *arguments, **options)
            signed_at = self._deployment.time_of(bundle.signed_at)
            for start, end, packed in headers if first == bundle.chunk_range[0] else ():
                for seq in range(first + start, first + end + 1):
                    message_id = MessageId(node.id, bundle.epoch, seq)
                    self._note_id(process, message_id, wire.read_headers(packed), signed_at)
            for seq, topic in enumerate(wire.topics_of(bundle), bundle.first):
                if bundle.chunk_count > 1:
                    # The first chunk announces the numbers of all, even if the rest is never sent.
                    for each in range(seq, bundle.chunk_range[1] + 1):
                        if each not in chunks:
                            chunks[each] = record(bundle, each, topic, LARGE_BYTES[0])
                    chunks[seq].accepted_at = self._now()
                elif not topic.startswith(("orders.", "news", "results")):
                    record(bundle, seq, topic).accepted_at = self._now()
            return bundle

        signer.build_bundle = build_bundle

    def _note_id(self, process, message_id, headers, signed_at):
        """Record a message that was signed, whether or not its `broadcast` returns."""
        if "number" not in headers or "dead-letter.id" in headers:
            return
        history = self._history
        sent = history.sent[int(headers["number"])]
        if "count" in headers and "replay.id" in headers:
            batch = history.sent[sent.number : sent.number + int(headers["count"])]
            sent = next((each for each in batch if str(each.id) == headers["replay.id"]), sent)
        elif "count" in headers:
            sent = next(self._unsigned[sent.number])
        if "replay.id" in headers:
            if (headers["replay.id"], headers.get("replay.group")) != (str(sent.id), GROUP):
                history.violations.append(("intact", f"the retry of {sent} has {headers}"))
            sent = attrs.evolve(
                sent,
                number=len(history.sent),
                publisher=process,
                began_at=self._now(),
                accepted_at=inf,
                is_buggy=self._rng.random() < REFAILING_SHARE,
                original=sent,
            )
            history.sent.append(sent)
            sent.id = message_id
        elif "durable" in self._plan:
            sent.id = message_id
        sent.signed_at = signed_at

    def _random_traits(self):
        plan, rng = self._plan, self._rng
        traits = {"size": 20, "work_s": self.work_s * rng.uniform(0.5, 1.5)}
        if "large" in plan and rng.random() < LARGE_SHARE:
            traits["size"] = LARGE_BYTES[0]
        if "retries" in plan and rng.random() < FLAKY_SHARE:
            traits["failures"] = rng.randint(1, plan.retries)
        if "dead_letters" in plan and rng.random() < DOOMED_SHARE:
            traits["failures"] = ALWAYS
        if "failed_jobs" in plan:
            traits["is_buggy"] = rng.random() < BUGGY_SHARE
        return traits

    async def burst(self, process, count, interval_s=0.0, **traits):
        for _ in range(count):
            await self.publish(process, **traits)
            if interval_s:
                await asyncio.sleep(interval_s)

    @contextlib.asynccontextmanager
    async def traffic(self):
        """Publish and send requests at random, from every publisher that is serving."""
        tasks = []

        async def generate():
            ends_at = self._now() + MAX_TRAFFIC_S
            while self._now() < ends_at:
                await asyncio.sleep(self._rng.expovariate(self._plan.rate))
                if publishers := self._deployment.running("api"):
                    tasks.append(self._deployment.spawn(self._act(self._rng.choice(publishers))))

        generator = self._deployment.spawn(generate())
        await asyncio.sleep(0.5)
        yield
        generator.cancel()
        await asyncio.gather(*tasks)

    async def _act(self, process):
        dice = self._rng.random()
        if dice < 0.1:
            await self.publish(process, topic="news")  # leaves holes in the sequence of orders
        elif dice < 0.2 and "copies" in self._plan:
            await self.publish_many(process, 4)
        elif dice < 0.25:
            await self.burst(process, 4)  # several topics in one bundle
        elif dice < 0.5 and "rpc" in self._plan:
            await self._request(process)
        else:
            await self.publish(process)

    async def flood(self, sender, receiver, duration_s):
        """Fill the link between two processes with direct messages, until either of them stops."""
        nodes = self._deployment.nodes
        node, target = nodes[sender], nodes[receiver].id
        with contextlib.suppress(PlumtreeError, TimeoutError), owned_by(sender):
            async with asyncio.timeout(duration_s):
                while sender.is_serving and receiver.is_serving:
                    await node.send(target, FLOOD_PAYLOAD)
                    await asyncio.sleep(len(FLOOD_PAYLOAD) / BANDWIDTH / 2)

    # --- subscribing ------------------------------------------------------------------------------

    def _register(self, process, node):
        plan = self._plan
        options = {
            "order": "fifo" if "fifo" in plan else "unordered",
            "on_gap": lambda: process.on_gap_times.append(self._now()),
            "key": key_of if "keys" in plan else None,
            "retries": plan.retries,
            "dead_letter": DEAD_LETTERS if "dead_letters" in plan else None,
        }
        handle = partial(self._handle, process)
        if process.role == "worker":
            options |= {"group": GROUP, "replicas": REPLICAS}
            if "durable" not in plan:
                options["durable"] = False
            elif "explicit" in plan:
                options["durable"] = True
            if plan.keeper_names:
                options["keepers"] = f"/node/{ARCHIVE}"
            if plan.max_retrying:
                options["max_retrying"] = plan.max_retrying
            if "retry_for" in plan:
                options["retry_for"] = RETRY_FOR_S
            process.call_factor = next(self._call_factors)
            node.subscriber(ORDERS, handle, concurrency=plan.concurrency, **options)
        elif process.name == "reader-2":
            options |= {"ack": "manual" if "acks" in plan else "auto", "name": "subscriber"}
            node.subscriber(ORDERS, handle, concurrency=READER_CONCURRENCY, **options)
            if "slow_readers" in plan:
                node.subscriber(ORDERS, partial(self._keep_up, process))
        elif process.role == "witness":
            witness = self._record if "threads" in plan else self._witness
            node.subscriber(None, partial(witness, process), on_gap=options["on_gap"])
            if "failed_jobs" in plan:
                # The loss reports of a second durable group could not be told from the first's.
                node.subscriber(ORDERS, self._ship, group=OTHER_GROUP, durable=False)
        elif plan.declares(process.name):
            others = {"publishers": PUBLISHERS} if "copies" in plan else {}
            node.keep_for(GROUP, topics=ORDERS, replicas=REPLICAS, **others)
        elif process.role == "spy":
            node.subscriber(None, partial(self._witness, process))
        if "rpc" in plan and serves_requests(plan, process):
            node.handler("quote", self._quote_in_thread if "threads" in plan else self._quote)

    def _subscribe(self, process, node):
        if process.name != "reader-1":
            return
        options = {"ack": "manual" if "acks" in self._plan else "auto", "name": "iterator"}
        if "fifo" in self._plan:
            options["order"] = "fifo"
        else:
            options["on_gap"] = lambda: process.on_gap_times.append(self._now())
        self._deployment.spawn(self._read(process, node, node.subscribe(ORDERS, **options)))

    def _begin(self, process, message):
        sent = self._history.sent_of(message)
        is_intact = (message.topic, message.payload) == (sent.topic, payload_of(sent))
        if not is_intact or sent.id not in (None, message.id):
            self._history.violations.append(("intact", f"{process.name} got a changed {sent}"))
        sent.id = message.id  # a large message can arrive although `broadcast` raised
        call = Call(sent, process, self._now())
        call.attempt = message.attempt
        call.is_redelivered = message.redelivered
        if process.crashed_at == inf:
            self._history.add_call(call)
        return call

    def _end(self, call, outcome):
        call.ended_at = min(self._now(), call.process.crashed_at)
        call.outcome = outcome if call.process.crashed_at == inf else "cancelled"

    async def _acknowledge(self, call, message):
        if "acks" in self._plan and call.process.role == "reader":
            with contextlib.suppress(PlumtreeError):
                await message.ack()
                if call.process.crashed_at == inf:
                    call.acked_at = self._now()

    async def _read(self, process, node, subscription):
        async for item in subscription:
            if process.crashed_at < inf:
                return
            if isinstance(item, Gap):
                process.gaps.append(item)
                self._deployment.log(f"{process.name} gets {item}")
                continue
            if node._runtime.state.closed.is_set():
                return  # the rest stays readable, but a real process would have exited
            call = self._begin(process, item)
            self._end(call, "ok")
            await self._acknowledge(call, item)
            if process.name in self.slow_readers:
                await asyncio.sleep(self.slow_readers[process.name])

    async def _keep_up(self, process, message):
        sent, now = self._history.sent_of(message), self._now()
        self._history.sibling_calls[sent.number].append(Call(sent, process, now, now, "ok"))

    async def _witness(self, process, message):
        self._record(process, message)

    async def _ship(self, message):
        self._history.other_group.append(self._history.sent_of(message))

    def _record(self, process, message):
        if message.topic == DEAD_LETTERS:
            self._on_dead_letter(process, message)
        elif "number" in message.headers:
            self._end(self._begin(process, message), "ok")

    def _on_dead_letter(self, process, message):
        if process.role == "spy":
            return  # `check_secrecy` knows whether it may have this one
        consumer = NodeId.parse(message.origin).name
        consumer = GROUP if consumer.startswith("worker") else consumer
        number = self._history.sent_of(message).number
        self._history.dead_letters[consumer, number] = message.headers["dead-letter.error"]

    async def _handle(self, process, message):
        call = self._begin(process, message)
        outcome = "cancelled"
        try:
            outcome = await self._work(call)
        finally:
            self._end(call, outcome)
        if outcome == "refused":
            raise NodeClosed("the result could not be published")
        if outcome == "failed":
            if call.attempt <= self._plan.retries:
                self._deployment.announce("retry", process)
            raise ConnectionError("the bank does not answer")
        await self._acknowledge(call, message)

    async def _work(self, call):
        sent, process = call.sent, call.process
        is_replica = process.role == "worker"
        if process.name == self.broken_name and self._may_break(call):
            call.is_broken = True
            self._history.counts["broken calls"] += 1
            return "failed"
        if is_replica:
            self._deployment.announce("long call" if sent.work_s > 5.0 else "call", process)
            await self.database.wait()
        await asyncio.sleep(self._duration_s(call))
        if is_replica and sent.is_poison:
            self._deployment.announce("poison", process)
            await asyncio.sleep(3_600.0)
        fails_on_replica = sent.is_buggy or call.attempt <= sent.replica_failures
        if sent.fails_for_s and self._now() < sent.ages_from + sent.fails_for_s:
            fails_on_replica = True
        if call.attempt <= sent.failures or (is_replica and fails_on_replica):
            return "failed"
        if is_replica and self.publishes_results:
            result = await self.publish(process, topic="results", size=20)
            if result.accepted_at == inf:
                return "refused"
        return "ok"

    def _may_break(self, call):
        history, now = self._history, self._now()
        if not history.is_last(call, now) or could_have_moved(history, call, now):
            return True
        history.counts["last attempts spared"] += 1
        return False

    def _duration_s(self, call):
        """Return how long a call takes. Long calls are the same on every replica."""
        if call.process.role != "worker":
            return self.slow_readers.get(call.process.name, 0.005)
        work_s = call.sent.work_s
        slowed_s = min(work_s * call.process.call_factor, MAX_SLOW_CALL_S)
        return min(max(work_s, slowed_s), self.max_work_s)

    # --- RPC --------------------------------------------------------------------------------------

    async def _request(self, process):
        node = self._deployment.nodes.get(process)
        if node is None:
            return
        request = Request(len(self._history.requests), process, self._now())
        self._history.requests.append(request)
        payload = b"%d" % request.number
        try:
            with owned_by(process):
                reply = await node.request_any(payload, handler="quote")
        except PlumtreeError as error:
            request.outcome = "never ran" if isinstance(error, LinkError) else "unknown"
            request.error = repr(error)
        else:
            request.outcome = "ok" if reply == b"quote " + payload else "wrong reply"
        request.ended_at = self._now()

    def _watch_requests(self):
        """Record the members to which `request_any` sends each request."""
        call = Router._call

        def record(router, load, request, *arguments):
            if request.handler == "quote":
                self._history.requests[int(request.payload)].servers.append(load.member.name)
            return call(router, load, request, *arguments)

        self._deployment.patches.enter_context(mock.patch.object(Router, "_call", record))

    async def _quote(self, request):
        self._history.requests[int(request.payload)].runs += 1
        await asyncio.sleep(self._rng.uniform(0.0, 0.5))
        return b"quote " + request.payload

    def _quote_in_thread(self, request):
        self._history.requests[int(request.payload)].runs += 1
        time.sleep(self._rng.uniform(0.0, 0.5))
        return b"quote " + request.payload
