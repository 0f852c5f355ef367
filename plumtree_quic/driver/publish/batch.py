"""Messages of this node that wait to leave together, in one bundle.

Every message is checked before it is taken. A message that no other node could decode is refused
with an error for its caller, so it can never spoil a bundle that holds other callers' messages.
"""

from collections.abc import Callable, Sequence

from plumtree_quic import wire
from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.errors import ConfigError, MessageTooLarge, quote

# The most bytes that a message takes beside its payload.
_OVERHEAD_BYTES = 8
_PAYLOAD_BYTES_MAX = wire.PAYLOAD_BYTES_MAX


def check_message(topic: str, payload: bytes, trace: bytes, bytes_max: int) -> None:
    """Check that other nodes can decode this message. `bytes_max` limits the payload.

    Raises:
        ConfigError: topic, payload or trace has the wrong type, or the topic is not allowed.
        MessageTooLarge: the payload is longer than `bytes_max`.
    """
    if not isinstance(payload, bytes):
        raise ConfigError(f"a payload must be bytes, and this is {type(payload).__name__}")
    if len(payload) > bytes_max:
        raise MessageTooLarge(f"payload of {len(payload)} bytes: at most {bytes_max} can be sent")
    if not isinstance(topic, str):
        raise ConfigError(f'a topic must be text ("" for none), and this is {quote(topic)}')
    if topic:
        wire.check_text(topic, wire.TOPIC_BYTES_MAX)
    if trace and (not isinstance(trace, bytes) or len(trace) != wire.TRACE_BYTES):
        raise ConfigError("a trace must be what wire.pack_trace returns")


class Outbox:
    """Collects messages until a bundle is full, or until `due`.

    Args:
        config: the limits of a bundle, and how long it waits.
        clock: monotonic seconds.
        flush: sends the messages and calls `clear`. It is called for a message that does not fit.
    """

    def __init__(
        self, config: PlumtreeConfig, clock: Callable[[], float], flush: Callable[[], None]
    ) -> None:
        self._clock = clock
        self._flush = flush
        self._linger_s = config.linger
        self._bytes_max = config.bundle_bytes_max
        self._messages_max = config.bundle_messages_max
        self._messages: list[tuple[str, bytes]] = []
        self._traces: list[tuple[int, bytes]] = []
        self._headers: list[wire.HeaderRun] = []
        self._topics: set[str] = set()
        self.size = 0
        self.due = float("inf")

    def __len__(self) -> int:
        return len(self._messages)

    def add(self, topic: str, payload: bytes, trace: bytes, headers: bytes = b"") -> bool:
        """Check and take a message. Return whether the bundle is full now.

        headers: what `wire.pack_headers` returned.

        Raises:
            ConfigError, MessageTooLarge: as `check_message`. The message was not taken.
        """
        # This runs for each message, so a correct one costs no further call.
        topics, messages = self._topics, self._messages
        is_known = type(topic) is str and topic in topics
        if not is_known or trace or type(payload) is not bytes or len(payload) > _PAYLOAD_BYTES_MAX:
            check_message(topic, payload, trace, _PAYLOAD_BYTES_MAX)
        size = len(payload) + len(trace) + _OVERHEAD_BYTES
        is_shared = bool(headers) and self._has_last(headers)
        if headers and not is_shared:
            size += len(headers) + wire.RUN_BYTES
        if not messages:
            self.due = self._clock() + self._linger_s
        elif self.size + size > self._bytes_max or not (is_known or len(topics) < wire.TOPICS_MAX):
            self._flush()
            return self.add(topic, payload, trace, headers)
        if trace:
            self._traces.append((len(messages), trace))
        if headers:
            first = self._headers.pop()[0] if is_shared else len(messages)
            self._headers.append((first, len(messages), headers))
        messages.append((topic, payload))
        if not is_known:
            topics.add(topic)
        self.size += size
        return self.is_full

    @property
    def is_full(self) -> bool:
        """Whether the bundle can take no further message."""
        return len(self._messages) >= self._messages_max or self.size >= self._bytes_max

    def _has_last(self, headers: bytes) -> bool:
        """Whether the last message has these headers, so that the next one can share them."""
        return bool(self._headers) and self._headers[-1][1:] == (len(self._messages) - 1, headers)

    def add_more(self, payloads: Sequence[bytes], trace: bytes) -> int:
        """Take messages like the last one, as long as they fit into the same bundle. Return how
        many were taken. `add` reports what is wrong with the next one.
        """
        messages, size = self._messages, self.size
        before, topic = len(messages), messages[-1][0]
        extra = len(trace) + _OVERHEAD_BYTES
        for payload in payloads[: self._messages_max - before]:
            if type(payload) is not bytes or size + len(payload) + extra > self._bytes_max:
                break
            if trace:
                self._traces.append((len(messages), trace))
            messages.append((topic, payload))
            size += len(payload) + extra
        self.size = size
        if self._headers and self._headers[-1][1] == before - 1:
            self._headers[-1] = (self._headers[-1][0], len(messages) - 1, self._headers[-1][2])
        return len(messages) - before

    def contents(
        self,
    ) -> tuple[list[tuple[str, bytes]], list[tuple[int, bytes]], list[wire.HeaderRun]]:
        """Return the messages, the traces of some of them by their index, and their headers."""
        return self._messages, self._traces, self._headers

    def clear(self) -> None:
        """Forget the messages, which have left."""
        self._messages, self._traces, self._headers, self._topics = [], [], [], set()
        self.size = 0
        self.due = float("inf")
