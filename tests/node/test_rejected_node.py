"""A node that its peers reject keeps giving that reason, and does not blame the network."""

import asyncio
import shutil

import pytest

from plumtree_quic.runtime import instance
from tests.rigs import virtual_time
from tests.rigs.memory_network import Network
from tests.rigs.nodes import running
from tests.rigs.site import ALLOW_ALL, Site

pytestmark = pytest.mark.slow

# Long enough to declare a member dead, and to dial it again.
SETTLED_S = 60.0


def revoke(site):
    site.ca.revoke("b")


def deny(site):
    site.rule('[deny_certificates]\nidentities = ["spiffe://test/node/b"]')


def omit_from_policy(site):
    site.policy.write_text(ALLOW_ALL.replace("/node/*", "/node/a"))


@pytest.mark.parametrize(
    ("reject", "is_seed", "expected"),
    [
        (revoke, True, "certificate is revoked"),
        (deny, False, "revoked or denied"),
        (omit_from_policy, False, "policy"),
    ],
)
def test_reason_lasts_for_as_long_as_a_peer_gives_it(
    tmp_path, monkeypatch, reject, is_seed, expected
):
    network = Network(0)
    monkeypatch.setattr(instance, "UdpSocket", network)
    site = Site(tmp_path, "a", "b")
    a = site.node("a")
    # b has a copy that is never updated, so it can learn of the revocation only from a.
    site.crl = shutil.copy(site.crl, tmp_path / "copy.crl")
    b = site.node("b", policy=None)

    async def main():
        async with running(*((b, a) if is_seed else (a, b))):
            reject(site)
            a.reload_credentials()
            a.reload_policy()
            for delay_s in (10, 20, SETTLED_S):
                await asyncio.sleep(delay_s)
                assert expected in b.health().reasons[0]
                assert expected in " ".join(b.unsettled())
                assert "UDP" not in " ".join([*b.health().reasons, *b.unsettled()])
            network.cut_paths = {(x, y) for x in network.sockets for y in network.sockets}
            await asyncio.sleep(2 * SETTLED_S)
            assert "check UDP connectivity" in b.health().reasons[0]

    virtual_time.run(main())
