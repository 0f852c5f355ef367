"""The UDP relay's address allocation."""

import random

from plumtree_quic.testing import relay
from plumtree_quic.testing.faults import Faults


async def test_port_of_a_node_that_has_not_started_is_not_allocated_again(monkeypatch):
    network = relay.Relay(Faults())
    try:
        first = network.add("a")
        # The port is still unbound, and is the next one drawn.
        draws, choice = [first.real[1]], random.choice
        monkeypatch.setattr(random, "choice", lambda ports: draws.pop() if draws else choice(ports))
        assert network.add("b").real != first.real
    finally:
        network.close()
