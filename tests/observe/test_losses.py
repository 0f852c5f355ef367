"""Losses are reported promptly, once, and at a limited rate."""

import asyncio
import logging

from plumtree_quic import Delegate, Loss
from plumtree_quic.observe.losses import DELAYS, LOSSES, REPORT_INTERVAL_S, LossWatch
from tests.rigs.nodes import node
from tests.rigs.waiting import WAIT_S, until


def test_counter_increase_is_reported_with_its_amount():
    watch = LossWatch()
    assert watch.poll({"order_gaps": 0}, 0.0) == []
    description = LOSSES["order_gaps"]
    assert watch.poll({"order_gaps": 3}, 1.0) == [Loss("order_gaps", 3, True, description)]
    assert watch.poll({"order_gaps": 3}, 100.0) == []


def test_continuing_losses_are_aggregated_per_interval():
    watch = LossWatch()
    reported = []
    for second in range(26):
        reported += watch.poll({"congested": second}, float(second))
    assert [loss.count for loss in reported] == [1, 10, 10]
    assert not any(loss.is_final for loss in reported)
    assert REPORT_INTERVAL_S == 10.0


def test_increase_that_the_rate_limit_held_back_is_reported_without_a_further_change():
    watch = LossWatch()
    watch.poll({"order_gaps": 1}, 0.0)
    assert watch.poll({"order_gaps": 3}, 1.0) == []
    assert watch.poll({"order_gaps": 3}, 2.0) == []
    assert [loss.count for loss in watch.poll({"order_gaps": 3}, REPORT_INTERVAL_S)] == [2]


def test_excuse_without_an_increase_does_not_hide_a_later_loss():
    watch = LossWatch()
    watch.poll({"order_gaps": 0}, 0.0)
    watch.excuse("order_gaps", 1)
    assert watch.poll({"order_gaps": 0}, 1.0) == []
    assert [loss.count for loss in watch.poll({"order_gaps": 1}, 2.0)] == [1]


def test_no_reason_is_both_a_loss_and_a_delay():
    assert not set(LOSSES) & set(DELAYS)


async def test_every_reason_in_stats_is_polled(pki, monkeypatch):
    polled = {}
    monkeypatch.setattr(
        LossWatch, "poll", lambda _self, stats, *_, **__: polled.update(stats) or []
    )
    async with node(pki) as a:
        await until(lambda: polled)
        unpolled = (LOSSES.keys() | DELAYS.keys()) & a.stats().keys() - polled.keys()
    assert not unpolled


async def test_loss_reaches_the_delegate_the_event_stream_and_the_log(pki, caplog):
    caplog.set_level(logging.INFO, "plumtree_quic")
    reported = []

    class Recorder(Delegate):
        def on_loss(self, loss):
            reported.append(loss)

    async with (
        node(pki, delegate=Recorder()) as a,
        a.subscribe(own=True, buffer=1, when_full="drop_newest"),
    ):
        events = aiter(a.events())
        following = asyncio.ensure_future(anext(events))
        await asyncio.sleep(0)
        for _ in range(5):
            await a.broadcast(b"x")
        await until(lambda: reported)
        event = await asyncio.wait_for(following, WAIT_S)
    assert [(loss.reason, loss.count) for loss in reported] == [("subscription_dropped", 4)]
    assert (event.kind, event.detail["reason"]) == ("on_loss", "subscription_dropped")
    (line,) = [each for each in caplog.records if getattr(each, "event", "") == "loss"]
    assert (line.levelno, line.reason, line.count) == (logging.WARNING, "subscription_dropped", 4)
