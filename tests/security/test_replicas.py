"""Replicas of one identity with certificates of their own, as SPIRE issues them: what stops which.

Their keys are of different kinds, and come from different intermediate CAs.
"""

import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from plumtree_quic import PlumtreeConfig
from tests.rigs import inside
from tests.rigs.nodes import Watch, collect, node, running
from tests.rigs.site import ALL
from tests.rigs.waiting import until

KEY_TYPES = ("p256", "p384", "p521", "ed25519")


@pytest.fixture(autouse=True)
def impatient(monkeypatch):
    """Files are looked at five times a second."""
    monkeypatch.setattr("plumtree_quic.node.lifecycle.CHECK_INTERVAL_S", 0.2)


class Shop:
    """Four replicas of the identity api, and another service. They share a policy file."""

    def __init__(self, pki, folder):
        self.policy = folder / "policy.toml"
        self.policy.write_text(ALL)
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
        config, watch = PlumtreeConfig.lan(shutdown_timeout=0.4), Watch()
        made = node(pki, cert=cert, config=config, delegate=watch, policy=self.policy, **options)
        self.watches[made] = watch
        return made

    def deny(self, text):
        new = self.policy.with_suffix(".new")
        new.write_text(f"{ALL}[deny_certificates]\n{text}\n")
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


@pytest.mark.parametrize("how", [serial, certificate, key, instance])
async def test_what_is_denied_stops_the_replica_that_it_names_and_no_other(pki, tmp_path, how):
    shop = Shop(pki, tmp_path)
    async with running(shop.other, *shop.api) as nodes:
        stolen = shop.api[1]
        others = [each for each in nodes if each is not stolen]
        shop.deny(how(shop.certs[1], stolen.id))
        await until(lambda: all(inside.link(each, stolen.id) is None for each in others))
        subscriptions = [each.subscribe() for each in others]
        for each in others:
            await each.broadcast(each.id.encode())
        for subscription in subscriptions:
            got = await collect(subscription, len(others) - 1)
            assert all(message.payload == message.origin.encode() for message in got)
        for each in others:
            watch = shop.watches[each]
            assert {told["peer"] for told in watch.of("revoked.closed")} <= {stolen.id}
            assert set(watch.failed) <= {stolen.id}
        await until(lambda: not stolen.peers())


async def test_a_denied_identity_stops_all_its_replicas(pki, tmp_path):
    shop = Shop(pki, tmp_path)
    async with running(shop.other, *shop.api):
        shop.deny(f'identities = ["{shop.api[0].id.identity}"]')
        await until(lambda: not shop.other.peers())


async def test_instances_link_with_a_plain_member_of_their_identity(pki):
    """As while a service is restarted with `instance`, one process after the other."""
    cert = pki.node("api")
    nodes = [node(pki, cert=cert, instance=name) for name in ("x", None, "y")]
    async with running(*nodes) as (first, plain, _):
        assert plain.id == first.id.identity
        assert {each.node_id for each in plain.peers()} == {nodes[0].id, nodes[2].id}
