"""A build of `cryptography` without ML-KEM. `p` publishes, `r` reads, and `h` is a hub."""

import asyncio

import pytest
from cryptography.hazmat.backends import default_backend

from plumtree_quic import PlumtreeConfig
from plumtree_quic.messages.keys import RelayedGrant, RelayedKeyRequest
from tests.pubsub.test_relayed_keys import record, sites
from tests.rigs import inside
from tests.rigs.private import payloads, take_all, virtual


@pytest.fixture
def support(monkeypatch):
    """Return a list whose last item is whether ML-KEM is available."""
    stack = [True]
    monkeypatch.setattr(type(default_backend()), "mlkem_supported", lambda _: stack[-1])
    return stack


def remove_ml_kem(node, support, monkeypatch):
    """Let only `node` handle relayed requests without ML-KEM."""
    relay = inside.driver(node)._key_exchange.relay
    on_request = type(relay).on_request

    def without(self, *args):
        support.append(self is not relay)
        on_request(self, *args)
        support.pop()

    monkeypatch.setattr(type(relay), "on_request", without)


def reasons(node):
    return [reason for reason in node.health().reasons if "ML-KEM" in reason]


@pytest.mark.slow
@virtual
async def test_reader_reports_why_it_cannot_ask_through_relays(support):
    support.append(False)
    async with sites() as (_, nodes):
        seen = record(nodes["h"])
        messages = nodes["r"].subscribe("**")
        await nodes["p"].broadcast(b"4.20", "pay.eu")
        await nodes["p"].broadcast(b"public", "news")
        assert payloads(await take_all(messages, 15)) == [b"public"]
        (reason,) = reasons(nodes["r"])
        assert "'pay.eu' from spiffe://test/node/p" in reason
        assert (seen, reasons(nodes["h"]), reasons(nodes["p"])) == ([], [], [])
        assert nodes["r"].stats()["errors"] == 0


@pytest.mark.slow
@virtual
async def test_linked_nodes_need_no_ml_kem(support):
    support.append(False)
    async with sites(["pr"]) as (_, nodes):
        messages = nodes["r"].subscribe("pay.eu")
        await nodes["p"].broadcast(b"4.20", "pay.eu")
        assert payloads(await take_all(messages, 40)) == [b"4.20"]
        assert reasons(nodes["r"]) == reasons(nodes["p"]) == []


@pytest.mark.slow
@virtual
async def test_publisher_reports_why_it_cannot_answer_and_sends_no_weaker_grant(
    support, monkeypatch
):
    async with sites(config=PlumtreeConfig.lan(message_cache_ttl=60)) as (_, nodes):
        remove_ml_kem(nodes["p"], support, monkeypatch)
        seen = record(nodes["h"], (RelayedKeyRequest, RelayedGrant))
        await nodes["p"].broadcast(b"4.20", "pay.eu")
        await asyncio.sleep(45)
        assert {type(frame) for frame in seen} == {RelayedKeyRequest}
        (reason,) = reasons(nodes["p"])
        assert "'pay.eu' to spiffe://test/node/r" in reason
        stats = nodes["p"].stats()
        assert (stats["errors"], stats["topic_keys_granted"]) == (0, 0)


@virtual
async def test_relay_needs_no_ml_kem(support, monkeypatch):
    async with sites() as (_, nodes):
        remove_ml_kem(nodes["h"], support, monkeypatch)
        messages = nodes["r"].subscribe("pay.eu")
        await nodes["p"].broadcast(b"4.20", "pay.eu")
        assert payloads(await take_all(messages, 2)) == [b"4.20"]
        assert reasons(nodes["h"]) == []
