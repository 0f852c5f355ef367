"""The Prometheus metrics of a running node match what happened."""

import asyncio
import time

import pytest
from prometheus_client import CollectorRegistry
from prometheus_client.openmetrics import parser as openmetrics
from prometheus_client.parser import text_string_to_metric_families

from plumtree_quic import JoinError, Node, PlumtreeConfig, QuicConfig, SqliteStore
from plumtree_quic.admin.metrics import NodeMetrics, render
from plumtree_quic.config import SyncConfig
from plumtree_quic.net.rejections import REJECTION_REASONS
from plumtree_quic.security.pki.identity import Step
from plumtree_quic.testing import run_in_virtual_time
from tests.rigs import inside
from tests.rigs.nodes import cluster, joined, node
from tests.rigs.pki import Pki
from tests.rigs.waiting import linked, until


def scrape(node):
    """Return a mapping from (sample name, *label values) to the value."""
    body, content_type = render(node)
    assert content_type.startswith("text/plain")
    return {
        (sample.name, *sample.labels.values()): sample.value
        for family in text_string_to_metric_families(body.decode())
        for sample in family.samples
    }


async def test_nodes_in_one_process_have_separate_metrics(pki):
    async with cluster(pki, "ab") as (a, b):
        for _ in range(5):
            await a.broadcast(b"x" * 300)
        await until(lambda: b.stats()["messages_delivered"] == 5)
        of_a, of_b = scrape(a), scrape(b)
    assert of_a["plumtree_messages_broadcast_total",] == 5
    assert of_b["plumtree_messages_broadcast_total",] == 0
    assert of_a["plumtree_messages_delivered_total",] == 0
    assert of_b["plumtree_messages_delivered_total",] == 5
    assert of_b["plumtree_delivery_latency_seconds_count",] == 5
    assert of_b["plumtree_message_hops_bucket", "1.0"] == 5
    assert of_a["plumtree_message_size_bytes_bucket", "256.0"] == 0
    assert of_a["plumtree_message_size_bytes_bucket", "1024.0"] == 5


async def test_labels_never_name_a_member(pki):
    """Each name would add a time series, and instance names are unbounded."""
    async with node(pki, "api", instance="a") as a:
        alone = set(scrape(a))
        async with node(pki, "api", instance="b") as b, node(pki, "api", instance="c") as c:
            await joined(a, b, c)
            await b.broadcast(b"x")
            await until(lambda: a.stats()["messages_delivered"])
            assert set(scrape(a)) == alone


@pytest.mark.slow
async def test_received_copies_equal_deliveries_plus_duplicates(pki):
    async with cluster(pki, "abc") as nodes:
        for number in range(20):
            await nodes[number % 3].broadcast(b"x")
        await until(lambda: sum(each.stats()["messages_delivered"] for each in nodes) == 40)

        def total(name, *labels):
            return sum(scrape(each)[f"plumtree_messages_{name}_total", *labels] for each in nodes)

        # The last copies may still be in flight.
        await until(
            lambda: (
                total("duplicate") > 0
                and total("received", "gossip") + total("received", "sync")
                == 40 + total("duplicate")
            )
        )


async def test_grafted_messages_are_counted_and_timed(pki):
    config = PlumtreeConfig.lan(sync=SyncConfig(sync_interval=0.1))
    async with cluster(pki, "ab", config) as (a, b):
        inside.driver(a)._push = lambda effect, now: None
        await a.broadcast(b"this is never pushed")
        await until(lambda: b.stats()["messages_delivered"] == 1)
        of_a, of_b = scrape(a), scrape(b)
    assert of_b["plumtree_messages_received_total", "sync"] == 1
    assert of_b["plumtree_graft_sent_total",] >= 1
    assert of_b["plumtree_graft_success_total",] == 1
    assert of_b["plumtree_graft_latency_seconds_count",] == 1
    assert of_a["plumtree_graft_received_total",] >= 1
    assert of_a["plumtree_sync_repairs_sent_total", "cache"] >= 1
    assert of_b["plumtree_lane_received_bytes_total", "sync"] > len(b"this is never pushed")


@pytest.mark.parametrize("pause_s", [0.0, 0.3])
def test_ihave_batch_sizes_add_up_to_the_ihaves_sent(pki, pause_s):
    async def publish():
        async with cluster(pki, "abc") as nodes:
            asyncio.get_running_loop().call_soon(time.sleep, pause_s)
            # Bundles are pushed on every link until the first prunes arrive, which a pause delays.
            # Only then does the tree leave a lazy link.
            for _ in range(5):
                await nodes[0].broadcast(b"x")
                await asyncio.sleep(1)
            return [scrape(each) for each in nodes]

    scrapes = run_in_virtual_time(publish())
    sent = [values["plumtree_ihave_sent_total",] for values in scrapes]
    assert sum(sent) > 0
    assert [values["plumtree_ihave_batch_size_sum",] for values in scrapes] == sent


async def test_link_counters_survive_the_link(pki):
    async with node(pki, "a") as a:
        async with node(pki, "b") as b:
            await b.join([a.address])
            await linked((a, b))
            before = scrape(a)
        await until(lambda: not a.peers())
        await until(lambda: scrape(a)["plumtree_quic_connections",] == 0)
        after = scrape(a)
    assert before["plumtree_peer_count",] == 1
    assert (after["plumtree_peer_added_total",], after["plumtree_peer_removed_total",]) == (1, 1)
    assert after["plumtree_quic_disconnections_total", "going_away"] == 1
    assert after["plumtree_members", "left"] == 1
    assert before["plumtree_lane_sent_bytes_total", "control"] > 0
    for name, value in before.items():
        if name[0].endswith("_total"):
            assert after[name] >= value, name


async def test_rejected_handshake_is_counted_on_both_sides(pki):
    other = Pki("test")
    cert = other.node("b")
    # It trusts our CA, but we do not trust its CA.
    ca = pki.ca_pem + other.ca_pem
    quic = QuicConfig.from_pem(cert=cert.cert_pem, key=cert.key_pem, ca=ca)
    async with node(pki, "a") as a, Node(quic, listen="127.0.0.1:0") as untrusted:
        with pytest.raises(JoinError):
            await untrusted.join([a.address], timeout=0.1)
        await until(lambda: scrape(untrusted)["plumtree_dials_failed_total", "refused"] > 0)
        assert scrape(untrusted)["plumtree_handshakes_refused_total", "by_peer"] > 0
        assert scrape(a)["plumtree_handshakes_refused_total", "untrusted"] > 0
        assert scrape(a)["plumtree_handshakes_total",] == 0


def test_every_validation_step_has_its_own_reason():
    assert {step.label for step in Step} <= set(REJECTION_REASONS)
    assert len(set(REJECTION_REASONS)) == len(REJECTION_REASONS)


async def test_store_metrics_exist_only_with_a_store(pki, tmp_path):
    async with node(pki, "a", store=SqliteStore(tmp_path / "messages.db")) as a:
        await a.broadcast(b"kept")
        values = scrape(a)
        assert values["plumtree_store_messages",] == 1
        assert values["plumtree_store_commits_total",] >= 1
        assert values["plumtree_store_errors_total", "commit"] == 0
    async with node(pki, "a") as a:
        assert not any(name[0].startswith("plumtree_store") for name in scrape(a))


async def test_latency_clamps_clock_skew_and_ignores_old_messages(pki):
    async with cluster(pki, "ab") as (a, b):
        real = inside.signer(a).signing_args
        for offset_ms in (5_000, -3_600_000):
            inside.signer(a).signing_args = lambda kind, offset_ms=offset_ms: (
                real(kind) | {"signed_at": real(kind)["signed_at"] + offset_ms}
            )
            await a.broadcast(b"x")
            await asyncio.sleep(0)
        await until(lambda: b.stats()["messages_delivered"] >= 1)
        values = scrape(b)
    assert values["plumtree_delivery_latency_seconds_bucket", "0.001"] == 1
    assert values["plumtree_delivery_latency_seconds_sum",] == 0
    assert values["plumtree_delivery_latency_seconds_count",] == 1


async def test_stopped_node_exports_only_its_health(pki):
    a = node(pki, "a")
    assert {name for name, *_ in scrape(a) if name.startswith("plumtree_")} == {
        "plumtree_health_status"
    }
    async with a:
        assert scrape(a)["plumtree_health_status",] == 0
    assert scrape(a)["plumtree_health_status",] == 2


async def test_openmetrics_format_is_supported(pki):
    async with node(pki, "a") as a:
        body, content_type = render(
            a, "application/openmetrics-text;version=1.0.0,text/plain;q=0.5"
        )
    assert content_type.startswith("application/openmetrics-text; version=1.0.0")
    families = list(openmetrics.text_string_to_metric_families(body.decode()))
    assert "plumtree_messages_broadcast" in {family.name for family in families}


@pytest.mark.parametrize(
    "accept", ["*/*", ";;,=", "text/plain;version=x", "application/openmetrics-text;version=1.."]
)
async def test_unusable_accept_header_gets_the_text_format(pki, accept):
    body, content_type = render(node(pki, "a"), accept)
    assert content_type == "text/plain; version=0.0.4; charset=utf-8"
    assert b"plumtree_health_status 2.0" in body


async def test_collector_works_in_an_application_registry(pki):
    async with node(pki, "a") as a:
        registry = CollectorRegistry(auto_describe=True)
        registry.register(NodeMetrics(a))
        assert registry.get_sample_value("plumtree_members", {"state": "alive"}) == 1
        # Two nodes in one registry would be indistinguishable.
        with pytest.raises(ValueError, match="plumtree_messages_broadcast"):
            registry.register(NodeMetrics(a))
