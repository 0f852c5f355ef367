"""Builders for unsigned member records, state updates and Hello frames."""

from plumtree_quic import wire
from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.messages.link import Hello

WALL_MS = 1_700_000_000_000
DAY_MS = 24 * 3600 * 1000


def node_id(name):
    return NodeId.parse(f"spiffe://test/node/{name}")


def address(name):
    return f"{name}.test:7946"


def record(name, *, epoch=1, incarnation=0, addresses=None, valid_until=WALL_MS + DAY_MS, meta=b""):
    return wire.build_record(
        node_id=node_id(name),
        epoch=epoch,
        incarnation=incarnation,
        addresses=(address(name),) if addresses is None else addresses,
        valid_until=valid_until,
        meta=meta,
    )


def state_update(subject, state, *, signer=None, epoch=1, incarnation=0):
    return wire.build_update(
        target=member_key(node_id(subject)),
        epoch=epoch,
        incarnation=incarnation,
        state=state,
        signer=member_key(node_id(signer or subject)),
    )


def hello(of, *, yours=None, wanted=True):
    return Hello(
        major=wire.MAJOR,
        minor=wire.MINOR,
        features=0,
        cluster="default",
        record=of,
        max_datagram_bytes=1_200,
        link_id=bytes(16),
        wanted=wanted,
        receiver_record=yours,
    )
