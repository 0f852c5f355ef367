"""Certificates below an intermediate CA that is renewed with the same key, and then expires.

Other runs use simulated signatures. These use real ones, and the real certificate cache.
"""

import asyncio
import datetime
import time
from functools import partial
from unittest import mock

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from plumtree_quic import QuicConfig
from plumtree_quic.driver.driver import make_driver
from plumtree_quic.testing import sim_transport
from tests.rigs.pki import Cert, Pki

# `datetime.now()` stays real. Runs are dated after it, so that only signature checks see an expiry.
WALL_CLOCK = 4_000_000_000.0
NOT_BEFORE = datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC)
NOT_AFTER = datetime.datetime(2100, 1, 1, tzinfo=datetime.UTC)
ROLLOUT_S = (6.0, 10.0)
EXPIRES_AFTER_S = 14


class Renewal:
    """The certificate files of one run. Its keys and signatures depend only on the seed."""

    def __init__(self, deployment):
        self._deployment = deployment
        self._rng = deployment.plan.rng("renewal")
        self._directory = deployment.directory / "certificates"
        self._directory.mkdir()
        self._pki = Pki(**self._fields())
        (self._directory / "ca.crt").write_bytes(self._pki.ca_pem)
        self._expires_at = int(time.time()) + EXPIRES_AFTER_S
        expiry = datetime.datetime.fromtimestamp(self._expires_at, datetime.UTC)
        self._issuer = self._pki.authority(**self._fields(not_after=expiry))
        self._leaves = {}  # by the node's name
        make_driver.set(partial(_with_real_keys, make_driver.get()))

    def _fields(self, **fields):
        return {
            "key": Ed25519PrivateKey.from_private_bytes(self._rng.randbytes(32)),
            "serial": self._rng.getrandbits(64) + 1,
            "not_before": NOT_BEFORE,
            "not_after": NOT_AFTER,
        } | fields

    def quic_for(self, process):
        """Return the credentials of a process. A node keeps its certificate when it restarts."""
        name = process.name
        if name not in self._leaves:
            fields = self._fields(issuer=self._issuer)
            self._leaves[name] = self._pki.node(process.identity, **fields)
        return QuicConfig(*self._install(name), self._directory / "ca.crt")

    def _install(self, name):
        leaf = self._leaves[name]
        return Cert(leaf.cert, leaf.key, (self._issuer.cert,)).write(self._directory, name)

    async def renew(self):
        """Replace the intermediate in each node's file, and wait until the old one has expired."""
        deployment, rng = self._deployment, self._rng
        first_s, last_s = ROLLOUT_S
        await asyncio.sleep(first_s)
        self._issuer = self._pki.authority(**self._fields(key=self._issuer.key))
        deployment.log("the intermediate CA is renewed")
        names = rng.sample(list(self._leaves), len(self._leaves))
        for name in names:
            self._install(name)
            await asyncio.sleep((last_s - first_s) / len(names))
        await asyncio.sleep(self._expires_at + 1 - time.time())
        deployment.log("the old intermediate has expired")
        deployment.history.counts["renewals"] += 1


def _with_real_keys(make, keys, *arguments, **settings):
    authority = asyncio.get_running_loop().world._authority
    with (
        mock.patch.object(authority, "issue", return_value=keys.signer),
        mock.patch.object(sim_transport, "Keys", return_value=keys),
    ):
        return make(keys, *arguments, **settings)
