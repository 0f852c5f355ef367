"""The client side of the Unix socket protocol for one session with a node, without I/O."""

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

# The largest body that a node sends. A member list can be larger than any message.
_REST_BYTES_MAX = 256 << 20
# The limits of nodes older than 0.3.0, which do not announce them.
_CALLS_MAX, _CALL_BYTES_MAX = 64, 4 << 20
# At its limits a node stops reading everything, including `ack` and `cancel`. Each kind of
# long-running call therefore gets only a share of the limits, and excess calls queue here.
_SHARES = {"request": 0.75, "publish": 0.2}
_KINDS = {"publish": "publish", "covered": "request"} | dict.fromkeys(
    ("request", "request_any", "request_any_reply", "request_all"), "request"
)
# The node limits large calls separately: (calls, total bytes) of each kind.
_LARGE_MAX = 12, 24 << 20

Waiters = set[Callable[[], object]]
"""Callbacks that wake blocked tasks or threads."""


def wake(waiters: Waiters) -> None:
    """Wake all waiters."""
    while waiters:
        waiters.pop()()


class Later(LinkError):
    """The call was not sent, or the node is leaving. It is safe to retry on a new session."""


class Call:
    """One call to the node.

    Attributes:
        response, error: the outcome, once `is_done`.
        items: unprocessed message, gap and reply frames.
        on_change: called when the call completes, and when new `items` arrive.
    """

    answer: Frame
    error: PlumtreeError | None = None
    is_done = False
    on_change: Callable[["Call"], None] | None = None
    # Where this call's frame ends in the output stream; 0 while the call is waiting for a slot.
    sent_through = 0

    def __init__(self, session: "Link", number: int, fields: dict[str, Any], frame: bytes) -> None:
        self.link = session
        self.number = number
        self.op: str = fields["op"]
        self.group = _KINDS.get(self.op, ""), len(frame) > LARGE_BYTES, str(fields.get("handler"))
        self.frame = frame
        self.size = len(frame)
        self.items: deque[Frame] = deque()
        self.waiters: Waiters = set()

    def notify(self) -> None:
        """Call `on_change` and wake the waiters."""
        if self.on_change is not None:
            self.on_change(self)
        wake(self.waiters)


class _Group:
    """In-flight totals and queued calls for one combination of kind, size class and handler."""

    def __init__(self) -> None:
        self.calls = self.bytes = 0
        self.waiting: deque[Call] = deque()


class Link:
    """Encodes calls into `outgoing` bytes, and decodes received bytes into their outcomes.

    Args:
        path: the node's socket.
        on_output: called when `outgoing` becomes non-empty.
        on_change: called when the node's hello arrives, and when the session closes.

    Attributes:
        is_leaving: the node rejects new calls, but still serves subscriptions and acks.
        reason: why the session closed.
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
        """Raise MessageTooLarge if the node would reject a payload of this size."""
        if size > self._payload_bytes_max:
            raise MessageTooLarge(
                f"payload of {size} bytes exceeds the node's max_message_size "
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
            raise ConfigError(f"an argument has the wrong type: {error}")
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
        """Send queued calls while the node has slots for them."""
        for group in self._groups.values():
            while group.waiting and self._has_slot(group, call := group.waiting[0]):
                group.calls += 1
                group.bytes += call.size
                self._write(group.waiting.popleft().frame)
                call.frame, call.sent_through = b"", self._sent + len(self.outgoing)

    def _has_slot(self, own_group: _Group, call: Call) -> bool:
        kind, is_large, _ = call.group
        if not kind:
            return True
        calls_max, bytes_max = _LARGE_MAX if is_large else self._limits[kind]
        # A group's own calls count 1.5 times, so a slow handler leaves slots for the others.
        calls, size = own_group.calls / 2, own_group.bytes / 2
        for key, group in self._groups.items():
            if key[:2] == (kind, is_large):
                calls, size = calls + group.calls, size + group.bytes
        fits = not calls or (calls + 1 <= calls_max and size + call.size <= bytes_max)
        return fits and len(self.outgoing) <= WAITING_BYTES_MAX

    def cancel(self, call: Call, error: PlumtreeError | None = None) -> None:
        """Cancel a call or subscription. Does nothing if it has already finished."""
        if self.calls.pop(call.number, None) is None:
            return
        call.on_change = None
        if call.sent_through:
            self._write(pack({"op": "cancel", "number": call.number}))
        self._finish(call, error or ReplyLost("the call was canceled; it may have run"))

    def confirm(self, call: Call, size: int) -> None:
        """Allow the node to send `size` more bytes on a subscription."""
        self._write(pack({"op": "read", "number": call.number, "bytes": size}))

    def _write(self, frame: bytes) -> None:
        if self.is_open:
            if not self.outgoing:
                self._on_output(self)
            self.outgoing += frame

    def note_sent(self, size: int) -> None:
        """Record that the socket accepted the first `size` bytes of `outgoing`."""
        del self.outgoing[:size]
        self._sent += size
        self._admit()

    def receive(self, data: bytes) -> None:
        """Handle bytes from the node."""
        updated: set[Call] = set()
        self._frames.feed(data)
        try:
            while self.is_open and (frame := self._frames.next_here()) is not None:
                fields = frame[0]
                if not self.has_hello:
                    self._take_hello(fields)
                elif (call := self.calls.get(fields["number"])) is None:
                    continue  # the call was canceled
                elif "message" in fields or "gap" in fields or "reply" in fields:
                    call.items.append(frame)
                    updated.add(call)
                else:
                    self._take_outcome(call, *frame)
            for call in updated:
                call.notify()
        except (ValueError, KeyError, TypeError) as error:
            self.close(str(error))

    def _take_hello(self, fields: dict[str, Any]) -> None:
        if fields.get("version") != VERSION:
            raise ValueError(
                f"the node uses protocol version {fields.get('version')}, not {VERSION}"
            )
        self._payload_bytes_max = fields["payload_bytes_max"]
        calls_max = fields.get("calls_max", _CALLS_MAX)
        bytes_max = fields.get("call_bytes_max", _CALL_BYTES_MAX)
        self._limits = {
            kind: (calls_max * share, bytes_max * share) for kind, share in _SHARES.items()
        }
        self.has_hello = True
        self._on_change(self)

    def _take_outcome(self, call: Call, fields: dict[str, Any], body: bytes) -> None:
        error: PlumtreeError | None = None
        if fields.get("later"):
            self.is_leaving = True
            error = Later(f"the node at {self.path} is leaving; nothing was sent")
        elif "error" in fields:
            error = read_error(fields["error"])
        else:
            call.answer = fields["answer"], body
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
        """Close the session and fail its calls.

        Pass `knows_bytes_sent=False` if `on_sent` may have missed a write. Every call then fails as
        one that may have run.
        """
        self.is_open, self.reason = False, reason
        error_text = (
            f"the node at {self.path} disconnected during this call, and may have executed it"
        )
        for call in tuple(self.calls.values()):
            # A node ignores an incomplete frame.
            may_have_run = 0 < call.sent_through <= self._sent or not is_exact
            self._finish(call, ReplyLost(error_text) if may_have_run else self._unsent())
        self.calls.clear()
        self._groups.clear()
        self.outgoing = bytearray()
        self._on_change(self)

    def _unsent(self) -> Later:
        return Later(f"the connection to {self.path} was closed ({self.reason}); nothing was sent")
