"""A client processes its backlog once when its node stops, gracefully or not."""

import threading
import time

from plumtree_quic import Client
from tests.rigs.gunicorn import until
from tests.rigs.terminals import address_of, started
from tests.rigs.waiting import WAIT_S


def test_a_backlog_in_a_client_is_processed_once_across_restarts_of_its_node(files):
    state, done = str(files / "state"), []
    with Client(state, timeout=WAIT_S) as client:

        @client.subscriber("orders", ack="manual", own=True)
        def take(message):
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


def test_a_client_does_not_process_a_backlog_that_it_can_no_longer_acknowledge(files):
    state, done, is_killed = str(files / "state"), [], threading.Event()
    options = ("--state-dir", state, "--set", "storage.enabled=true")
    with Client(state, timeout=WAIT_S) as client:

        @client.subscriber("orders", ack="manual", own=True)
        def take(message):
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
