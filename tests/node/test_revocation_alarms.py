"""A revocation alone is no loss. A consumer that misses a revoked signer's message is told."""

import asyncio
from random import Random

import attrs
import pytest

from plumtree_quic import wire
from plumtree_quic.messages.broadcast import Gossip
from plumtree_quic.messages.membership import Records
from plumtree_quic.testing import cluster
from tests.node.test_alarms import TOPIC, ignore, join_group, publisher
from tests.rigs import inside
from tests.rigs.durable import logged
from tests.rigs.nodes import running
from tests.rigs.private import quiet_config, virtual
from tests.rigs.site import Site
from tests.rigs.waiting import until
from tests.rigs.workers import Losses

pytestmark = pytest.mark.slow

TTL_S = 20
CONFIG = quiet_config(message_cache_ttl=TTL_S)


def revoked_keys(node):
    """Return the set of key IDs that a simulated node rejects."""
    return inside.driver(node).keys.verifier.revoked


def key_id(node):
    return inside.driver(node).trust.own_key_id


async def publish(node, count):
    for index in range(count):
        await node.broadcast(Random(index).randbytes(1_000), TOPIC)
        await asyncio.sleep(0.01)


@pytest.mark.parametrize("how", ["crl", "deny"])
@pytest.mark.parametrize("is_forged", [False, True])
async def test_revoked_signers_record_alarms_only_if_it_is_forged(tmp_path, caplog, how, is_forged):
    site = Site(tmp_path, "a", "b", "retired")
    async with running(*map(site.node, ("a", "b"))) as (a, b):
        async with site.node("retired") as retired:
            record = inside.core(retired).record
        if how == "crl":
            site.ca.revoke("retired")
            b.reload_credentials()
        else:
            site.rule('[[deny]]\nidentities = ["/node/retired"]\nmay = ["join"]')
            b.reload_policy()
        if is_forged:
            offset = record.raw.index(record.signature) + 10
            raw = record.raw[:offset] + bytes([record.raw[offset] ^ 1]) + record.raw[offset + 1 :]
            record = attrs.evolve(record, raw=raw)
        inside.send(a, b.id, Records((record,), ()))
        await until(lambda: b.stats()["gate_refused"])
        inside.status(b).report_losses()
        assert inside.status(b).alarms.watch.alarms["gate_refused"] == is_forged
        assert b.stats()["strikes"] == is_forged
        assert len(logged(caplog, "signature.refused")) == 1


@pytest.mark.parametrize("consumer", ["other topic", "subscriber", "declared group"])
@pytest.mark.parametrize("is_offline", [False, True])
@virtual
async def test_revoked_signers_bundles_alarm_only_if_a_consumer_needs_them(consumer, is_offline):
    losses = Losses()
    async with (
        cluster(2, config=CONFIG) as net,
        net.node("reader", delegate=losses) as reader,
        publisher(net, declares=consumer == "declared group") as web,
    ):
        if consumer == "declared group":
            join_group(reader)
        else:
            reader.subscriber(TOPIC if consumer == "subscriber" else "other", ignore)
        await net.converged()
        await publish(web, 1)
        revoked_keys(reader).add(key_id(web))
        partition = net.partition(reader) if is_offline else None
        if is_offline:
            await asyncio.sleep(60)  # until its links have closed, so that only digests remain
        await publish(web, 100)
        net.crash(web)
        if is_offline:
            partition.heal()
        await asyncio.sleep(5 * TTL_S)
        assert reader.stats()["gate_refused"] >= 100
        assert losses.counts["gate_refused"] == (0 if consumer == "other topic" else 100)
        assert consumer != "other topic" or losses.counts == {}


@pytest.mark.parametrize("topic", ["other", TOPIC])
@virtual
async def test_gap_of_revoked_bundles_alarms_only_if_a_consumer_needs_them(topic):
    losses = Losses()
    async with cluster(2, config=CONFIG) as net, net.node("reader", delegate=losses) as reader:
        reader.subscriber(topic, ignore)
        await net.converged()
        revoked_keys(reader).add(key_id(net[0]))
        await publish(net[0], 3)
        await asyncio.sleep(2 * TTL_S)
        revoked_keys(reader).clear()  # as if the publisher had loaded a new certificate
        await publish(net[0], 1)
        await asyncio.sleep(4 * TTL_S)
        assert reader.stats()["tree_ids_missed"] >= 3
        assert bool(losses.counts["tree_ids_missed"]) == (topic == TOPIC)


@virtual
async def test_rejected_bundles_are_fetched_once_the_revocation_is_lifted():
    async with cluster(3, config=quiet_config(message_cache_ttl=120)) as net:
        web, _, reader = net
        subscription = reader.subscribe(TOPIC)
        revoked_keys(reader).add(key_id(web))
        await publish(web, 20)
        await asyncio.sleep(40)
        assert subscription.pending == 0
        revoked_keys(reader).clear()
        inside.driver(reader).revalidate()
        await asyncio.sleep(60)
        assert subscription.pending == 20


@virtual
async def test_forged_bundle_that_names_a_revoked_certificate_alarms(caplog):
    losses = Losses()
    async with cluster(2, config=CONFIG) as net, net.node("reader", delegate=losses) as reader:
        await net.converged()
        await publish(net[0], 1)
        revoked_keys(reader).add(key_id(net[0]))
        raw = inside.signer(net[0]).build_bundle(2, [("other", b"true")], (), ()).raw
        inside.send(net[1], reader.id, Gossip(1, wire.parse_bundle(raw.replace(b"true", b"fake"))))
        await asyncio.sleep(2)
        assert losses.counts == {"gate_refused": 1}
    assert len(logged(caplog, "signature.refused")) == 1
