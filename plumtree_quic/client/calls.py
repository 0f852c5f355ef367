"""The calls of both clients: their fields, and how to read their answers.

Each function checks its arguments in the caller's thread, and returns the work for a `Connection`.
Imports that take long are local, because many programs only publish.
"""

import base64
import json
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

from plumtree_quic.api.results import Reply
from plumtree_quic.client.arguments import headers_of, ids_of, payload_of, topic_of
from plumtree_quic.client.connection import Connection
from plumtree_quic.client.frames import after_some, parts_of, read_error
from plumtree_quic.client.session import Call, Link
from plumtree_quic.errors import LinkError, PlumtreeError, ReplyLost
from plumtree_quic.ids import MessageId, NodeId

if TYPE_CHECKING:
    from plumtree_quic.api.members import Member
    from plumtree_quic.api.results import Coverage
    from plumtree_quic.observe.health import Health

_T = TypeVar("_T")
_Headers = Mapping[str, str] | None

Work = Callable[[Connection, float], Coroutine[Any, Any, _T]]
"""Takes the connection and the timeout."""
Sent = tuple[MessageId, Connection, dict[Link, list[int]]]
"""The id of the first message, and the numbers of the calls that sent all of them."""


def _work(fields: dict[str, Any], payload: Any, read: Callable[..., _T]) -> Work[_T]:
    checked = payload_of(payload)

    async def work(connection: Connection, timeout_s: float) -> _T:
        return read(*(await connection.call(fields, checked, timeout_s)).answer)

    return work


def _publish(topic: str, headers: _Headers, trace: str | None) -> dict[str, Any]:
    fields: dict[str, Any] = {"op": "publish", "topic": topic_of(topic)}
    if headers is not None:
        fields["headers"] = headers_of(headers)
    if trace is not None:
        fields["trace"] = trace
    return fields


def _id_of(call: Call) -> MessageId:
    answer = call.answer[0]
    return MessageId(NodeId(answer["origin"]), answer["epoch"], answer["seq"])


def broadcast(payload: object, topic: str, headers: _Headers, trace: str | None) -> Work[Sent]:
    """See `Client.broadcast`."""
    fields, checked = _publish(topic, headers, trace), payload_of(payload)

    async def work(connection: Connection, timeout_s: float) -> Sent:
        call = await connection.call(fields, checked, timeout_s)
        return _id_of(call), connection, {call.link: [call.number]}

    return work


def broadcast_many(
    payloads: Iterable[Any], topic: str, headers: _Headers, trace: str | None
) -> Work[Sent]:
    """See `Client.broadcast_many`."""
    from plumtree_quic.config.arguments import check_payloads

    checked: Sequence[bytes] = check_payloads(payloads)
    fields = _publish(topic, headers, trace)

    async def work(connection: Connection, timeout_s: float) -> Sent:
        end_by = connection.driver.now() + timeout_s
        (await connection.reach(end_by)).check_size(max(map(len, checked)))
        first, sent = None, 0
        numbers: dict[Link, list[int]] = {}
        for some in parts_of(checked):
            left_s = max(0.0, end_by - connection.driver.now())
            fields["sizes"] = [len(each) for each in some]
            try:
                call = await connection.call(fields, b"".join(some), left_s)
            except PlumtreeError as error:
                if not sent:
                    raise
                raise after_some(error, sent, len(checked))
            sent += len(some)
            numbers.setdefault(call.link, []).append(call.number)
            first = first or _id_of(call)
        assert first is not None
        return first, connection, numbers

    return work


def covered(numbers: dict[Link, list[int]], enough: float) -> "Work[Coverage]":
    """See `ClientReceipt.covered`. Only the link that sent a message can ask about it."""
    from plumtree_quic.api.results import Coverage

    wanted = {"op": "covered", "count" if isinstance(enough, int) else "part": enough}

    async def work(connection: Connection, timeout_s: float) -> Coverage:
        end_by = connection.driver.now() + timeout_s
        counts: list[int] = []
        missing: list[NodeId] = []
        for link, sent in numbers.items():
            left_s = max(0.0, round(end_by - connection.driver.now(), 3))
            call = link.start(wanted | {"publish": sent[0], "through": sent[-1], "timeout": left_s})
            try:
                answer, rest = (await connection.finish(call, end_by)).answer
            except (LinkError, ReplyLost):
                if link.is_open:
                    raise
                # Their texts would speak of this call, and not of the message.
                raise ReplyLost(
                    "the node that took the message has ended, and no other one can tell"
                )
            counts.append(answer["count"])
            missing += map(NodeId, json.loads(rest))
        return Coverage(min(counts), tuple(dict.fromkeys(missing)))

    return work


def request(node_id: object, payload: object, handler: str, headers: _Headers) -> Work[bytes]:
    """See `Client.request`."""
    target = getattr(node_id, "node_id", node_id)
    fields = {"op": "request", "node_id": target, "handler": handler}
    return _work(fields | {"headers": headers_of(headers)}, payload, lambda _, reply: reply)


def _to_handler(op: str, handler: str, among: object, headers: _Headers) -> dict[str, Any]:
    """Return the fields of a request whose target the node chooses."""
    return {"op": op, "handler": handler, "among": ids_of(among), "headers": headers_of(headers)}


def request_any(payload: object, handler: str, among: object, headers: _Headers) -> Work[bytes]:
    """See `Client.request_any`."""
    fields = _to_handler("request_any", handler, among, headers)
    return _work(fields, payload, lambda _, reply: reply)


def request_any_reply(
    payload: object, handler: str, among: object, headers: _Headers
) -> Work[Reply]:
    """See `Client.request_any_reply`."""
    fields = _to_handler("request_any_reply", handler, among, headers)
    return _work(fields, payload, lambda about, reply: Reply(NodeId(about["origin"]), None, reply))


class Replies:
    """One `request_all`. The first `next` sends it."""

    def __init__(self, payload: object, handler: str, among: object, headers: _Headers) -> None:
        self._fields = _to_handler("request_all", handler, among, headers)
        self._payload = payload_of(payload)
        self._call: Call | None = None
        self._end_by = 0.0

    async def next(self, connection: Connection, timeout_s: float) -> Reply | None:
        """Return the next reply, or None after the last one."""
        if self._call is None:
            self._end_by = connection.driver.now() + timeout_s
            self._call = await connection.call(self._fields, self._payload, timeout_s)
        if not (await connection.finish(self._call, self._end_by)).items:
            return None
        fields, payload = self._call.items.popleft()
        about = fields["reply"]
        error = None if about["error"] is None else read_error(about["error"])
        return Reply(NodeId(about["origin"]), error, payload)

    def cancel(self) -> None:
        """Wait for no more replies."""
        if self._call is not None:
            self._call.link.cancel(self._call)


def members(identity: str | None) -> "Work[list[Member]]":
    """See `Client.members`."""
    from plumtree_quic.api.members import Member
    from plumtree_quic.messages import MemberState

    def read(_answer: object, found: bytes) -> list[Member]:
        return [
            Member(
                node_id=NodeId(each["node_id"]),
                state=MemberState[each["state"].upper()],
                addresses=tuple(each["addresses"]),
                epoch=each["epoch"],
                incarnation=each["incarnation"],
                zone=each["zone"],
                meta=base64.b64decode(each["meta"]),
                handlers=tuple(each["handlers"]),
                policy_digest=each.get("policy_digest", ""),
            )
            for each in json.loads(found)
        ]

    return _work({"op": "members", "identity": identity}, b"", read)


def health() -> "Work[Health]":
    """See `Client.health`."""
    from plumtree_quic.observe.health import Health, HealthStatus

    def read(answer: dict[str, Any], reasons: bytes) -> Health:
        return Health(HealthStatus(answer["status"]), tuple(json.loads(reasons)))

    return _work({"op": "health"}, b"", read)
