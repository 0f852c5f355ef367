"""A client processes its backlog once, whether its node stops gracefully or is killed."""

import threading
import time

import pytest

from plumtree_quic import Client
from tests.rigs.gunicorn import until
from tests.rigs.terminals import address_of, started
from tests.rigs.waiting import WAIT_S


@pytest.mark.slow
def test_backlog_is_processed_once_across_node_restarts(files):
    state, done = str(files / "state"), []
    with Client(state, timeout=WAIT_S) as client:

        @client.subscriber("orders", ack="manual", name="jobs", own=True)
        def handle(message):
            time.sleep(0.02)
            client.broadcast(message.payload, "invoices")
            done.append(int(message.payload))
            message.ack()

        for first in (0, 30):
            with started(files, "a", "--state-dir", state, "--set", "storage.enabled=true") as node:
                address_of(node)
                client.broadcast_many([b"%d" % (first + each) for each in range(30)], "orders")
                until(lambda first=first: first in done)
    assert done == list(range(60))


@pytest.mark.slow
def test_backlog_that_can_no_longer_be_acked_is_discarded(files):
    state, done, is_killed = str(files / "state"), [], threading.Event()
    options = ("--state-dir", state, "--set", "storage.enabled=true")
    with Client(state, timeout=WAIT_S) as client:

        @client.subscriber("orders", ack="manual", name="jobs", own=True)
        def handle(message):
            done.append(int(message.payload))
            is_killed.wait(WAIT_S)
            message.ack()

        with started(files, "a", *options) as node:
            address_of(node)
            client.broadcast_many([b"%d" % each for each in range(30)], "orders")
            until(lambda: done)
            node.process.kill()
            node.process.wait()
        is_killed.set()
        with started(files, "a", *options) as node:
            address_of(node)
            client.broadcast(b"30", "orders")
            until(lambda: 30 in done)
    assert done == [0, *range(31)]
