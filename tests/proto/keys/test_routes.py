"""Where relayed key requests, grants and receipts go, and how many."""

from types import SimpleNamespace

import pytest

from plumtree_quic.driver.auth.quota import LIMITS
from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.messages.keys import GrantReceipt, RelayedGrant, RelayedKeyRequest
from plumtree_quic.proto.keys import routes
from plumtree_quic.proto.keys.routes import KeyRoutes

A, B, C, FAR = (NodeId(f"spiffe://test/node/{name}") for name in ("a", "b", "c", "far"))
ID = bytes(16)
GRANT, RECEIPT = RelayedGrant(ID, member_key(FAR), b""), GrantReceipt(ID, b"")


def router(parent=None, relays=(A, B, C)):
    paths = SimpleNamespace(
        relay_links=lambda: [A, B, C], may_relay=relays.__contains__, parent=lambda _: parent
    )
    return KeyRoutes(paths)


def forward(subject, target=None, hops_left=5, request_id=ID, identity="reader", now=0.0):
    """Return the frames that a request from A causes, by peer."""
    if not subject.admit(request_id, A, identity, now):
        return {}
    request = SimpleNamespace(id=request_id)
    frame = RelayedKeyRequest(request, target and member_key(target), hops_left)
    return {send.peer: send.message for send in subject.forward(frame, now)}


@pytest.mark.parametrize(
    ("subject", "target", "expected"),
    [
        (router(parent=B), C, [C]),
        (router(parent=B), FAR, [B]),
        (router(parent=B), None, [B, C]),
        (router(parent=None), FAR, [B, C]),
        (router(parent=A), FAR, [B, C]),
        (router(parent=FAR), FAR, [B, C]),
        (router(parent=B, relays=()), FAR, [B, C]),
    ],
)
def test_next_hop(subject, target, expected):
    assert list(forward(subject, target)) == expected


def test_hop_limit_counts_down_and_cannot_be_raised():
    assert forward(router(), B, hops_left=1)[B].hops_left == 0
    assert forward(router(), B, hops_left=0) == {}
    assert forward(router(), B, hops_left=255)[B].hops_left == routes.MAX_HOPS - 1


def test_duplicate_is_dropped_until_its_route_expires():
    subject = router()
    assert forward(subject)
    assert not forward(subject, now=routes.ROUTE_TTL_S - 1)
    assert forward(subject, now=routes.ROUTE_TTL_S)


def test_only_a_few_grants_from_the_asked_peers_go_back():
    subject = router()
    assert subject.on_grant(B, GRANT) is None
    forward(subject, B)
    assert subject.on_grant(C, GRANT) is None
    for _ in range(routes.MAX_GRANTS_PER_REQUEST):
        assert [send.peer for send in subject.on_grant(B, GRANT)] == [A]
    assert subject.on_grant(B, GRANT) is None


def test_one_receipt_per_grant_goes_from_the_requester_to_the_supplier():
    subject = router()
    forward(subject)
    assert subject.on_receipt(A, RECEIPT) == []
    subject.on_grant(C, GRANT)
    assert subject.on_receipt(B, RECEIPT) == []
    assert [send.peer for send in subject.on_receipt(A, RECEIPT)] == [C]
    assert subject.on_receipt(A, RECEIPT) == []


@pytest.mark.parametrize(("target", "cost"), [(B, 1), (None, 2)])
def test_one_identity_cannot_use_up_the_rate_limit(target, cost):
    subject = router()
    sent = [forward(subject, target, request_id=b"%d" % number) for number in range(5_000)]
    assert sum(map(bool, sent)) == routes.IDENTITY_LIMIT[1] // cost
    assert forward(subject, target, identity="other")


def test_cost_of_a_flood_is_limited():
    subject = router()
    subject._paths.relay_links = lambda: [B] * 100
    sent = [forward(subject, request_id=b"%d" % number) for number in range(1_000)]
    assert sum(map(bool, sent)) == routes.IDENTITY_LIMIT[1] // routes.MAX_FLOOD_COST


def test_many_identities_share_a_limit_and_leave_no_state_behind():
    subject = router()
    sent = [forward(subject, B, request_id=b"%d" % n, identity=str(n)) for n in range(5_000)]
    assert sum(map(bool, sent)) == routes.TOTAL_LIMIT[1]
    forward(subject, B, now=routes.ROUTE_TTL_S)
    assert (len(subject._routes), len(subject._by_identity)) == (1, 1)


def test_one_peer_cannot_crowd_out_the_other_answers_to_a_flood():
    subject = router()
    forward(subject)
    for _ in range(routes.MAX_GRANTS_PER_REQUEST):
        subject.on_grant(B, GRANT)
    assert subject.on_grant(C, GRANT)
    assert subject.on_grant(C, GRANT) is None


@pytest.mark.parametrize("frame_type", [RelayedGrant, GrantReceipt])
def test_quota_allows_the_answers_to_all_open_routes_at_once(frame_type):
    rate, burst = routes.TOTAL_LIMIT
    open_routes = burst + rate * routes.ROUTE_TTL_S
    assert LIMITS[frame_type][0] > routes.MAX_GRANTS_PER_REQUEST * rate
    assert LIMITS[frame_type][1] > routes.MAX_GRANTS_PER_REQUEST * open_routes
