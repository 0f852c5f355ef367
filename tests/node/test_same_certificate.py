"""Two processes with one certificate: the newer one keeps running, and the older one stops."""

import asyncio
import logging

import pytest

from plumtree_quic import IdentityConflict, MemberState, Node, QuicConfig, wire
from plumtree_quic.ids import member_key
from plumtree_quic.messages.membership import StateUpdates
from plumtree_quic.proto.effects import Superseded
from plumtree_quic.security.signatures import SignatureKind
from tests.rigs import inside
from tests.rigs.nodes import RecordingDelegate, node, running
from tests.rigs.pki import Pki
from tests.rigs.relay import Relay
from tests.rigs.waiting import WAIT_S, until


async def read(iteration):
    return [each async for each in iteration]


async def stopped(first):
    """Wait until `first` has stopped, check the hint in its error, and return the error."""
    error = await asyncio.wait_for(first.wait_closed(), WAIT_S)
    assert isinstance(error, IdentityConflict)
    assert "its own certificate" in str(error)
    return error


def error_lines(caplog):
    return [each.getMessage() for each in caplog.records if each.levelno >= logging.ERROR]


async def test_all_waiters_learn_that_another_process_took_over(pki, caplog):
    async def run(first):
        async with first:
            await first.join([b.address])
            waiting.extend(
                asyncio.create_task(read(each))
                for each in (first.subscribe(), first.subscribe(order="fifo"), first.events())
            )
            await first.wait_closed()

    waiting = []
    async with node(pki, "b") as b:
        running = asyncio.create_task(run(first := node(pki, "a")))
        await until(lambda: len(waiting) == 3)
        async with node(pki, "a") as second:
            await second.join([b.address])
            error, address = await stopped(first), second.address
            assert address in str(error)
        for each in (running, *waiting):
            with pytest.raises(IdentityConflict, match=address):
                await asyncio.wait_for(each, WAIT_S)
    assert error_lines(caplog) == [str(error)]


async def test_periodic_check_that_is_due_during_a_conflict_logs_no_error(pki, caplog, monkeypatch):
    # The checks are then due in every iteration of the event loop.
    monkeypatch.setattr("plumtree_quic.node.lifecycle.CHECK_INTERVAL_S", 0)
    first = node(pki, "a")
    await first.start()
    first._runtime.on_superseded(Superseded(epoch=1))
    error = await stopped(first)
    assert error_lines(caplog) == [str(error)]


@pytest.mark.threat("rotation")
@pytest.mark.parametrize("initiator", ["older", "newer"])
async def test_conflict_is_detected_without_a_third_node(pki, caplog, initiator):
    """Two processes run with the same node ID. When they meet, the older one stops with
    `IdentityConflict`.
    """
    watch = RecordingDelegate()
    first, second = node(pki, "a", delegate=watch), node(pki, "a")
    await first.start()
    await asyncio.sleep(0.002)  # epochs are milliseconds
    await second.start()
    ends = (first, second) if initiator == "older" else (second, first)
    joining = asyncio.create_task(ends[0].join([ends[1].address], timeout=WAIT_S))
    error = await stopped(first)
    assert second.address in str(error)
    assert error_lines(caplog) == [str(error)]
    assert len(watch.of("identity.conflict")) == 1
    assert (first.health().status.value, first.health().reasons) == ("unhealthy", (str(error),))
    with pytest.raises(IdentityConflict):
        await first.broadcast(b"x")
    assert second.health().status.value == "healthy"
    joining.cancel()
    await asyncio.gather(joining, return_exceptions=True)
    await second.shutdown()
    assert await second.wait_closed() is None


async def test_one_of_two_nodes_that_dial_each_other_survives(pki):
    first, second = node(pki, "a"), node(pki, "a")
    await first.start()
    await asyncio.sleep(0.002)
    await second.start()
    inside.dialer(first).dial_seeds([second.address])
    inside.dialer(second).dial_seeds([first.address])
    await stopped(first)
    await second.broadcast(b"still here")
    await second.shutdown()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "hint"),
    [
        ({}, "its own certificate, or set instance='auto' on all that share one"),
        ({"instance": "web"}, "a unique instance name, or set instance='auto'"),
        # As if all pods advertised the name of their service.
        ({"instance": "auto", "advertise": "shared"}, "set a unique `advertise` for each"),
    ],
)
async def test_error_explains_how_processes_can_share_a_certificate(pki, silent, options, hint):
    if "advertise" in options:
        options = options | {"advertise": silent.replace("127.0.0.1", "localhost")}
    async with node(pki, "b") as b:
        first, second = node(pki, "a", **options), node(pki, "a", **options)
        await first.start()
        await first.join([b.address])
        async with second:
            await second.join([b.address])
            error = await asyncio.wait_for(first.wait_closed(), WAIT_S)
            assert isinstance(error, IdentityConflict)
            assert f"is running as {second.id} at {second.address}" in str(error)
            assert hint in str(error)
            await second.broadcast(b"still here")


async def test_seed_that_loops_back_to_the_node_is_no_conflict(pki, caplog):
    """For example, the address of a load balancer."""
    async with Relay(seed=1) as relay, node(pki, "a") as a:
        assert await a.join([relay.add("a", a.address)], timeout=WAIT_S) == 0
        await a.broadcast(b"alone")
        assert a.peer_count() == 0
    assert [each for each in caplog.records if each.levelno >= logging.WARNING] == []


async def test_wait_closed_can_be_cancelled_and_normally_returns_none(pki):
    async with node(pki, "a") as a:
        waiting = asyncio.create_task(a.wait_closed())
        await asyncio.sleep(0)
        waiting.cancel()
        await asyncio.gather(waiting, return_exceptions=True)
        await a.broadcast(b"still running")
        waiting = asyncio.create_task(a.wait_closed())
    assert await waiting is None
    never_started = node(pki, "b")
    await never_started.shutdown()
    assert await never_started.wait_closed() is None


@pytest.mark.slow
async def test_instance_stops_if_another_process_signs_its_leave(pki, caplog):
    """The signer is a key thief or a misconfigured sibling. Peers consider the instance gone."""
    cert = pki.node("api")
    victim, thief = (node(pki, cert=cert, instance=name) for name in ("victim", "thief"))
    async with running(node(pki, "b"), thief) as (b, _):
        await victim.start()
        await victim.join([b.address])
        leave_update = wire.build_update(
            target=member_key(victim.id),
            epoch=inside.signer(victim).epoch,
            incarnation=0,
            state=MemberState.LEFT,
            signer=member_key(victim.id),
            instance=victim.id.instance,
            **inside.signer(thief).signing_args(SignatureKind.STATE_UPDATE),
        )
        inside.send(thief, b.id, StateUpdates((leave_update,)))
        error = await asyncio.wait_for(victim.wait_closed(), WAIT_S)
        assert isinstance(error, IdentityConflict)
        assert "announced that it is leaving the cluster" in str(error)
        assert error_lines(caplog) == [str(error)]
        # A restart has a later epoch, to which the leave does not apply.
        async with node(pki, cert=cert, instance="victim", seeds=[b.address]) as again:
            await until(lambda: again.id in [each.node_id for each in b.peers()])
            await again.broadcast(b"back")
            await until(lambda: b.stats()["messages_delivered"] == 1)


async def test_rejection_by_a_peer_with_our_identity_is_no_conflict(pki):
    other = Pki("test")
    cert = other.node("a")
    quic = QuicConfig.from_pem(cert=cert.cert_pem, key=cert.key_pem, ca=other.ca_pem + pki.ca_pem)
    watch = RecordingDelegate()
    async with node(pki, "a") as first, Node(quic, listen="127.0.0.1:0", delegate=watch) as second:
        joining = asyncio.create_task(second.join([first.address], timeout=WAIT_S))
        await until(lambda: second.stats()["net_refused_by_peer"])
        joining.cancel()
    assert watch.of("identity.conflict") == []
