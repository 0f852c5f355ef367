"""What a node reports when its seeds reject it, and when they are silent."""

import logging
from functools import partial

import pytest

from plumtree_quic import HealthStatus, JoinError, Node, PlumtreeConfig, QuicConfig
from plumtree_quic.net.settings import NetSettings
from tests.rigs import inside
from tests.rigs.nodes import RecordingDelegate, node
from tests.rigs.pki import Pki
from tests.rigs.waiting import SPARE_HOST, until


def foreign_node(pki, other, kind):
    """Create a node that cannot join the cluster of `pki`, for the reason in `kind`."""
    own = (pki if kind == "cluster" else other).node("b")
    trusted = other if kind == "untrusted seed" else pki
    cluster = "other" if kind == "cluster" else "default"
    ca = trusted.ca_pem + (other.ca_pem if kind == "untrusted joiner" else b"")
    quic = QuicConfig.from_pem(cert=own.cert_pem, key=own.key_pem, ca=ca, cluster=cluster)
    return Node(quic, PlumtreeConfig.lan(), listen="127.0.0.1:0")


def has_failed(node, dials):
    return node.stats()["dials_refused"] + node.stats()["dials_failed"] >= dials


@pytest.mark.parametrize(
    ("kind", "expected"),
    [
        ("untrusted joiner", "rejected this node with TLS alert 48 (unknown_ca)"),
        ("untrusted seed", "rejected {} at step"),
        ("cluster", "{} is not in cluster 'other'; use a seed in that cluster"),
    ],
)
async def test_node_rejected_by_its_seed_is_degraded_with_the_reason(pki, caplog, kind, expected):
    async with node(pki, "a") as a, foreign_node(pki, Pki("test"), kind) as b:
        expected = expected.format(a.address)
        with pytest.raises(JoinError):
            await b.join([a.address], timeout=0.1)
        await until(lambda: b.health().status is HealthStatus.DEGRADED)
        (reason,) = b.health().reasons
        assert reason.startswith("isolated: none of 1 seeds accepts this node (last: ")
        assert expected in reason
        (pending,) = b.unsettled()
        assert pending.startswith(f"no seed has accepted this node: {a.address} (last error: ")
        assert expected in pending
        assert a.health().status is HealthStatus.HEALTHY
        # Repeated failures are logged only once.
        for count in (2, 3):
            with pytest.raises(JoinError):
                await b.join([a.address], timeout=0.1)
            await until(partial(has_failed, b, count))
    lines = [each for each in caplog.records if getattr(each, "event", "") == "dial.failed"]
    assert [expected in each.getMessage() for each in lines if each.levelno == logging.WARNING] == [
        True
    ]


@pytest.mark.slow
async def test_security_log_has_the_address_of_a_node_from_another_cluster(pki):
    watch = RecordingDelegate()
    async with node(pki, "a", delegate=watch) as a, foreign_node(pki, pki, "cluster") as b:
        with pytest.raises(JoinError):
            await b.join([a.address], timeout=0.1)
        await until(lambda: watch.of("handshake.rejected"))
        event = watch.of("handshake.rejected")[0]
        assert (event["reason"], event["address"]) == ("cluster name mismatch", b.address)
        await until(lambda: b.stats()["net_refused_by_peer"])
        assert a.stats()["net_refused_wrong_cluster"]
        assert not a.stats()["net_refused_by_peer"]


async def test_join_error_explains_that_the_seed_denies_the_instance(pki, tmp_path):
    policy = tmp_path / "policy.toml"
    policy.write_text(
        '[[allow]]\nidentities = ["/node/*"]\nmay = ["join"]\n'
        '[deny_certificates]\nidentities = ["spiffe://test/node/b#w1"]\n'
    )
    async with node(pki, "a", policy=policy) as a, node(pki, "b", instance="w1") as b:
        with pytest.raises(JoinError):
            await b.join([a.address], timeout=0.1)
        # The handshake continues after the timeout, and the next join reports how it ended.
        await until(lambda: "not allowed" in str(inside.dialer(b).last_seed_error))
        with pytest.raises(
            JoinError, match=r"rejected this node \(record is not allowed.*its policy"
        ):
            await b.join([a.address], timeout=0.1)


async def test_rejection_does_not_degrade_a_node_that_is_still_joining(pki):
    async with node(pki, "a") as a, foreign_node(pki, Pki("test"), "untrusted seed") as b:
        inside.dialer(b).dial_seeds([a.address])
        await until(inside.dialer(b).seed_rejection)
        assert b.health().status is HealthStatus.HEALTHY


@pytest.mark.slow
@pytest.mark.parametrize("then", ["silent", "unknown"])
async def test_node_with_silent_or_unresolvable_seeds_is_healthy(pki, monkeypatch, then):
    monkeypatch.setattr(
        "plumtree_quic.driver.driver.NetSettings", partial(NetSettings, handshake_s=0.5)
    )
    known = True

    def getaddrinfo(_host, port, **_):
        if not known:
            raise OSError("no such name")
        return [(2, 2, 17, "", (SPARE_HOST, port))]

    async with foreign_node(pki, Pki("test"), "untrusted seed") as b:
        monkeypatch.setattr("socket.getaddrinfo", getaddrinfo)
        async with node(pki, "a", listen=f"{SPARE_HOST}:0") as a:
            with pytest.raises(JoinError):
                await b.join([f"seed.test:{a.address.rpartition(':')[2]}"], timeout=0.1)
            await until(lambda: b.health().status is HealthStatus.DEGRADED)
        known = then == "silent"
        await until(lambda: b.health().status is HealthStatus.HEALTHY)
        assert b.peer_count() == 0
