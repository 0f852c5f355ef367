"""Closing a healthy link fails no request, even if the close is lost or a request crosses it.

Every test runs in virtual time, in the simulator and on both packet engines.
"""

import asyncio
import contextlib
import itertools
from collections import Counter

import pytest

from plumtree_quic import Delegate, LinkError, MemberState, PlumtreeConfig, ReplyLost
from plumtree_quic.driver.direct import closer
from plumtree_quic.driver.direct.channel import LINGER_S
from plumtree_quic.messages.direct import Direct, DirectKind
from plumtree_quic.messages.keys import KeyRequest
from plumtree_quic.net.link import ENDED_STATES, Link
from plumtree_quic.node.node import runtime_of
from plumtree_quic.proto.core import UNWANTED_LINK_S
from plumtree_quic.proto.effects import Disconnect, Send, Shed
from plumtree_quic.rpc.builtins import Builtin
from plumtree_quic.rpc.requests import OutgoingRequest
from plumtree_quic.runtime import instance
from plumtree_quic.sim.network import LinkEnd
from plumtree_quic.testing import run_in_virtual_time
from tests.rigs import engines, inside, virtual_time
from tests.rigs.marks import sweep
from tests.rigs.memory_network import Network
from tests.rigs.nodes import node

pytestmark = pytest.mark.slow

BUILTIN = "test:echo"
DEAD = MemberState.DEAD
LARGE_BYTES = 100_000


async def until(condition, timeout_s=60.0, interval_s=0.002):
    async with asyncio.timeout(timeout_s):
        while not condition():
            await asyncio.sleep(interval_s)


class Recorder(Delegate):
    def __init__(self, runs):
        self.runs = runs

    def on_direct(self, _sender, payload):
        self.runs[payload] += 1

    def on_request(self, _sender, payload):
        self.runs[payload] += 1
        return payload


class Scene:
    """A ring of four nodes, in which `a` and `b` are not neighbors."""

    def __init__(self, transport, pki, monkeypatch):
        self.transport = transport
        self.pki = pki
        self.monkeypatch = monkeypatch
        self.network = Network(seed=0)
        self.runs = Counter()
        self.sent = []
        self.numbers = itertools.count()
        self.work_s = 0.0

    def run(self, test):
        """Run `test(a, b)`, and check that every payload was handled exactly once."""
        if self.transport == "simulator":
            run_in_virtual_time(self._main(test))
        else:
            self.monkeypatch.setattr(instance, "UdpSocket", self.network)
            virtual_time.run(self._main(test))
        assert self.runs == Counter(self.sent)

    async def _main(self, test):
        self.config = PlumtreeConfig.lan(
            eager_fanout=1,
            lazy_fanout=1,
            max_peers=2,
            max_message_size=2 * LARGE_BYTES,
            engine="aioquic" if self.transport == "simulator" else self.transport,
        )
        self.nodes = nodes = [self.node(name) for name in "abcd"]
        async with contextlib.AsyncExitStack() as stack:
            for each in nodes:
                await stack.enter_async_context(each)
                if each is not nodes[0]:
                    await each.join([nodes[0].address])
            await asyncio.sleep(2 * UNWANTED_LINK_S)
            pairs = itertools.combinations(nodes, 2)
            await test(*next((a, b) for a, b in pairs if inside.link(a, b.id) is None))
            await asyncio.sleep(2.0)  # for one-way messages
            assert [each.stats()["errors"] for each in nodes] == [0] * len(nodes)

    def node(self, name):
        new = node(self.pki, name, self.config, Recorder(self.runs))
        new.handler("work", self._work, concurrency=200)
        builtin = Builtin(lambda _: True, Recorder(self.runs).on_request)
        inside.handlers(new).add_builtins({BUILTIN: builtin})
        return new

    async def crash(self, victim):
        """Stop a node, and lose its closes."""
        self.lose_closes()
        self.nodes.remove(victim)
        runtime_of(victim).abort()
        await victim.shutdown()

    async def _work(self, request):
        self.runs[request.payload] += 1
        await asyncio.sleep(self.work_s)
        return request.payload

    async def call(self, caller, target, kind="request", timeout_s=5.0):
        payload = b"%s %d" % (kind.encode(), next(self.numbers))
        if kind == "large":
            payload = payload.ljust(LARGE_BYTES)
        self.sent.append(payload)
        match kind:
            case "message":
                await caller.send(target.id, payload)
                return
            case "request" | "large":
                reply = await caller.request(target.id, payload, timeout_s, handler="work")
            case "delegate":
                reply = await caller.request(target.id, payload, timeout_s)
            case "any":
                reply = await caller.request_any(payload, handler="work", among=[target.id])
            case "all":
                replies = caller.request_all(payload, handler="work", among=[target.id])
                (reply,) = [each.payload async for each in replies]
            case "builtin":
                request = OutgoingRequest(BUILTIN, payload, b"", timeout_s)
                reply = await inside.requests(caller).request(target.id, request)
        assert reply == payload

    def lose_closes(self):
        """Lose every CONNECTION_CLOSE from now on."""
        transmit = Link.transmit

        def transmit_unless_closed(link, now):
            packets = transmit(link, now)
            return [] if link.state in ENDED_STATES else packets

        self.monkeypatch.setattr(Link, "transmit", transmit_unless_closed)
        self.monkeypatch.setattr(LinkEnd, "_closed_by_peer", lambda *_: None)

    @contextlib.contextmanager
    def outage(self, source, target):
        """Lose all packets from `source` to `target`."""
        link = inside.link(source, target.id)
        if self.transport == "simulator":
            link.end.network.cut(source.id, target.id)
            yield
            link.end.network.heal()
        else:
            self.network.cut_paths.add((inside.link(target, source.id).address, link.address))
            yield
            self.network.cut_paths.clear()


@pytest.fixture(params=["simulator", *engines.ON_BOTH])
def scene(request, pki, monkeypatch):
    return Scene(request.param, pki, monkeypatch)


def link_count(a, b):
    return (inside.link(a, b.id) is not None) + (inside.link(b, a.id) is not None)


async def open_idle_link(a, b):
    await until(lambda: link_count(a, b) == 0, interval_s=0.1)
    inside.dialer(a).dial_member(b.id)
    await until(lambda: link_count(a, b) == 2)
    await asyncio.sleep(0.5)


def start_closing(a, b):
    """Have `a` close its idle link to `b` now, as it would after UNWANTED_LINK_S."""
    inside.perform(a, [Disconnect(b.id)])
    inside.turn(a)


def allow_only_neighbors(server):
    inside.overlay(inside.core(server)).max_links = 2


KINDS = ("request", "any", "all", "delegate", "large", "builtin", "message")


@pytest.mark.parametrize("kind", sweep(KINDS, ci=["request", "large", "message"]))
def test_request_after_a_lost_close_succeeds(scene, kind):
    async def test(a, b):
        scene.lose_closes()
        await open_idle_link(a, b)
        start_closing(a, b)
        await until(lambda: inside.link(a, b.id) is None)
        await asyncio.sleep(0.5)
        assert inside.link(b, a.id) is not None
        await scene.call(b, a, kind, timeout_s=0.5)

    scene.run(test)


@pytest.mark.parametrize("kind", sweep(KINDS, ci=["request", "large", "message"]))
def test_request_that_crosses_the_close_succeeds(scene, kind):
    async def test(a, b):
        await open_idle_link(a, b)
        link = inside.link(b, a.id)
        scene.work_s = 1.0
        start_closing(a, b)
        await asyncio.gather(scene.call(b, a, kind), scene.call(a, b, kind))
        assert inside.link(b, a.id) is link

    scene.run(test)


@pytest.mark.parametrize("is_close_lost", [False, True])
def test_requests_succeed_at_every_step_of_the_close(scene, is_close_lost):
    async def test(a, b):
        if is_close_lost:
            scene.lose_closes()
        for delay_s, pair in itertools.product((0.0005, 0.0015, 0.0025), ((a, b), (b, a))):
            await open_idle_link(a, b)
            start_closing(a, b)
            await asyncio.sleep(delay_s)
            await asyncio.gather(*(scene.call(*pair, kind) for kind in KINDS))

    scene.run(test)


def test_link_closes_when_its_lease_expires(scene):
    async def test(a, b):
        scene.lose_closes()
        await scene.call(a, b)
        await until(lambda: link_count(a, b) < 2, LINGER_S + 3.0)
        await asyncio.gather(scene.call(a, b), scene.call(b, a))

    scene.run(test)


def test_held_requests_do_not_close_the_link_that_the_peer_has_redialed(scene):
    async def call_after(iterations, caller, target):
        for _ in range(iterations):
            await asyncio.sleep(0)
        await scene.call(caller, target)

    async def test(a, b):
        scene.lose_closes()
        await open_idle_link(a, b)
        start_closing(a, b)
        await until(lambda: inside.link(a, b.id) is None)
        redialing = asyncio.create_task(scene.call(a, b))
        await asyncio.sleep(0.2)
        await asyncio.gather(redialing, *(call_after(each, b, a) for each in range(8)))

    scene.run(test)


def test_both_sides_choose_the_same_of_two_links_after_a_lost_close(scene):
    async def test(a, b):
        scene.lose_closes()
        await open_idle_link(a, b)
        address = inside.link(a, b.id).address
        start_closing(a, b)
        await until(lambda: inside.link(a, b.id) is None)
        for _ in range(2):
            inside.endpoint(a).dial(address, b.id, inside.now(a))
        inside.turn(a)
        await scene.call(a, b)
        await asyncio.sleep(0.5)
        if scene.transport != "simulator":
            assert not inside.peer_links(inside.endpoint(b))[a.id].candidates

    scene.run(test)


def test_burst_from_the_side_that_closed_succeeds(scene):
    async def test(a, b):
        scene.lose_closes()
        await open_idle_link(a, b)
        start_closing(a, b)
        await until(lambda: inside.link(a, b.id) is None)
        await asyncio.gather(*(scene.call(a, b) for _ in range(100)))

    scene.run(test)


@pytest.mark.parametrize("is_reply_lost", [False, True])
def test_requests_succeed_after_an_outage_during_the_close(scene, is_reply_lost):
    async def test(a, b):
        await open_idle_link(a, b)
        with scene.outage(*((b, a) if is_reply_lost else (a, b))):
            start_closing(a, b)
            await asyncio.sleep(3.0)
        await asyncio.gather(scene.call(a, b, timeout_s=10), scene.call(b, a, timeout_s=10))

    scene.run(test)


def test_request_succeeds_if_the_link_is_replaced_during_the_close(scene):
    async def test(a, b):
        await open_idle_link(a, b)
        scene.monkeypatch.setattr(closer.LinkCloser, "receive", lambda *_: None)
        start_closing(a, b)
        await asyncio.sleep(0.1)
        call = asyncio.create_task(scene.call(a, b))
        await asyncio.sleep(0.1)
        assert not scene.runs
        inside.endpoint(b).replace(a.id, inside.now(b))
        inside.turn(b)
        await call

    scene.run(test)


def test_request_does_not_wait_for_the_answer_of_a_peer_that_has_restarted(scene):
    async def test(a, b):
        await open_idle_link(a, b)
        await scene.crash(b)
        start_closing(a, b)
        async with scene.node(b.id.name) as restarted:
            await restarted.join([next(each.address for each in scene.nodes if each is not a)])
            await scene.call(a, restarted, timeout_s=3.0)

    scene.run(test)


def test_held_request_fails_once_the_peer_is_declared_dead(scene):
    async def test(a, b):
        await open_idle_link(a, b)
        await scene.crash(b)
        start_closing(a, b)
        sending = asyncio.create_task(a.send(b.id, b"never sent"))
        await until(lambda: all(each.node_id != b.id or each.state is DEAD for each in a.members()))
        with pytest.raises(LinkError, match="has failed, so nothing was sent"):
            await asyncio.wait_for(sending, 1.5)

    scene.run(test)


def test_link_is_not_reopened_after_a_lost_close(scene):
    async def test(a, b):
        scene.lose_closes()
        await open_idle_link(a, b)
        links_up = a.stats()["links_up"]
        start_closing(a, b)
        await asyncio.sleep(20.0)
        assert link_count(a, b) == 0
        assert a.stats()["links_up"] == links_up

    scene.run(test)


def test_key_request_does_not_wait_for_a_lost_close(scene):
    async def test(a, b):
        scene.lose_closes()
        await open_idle_link(a, b)
        start_closing(a, b)
        await until(lambda: inside.link(a, b.id) is None)
        inside.perform(b, [Send(a.id, KeyRequest(bytes(16), bytes(32)))])
        await until(lambda: link_count(a, b) == 0, 0.1)

    scene.run(test)


def test_link_limit_lets_pending_requests_finish(scene):
    async def test(a, b):
        allow_only_neighbors(b)
        scene.work_s = 3.0
        await asyncio.gather(*(scene.call(a, b, kind) for kind in KINDS))
        assert inside.core(b).links_shed
        await until(lambda: link_count(a, b) == 0, 1.0)
        await scene.call(a, b)

    scene.run(test)


def test_peer_that_wants_a_shed_link_gives_it_up_without_a_redirect(scene):
    async def test(a, b):
        await scene.call(a, b)
        link = inside.link(a, b.id)
        inside.perform(b, [Shed(a.id)])
        inside.turn(b)
        await until(lambda: inside.link(a, b.id) is not link, 1.0)

    scene.run(test)


def test_link_limit_closes_a_link_in_constant_use_without_failing_a_request(scene):
    async def keep_calling(a, b, delay_s):
        link = inside.link(a, b.id)
        await asyncio.sleep(delay_s)
        while inside.link(a, b.id) is link:
            await scene.call(a, b)

    async def test(a, b):
        await open_idle_link(a, b)
        allow_only_neighbors(b)
        scene.work_s = 1.0
        async with asyncio.timeout(closer.HOLD_AFTER_S + 5.0):
            await asyncio.gather(keep_calling(a, b, 0.0), keep_calling(a, b, 0.5))

    scene.run(test)


def test_link_limit_does_not_wait_forever_for_a_request(scene):
    async def test(a, b):
        allow_only_neighbors(b)
        scene.work_s = 1_000.0
        with pytest.raises(ReplyLost):
            await scene.call(a, b, timeout_s=closer.CLOSE_AFTER_S + 2.0)

    scene.run(test)


def test_shed_link_closes_at_once_if_too_many_are_closing(scene):
    async def test(a, b):
        scene.monkeypatch.setattr(closer, "MAX_CLOSING", 0)
        allow_only_neighbors(b)
        scene.work_s = 3.0
        with pytest.raises(ReplyLost):
            await scene.call(a, b)

    scene.run(test)


@pytest.mark.parametrize("answer", [None, DirectKind.CLOSE_REFUSE])
def test_link_closes_although_the_peer_never_agrees(scene, answer):
    async def test(a, b):
        def receive(self, link, frame, now, receive=closer.LinkCloser.receive):
            if link.peer == b.id:
                receive(self, link, frame, now)
            elif answer is not None:
                link.send(Direct(answer, 0, b""))

        await open_idle_link(a, b)
        scene.monkeypatch.setattr(closer.LinkCloser, "receive", receive)
        scene.monkeypatch.setattr(inside.endpoint(b), "release_link", lambda *_: None)
        start_closing(a, b)
        await asyncio.sleep(closer.CLOSE_AFTER_S - 1.0)
        assert link_count(a, b) == 2
        await until(lambda: link_count(a, b) == 0, 2.0)
        await scene.call(a, b)

    scene.run(test)


def test_unsolicited_answers_are_ignored(scene):
    async def test(a, b):
        scene.work_s = 1.0
        call = asyncio.create_task(scene.call(a, b))
        await asyncio.sleep(0.5)
        for kind in (DirectKind.CLOSE_ACCEPT, DirectKind.CLOSE_REFUSE):
            inside.send(b, a.id, Direct(kind, 0, b""))
        await call

    scene.run(test)
