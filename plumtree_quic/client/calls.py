"""Builds the requests, and parses the responses, of the operations that both clients share.

Each function validates its arguments in the caller's thread and returns an `Operation` to run on a
`Connection`. Slow imports are deferred, because many clients only publish.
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
"""An async function that takes the connection and a timeout."""
Sent = tuple[MessageId, Connection, dict[Link, list[int]]]
"""The first message's ID, the connection, and the publish call numbers of each session."""


def _work(fields: dict[str, Any], payload: Any, parse: Callable[..., _T]) -> Work[_T]:
    checked = payload_of(payload)

    async def operation(connection: Connection, timeout_s: float) -> _T:
        return parse(*(await connection.call(fields, checked, timeout_s)).answer)

    return operation


def _publish(topic: str, headers: _Headers, trace: str | None) -> dict[str, Any]:
    fields: dict[str, Any] = {"op": "publish", "topic": topic_of(topic)}
    if headers is not None:
        fields["headers"] = headers_of(headers)
    if trace is not None:
        fields["trace"] = trace
    return fields


def _id_of(call: Call) -> MessageId:
    response = call.answer[0]
    return MessageId(NodeId(response["origin"]), response["epoch"], response["seq"])


def broadcast(payload: object, topic: str, headers: _Headers, trace: str | None) -> Work[Sent]:
    """See `Client.broadcast`."""
    fields, checked = _publish(topic, headers, trace), payload_of(payload)

    async def operation(connection: Connection, timeout_s: float) -> Sent:
        call = await connection.call(fields, checked, timeout_s)
        return _id_of(call), connection, {call.link: [call.number]}

    return operation


def broadcast_many(
    payloads: Iterable[Any], topic: str, headers: _Headers, trace: str | None
) -> Work[Sent]:
    """See `Client.broadcast_many`."""
    from plumtree_quic.config.arguments import check_payloads

    checked: Sequence[bytes] = check_payloads(payloads)
    fields = _publish(topic, headers, trace)

    async def operation(connection: Connection, timeout_s: float) -> Sent:
        deadline = connection.driver.now() + timeout_s
        (await connection.reach(deadline)).check_size(max(map(len, checked)))
        first, sent = None, 0
        numbers: dict[Link, list[int]] = {}
        for batch in parts_of(checked):
            remaining_s = max(0.0, deadline - connection.driver.now())
            fields["sizes"] = [len(payload) for payload in batch]
            try:
                call = await connection.call(fields, b"".join(batch), remaining_s)
            except PlumtreeError as error:
                if not sent:
                    raise
                raise after_some(error, sent, len(checked))
            sent += len(batch)
            numbers.setdefault(call.link, []).append(call.number)
            first = first or _id_of(call)
        assert first is not None
        return first, connection, numbers

    return operation


def covered(numbers: dict[Link, list[int]], enough: float) -> "Work[Coverage]":
    """See `ClientReceipt.covered`. Only the session that sent a message can query it."""
    from plumtree_quic.api.results import Coverage

    fields = {"op": "covered", "count" if isinstance(enough, int) else "part": enough}

    async def operation(connection: Connection, timeout_s: float) -> Coverage:
        deadline = connection.driver.now() + timeout_s
        counts: list[int] = []
        missing: list[NodeId] = []
        for session, sent in numbers.items():
            remaining_s = max(0.0, round(deadline - connection.driver.now(), 3))
            call = session.start(
                fields | {"publish": sent[0], "through": sent[-1], "timeout": remaining_s}
            )
            try:
                response, body = (await connection.finish(call, deadline)).answer
            except (LinkError, ReplyLost):
                if session.is_open:
                    raise
                # The original error would describe this query rather than the message.
                raise ReplyLost(
                    "the node that accepted the message has stopped, so its coverage is unknown"
                )
            counts.append(response["count"])
            missing += map(NodeId, json.loads(body))
        return Coverage(min(counts), tuple(dict.fromkeys(missing)))

    return operation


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
    return _work(
        fields, payload, lambda header, reply: Reply(NodeId(header["origin"]), None, reply)
    )


class Replies:
    """The replies to one `request_all`. The first call to `next` sends the request."""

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
        header = fields["reply"]
        error = None if header["error"] is None else read_error(header["error"])
        return Reply(NodeId(header["origin"]), error, payload)

    def cancel(self) -> None:
        """Stop waiting for replies."""
        if self._call is not None:
            self._call.link.cancel(self._call)


def members(identity: str | None) -> "Work[list[Member]]":
    """See `Client.members`."""
    from plumtree_quic.api.members import Member
    from plumtree_quic.messages import MemberState

    def parse(_response: object, body: bytes) -> list[Member]:
        return [
            Member(
                node_id=NodeId(member["node_id"]),
                state=MemberState[member["state"].upper()],
                addresses=tuple(member["addresses"]),
                epoch=member["epoch"],
                incarnation=member["incarnation"],
                zone=member["zone"],
                meta=base64.b64decode(member["meta"]),
                handlers=tuple(member["handlers"]),
                policy_digest=member.get("policy_digest", ""),
            )
            for member in json.loads(body)
        ]

    return _work({"op": "members", "identity": identity}, b"", parse)


def health() -> "Work[Health]":
    """See `Client.health`."""
    from plumtree_quic.observe.health import Health, HealthStatus

    def parse(response: dict[str, Any], reasons: bytes) -> Health:
        return Health(HealthStatus(response["status"]), tuple(json.loads(reasons)))

    return _work({"op": "health"}, b"", parse)
