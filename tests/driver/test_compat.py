"""What nodes of release 0.1.0 are shown: nothing that would make them close the link."""

from types import SimpleNamespace

import attrs
import pytest

from plumtree_quic.driver.compat import LegacyFilter
from plumtree_quic.ids import member_key
from plumtree_quic.messages import (
    Ack,
    Announcement,
    Chunk,
    CoverageQuery,
    Digest,
    DigestEntry,
    Gossip,
    Graft,
    GraftEntry,
    IHave,
    MemberEntries,
    MemberEntry,
    MemberState,
    Ping,
    Prune,
    Records,
    Repair,
    StateUpdates,
)
from tests.rigs import wire_examples as examples
from tests.rigs.wire_examples import EPOCH, INSTANCE, INSTANCE_BUNDLE, KEY_A, KEY_B, KEY_I

NAMES = {member_key(each): each for each in (examples.ALPHA, examples.BETA, INSTANCE)}
ABOUT_INSTANCE = attrs.evolve(examples.ALIVE, subject=KEY_I, signer=KEY_I)


def shown(message):
    core = SimpleNamespace(node_id_of=NAMES.get, hearing=SimpleNamespace(unread=set()))
    return LegacyFilter(lambda: core).apply(message)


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


@pytest.mark.parametrize("carried", [Gossip, Repair, Chunk])
def test_a_bundle_of_an_instance_is_left_out(carried):
    assert shown(carried(1, INSTANCE_BUNDLE)) is None
    whole = carried(1, examples.BUNDLE)
    assert shown(whole) is whole


@pytest.mark.parametrize("about", [announced, grafted, lambda *keys: Prune(keys), held, listed])
def test_a_list_goes_without_its_instances(about):
    assert shown(about(KEY_A, KEY_I, KEY_B)) == about(KEY_A, KEY_B)


@pytest.mark.parametrize("about", [announced, grafted, lambda *keys: Prune(keys)])
def test_a_list_of_instances_alone_is_not_sent(about):
    assert shown(about(KEY_I)) is None


@pytest.mark.parametrize("about", [held, listed])
def test_an_answer_without_rows_is_sent(about):
    assert shown(about(KEY_I)) == about()


def test_nobody_is_asked_who_has_a_message_of_an_instance():
    wanted = CoverageQuery(KEY_I, EPOCH, 1, 1, wide=False, timeout_s=1.0, last=1)
    assert shown(wanted) is None
    plain = attrs.evolve(wanted, origin=KEY_A)
    assert shown(plain) is plain


@pytest.mark.parametrize("make", [StateUpdates, lambda facts: Ping(bytes(8), facts),
                                  lambda facts: Ack(bytes(8), facts)])  # fmt: skip
def test_facts_of_and_about_instances_are_left_out(make):
    facts = (examples.SUSPECT, examples.INSTANCE_FACT, ABOUT_INSTANCE)
    assert shown(make(facts)) == make((examples.SUSPECT,))


def test_records_of_instances_are_left_out():
    records = Records(
        (examples.RECORD, examples.INSTANCE_RECORD), (examples.LEFT, ABOUT_INSTANCE), ("a:1",)
    )
    assert shown(records) == Records((examples.RECORD,), (examples.LEFT,), ("a:1",))


def test_an_unknown_origin_that_an_instance_signed_is_left_out():
    """Its record may come later than its messages."""
    unknown = attrs.evolve(INSTANCE_BUNDLE, origin=bytes(16))
    assert shown(Gossip(1, unknown)) is None
