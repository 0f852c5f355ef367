"""A bundle names the groups that its publisher has declared."""

import pytest

from plumtree_quic import NodeId, wire
from plumtree_quic.wire.job_stores import declared_topics, pack_declarations
from plumtree_quic.wire.values import pack
from tests.rigs.wire_examples import KEY_A
from tests.wire.test_sealed import KEYS, LARGEST_HEADER

BILLING = NodeId("spiffe://dev/node/billing#1")
DECLARATIONS = pack_declarations([("h", ["/**"], b"\0"), ("g", ["/node/bill*"], b"\1\2")])


def received(declarations, size=1, **fields):
    messages = [("pay", bytes(size))]
    bundle = wire.build_bundle(
        origin=KEY_A, messages=messages, declare=lambda _: declarations, **LARGEST_HEADER | fields
    )
    return wire.declarations_of(wire.parse_bundle(bundle.raw))


@pytest.mark.parametrize("fields", [{}, {"keys": KEYS}, {"previous": None, "instance": ""}])
def test_declarations_are_omitted_only_if_they_do_not_fit(fields):
    headers = [(0, 0, wire.pack_headers({"name": "v" * 900}))]
    assert received(DECLARATIONS, wire.MAX_PAYLOAD_BYTES, **fields) == DECLARATIONS
    assert received(DECLARATIONS, wire.MAX_PAYLOAD_BYTES, headers=headers, **fields) == b""
    assert received(bytes(513), **fields) == b""


def test_replica_finds_the_topics_of_its_group():
    assert declared_topics(DECLARATIONS, "g", BILLING) == {1, 2}


@pytest.mark.parametrize(
    "data", [b"\xc1", pack([1]), pack([["g", "/**", b"\0"]]), pack([["g", ["", "***/["], b"\0"]])]
)
def test_malformed_declarations_cover_nothing(data):
    assert not declared_topics(data, "g", BILLING)
