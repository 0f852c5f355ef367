"""Denying replicas that share an identity but have their own certificates, as with SPIRE.

The replicas have different key types and different intermediate CAs.
"""

import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from plumtree_quic import PlumtreeConfig
from tests.rigs import inside
from tests.rigs.nodes import RecordingDelegate, collect, node, running
from tests.rigs.site import ALLOW_ALL
from tests.rigs.waiting import until

pytestmark = pytest.mark.slow

KEY_TYPES = ("p256", "p384", "p521", "ed25519")


@pytest.fixture(autouse=True)
def fast_reload(monkeypatch):
    """Check the files five times a second."""
    monkeypatch.setattr("plumtree_quic.node.lifecycle.CHECK_INTERVAL_S", 0.2)


class Shop:
    """Four replicas of the identity api, and another service. They share a policy file."""

    def __init__(self, pki, folder):
        self.policy = folder / "policy.toml"
        self.policy.write_text(ALLOW_ALL)
        self.certs = [
            pki.node("api", key_type=each, issuer=pki.authority(f"CA for {each}"))
            for each in KEY_TYPES
        ]
        self.watches = {}
        self.other = self.node(pki, pki.node("shop"))
        self.api = [
            self.node(pki, cert, instance=name)
            for name, cert in zip(KEY_TYPES, self.certs, strict=True)
        ]

    def node(self, pki, cert, **options):
        config, watch = PlumtreeConfig.lan(shutdown_timeout=0.4), RecordingDelegate()
        replica = node(pki, cert=cert, config=config, delegate=watch, policy=self.policy, **options)
        self.watches[replica] = watch
        return replica

    def deny(self, text):
        new = self.policy.with_suffix(".new")
        new.write_text(f"{ALLOW_ALL}[deny_certificates]\n{text}\n")
        new.rename(self.policy)


def certificate(cert, _name):
    return f'sha256 = ["{cert.cert.fingerprint(hashes.SHA256()).hex()}"]'


def key(cert, _name):
    spki = cert.cert.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    digest = hashes.Hash(hashes.SHA256())
    digest.update(spki)
    return f'spki_sha256 = ["{digest.finalize().hex()}"]'


def serial(cert, _name):
    issuer = cert.cert.issuer.rfc4514_string()
    return f'serials = [{{ issuer = "{issuer}", serials = ["0x{cert.cert.serial_number:x}"] }}]'


def instance(_cert, name):
    return f'identities = ["{name}"]'


@pytest.mark.parametrize("deny_entry", [serial, certificate, key, instance])
async def test_deny_entry_disconnects_only_the_matching_replica(pki, tmp_path, deny_entry):
    shop = Shop(pki, tmp_path)
    async with running(shop.other, *shop.api) as nodes:
        stolen = shop.api[1]
        others = [each for each in nodes if each is not stolen]
        shop.deny(deny_entry(shop.certs[1], stolen.id))
        await until(lambda: all(inside.link(each, stolen.id) is None for each in others))
        subscriptions = [each.subscribe() for each in others]
        for each in others:
            await each.broadcast(each.id.encode())
        for subscription in subscriptions:
            messages = await collect(subscription, len(others) - 1)
            assert all(message.payload == message.origin.encode() for message in messages)
        for each in others:
            watch = shop.watches[each]
            # A duplicate link may still await the Hello, which carries the instance name.
            peers = {event["peer"] for event in watch.of("revoked.closed")}
            assert peers <= {stolen.id, stolen.id.identity}
            assert set(watch.failed) <= {stolen.id}
        await until(lambda: not stolen.peers())


async def test_denied_identity_disconnects_all_its_replicas(pki, tmp_path):
    shop = Shop(pki, tmp_path)
    async with running(shop.other, *shop.api):
        shop.deny(f'identities = ["{shop.api[0].id.identity}"]')
        await until(lambda: not shop.other.peers())


async def test_instances_connect_to_a_member_without_an_instance_name(pki):
    """This happens during a rolling restart that introduces `instance`."""
    cert = pki.node("api")
    nodes = [node(pki, cert=cert, instance=name) for name in ("x", None, "y")]
    async with running(*nodes) as (first, unnamed, _):
        assert unnamed.id == first.id.identity
        assert {each.node_id for each in unnamed.peers()} == {nodes[0].id, nodes[2].id}
