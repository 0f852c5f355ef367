"""Every failed job can be found by its ID in a log, with the reason."""

import asyncio
from dataclasses import dataclass

import pytest

from plumtree_quic import GiveUp, PlumtreeConfig
from plumtree_quic.logs import MAX_LINES, JsonLines, Limit
from plumtree_quic.queues.replica.offers import Offers
from plumtree_quic.testing import cluster
from plumtree_quic.typed import typed
from tests.rigs.durable import Shop
from tests.rigs.private import virtual

pytestmark = pytest.mark.slow


@dataclass
class Charge:
    cents: int


@typed
async def bill(charge: Charge) -> None:
    if charge.cents == 3:
        await asyncio.sleep(5)
    raise GiveUp("declined") if charge.cents == 1 else ConnectionError("no bank")


def logged_words(caplog, reason):
    """Return the words of the lines with a reason, after rate limiting and truncation."""
    lines = map(JsonLines().format, filter(Limit().filter, caplog.records))
    return {word.strip('",') for line in lines if reason in line for word in line.split()}


@pytest.mark.parametrize(
    ("cents", "reason"),
    [(b'"s3cret"', "not a valid"), (b"1", "declined"), (b"2", "no bank"), (b"3", "timeout of")],
)
@virtual
async def test_burst_of_failed_calls(caplog, cents, reason):
    async with cluster(1) as net:
        web = await Shop(net).open()
        web.keep_for("g", topics="orders", replicas="/node/a")
        net[0].subscriber("orders", bill, group="g", durable=True, timeout=0.01)
        await asyncio.sleep(10)
        await web.broadcast_many([b'{"cents": %b}' % cents] * (MAX_LINES + 1), "orders")
        await asyncio.sleep(10)
        ids = {str(job.id) for job in await web.failed("g")}
    assert len(ids) == MAX_LINES + 1
    assert ids <= logged_words(caplog, reason)
    assert ids <= logged_words(caplog, "a replica gave them up")
    assert not logged_words(caplog, "s3cret")


@virtual
async def test_jobs_that_other_work_pushes_out_of_the_backlog(caplog, monkeypatch):
    # As if the publisher could not keep undeclared jobs, which therefore cannot be put off.
    monkeypatch.setattr(Offers, "has_outbox", Offers.has_declared)
    async with cluster(1) as net:
        shop = Shop(net, call_s=2.0, concurrency=1)
        web = await shop.open()
        web.keep_for("g", topics="orders", replicas="/node/billing")
        await shop.add(1, node_options={"config": PlumtreeConfig.lan(group_max_messages=10)})
        await shop.publish(3)
        await shop.publish(30, node=net[0])
        await asyncio.sleep(10)
        ids = {str(job.id) for job in await web.failed("g")}
    assert ids
    assert ids <= logged_words(caplog, "group_max_messages")
    assert caplog.text.count("gave up job") == len(ids)
