"""A link ends with the peer's chain, not only with its leaf."""

import attrs
import pytest

from plumtree_quic.net.link import CloseCode
from tests.net.test_link import PKI, Net, credentials_of
from tests.rigs.pki import utc

LIFE_S = 3_600


def linked(*, is_renewed):
    """Link two nodes, the first of which is below a CA that expires before its leaf."""
    net = Net()
    a, b = net.pair()
    ca = PKI.authority(not_after=utc(seconds=LIFE_S))
    cert = PKI.node("a", issuer=ca)
    if is_renewed:
        renewal = PKI.authority(key=ca.key, not_before=utc(seconds=LIFE_S - 600))
        cert = attrs.evolve(cert, chain=(ca.cert, renewal.cert))
    a.creds = credentials_of(cert)
    b.wall_offset_s = (ca.cert.not_valid_after_utc - b.wall()).total_seconds() - 10.0
    a.dial(b)
    net.run(5.0)
    assert (len(b.ups), b.downs) == (1, [])
    return net, b


@pytest.mark.parametrize(("jump_s", "wait_s"), [(0.0, 6.0), (600.0, 3.0)], ids=["timer", "jump"])
def test_link_is_closed_when_a_ca_of_the_peer_expires(jump_s, wait_s):
    net, b = linked(is_renewed=False)
    b.wall_offset_s += jump_s
    b.dial(net.node("c"))
    net.run(wait_s)
    assert [each.code for each in b.downs] == [CloseCode.CERT_EXPIRED]
    assert [each.fields["reason"] for each in b.security("link.expired")] == [
        "the peer's CA expired"
    ]


def test_link_stays_up_if_the_peer_also_presented_the_renewed_ca():
    net, b = linked(is_renewed=True)
    net.run(10.0)
    assert b.downs == []
