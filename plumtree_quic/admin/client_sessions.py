"""Serves the programs of this host that use a running node: `Client`, `AsyncClient` and others.

docs/clients.md describes the protocol. Each program has a connection of its own, and costs a
bounded amount: this node reads no more calls while it carries out CALLS_MAX of a program, and ends
the connection of a program that does not read its messages.
"""

import asyncio
import base64
import contextlib
import json
import logging
import socket
from collections import OrderedDict, defaultdict, deque
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import accumulate
from typing import Any

from plumtree_quic.admin.client_feed import Forwarder, read_window
from plumtree_quic.admin.client_quota import LARGE_BYTES, Budget, Unread, seconds_for
from plumtree_quic.admin.peercred import NO_ID
from plumtree_quic.admin.permissions import Access, Rights
from plumtree_quic.api.subscribe import Wanted
from plumtree_quic.client.frames import (
    CALL_BYTES,
    READ_BYTES,
    RECV_BYTES,
    VERSION,
    Frame,
    FrameReader,
    FrameWriter,
    pack,
    pack_error,
)
from plumtree_quic.config.patterns import Topic
from plumtree_quic.errors import (
    ConfigError,
    LocalProtocolError,
    NodeClosed,
    NotAllowed,
    PlumtreeError,
    ReplyLost,
)
from plumtree_quic.node import Node, Receipt
from plumtree_quic.node.node import broadcast_noting, driver_of, subscribe_to
from plumtree_quic.node.pubsub.receipt import covered_through
from plumtree_quic.node.pubsub.subscription import raise_at_gap

logger = logging.getLogger("plumtree_quic")

PROGRAMS_MAX = 256
"""How many programs of the node's owner may be connected. Other users have a limit of their own."""
CALLS_MAX = 512
CALL_BYTES_MAX = 4 << 20
"""A program's calls, and their bytes, above which its next call waits in the socket. Large calls
count against the `Budget` instead. The hello announces both, so that clients can stay below.
"""
SUBSCRIPTIONS_MAX = 32
MESSAGES_MAX = 16_384
MESSAGE_BYTES_MAX = 8 << 20
"""What may wait in this node for each subscription of a program, beside what is in the socket."""
RECEIPTS_MAX = 1_024
"""For how many of its last broadcasts a program can ask which members have them."""

# These calls are about earlier ones on the same connection, so no other node can take them.
_BOUND = ("ack", "covered")


class _NothingSent(Exception):
    """The node left while a broadcast waited for its turn. Another node can take it."""


class ProgramServer:
    """Serves programs from `start` to `close`.

    access: knows what each program may do.
    leaves: set when the node begins to leave. Programs then keep new calls for the next node.
    """

    def __init__(
        self,
        node: Node,
        access: Access,
        leaves: asyncio.Event,
    ) -> None:
        self._node = node
        self._access = access
        self._is_finishing = False
        self._is_leaving = lambda: leaves.is_set() or self._is_finishing
        # One for the owner, one for guests who may send payloads, and one for other guests. So a
        # stalled upload cannot hold up a more privileged user's connection, and its acks.
        self._budgets: defaultdict[tuple[bool, bool], Budget] = defaultdict(
            partial(Budget, node.config.max_message_size)
        )
        self._owner_sessions: set[asyncio.Task[None]] = set()
        self._server: asyncio.Server | None = None
        self._sessions: set[asyncio.Task[None]] = set()
        self._programs: set[_Session] = set()

    async def start(self, listening: socket.socket) -> None:
        """Begin to serve this socket."""
        self._server = await asyncio.start_unix_server(
            self._serve, sock=listening, limit=READ_BYTES
        )

    def finish(self) -> bool:
        """Send no more messages that need an ack. Return whether acks are still to be expected.

        A node that stops gracefully polls this before it rejects broadcasts and closes its store.
        """
        self._is_finishing = True
        forwarders = [each for program in self._programs for each in program.forwarders.values()]
        for each in forwarders:
            each.stop()
        is_writing = any(each.acks_running for each in self._programs)
        return is_writing or any(each.unacknowledged for each in forwarders)

    async def close(self) -> None:
        """End all connections."""
        if self._server is None:
            return
        self._server.close()
        for task in tuple(self._sessions):
            task.cancel()
        await asyncio.gather(*self._sessions, return_exceptions=True)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._sessions.add(task)
        if hasattr(writer.transport, "max_size"):  # asyncio's own transports
            writer.transport.max_size = RECV_BYTES
        try:
            async with self._access.admit(writer) as rights:
                is_owner = rights.uid is None
                if is_owner:
                    self._owner_sessions.add(task)
                if is_owner and len(self._owner_sessions) > PROGRAMS_MAX:
                    logger.warning(
                        "%d programs use this node already; another one was refused",
                        PROGRAMS_MAX,
                        extra={"event": "program.refused"},
                    )
                    return
                budget = self._budgets[is_owner, bool(rights.held & {"publish", "request"})]
                program = _Session(self._node, reader, writer, self._is_leaving, rights, budget)
                self._programs.add(program)
                try:
                    await program.run()
                finally:
                    self._programs.discard(program)
        except (ConnectionError, EOFError, asyncio.CancelledError):
            pass  # the program went away, or we close
        except ValueError as error:
            logger.warning(
                "the connection of a program was ended: %s",
                error,
                extra={"event": "program.broken"},
            )
        except Exception:
            _log_failure("the connection")
        finally:
            self._sessions.discard(task)
            self._owner_sessions.discard(task)
            writer.close()


class _Session:
    """What one program does with the node."""

    def __init__(
        self,
        node: Node,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        is_leaving: Callable[[], bool],
        rights: Rights,
        budget: Budget,
    ) -> None:
        self._node = node
        self._budget = budget
        self._unread = Unread(node.config.max_message_size)
        self._rights = rights
        self._frames = FrameReader(reader, 0)
        self._writer = FrameWriter(writer)
        self._is_leaving = is_leaving
        # Calls and subscriptions by their numbers.
        self._calls: dict[int, asyncio.Task[None]] = {}
        self._call_bytes = self.acks_running = 0
        self._call_ended = asyncio.Event()
        self.forwarders: dict[int, Forwarder] = {}
        self._forwarding: dict[int, asyncio.Task[None]] = {}
        self._receipts: OrderedDict[int, Receipt] = OrderedDict()
        # Topic, first and last number of the latest broadcasts, for subscriptions that begin
        # before the node has delivered these.
        self._sent: deque[tuple[str, int, int]] = deque(maxlen=RECEIPTS_MAX)
        self._does: dict[str, Callable[[int, dict[str, Any], bytes], Awaitable[Frame]]] = {
            "publish": self._publish,
            "covered": self._covered,
            "subscribe": self._subscribe,
            "ack": self._ack,
            "request": self._request,
            "request_any": self._request_any,
            # An older node rejects this name, instead of answering without an origin.
            "request_any_reply": self._request_any,
            "request_all": self._request_all,
            "members": self._members,
            "health": self._health,
        }

    async def run(self) -> None:
        """Serve the program until it closes the connection.

        Raises:
            ConnectionError, EOFError: the program went away.
            ValueError: it does not keep to the protocol.
        """
        size_max = self._node.config.max_message_size
        try:
            hello, _ = await self._frames.next()
            about = {"version": VERSION, "node": self._node.id, "payload_bytes_max": size_max}
            about |= {"calls_max": CALLS_MAX, "call_bytes_max": CALL_BYTES_MAX}
            await self._writer.send(pack(about))
            if hello.get("version") != VERSION:
                raise ValueError(f"it speaks version {hello.get('version')!r:.20}, not {VERSION}")
            # One call may have many messages that are much smaller than the largest one.
            self._frames.rest_bytes_max = max(size_max, CALL_BYTES)
            while True:
                while len(self._calls) >= CALLS_MAX or self._call_bytes > CALL_BYTES_MAX:
                    self._call_ended.clear()
                    await self._call_ended.wait()
                frame = self._frames.next_here()
                if frame is not None:
                    self._take(*frame)
                elif (size := await self._frames.next_size()) <= LARGE_BYTES:
                    self._take(*await self._frames.next())
                else:
                    await self._take_large(size)
        finally:
            tasks = [*self._calls.values(), *self._forwarding.values()]
            for task in tasks:
                # After its first step, so that an ack that has arrived still counts.
                task.get_loop().call_soon(task.cancel)
            await asyncio.gather(*tasks, return_exceptions=True)
            # A subscription may have begun in that step.
            for task in self._forwarding.values():
                task.cancel()
            self._writer.close()

    # --- calls ----------------------------------------------------------------------------------

    async def _take_large(self, size: int) -> None:
        """Read a large call when the node has memory for it."""
        await self._budget.take(size)
        task = None
        try:
            async with asyncio.timeout(seconds_for(size)):
                frame = await self._frames.next()
            task = self._take(*frame)
        except TimeoutError:
            raise ValueError(f"it does not send the {size} bytes that it has announced")
        finally:
            if task is None:
                self._budget.give_back(size)
            else:
                task.add_done_callback(lambda _: self._budget.give_back(size))

    def _take(self, fields: dict[str, Any], payload: bytes) -> asyncio.Task[None] | None:
        """Begin to carry out a call, and return its task. Or end an earlier one."""
        number, op = fields.get("number"), fields.get("op")
        if type(number) is not int:
            raise ValueError("a call needs a number")
        if op == "cancel":
            task = self._calls.get(number) or self._forwarding.get(number)
            if task is not None:
                task.cancel()
            if (ended := self.forwarders.get(number)) is not None:
                # At once, so that the program can use its name again.
                ended.close()
            return None
        if op == "read":
            size, forwarder = fields.get("bytes"), self.forwarders.get(number)
            if type(size) is not int or size < 0:
                raise ValueError("read needs a number of bytes")
            if forwarder is not None:
                forwarder.note_read(size)
            return None
        if number in self._calls or number in self._forwarding:
            raise ValueError(f"number {number} is in use")
        task = asyncio.create_task(self._carry_out(number, fields, payload))
        self._calls[number] = task
        size = self._frames.last_size if self._frames.last_size <= LARGE_BYTES else 0
        self._call_bytes += size
        task.add_done_callback(partial(self._end_call, number, size))
        return task

    def _end_call(self, number: int, size: int, _: object) -> None:
        del self._calls[number]
        self._call_bytes -= size
        self._call_ended.set()

    async def _carry_out(self, number: int, fields: dict[str, Any], payload: bytes) -> None:
        try:
            try:
                if self._is_leaving() and not self._is_bound(fields.get("op")):
                    await self._writer.send(pack({"number": number, "later": True}))
                    return
                does = self._does.get(str(fields.get("op")))
                if does is None:
                    raise ConfigError(f"unknown op {fields.get('op')!r:.40}")
                self._rights.check(fields["op"])
                answer, rest = await does(number, fields, payload)
            except _NothingSent:
                await self._writer.send(pack({"number": number, "later": True}))
                return
            except Exception as error:
                if not isinstance(error, PlumtreeError | ValueError | TypeError | KeyError):
                    if self._writer.is_closed:
                        return
                    _log_failure("a call")
                    error = ReplyLost(f"the call failed in the node with {type(error).__name__}")
                elif isinstance(error, NodeClosed) and self._is_leaving():
                    # As if the connection had ended first.
                    error = ReplyLost(
                        "the node ended during this call, and may have carried it out"
                    )
                await self._writer.send(pack({"number": number, "error": pack_error(error)}))
                return
            await self._send_reply({"number": number, "answer": answer}, rest)
            if len(self._calls) == 1:
                # The program can prepare its next call while the node signs and sends this one.
                self._writer.flush()
            if number in self.forwarders:
                self._forward(number)
        except ConnectionError:
            pass  # `run` notices it, too
        finally:
            if number in self.forwarders and number not in self._forwarding:
                self.forwarders.pop(number).close()

    def _is_bound(self, op: object) -> bool:
        """Whether this node has to serve the call even though it is leaving."""
        # A subscriber that waited for the next node would miss the time for its ack.
        owes_acks = any(each.unacknowledged for each in self.forwarders.values())
        return op in _BOUND or (owes_acks and op != "subscribe")

    async def _send_reply(self, fields: dict[str, Any], payload: bytes) -> None:
        """Send a frame as soon as the program has read enough. Raises ConnectionError."""
        try:
            self._unread.add(len(payload))
        except LocalProtocolError as error:
            self._end_slow(error)
            raise ConnectionAbortedError
        try:
            await self._writer.send(pack(fields, payload))
        finally:
            self._unread.remove(len(payload))

    def _end_slow(self, error: PlumtreeError) -> None:
        """End the connection of a program that does not read what it has asked for."""
        logger.warning(
            "a program read too slowly, and its connection was ended: %s",
            error,
            extra={"event": "program.slow"},
        )
        # The program connects again, and knows from this that it may have missed messages.
        self._writer.abort()

    async def _publish(self, number: int, fields: dict[str, Any], payload: bytes) -> Frame:
        topic, sizes = fields.get("topic", ""), fields.get("sizes")
        payloads = [payload] if sizes is None else _split(payload, sizes)
        is_numbered = False

        def note(first: int, last: int) -> None:
            nonlocal is_numbered
            is_numbered = True
            self._sent.append((topic, first, last))
            for each in self.forwarders.values():
                each.note_sent(topic, first, last)

        try:
            receipt = await broadcast_noting(
                self._node,
                payloads,
                topic,
                headers=fields.get("headers"),
                timeout=fields.get("timeout"),
                trace=fields.get("trace"),
                numbered=note,
            )
        except NodeClosed as error:
            if is_numbered or not self._is_leaving():
                raise
            raise _NothingSent from error
        self._receipts[number] = receipt
        self._receipts.move_to_end(number)  # a number can be used again
        if len(self._receipts) > RECEIPTS_MAX:
            self._receipts.popitem(last=False)
        name = receipt.id
        return {"origin": name.origin, "epoch": name.epoch, "seq": name.seq}, b""

    async def _covered(self, _number: int, fields: dict[str, Any], _payload: bytes) -> Frame:
        first = self._receipts.get(fields["publish"])
        last = self._receipts.get(fields.get("through", fields["publish"]))
        if first is None or last is None:
            raise LocalProtocolError(
                f"the node remembers the last {RECEIPTS_MAX} broadcasts of a program, and this one "
                "is older"
            )
        enough = fields["count"] if "count" in fields else fields.get("part", 1.0)
        if "count" not in fields and type(enough) is int:
            enough = float(enough)  # other languages write 1 for 1.0
        coverage = await covered_through(first, last, enough, fields.get("timeout", 10.0))
        missing = json.dumps(coverage.missing).encode()
        return {"count": coverage.count}, missing

    async def _request(self, _number: int, fields: dict[str, Any], payload: bytes) -> Frame:
        reply = await self._node.request(
            fields["node_id"],
            payload,
            fields.get("timeout", 10.0),
            handler=fields.get("handler", ""),
            headers=fields.get("headers"),
        )
        return {}, reply

    async def _request_any(self, _number: int, fields: dict[str, Any], payload: bytes) -> Frame:
        # The program is not this node, so this node may answer, too.
        reply = await self._node.request_any_reply(
            payload,
            handler=fields["handler"],
            among=fields.get("among"),
            own=True,
            timeout=fields.get("timeout", 10.0),
            headers=fields.get("headers"),
        )
        return {"origin": reply.origin}, reply.payload

    async def _request_all(self, number: int, fields: dict[str, Any], payload: bytes) -> Frame:
        replies = self._node.request_all(
            payload,
            handler=fields["handler"],
            among=fields.get("among"),
            own=True,
            timeout=fields.get("timeout", 10.0),
            headers=fields.get("headers"),
        )
        # All are taken as they come, so that those which wait for the program are counted.
        sending: list[asyncio.Task[None]] = []
        try:
            async with contextlib.aclosing(replies):  # type: ignore[type-var]
                async for reply in replies:
                    error = None if reply.error is None else pack_error(reply.error)
                    about = {"origin": reply.origin, "error": error}
                    rest = b"" if error else reply.payload
                    work = self._send_reply({"number": number, "reply": about}, rest)
                    sending.append(asyncio.create_task(work))
            await asyncio.gather(*sending)
        finally:
            for task in sending:
                task.cancel()
        return {}, b""

    async def _members(self, _number: int, fields: dict[str, Any], _payload: bytes) -> Frame:
        found = [
            {
                "node_id": each.node_id,
                "state": each.state.name.lower(),
                "addresses": each.addresses,
                "epoch": each.epoch,
                "incarnation": each.incarnation,
                "zone": each.zone,
                "meta": base64.b64encode(each.meta).decode(),
                "handlers": each.handlers,
                "policy_digest": each.policy_digest,
            }
            for each in self._node.members(identity=fields.get("identity"))
        ]
        return {}, json.dumps(found).encode()

    async def _health(self, _number: int, _fields: dict[str, Any], _payload: bytes) -> Frame:
        health = self._node.health()
        return {"status": health.status.value}, json.dumps(health.reasons).encode()

    # --- subscriptions --------------------------------------------------------------------------

    async def _subscribe(self, number: int, fields: dict[str, Any], _payload: bytes) -> Frame:
        if len(self.forwarders) >= SUBSCRIPTIONS_MAX:
            raise LocalProtocolError(
                f"a program has at most {SUBSCRIPTIONS_MAX} subscriptions: give one of them "
                "several topics, or a pattern"
            )
        patterns, literal = fields.get("topics"), fields.get("literal_topics", [])
        if not isinstance(patterns, list | None) or not isinstance(literal, list):
            raise ConfigError("topics and literal_topics are lists of texts")
        window = read_window(fields.get("window"))
        wanted = Wanted.read(
            topic=[*(patterns or ()), *map(Topic, literal)] if literal else patterns,
            own=True,
            buffer=MESSAGES_MAX,
            buffer_bytes=MESSAGE_BYTES_MAX,
            order=fields.get("order", "unordered"),
            since=fields.get("since"),
            ack=fields.get("ack", "auto"),
            name=fields.get("name", "default"),
            when_full="wait" if window is not None else None,
            on_gap=raise_at_gap if fields.get("gaps") else None,
            uid=self._rights.uid,
        )
        if wanted.name and wanted.uid == NO_ID:
            raise NotAllowed(
                'ack="manual" needs a known user, but this uid is not mapped into the user '
                "namespace of the node"
            )
        messages = subscribe_to(self._node, wanted)
        if wanted.name and wanted.uid is not None:
            # Node.forget_reader needs both values.
            logger.info(
                "uid %d opened its durable subscription %r",
                wanted.uid,
                wanted.name,
                extra={"event": "program.subscribed", "uid": wanted.uid},
            )
        own = bool(fields.get("own"))
        forwarder = self.forwarders[number] = Forwarder(
            self._node, self._writer, number, messages, own=own, window=window
        )
        driver = driver_of(self._node)
        assert driver is not None  # or it had no subscription
        for topic, first, last in self._sent:
            if not driver.publisher.is_safe(last):
                forwarder.note_sent(topic, first, last)
        return {}, b""

    async def _ack(self, _number: int, fields: dict[str, Any], _payload: bytes) -> Frame:
        forwarder = self.forwarders.get(fields["subscription"])
        if forwarder is None:
            raise LocalProtocolError("this subscription has ended; the message comes again")
        self.acks_running += 1
        try:
            await forwarder.acknowledge(fields.get("place"))
        finally:
            self.acks_running -= 1
        return {}, b""

    def _forward(self, number: int) -> None:
        """Begin to send the messages of a subscription."""
        task = asyncio.create_task(self._send_messages(self.forwarders[number]))
        self._forwarding[number] = task

        def end(_: object) -> None:
            self.forwarders.pop(number).close()
            del self._forwarding[number]

        task.add_done_callback(end)

    async def _send_messages(self, forwarder: Forwarder) -> None:
        try:
            await forwarder.run()
        except ConnectionError:
            return
        except PlumtreeError as error:
            self._end_slow(error)
        except Exception:
            _log_failure("a subscription")
        self._writer.abort()


def _log_failure(what: str) -> None:
    logger.exception("%s of a program failed in the node", what, extra={"event": "program.error"})


def _split(payload: bytes, sizes: object) -> list[bytes]:
    """Return the payloads of several messages."""
    if (
        not isinstance(sizes, list)
        or not all(type(each) is int and each >= 0 for each in sizes)
        or sum(sizes) != len(payload)
    ):
        raise ConfigError("sizes is a list of numbers whose sum is the size of the payload")
    ends = list(accumulate(sizes))
    return [payload[end - size : end] for end, size in zip(ends, sizes, strict=True)]
