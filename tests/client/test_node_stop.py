"""A node that stops gracefully waits for the acks of its clients."""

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
