"""No frame names its sender. The sender is always identified by the link's certificate."""

import attrs
import pytest

from plumtree_quic import messages
from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.messages import LANE_OF
from plumtree_quic.messages.membership import Ack, Ping
from tests.rigs.wire_examples import DATAGRAMS, STREAMS

# Fields that name an author who may not be the sender. The signature authenticates each.
SIGNED_FIELDS = {
    "Record.node_id",
    "StateUpdate.subject",
    "StateUpdate.signer",
    "Bundle.origin",
    "SignedKeyRequest.requester",
}
# Fields that name the member that a frame is about, never its author.
SUBJECT_FIELDS = {
    "Announcement.origin", "DigestEntry.origin", "GraftEntry.origin", "GraftRefused.origin",
    "Prune.origins", "RecordsRequest.keys", "MemberEntry.key", "CoverageReply.origin",
    "CoverageQuery.origin", "Behind.origin", "KeyRequest.origin", "KeyReply.origin",
    "SignedKeyRequest.origin", "RelayedKeyRequest.target",
    "RelayedGrant.holder",  # not trusted: the key ID authenticates a grant
    "HandedKey.origin",  # not trusted: the key ID commits to it, and it is charged nothing
    "Absence.member",  # as for a checkpoint
    "Absence.node_id",  # must match `member`
    "Claim.member",  # believed only once a successor has been seen running
    "Keep.entrusted",  # limited per identity of the sender
    "Checkpoint.member",  # from another member, trusted only as far as a join baseline
}  # fmt: skip
FRAME_TYPES = {type(each) for group in (*STREAMS.values(), *DATAGRAMS.values()) for each in group}


def classes(kind, seen=None):
    """Return `kind` and every message class nested in its fields."""
    seen = {} if seen is None else seen
    if kind in seen or not attrs.has(kind):
        return seen
    seen[kind] = True
    for field in attrs.fields(kind):
        for inner in vars(messages).values():
            if isinstance(inner, type) and attrs.has(inner) and inner.__name__ in str(field.type):
                classes(inner, seen)
    return seen


def names_a_member(field):
    text = str(field.type)
    return any(name in text for name in (NodeId.__name__, MemberKey.__name__))


@pytest.mark.parametrize("kind", sorted(FRAME_TYPES, key=lambda each: each.__name__))
def test_no_frame_field_names_the_sender(kind):
    for inner in classes(kind):
        for field in attrs.fields(inner):
            assert field.name not in ("sender", "source", "from_", "peer", "author")
            if names_a_member(field):
                assert f"{inner.__name__}.{field.name}" in SIGNED_FIELDS | SUBJECT_FIELDS


def test_every_frame_type_is_checked():
    assert set(LANE_OF) | {Ping, Ack} == FRAME_TYPES
