"""Private handlers: the policy decides which nodes may serve and call them."""

import asyncio

import pytest

from plumtree_quic import Delegate, NoHandler, NotAllowed, PlumtreeConfig, Policy
from tests.rigs.nodes import RecordingDelegate, node, running
from tests.rigs.site import ALLOW_ALL, Site
from tests.rigs.waiting import WAIT_S, until

CHARGE = "payments.charge"
RULES = """
[[allow]]
identities = ["/node/billing*"]
may = ["serve"]

[[allow]]
identities = ["/node/web"]
may = ["call"]
"""
CONFIG = PlumtreeConfig.lan(max_message_size=1 << 20)


def guarded(pki, name, private="payments.*", delegate=None):
    own = node(pki, name).id
    policy = Policy.from_toml(
        f'private_handlers = ["{private}"]\n{ALLOW_ALL}{RULES}', "policy", own
    )
    return node(pki, name, CONFIG, delegate, policy=policy)


def serve(server, name=CHARGE):
    """Register a handler, and return the list of the payloads that reach it."""
    payloads = []

    async def handler(request):
        payloads.append(request.payload)
        return b"done"

    server.handler(name, handler)
    return payloads


@pytest.mark.slow
@pytest.mark.threat("policy")
async def test_impostor_receives_no_calls(pki):
    """A member registers a private handler without permission. `request` raises `NotAllowed`, and
    `request_any` and `request_all` skip it.
    """
    calls = 1_000
    # The impostor ignores the policy.
    web, billing, impostor = guarded(pki, "web"), guarded(pki, "billing"), node(pki, "x", CONFIG)
    served, stolen = serve(billing), serve(impostor)
    async with running(web, billing, impostor):
        assert sum(CHARGE in each.handlers for each in web.members()) == 2
        for _ in range(calls):
            assert await web.request_any(b"card", handler=CHARGE) == b"done"
        reply = await web.request_any_reply(b"card", handler=CHARGE)
        assert (reply.origin, reply.payload) == (billing.id, b"done")
        assert [each.origin async for each in web.request_all(b"card", handler=CHARGE)] == [
            billing.id
        ]
        for payload in (b"card", bytes(200_000)):
            with pytest.raises(NotAllowed, match=r"does not allow \S+/x to serve handler"):
                await web.request(impostor.id, payload, handler=CHARGE)
        [reply] = [each async for each in web.request_all(b"", handler=CHARGE, among=[impostor.id])]
        assert isinstance(reply.error, NotAllowed)
        with pytest.raises(NoHandler, match=r"that policy allows it to serve: \S+/x lacks"):
            await web.request_any(b"card", handler=CHARGE, among=[impostor.id])
        assert (len(served), stolen) == (calls + 2, [])


@pytest.mark.slow
async def test_missing_handler_is_not_blamed_on_the_policy(pki):
    web, billing, impostor = guarded(pki, "web"), guarded(pki, "billing"), node(pki, "x", CONFIG)
    serve(impostor)
    async with running(web, billing, impostor):
        for handler, among in (("payments.refund", None), (CHARGE, [billing.id])):
            with pytest.raises(NoHandler, match=f"has a handler '{handler}'$"):
                await web.request_any(b"", handler=handler, among=among, timeout=0.01)


@pytest.mark.slow
@pytest.mark.threat("policy")
async def test_unauthorized_caller_never_reaches_the_handler(pki):
    """A member calls a private handler without permission. The handler never runs, the server logs
    `call.refused`, and the caller gets `NotAllowed`.
    """
    watch = RecordingDelegate()
    billing, thief = guarded(pki, "billing", delegate=watch), node(pki, "x", CONFIG)
    served, public = serve(billing), serve(billing, "price")
    async with running(billing, thief):
        # The error does not reveal whether a private handler exists.
        for name, payload in ((CHARGE, b"1"), (CHARGE, bytes(200_000)), ("payments.none", b"1")):
            with pytest.raises(NotAllowed, match="policy does not allow this caller"):
                await thief.request(billing.id, payload, handler=name)
        with pytest.raises(NotAllowed):
            await thief.request_any(b"1", handler=CHARGE)
        assert await thief.request_any(b"tea", handler="price") == b"done"
        assert (served, public, billing.stats()["pieces_received"]) == ([], [b"tea"], 0)
    assert watch.of("call.refused")[0] == {
        "peer": thief.id,
        "handler": CHARGE,
        "reason": "the caller may not call it",
    }


@pytest.mark.slow
async def test_node_enforces_its_policy_for_callers_without_one(pki):
    web, billing, other = node(pki, "web"), guarded(pki, "billing"), guarded(pki, "other")
    served, unauthorized = serve(billing), serve(other)
    async with running(web, billing, other):
        for _ in range(20):
            await web.request_any(b"", handler=CHARGE)
        with pytest.raises(NotAllowed):
            await web.request(other.id, b"", handler=CHARGE)
        with pytest.raises(NotAllowed):
            await billing.request(billing.id, b"", handler=CHARGE)
        assert (len(served), unauthorized) == (20, [])


async def test_direct_messages_and_delegate_requests_use_the_empty_name(pki):
    class Inbox(Delegate):
        def __init__(self):
            self.payloads = []

        def on_direct(self, sender, payload):
            self.payloads.append(payload)

        def on_request(self, sender, payload):
            self.payloads.append(payload)
            return b"done"

    inbox = Inbox()
    nodes = guarded(pki, "web", "**"), guarded(pki, "billing", "**", inbox), node(pki, "x")
    async with running(*nodes) as (web, billing, thief):
        await thief.send(billing.id, b"no")
        with pytest.raises(NotAllowed):
            await thief.request(billing.id, b"no")
        for call in (web.send, web.request):
            with pytest.raises(NotAllowed, match="nothing was sent"):
                await call(thief.id, b"no")
        await web.send(billing.id, b"message")
        assert await web.request(billing.id, b"request") == b"done"
        assert inbox.payloads == [b"message", b"request"]


@pytest.mark.slow
async def test_reloaded_policy_applies_to_the_next_request(tmp_path, monkeypatch):
    monkeypatch.setattr("plumtree_quic.node.lifecycle.CHECK_INTERVAL_S", 0.1)
    site = Site(tmp_path, "web", "x")
    web, impostor = site.node("web"), site.node("x", policy=None)
    stolen = serve(impostor)
    async with running(web, impostor):
        await web.request_any(b"before", handler=CHARGE)
        site.policy.write_text(f'private_handlers = ["payments.*"]\n{ALLOW_ALL}{RULES}')
        await until(lambda: site.watches["web"].of("policy.changed"))
        with pytest.raises((NoHandler, NotAllowed)):
            await web.request_any(b"after", handler=CHARGE)
        assert stolen == [b"before"]


@pytest.mark.slow
async def test_queued_request_moves_only_where_both_policies_allow_it(pki):
    """One idle member may not serve the handler, and the other does not allow the caller."""
    api, billing = node(pki, "api", CONFIG), node(pki, "billing", CONFIG)
    web, impostor = guarded(pki, "web"), node(pki, "x", CONFIG)
    strict = guarded(pki, "billing2")
    release = asyncio.Event()

    @billing.handler(CHARGE, concurrency=1)
    async def charge(request):
        await release.wait()
        return b"done"

    stolen, served = serve(impostor), serve(strict)
    watchers = billing._runtime.rpc.handlers._handlers[CHARGE].watchers
    async with running(api, web, billing, impostor, strict), asyncio.TaskGroup() as tasks:
        tasks.create_task(web.request(billing.id, b"", WAIT_S, handler=CHARGE))
        await until(lambda: billing.stats()["handlers_running"])
        for caller, idle in ((web, impostor), (api, strict)):
            among = [billing.id, idle.id]
            tasks.create_task(caller.request_any(b"", handler=CHARGE, among=among, timeout=WAIT_S))
        await until(lambda: len(watchers) == 2)
        first_watches = set(watchers.items())
        await until(lambda: not first_watches & watchers.items())  # both were renewed
        assert billing.stats()["requests_moved"] == 0
        release.set()
    assert stolen == served == []
