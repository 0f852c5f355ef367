"""The client's side of the socket protocol, for one connection. It is sans-I/O."""

from collections import defaultdict, deque
from collections.abc import Callable
from pathlib import Path
from typing import Any

from plumtree_quic.client.frames import (
    LARGE_BYTES,
    LINE_BYTES_MAX,
    VERSION,
    WAITING_BYTES_MAX,
    Frame,
    FrameParser,
    pack,
    read_error,
)
from plumtree_quic.errors import ConfigError, LinkError, MessageTooLarge, PlumtreeError, ReplyLost

# No frame of a node is longer. Lists of members may be longer than any message.
_REST_BYTES_MAX = 256 << 20
# The limits of nodes before 0.3.0, which do not announce them.
_CALLS_MAX, _CALL_BYTES_MAX = 64, 4 << 20
# At its limits a node stops reading, even `ack` and `cancel`. So each kind of call that can take
# long gets a share of these limits, and further calls of that kind wait here.
_SHARES = {"request": 0.75, "publish": 0.2}
_KINDS = {"publish": "publish", "covered": "request"} | dict.fromkeys(
    ("request", "request_any", "request_any_reply", "request_all"), "request"
)
# The node limits large calls separately: so many of each kind, of so many bytes together.
_LARGE_MAX = 12, 24 << 20

Waiters = set[Callable[[], object]]
"""The functions that wake the tasks or threads that wait for something."""


def wake(waiters: Waiters) -> None:
    """Wake all waiters."""
    while waiters:
        waiters.pop()()


class Later(LinkError):
    """Nothing was sent, or the node is leaving: retry the call on a new connection."""


class Call:
    """One call to the node.

    Attributes:
        answer, error: the outcome, once `is_done`.
        items: the frames with messages, gaps or replies that have not been handled.
        on_change: called when the call is done, and when there are new `items`.
    """

    answer: Frame
    error: PlumtreeError | None = None
    is_done = False
    on_change: Callable[["Call"], None] | None = None
    # Where its frame ends in the stream to the node; 0 while the call waits for a slot.
    sent_through = 0

    def __init__(self, link: "Link", number: int, fields: dict[str, Any], frame: bytes) -> None:
        self.link = link
        self.number = number
        self.op: str = fields["op"]
        self.group = _KINDS.get(self.op, ""), len(frame) > LARGE_BYTES, str(fields.get("handler"))
        self.frame = frame
        self.size = len(frame)
        self.items: deque[Frame] = deque()
        self.waiters: Waiters = set()

    def notify(self) -> None:
        """Report a change."""
        if self.on_change is not None:
            self.on_change(self)
        wake(self.waiters)


class _Group:
    """Calls of one kind, size class and handler: how many are at the node, and those that wait."""

    def __init__(self) -> None:
        self.calls = self.bytes = 0
        self.waiting: deque[Call] = deque()


class Link:
    """Turns calls into `outgoing` bytes, and received bytes into the outcomes of calls.

    Args:
        path: the node's socket.
        on_output: called when `outgoing` is no longer empty.
        on_change: called when the node has sent its hello, and when the link has closed.

    Attributes:
        is_leaving: the node rejects new calls, but still serves subscriptions and acks.
        reason: why the link has closed.
    """

    def __init__(
        self, path: Path, on_output: Callable[["Link"], None], on_change: Callable[["Link"], None]
    ) -> None:
        self.path = path
        self.is_open, self.has_hello, self.is_leaving = True, False, False
        self.reason = ""
        self.outgoing = bytearray(pack({"version": VERSION}))
        self.calls: dict[int, Call] = {}
        self._on_output = on_output
        self._on_change = on_change
        self._frames = FrameParser(_REST_BYTES_MAX)
        self._number = self._sent = self._payload_bytes_max = 0
        self._limits: dict[str, tuple[float, float]] = {}
        self._groups: defaultdict[tuple[str, bool, str], _Group] = defaultdict(_Group)

    def check_size(self, size: int) -> None:
        """Raise MessageTooLarge for a payload that the node does not accept."""
        if size > self._payload_bytes_max:
            raise MessageTooLarge(
                f"payload of {size} bytes is above max_message_size of the node "
                f"({self._payload_bytes_max}): split it or raise the limit"
            )

    def start(self, fields: dict[str, Any], payload: bytes = b"") -> Call:
        """Start a call. Raises ConfigError or MessageTooLarge."""
        if "sizes" not in fields:
            self.check_size(len(payload))
        self._number += 1
        try:
            frame = pack({"number": self._number, **fields}, payload)
        except TypeError as error:
            raise ConfigError(f"an argument has a wrong type: {error}")
        if len(frame) - len(payload) > LINE_BYTES_MAX:
            raise ConfigError(
                f"the topics and other arguments are too long: nothing was sent; the limit is "
                f"{LINE_BYTES_MAX:,} bytes per call"
            )
        call = Call(self, self._number, fields, frame)
        if not self.is_open:
            call.is_done, call.error = True, self._unsent()
            return call
        self.calls[call.number] = call
        self._groups[call.group].waiting.append(call)
        self._admit()
        return call

    def _admit(self) -> None:
        """Send the waiting calls, as far as the node has slots for them."""
        for group in self._groups.values():
            while group.waiting and self._has_slot(group, call := group.waiting[0]):
                group.calls += 1
                group.bytes += call.size
                self._write(group.waiting.popleft().frame)
                call.frame, call.sent_through = b"", self._sent + len(self.outgoing)

    def _has_slot(self, own: _Group, call: Call) -> bool:
        kind, is_large, _ = call.group
        if not kind:
            return True
        calls_max, bytes_max = _LARGE_MAX if is_large else self._limits[kind]
        # Its own calls count half as much again. So a slow handler leaves slots for the others.
        calls, size = own.calls / 2, own.bytes / 2
        for key, group in self._groups.items():
            if key[:2] == (kind, is_large):
                calls, size = calls + group.calls, size + group.bytes
        fits = not calls or (calls + 1 <= calls_max and size + call.size <= bytes_max)
        return fits and len(self.outgoing) <= WAITING_BYTES_MAX

    def cancel(self, call: Call, error: PlumtreeError | None = None) -> None:
        """Cancel a call or a subscription, unless it has ended."""
        if self.calls.pop(call.number, None) is None:
            return
        call.on_change = None
        if call.sent_through:
            self._write(pack({"op": "cancel", "number": call.number}))
        self._finish(call, error or ReplyLost("the call was cancelled; it may have run"))

    def confirm(self, call: Call, size: int) -> None:
        """Let the node send `size` more bytes of a subscription."""
        self._write(pack({"op": "read", "number": call.number, "bytes": size}))

    def _write(self, frame: bytes) -> None:
        if self.is_open:
            if not self.outgoing:
                self._on_output(self)
            self.outgoing += frame

    def note_sent(self, size: int) -> None:
        """The socket has accepted the first `size` bytes of `outgoing`."""
        del self.outgoing[:size]
        self._sent += size
        self._admit()

    def receive(self, data: bytes) -> None:
        """Handle bytes from the node."""
        streams: set[Call] = set()
        self._frames.feed(data)
        try:
            while self.is_open and (frame := self._frames.next_here()) is not None:
                fields = frame[0]
                if not self.has_hello:
                    self._take_hello(fields)
                elif (call := self.calls.get(fields["number"])) is None:
                    continue  # it was cancelled
                elif "message" in fields or "gap" in fields or "reply" in fields:
                    call.items.append(frame)
                    streams.add(call)
                else:
                    self._take_outcome(call, *frame)
            for call in streams:
                call.notify()
        except (ValueError, KeyError, TypeError) as error:
            self.close(str(error))

    def _take_hello(self, fields: dict[str, Any]) -> None:
        if fields.get("version") != VERSION:
            raise ValueError(f"it speaks version {fields.get('version')}, and not {VERSION}")
        self._payload_bytes_max = fields["payload_bytes_max"]
        calls_max = fields.get("calls_max", _CALLS_MAX)
        bytes_max = fields.get("call_bytes_max", _CALL_BYTES_MAX)
        self._limits = {kind: (calls_max * x, bytes_max * x) for kind, x in _SHARES.items()}
        self.has_hello = True
        self._on_change(self)

    def _take_outcome(self, call: Call, fields: dict[str, Any], rest: bytes) -> None:
        error: PlumtreeError | None = None
        if fields.get("later"):
            self.is_leaving = True
            error = Later(f"the node at {self.path} is leaving; nothing was sent")
        elif "error" in fields:
            error = read_error(fields["error"])
        else:
            call.answer = fields["answer"], rest
        if error is not None or call.op != "subscribe":
            del self.calls[call.number]
        self._finish(call, error)

    def _finish(self, call: Call, error: PlumtreeError | None) -> None:
        if call.is_done:
            return
        call.error, call.is_done = error, True
        if self.is_open:
            group = self._groups[call.group]
            if call.sent_through:
                group.calls -= 1
                group.bytes -= call.size
            else:
                group.waiting.remove(call)
            if not group.calls and not group.waiting:
                del self._groups[call.group]
            self._admit()
        call.notify()

    def close(self, reason: str, *, is_exact: bool = True) -> None:
        """Close the link, and fail its calls.

        is_exact: whether `note_sent` has seen all bytes that were sent.
        """
        self.is_open, self.reason = False, reason
        lost = f"the node at {self.path} ended during this call, and may have carried it out"
        for call in tuple(self.calls.values()):
            # A node ignores an incomplete frame.
            may_have_run = 0 < call.sent_through <= self._sent or not is_exact
            self._finish(call, ReplyLost(lost) if may_have_run else self._unsent())
        self.calls.clear()
        self._groups.clear()
        self.outgoing = bytearray()
        self._on_change(self)

    def _unsent(self) -> Later:
        return Later(f"the connection to {self.path} has ended ({self.reason}); nothing was sent")
