"""The HTTP routes have no authentication, so they show nothing that a private topic protects."""

import asyncio
import contextlib
from dataclasses import dataclass

import pytest

from plumtree_quic import Delegate, GiveUp, MemoryStore, PlumtreeError
from plumtree_quic.admin import http
from plumtree_quic.admin.http import PROBE_PATHS, HttpServer
from plumtree_quic.observe import callback_health, confirmations
from plumtree_quic.testing import cluster
from tests.rigs.http import http_request
from tests.rigs.waiting import WAIT_S, until

MARKER = "xyzzy"
PAYLOAD = f'{{"{MARKER}": "{MARKER}", "amount": "{MARKER}"}}'.encode()
HEADERS = {MARKER: MARKER}
PATHS = ("/", "/view", "/status", *PROBE_PATHS, "/missing")
POLICY = """private_topics = ["**"]
[[allow]]
identities = ["/node/*"]
may = ["join", "relay", "publish", "read"]

[[deny]]
identities = ["/node/*"]
may = ["publish"]
topics = ["forbidden"]
"""
# Each fault must show in the health, or the test would prove nothing about it.
SYMPTOMS = (
    "refuse) kept raising",
    "'raises') kept raising",
    "cannot publish dead letters",
    "is stuck on message",
    "has failed jobs",
    "had unconfirmed jobs",
    "map 'typed' has invalid values",
    "map 'checked' has invalid values",
    "map 'vetoed' rejects",
)


@dataclass
class Invoice:
    amount: int


@dataclass
class Checked:
    amount: str

    def __post_init__(self):
        raise LookupError(self.amount)


class Veto(Delegate):
    def validate(self, message):
        if message.topic == "vetoed":
            raise ValueError(message.payload)
        return True


async def fail(message):
    raise ValueError(message.payload, message.headers)


async def refuse(request):
    raise ValueError(request.payload)


async def give_up(message):
    raise GiveUp(message.payload.decode())


async def bill(invoice: Invoice):
    pass


def key_of(message):
    return message.headers[MARKER]


def broken_key(message):
    raise KeyError(message.payload)


async def read_routes(servers):
    responses = {}
    for server in servers:
        for path in PATHS:
            response = await http_request(server.address, path)
            responses[server.probes_only, path] = f"{response.headers} {response.body.decode()}"
    return responses


@pytest.mark.slow
async def test_no_route_shows_private_content(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(callback_health, "STUCK_S", 0.0)
    monkeypatch.setattr(http, "MAX_CACHE_TTL_S", 0.0)
    monkeypatch.setattr(confirmations, "FAILING_S", 0.0)
    (policy := tmp_path / "policy.toml").write_text(POLICY)
    release = asyncio.Event()

    async def hang(message):
        await release.wait()

    async with cluster(0, policy=policy) as net, contextlib.AsyncExitStack() as stack:
        stack.callback(release.set)
        web = net.node("web", store=MemoryStore())
        web.keep_for("jobs", topics="jobs", replicas="/node/api")
        await web.start()
        await web.shared_map("vetoed").put(MARKER, PAYLOAD)

        api = net.node("api", delegate=Veto(), store=MemoryStore())
        api.handler("quote", refuse)
        api.subscriber("raises", fail, key=key_of, concurrency=2, dead_letter="dead")
        api.subscriber("unsent", give_up, dead_letter="forbidden")
        api.subscriber("hangs", hang, key=key_of, group="hangs")
        api.subscriber("keyless", fail, key=broken_key, group="keyless")
        api.subscriber("invalid", bill, dead_letter="dead")
        api.subscriber("jobs", give_up, key=key_of, group="jobs", durable=True)
        await api.start()
        servers = [
            HttpServer(node, "127.0.0.1:0", probes_only=probes_only)
            for node in (web, api)
            for probes_only in (False, True)
        ]
        for server in servers:
            await server.start()
            stack.push_async_callback(server.close)
        await api.ready(WAIT_S)
        await until(lambda: any("quote" in each.handlers for each in web.members()))

        api.shared_map("vetoed")
        for name, kind in (("typed", Invoice), ("checked", Checked)):
            api.shared_map(name, kind)
            await web.shared_map(name).put(MARKER, PAYLOAD)
        for _ in range(callback_health.MIN_CONSECUTIVE_ERRORS):
            for topic in ("raises", "unsent", "hangs", "keyless", "invalid", "jobs"):
                await web.broadcast(PAYLOAD, topic, headers=HEADERS)
            with pytest.raises(PlumtreeError):
                await web.request(api.id, PAYLOAD, handler="quote")
        for _ in range(2):
            receipt = await web.broadcast(PAYLOAD, "unkept", headers={MARKER: MARKER * 190})
            with pytest.raises(PlumtreeError):
                await receipt.kept_by("/node/keeper", group="unkept")

        def missing_symptoms():
            reasons = " ".join((*web.health().reasons, *api.health().reasons))
            return [each for each in SYMPTOMS if each not in reasons]

        with contextlib.suppress(TimeoutError):
            await until(lambda: not missing_symptoms())
        assert missing_symptoms() == []
        responses = [await read_routes(servers[:2]), await read_routes(servers[2:])]
        release.set()
        await api.shutdown()
        responses.append(await read_routes(servers[2:]))

    assert MARKER in caplog.text
    for texts in responses:
        assert {route: text for route, text in texts.items() if MARKER in text} == {}
