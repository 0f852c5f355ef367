"""`filter_for_legacy` removes everything that would make a 0.1.0 node close the link."""

from types import SimpleNamespace

import attrs
import pytest

from plumtree_quic.driver.compat import filter_for_legacy
from plumtree_quic.ids import member_key
from plumtree_quic.messages.broadcast import (
    Announcement,
    Chunk,
    CoverageQuery,
    Digest,
    DigestEntry,
    Gossip,
    Graft,
    GraftEntry,
    IHave,
    Prune,
    Repair,
)
from plumtree_quic.messages.membership import (
    Ack,
    MemberEntries,
    MemberEntry,
    Ping,
    Records,
    StateUpdates,
)
from plumtree_quic.messages.signed import MemberState
from tests.rigs import wire_examples as examples
from tests.rigs.wire_examples import EPOCH, INSTANCE, INSTANCE_BUNDLE, KEY_A, KEY_B, KEY_I

NAMES = {member_key(each): each for each in (examples.ALPHA, examples.BETA, INSTANCE)}
ABOUT_INSTANCE = attrs.evolve(examples.ALIVE, target=KEY_I, signer=KEY_I)


def filtered(message):
    core = SimpleNamespace(node_id_of=NAMES.get, legacy=SimpleNamespace(incompatible_ids=set()))
    return filter_for_legacy(core, message)


def announced(*keys):
    return IHave(tuple(Announcement(key, EPOCH, 1, 3, 0) for key in keys))


def grafted(*keys):
    return Graft(tuple(GraftEntry(key, EPOCH, ((1, 1),), True) for key in keys))


def held(*keys):
    return Digest(tuple(DigestEntry(key, EPOCH, ((1, 1),)) for key in keys))


def listed(*keys):
    return MemberEntries(
        (1,), tuple(MemberEntry(key, EPOCH, 0, MemberState.ALIVE) for key in keys), True
    )


@pytest.mark.parametrize("frame_type", [Gossip, Repair, Chunk])
def test_bundle_from_an_instance_is_omitted(frame_type):
    assert filtered(frame_type(1, INSTANCE_BUNDLE)) is None
    whole = frame_type(1, examples.BUNDLE)
    assert filtered(whole) is whole


@pytest.mark.parametrize(
    "make_frame", [announced, grafted, lambda *keys: Prune(keys), held, listed]
)
def test_instances_are_removed_from_lists(make_frame):
    assert filtered(make_frame(KEY_A, KEY_I, KEY_B)) == make_frame(KEY_A, KEY_B)


@pytest.mark.parametrize("make_frame", [announced, grafted, lambda *keys: Prune(keys)])
def test_list_of_only_instances_is_not_sent(make_frame):
    assert filtered(make_frame(KEY_I)) is None


@pytest.mark.parametrize("make_frame", [held, listed])
def test_reply_is_sent_even_if_no_entries_remain(make_frame):
    assert filtered(make_frame(KEY_I)) == make_frame()


def test_coverage_query_for_an_instance_is_omitted():
    query = CoverageQuery(KEY_I, EPOCH, 1, 1, all_links=False, timeout_s=1.0, last=1)
    assert filtered(query) is None
    compatible = attrs.evolve(query, origin=KEY_A)
    assert filtered(compatible) is compatible


@pytest.mark.parametrize("make", [StateUpdates, lambda updates: Ping(bytes(8), updates),
                                  lambda updates: Ack(bytes(8), updates)])  # fmt: skip
def test_updates_from_or_about_instances_are_omitted(make):
    updates = (examples.SUSPECT, examples.INSTANCE_UPDATE, ABOUT_INSTANCE)
    assert filtered(make(updates)) == make((examples.SUSPECT,))


def test_records_of_instances_are_omitted():
    records = Records(
        (examples.RECORD, examples.INSTANCE_RECORD), (examples.LEFT, ABOUT_INSTANCE), ("a:1",)
    )
    assert filtered(records) == Records((examples.RECORD,), (examples.LEFT,), ("a:1",))


def test_bundle_from_an_unknown_origin_signed_by_an_instance_is_omitted():
    """The origin's record may arrive after its messages."""
    unknown = attrs.evolve(INSTANCE_BUNDLE, origin=bytes(16))
    assert filtered(Gossip(1, unknown)) is None
