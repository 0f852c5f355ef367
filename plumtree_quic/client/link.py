"""One connection to the node of this host, on one event loop."""

import asyncio
import os
from collections.abc import Awaitable, Callable
from functools import cache, partial
from pathlib import Path
from typing import Any

from plumtree_quic.client.frames import (
    LINE_BYTES_MAX,
    READ_BYTES,
    VERSION,
    Frame,
    FrameReader,
    FrameWriter,
    pack,
    read_error,
)
from plumtree_quic.errors import (
    ConfigError,
    LinkError,
    MessageTooLarge,
    ReplyLost,
    TimedOut,
)
from plumtree_quic.forks import Held, watch

# A node ends each call in time, and its error says more than ours. So wait this much longer for it.
_GRACE_S = 0.5
# A store may take this long to write an acknowledgement.
_ACK_S = 30.0
# A client that closes waits this long for acknowledgements that are on their way.
_LAST_ACKS_S = 5.0
# No frame of a node is longer.
_REST_BYTES_MAX = 256 << 20

Take = Callable[[Any], None]
"""Gets a list of what has come: of messages for a subscription, with None for a gap, and of frames
for a call with several replies.
"""


class Later(LinkError):
    """Nothing was sent, or the node is leaving: make the call again on a new connection."""


class Link:
    """Calls a node, and hands on the messages that it sends.

    Attributes:
        path: the node's socket.
        is_open: whether the node is there.
        lost: called when the connection has ended.
    """

    def __init__(self, path: Path, frames: FrameReader, writer: asyncio.StreamWriter) -> None:
        self.path = path
        self._frames = frames
        self._socket = writer.get_extra_info("socket")
        self._writer = FrameWriter(writer)
        self._loop = asyncio.get_running_loop()
        self._payload_bytes_max = 0
        self._number = 0
        self._answers: dict[int, asyncio.Future[Frame]] = {}
        self._acks: set[asyncio.Task[Any]] = set()
        self._takes: dict[int, Take] = {}
        self.is_open = True
        self.lost: Callable[[], None] = lambda: None
        self._reading: asyncio.Task[None] | None = None
        watch(self, self._after_fork)

    @classmethod
    async def open(cls, path: Path) -> "Link":
        """Connect with the node. Raises OSError, EOFError or ValueError."""
        reader, writer = await asyncio.open_unix_connection(str(path), limit=READ_BYTES)
        frames = FrameReader(reader, 0)
        link = cls(path, frames, writer)
        try:
            writer.write(pack({"version": VERSION}))
            about, _ = await frames.next()
            if about.get("version") != VERSION:
                raise ValueError(f"it speaks version {about.get('version')}, and not {VERSION}")
            link._payload_bytes_max = about["payload_bytes_max"]
        except BaseException:
            writer.close()
            raise
        # Lists of members and reasons may be longer than any message.
        frames.rest_bytes_max = _REST_BYTES_MAX
        link._reading = asyncio.create_task(link._read())
        return link

    def now(self) -> float:
        """Return the time of the event loop."""
        return self._loop.time()

    def check_size(self, size: int) -> None:
        """Raise MessageTooLarge for a payload that the node does not take."""
        if size > self._payload_bytes_max:
            raise MessageTooLarge(
                f"payload of {size} bytes is above max_message_size of the node "
                f"({self._payload_bytes_max}): split it or raise the limit"
            )

    async def ask(
        self,
        fields: dict[str, Any],
        payload: bytes,
        end_by: float,
        take: Take | None = None,
    ) -> tuple[int, Frame]:
        """Make a call. Return its number and the answer.

        end_by: when the node has to answer, in the loop's time.
        take: gets the messages, if the call is a subscription, or the replies of several members.
          `cancel` ends a subscription.

        Raises:
            Later, LinkError: the node has not begun the call.
            ReplyLost: the connection ended during the call.
            TimedOut, and others: the call failed at the node.
        """
        if "sizes" not in fields:
            self.check_size(len(payload))
        if not self._has_room():
            await self._wait_for_room(end_by)
        number, answer = self._begin(fields, payload, take)
        try:
            return number, await self._end(number, answer, end_by)
        finally:
            is_answered = answer.done() and not answer.cancelled() and not answer.exception()
            if take is not None and not (is_answered and fields["op"] == "subscribe"):
                self._takes.pop(number, None)

    def _begin(
        self, fields: dict[str, Any], payload: bytes, take: Take | None
    ) -> tuple[int, asyncio.Future[Frame]]:
        """Send a call at once. Return its number and the answer to come. Raises as `ask`."""
        if not self.is_open:
            raise Later(f"the node at {self.path} has ended; nothing was sent")
        try:
            frame = pack({"number": self._number + 1, **fields}, payload)
        except TypeError as error:
            raise ConfigError(f"an argument has a wrong type: {error}")
        if len(frame) - len(payload) > LINE_BYTES_MAX:
            raise ConfigError(
                f"the topics and other arguments are too long: nothing was sent; the limit is "
                f"{LINE_BYTES_MAX:,} bytes per call"
            )
        self._number = number = self._number + 1
        answer = self._answers[number] = self._loop.create_future()
        if take is not None:
            self._takes[number] = take
        self._writer.write(frame)
        return number, answer

    async def _end(self, number: int, answer: asyncio.Future[Frame], end_by: float) -> Frame:
        """Wait for an answer. If that is cancelled, cancel the call."""
        timer = self._loop.call_at(end_by + _GRACE_S, self._expire, number, answer)
        try:
            return await answer
        finally:
            timer.cancel()
            self._answers.pop(number, None)
            if answer.cancelled():
                self.cancel(number)

    def _has_room(self) -> bool:
        try:
            return self._writer.has_room
        except ConnectionError:
            return False

    async def _wait_for_room(self, end_by: float) -> None:
        try:
            async with asyncio.timeout_at(end_by + _GRACE_S):
                await self._writer.room()
        except ConnectionError:
            raise Later(f"the node at {self.path} has ended; nothing was sent")
        except TimeoutError:
            raise LinkError(f"the node at {self.path} takes no more calls; nothing was sent")

    def _expire(self, number: int, answer: asyncio.Future[Frame]) -> None:
        if not answer.done():
            text = f"the node at {self.path} has not answered in time; it may do so later"
            answer.set_exception(TimedOut(text))
            self.cancel(number)

    def cancel(self, number: int) -> None:
        """End a call or a subscription."""
        self._takes.pop(number, None)
        if self.is_open:
            self._writer.write(pack({"op": "cancel", "number": number}))

    async def wait_for_acks(self) -> None:
        """Give the node time for acknowledgements that the program has not awaited."""
        if self._acks:
            await asyncio.wait(self._acks, timeout=_LAST_ACKS_S)

    async def close(self) -> None:
        """End the connection."""
        if self._reading is not None:
            self._reading.cancel()
            await asyncio.wait([self._reading])

    def _acknowledge(self, number: int, place: int) -> Awaitable[None]:
        """Tell the node now that the program is done with a message."""
        fields = {"op": "ack", "subscription": number, "place": place}
        end_by = self._loop.time() + _ACK_S
        if self.is_open and self._has_room():
            # At once, so that it leaves before the end of the subscription.
            task: asyncio.Task[Any] = asyncio.create_task(
                self._end(*self._begin(fields, b"", None), end_by)
            )
        else:
            task = asyncio.create_task(self.ask(fields, b"", end_by))
        # A program need not wait for it.
        task.add_done_callback(lambda task: task.cancelled() or task.exception())
        self._acks.add(task)
        task.add_done_callback(self._acks.discard)
        return task

    def confirm(self, number: int, size: int) -> None:
        """Let the node send `size` bytes more of a subscription. Any thread may call this."""
        frame = pack({"op": "read", "number": number, "bytes": size})
        self._loop.call_soon_threadsafe(self._writer.write, frame)

    async def _read(self) -> None:
        is_lost = False  # and not closed here
        frames = self._frames
        try:
            while True:
                # Everything that is here wakes each reader once.
                taken: dict[int, list[Any]] = {}
                frame: Frame | None = await frames.next()
                while frame is not None:
                    self._take(*frame, taken)
                    frame = frames.next_here()
                for number, items in taken.items():
                    if (take := self._takes.get(number)) is not None:
                        take(items)
        except (OSError, EOFError, ValueError, KeyError, TypeError):  # it ended, or speaks nonsense
            is_lost = True
        finally:
            self.is_open = False
            self._writer.abort()  # a node that reads nothing must not hold it open
            text = f"the node at {self.path} ended during this call, and may have carried it out"
            for answer in self._answers.values():
                if not answer.done():
                    answer.set_exception(ReplyLost(text))
            if is_lost:
                self.lost()

    def _take(self, fields: dict[str, Any], rest: bytes, taken: dict[int, list[Any]]) -> None:
        number = fields["number"]
        if "message" in fields:
            # This takes time to load, and many programs only send.
            from plumtree_quic.client.messages import read_message

            about = fields["message"]
            place = about.get("place")
            # As at a node, a second ack() does nothing more.
            ack = None if place is None else cache(partial(self._acknowledge, number, place))
            taken.setdefault(number, []).append(read_message(about, rest, ack))
            return
        if "gap" in fields or "reply" in fields:
            taken.setdefault(number, []).append((fields, rest) if "reply" in fields else None)
            return
        answer = self._answers.get(number)
        if answer is None or answer.done():
            return
        if fields.get("later"):
            answer.set_exception(Later(f"the node at {self.path} is leaving; nothing was sent"))
        elif "error" in fields:
            answer.set_exception(read_error(fields["error"]))
        else:
            answer.set_result((fields["answer"], rest))

    def _after_fork(self) -> list[Held] | None:
        """Let go of the connection in a forked child, so that it stays the parent's alone."""
        if self.is_open:
            self.is_open, self.lost = False, lambda: None
            nothing = os.open(os.devnull, os.O_RDWR)
            os.dup2(nothing, self._socket.fileno(), inheritable=False)
            os.close(nothing)
        return None
