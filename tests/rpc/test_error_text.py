"""What the caller of a failing handler learns. The exception's text stays on the handler's node."""

import dataclasses
import re

import pytest

from plumtree_quic import (
    ConfigError,
    Delegate,
    InvalidPayload,
    PlumtreeConfig,
    PublicError,
    RemoteError,
)
from plumtree_quic.errors import CauseLog
from plumtree_quic.testing import cluster, fake_nodes
from plumtree_quic.typed import decode, typed
from tests.rigs.private import virtual

SECRET = "s3cr3t-pw"
REFERENCE = re.compile(r"reference [0-9a-f]{16}")


class OutOfStock(PublicError):
    pass


@dataclasses.dataclass
class Order:
    count: int


def raising(error):
    async def handler(_request):
        raise error

    return handler


async def failure_of(handler, payload=b""):
    server, caller = fake_nodes(2)
    server.handler("price", handler)
    with pytest.raises(RemoteError) as raised:
        await caller.request_any(payload, handler="price")
    return raised.value


def assert_only_logged(failure, error, caplog):
    assert failure.kind == type(error).__name__
    assert REFERENCE.fullmatch(failure.text)
    assert SECRET not in f"{failure} {failure!r}"
    [record] = [each for each in caplog.records if failure.text in each.getMessage()]
    assert record.exc_info[1] is error


@pytest.mark.threat("disclosure")
@pytest.mark.parametrize(
    "error",
    [
        ConnectionError(f"cannot connect as shop with {SECRET}"),
        SystemExit(SECRET),
        ExceptionGroup(SECRET, [PublicError("public")]),
        ConfigError(SECRET),
        InvalidPayload(SECRET),
        RemoteError("a node of an older release", "OSError", SECRET),
    ],
    ids=lambda error: type(error).__name__,
)
async def test_caller_gets_a_reference_to_the_log(error, caplog):
    """A member calls a handler whose exception quotes a password. It gets only a reference."""
    assert_only_logged(await failure_of(raising(error)), error, caplog)


async def test_def_handler_keeps_its_text_too(caplog):
    error = OSError(SECRET)

    def handler(_request):
        raise error

    assert_only_logged(await failure_of(handler), error, caplog)


@virtual
async def test_delegate_keeps_its_text_too(caplog):
    error = OSError(SECRET)

    class Failing(Delegate):
        def on_request(self, sender, payload):
            raise PublicError("sold out") if payload else error

    async with cluster(1) as net, net.node("server", delegate=Failing()) as server:
        await net.converged()
        with pytest.raises(RemoteError) as raised:
            await net[0].request(server.id, b"")
        assert_only_logged(raised.value, error, caplog)
        with pytest.raises(RemoteError, match="PublicError: sold out"):
            await net[0].request(server.id, b"public")


async def test_equal_errors_get_different_references():
    """Otherwise, a caller that can choose an error's text could test guesses at another's."""
    first, second = [await failure_of(raising(KeyError(SECRET))) for _ in range(2)]
    assert first.text != second.text


@pytest.mark.parametrize("kind", [PublicError, OutOfStock])
async def test_public_error_tells_its_message_but_not_its_cause(kind):
    error = kind("no tea left")
    error.__cause__ = OSError(SECRET)
    failure = await failure_of(raising(error))
    assert (failure.kind, failure.text) == (kind.__name__, "no tea left")


async def takes_order(order: Order):
    return b""


async def decodes_order(request):
    return decode(request.payload, Order)


async def returns_text(_request):
    return SECRET


async def returns_no_order(_request: dict[str, str]) -> Order:
    return Order(object())


async def returns_too_much(_request):
    return bytes(PlumtreeConfig.lan().max_message_size + 1)


@pytest.mark.parametrize(
    ("handler", "kind", "text"),
    [
        (typed(takes_order), "InvalidPayload", "count is missing or invalid"),
        (decodes_order, "InvalidPayload", "count is missing or invalid"),
        (returns_text, "TypeError", "must be bytes"),
        (typed(returns_no_order), "ConfigError", "cannot encode"),
        (returns_too_much, "MessageTooLarge", "exceeds the limit"),
    ],
)
async def test_invalid_payload_or_reply_explains_itself(handler, kind, text):
    failure = await failure_of(handler, b'{"count": "%s"}' % SECRET.encode())
    assert failure.kind == kind
    assert text in failure.text
    assert SECRET not in failure.text


@pytest.mark.parametrize("error", [OSError(SECRET), OutOfStock("no tea\n" * 200)])
async def test_fake_nodes_show_the_exception_as_the_cause(error):
    assert (await failure_of(raising(error))).__cause__ is error


@virtual
async def test_only_an_open_test_cluster_shows_the_cause(monkeypatch):
    monkeypatch.setattr(CauseLog, "_open", set())  # without those of earlier tests' fake nodes
    error = OSError(SECRET)

    async def cause():
        with pytest.raises(RemoteError) as raised:
            await caller.request_any(b"", handler="price")
        return raised.value.__cause__

    async with cluster(2) as net:
        server, caller = net
        server.handler("price", raising(error))
        await net.converged()
        assert await cause() is error
        [log] = CauseLog._open
        assert not any(log._errors.values())
        with monkeypatch.context() as patch:
            patch.setattr(CauseLog, "_open", set())
            assert await cause() is None
    assert not CauseLog._open
