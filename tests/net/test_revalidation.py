"""Revalidation closes links that would now be rejected, and drops their unread frames."""

import pytest

from plumtree_quic.messages.direct import Direct
from plumtree_quic.net.interface import FrameReceived, LinkDown
from plumtree_quic.net.link import CloseCode
from tests.rigs.virtual_net import Net, direct


def linked(**rules):
    """Return (net, a, b) with a link on which a has one unread message from b."""
    net = Net(7)
    a, b = net.linked()
    net.run(0.5)
    vars(a.delegate).update(rules)
    poll = a.endpoint.poll
    a.endpoint.poll = list
    b.send(a, direct(1))
    b.pump()
    net.run(0.2)
    a.endpoint.poll = poll
    return net, a, b


@pytest.mark.parametrize(
    ("rules", "code", "kind"),
    [
        ({"is_revoked": lambda path, peer: True}, CloseCode.CERT_REVOKED, "revoked.closed"),
        ({"admit": lambda peer, key_id: False}, CloseCode.GOING_AWAY, "link.not_admitted"),
    ],
    ids=["revoked", "not admitted"],
)
def test_unread_frames_of_a_revoked_peer_are_dropped(rules, code, kind):
    net, a, b = linked(**rules)
    a.endpoint.revalidate_links(net.now)
    events = a.endpoint.poll()
    assert not [each for each in events if isinstance(each, FrameReceived)]
    (down,) = [each for each in events if isinstance(each, LinkDown)]
    assert (down.peer, down.code) == (b.id, code)
    assert [each.kind for each in events if hasattr(each, "kind")] == [kind]
    a.pump()
    net.run(2.0)
    assert [each.code for each in b.downs] == [code]


def test_links_that_pass_revalidation_stay_open():
    net, a, b = linked(is_revoked=lambda path, peer: False, admit=lambda peer, key_id: True)
    a.endpoint.revalidate_links(net.now)
    assert a.endpoint.link(b.id) is not None
    (received,) = [each for each in a.endpoint.poll() if isinstance(each, FrameReceived)]
    assert isinstance(received.message, Direct)
