"""A node that others refuse: what it says of that, and what it says when nobody is there."""

import logging
from functools import partial

import pytest

from plumtree_quic import HealthStatus, JoinError, Node, PlumtreeConfig, QuicConfig
from plumtree_quic.net.settings import NetSettings
from tests.rigs import inside
from tests.rigs.nodes import Watch, node
from tests.rigs.pki import Pki
from tests.rigs.waiting import ASIDE, until


def stranger(pki, other, kind):
    """A node that does not belong to those of `pki`, for one of three reasons."""
    own = (pki if kind == "cluster" else other).node("b")
    trusted = other if kind == "we refuse" else pki
    cluster = "other" if kind == "cluster" else "default"
    ca = trusted.ca_pem + (other.ca_pem if kind == "they refuse" else b"")
    quic = QuicConfig.from_pem(cert=own.cert_pem, key=own.key_pem, ca=ca, cluster=cluster)
    return Node(quic, PlumtreeConfig.lan(), listen="127.0.0.1:0")


def has_failed(node, dials):
    return node.stats()["dials_refused"] + node.stats()["dials_failed"] >= dials


@pytest.mark.parametrize(
    ("kind", "why"),
    [
        ("they refuse", "refused us with TLS alert 48 (unknown_ca)"),
        ("we refuse", "we refused {} at step"),
        ("cluster", "{} belongs to another cluster than 'other'"),
    ],
)
async def test_who_is_alone_because_its_seed_refuses_it_is_degraded_and_says_why(
    pki, caplog, kind, why
):
    async with node(pki, "a") as a, stranger(pki, Pki("test"), kind) as b:
        why = why.format(a.address)
        with pytest.raises(JoinError):
            await b.join([a.address], timeout=0.1)
        await until(lambda: b.health().status is HealthStatus.DEGRADED)
        (reason,) = b.health().reasons
        assert reason.startswith("alone: none of 1 seeds lets us in (last: ")
        assert why in reason
        (waits,) = b.unsettled()
        assert waits.startswith(f"no seed has let us in: {a.address} (last: ")
        assert why in waits
        assert a.health().status is HealthStatus.HEALTHY
        # Again and again, and told once.
        for count in (2, 3):
            with pytest.raises(JoinError):
                await b.join([a.address], timeout=0.1)
            await until(partial(has_failed, b, count))
    lines = [each for each in caplog.records if getattr(each, "event", "") == "dial.failed"]
    assert [why in each.getMessage() for each in lines if each.levelno == logging.WARNING] == [True]


async def test_the_security_log_names_the_address_of_a_node_from_another_cluster(pki):
    watch = Watch()
    async with node(pki, "a", delegate=watch) as a, stranger(pki, pki, "cluster") as b:
        with pytest.raises(JoinError):
            await b.join([a.address], timeout=0.1)
        await until(lambda: watch.of("handshake.rejected"))
        told = watch.of("handshake.rejected")[0]
        assert (told["reason"], told["address"]) == ("another cluster", b.address)
        await until(lambda: b.stats()["net_refused_by_peer"])
        assert a.stats()["net_refused_wrong_cluster"]
        assert not a.stats()["net_refused_by_peer"]


async def test_a_process_that_its_seed_denies_is_told_so(pki, tmp_path):
    policy = tmp_path / "policy.toml"
    policy.write_text(
        '[[allow]]\nidentities = ["/node/*"]\nmay = ["join"]\n'
        '[deny_certificates]\nidentities = ["spiffe://test/node/b#w1"]\n'
    )
    async with node(pki, "a", policy=policy) as a, node(pki, "b", instance="w1") as b:
        with pytest.raises(JoinError, match=r"refused us \(record is not allowed.*its policy"):
            await b.join([a.address], timeout=1)


async def test_who_may_still_join_is_not_degraded_by_a_refusal(pki):
    async with node(pki, "a") as a, stranger(pki, Pki("test"), "we refuse") as b:
        inside.dialler(b).dial_seeds([a.address])
        await until(inside.dialler(b).seed_rejection)
        assert b.health().status is HealthStatus.HEALTHY


@pytest.mark.parametrize("then", ["silent", "unknown"])
async def test_who_is_alone_because_its_seeds_are_silent_or_unknown_is_healthy(
    pki, monkeypatch, then
):
    monkeypatch.setattr(
        "plumtree_quic.driver.driver.NetSettings", partial(NetSettings, handshake_s=0.5)
    )
    known = True

    def getaddrinfo(_host, port, **_):
        if not known:
            raise OSError("no such name")
        return [(2, 2, 17, "", (ASIDE, port))]

    async with stranger(pki, Pki("test"), "we refuse") as b:
        monkeypatch.setattr("socket.getaddrinfo", getaddrinfo)
        async with node(pki, "a", listen=f"{ASIDE}:0") as a:
            with pytest.raises(JoinError):
                await b.join([f"seed.test:{a.address.rpartition(':')[2]}"], timeout=0.1)
            await until(lambda: b.health().status is HealthStatus.DEGRADED)
        known = then == "silent"
        await until(lambda: b.health().status is HealthStatus.HEALTHY)
        assert b.peer_count() == 0
