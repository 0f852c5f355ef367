"""Which parameter of a typed function gets the `Message` or `Request`."""

import asyncio
import email.message
import functools
from typing import TYPE_CHECKING, Annotated, Any

import pytest

from plumtree_quic import ConfigError, Message, NodeId, Queue, Request
from plumtree_quic.testing import cluster
from plumtree_quic.typed import typed
from tests.rigs.private import virtual

if TYPE_CHECKING:
    from sqlite3 import Connection

    import plumtree_quic as package

MESSAGE = Message(NodeId("spiffe://test/node/a"), 1, 1, "orders", b"7", 1, 0.0)


class Session:
    pass


def with_session(function):
    @functools.wraps(function)
    def wrapper(*arguments, **options):
        return function(*arguments, session="session", **options)

    return wrapper


def with_only_the_value(function):
    @functools.wraps(function)
    def wrapper(order):
        return function(order)

    return wrapper


def arguments_of(function, item=MESSAGE):
    """Call a function below through `typed`, and return what it got besides the value."""
    seen.clear()
    typed(function)(item)
    return seen


seen = []


def default(order: int, message: Message | None = None):
    seen.append(message)


def after_a_default(order: int, limit: int = 5, message: Annotated[Message, "doc"] = None):
    seen.extend([limit, message])


def keyword(order: int, *, message: Message | None = None):
    seen.append(message)


def only_for_type_checkers(order: int, message: "package.Message | None" = None):
    seen.append(message)


def unquoted(order: int, message: package.Message | None = None):
    seen.append(message)


def container(order: int, history: list[package.Message] | None = None):
    seen.append(history)


def unannotated(order: int, message, limit=5):
    seen.extend([message, limit])


def unannotated_default(order: int, message=None):
    seen.append(message)


def any_type(order: int, message: Any):
    seen.append(message)


def namesake(order: int, message: email.message.Message | None = None):
    seen.append(message)


def either(order: int, message: Message | None = None, request: Request | None = None):
    seen.extend([message, request])


@with_session
def session(order: int, session: Session):
    seen.append(session)


@with_session
def unresolved_session(order: int, session: Connection):
    seen.append(session)


@with_session
def session_first(order: int, session: Session, message: Message):
    seen.extend([session, message])


@with_session
def unannotated_session(order: int, session, message: Message):
    seen.extend([session, message])


@with_session
def unannotated_message(order: int, message, session: Session):
    seen.extend([message, session])


@pytest.mark.parametrize(
    ("function", "expected"),
    [
        (default, [MESSAGE]),
        (after_a_default, [5, MESSAGE]),
        (keyword, [MESSAGE]),
        (only_for_type_checkers, [MESSAGE]),
        (unquoted, [MESSAGE]),
        (container, [None]),
        (unannotated, [MESSAGE, 5]),
        (unannotated_default, [None]),
        (any_type, [MESSAGE]),
        (namesake, [None]),
        (either, [MESSAGE, None]),
        (session, ["session"]),
        (unresolved_session, ["session"]),
        (session_first, ["session", MESSAGE]),
        (unannotated_session, ["session", MESSAGE]),
        (unannotated_message, [MESSAGE, "session"]),
        (with_only_the_value(default), [None]),
        (functools.partial(after_a_default, limit=6), [6, MESSAGE]),
    ],
)
def test_message_goes_to_the_parameter_that_asks_for_it(function, expected):
    assert arguments_of(function) == expected


def test_request_goes_to_its_own_parameter():
    request = Request(b"7")
    assert arguments_of(either, request) == [None, request]


def test_message_goes_to_a_decorator_or_a_renamed_type_that_requires_it():
    received = []

    def inner(order: int, session: Session):
        pass

    @functools.wraps(inner)
    def wrapper(order, message):
        received.append(message)

    def renamed(order: int, message: "Msg"):  # noqa: F821
        received.append(message)

    for function in (wrapper, renamed):
        typed(function)(MESSAGE)
    assert received == [MESSAGE, MESSAGE]


def undecorated(order: int, session: Session):
    pass


def also_a_message(order: int, message: Message, session: Session):
    pass


@with_session
def ambiguous(order: int, session, message):
    pass


@pytest.mark.parametrize("function", [undecorated, also_a_message, ambiguous])
def test_argument_that_nothing_passes_is_refused_at_registration(function):
    with pytest.raises(ConfigError, match="must look like"):
        typed(function)


@virtual
async def test_worker_gets_its_session_from_a_decorator():
    queue = Queue("orders", int, publishers="a", workers="a", keepers=None)
    seen.clear()
    async with cluster(1) as (node,):
        queue.worker(node)(session_first)
        job_id = await queue.enqueue(node, 7)
        await asyncio.sleep(10)
    assert [seen[0], seen[1].id] == ["session", job_id]
