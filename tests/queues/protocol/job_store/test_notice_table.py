"""Which notices a node holds, which groups it derives from them, and when a replica signs again."""

import itertools

import pytest

from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.messages.job_stores import Shape
from plumtree_quic.queues.protocol.job_store import notice_table
from plumtree_quic.queues.protocol.job_store.directory import Directory
from plumtree_quic.queues.protocol.job_store.notice_table import (
    LIFETIME_MS,
    MIN_SIGNING_INTERVAL_MS,
    RECORD_DELAY_MS,
    REFRESH_INTERVAL_MS,
    LiveReplica,
    NoticeTable,
)
from plumtree_quic.security.cert_cache import CLOCK_SKEW_MS
from plumtree_quic.wire.notices import build_notice

V1 = "keep:g:00000001"
V2 = "keep:g:00000002"
NOW = 60_000


def node(name):
    return NodeId(f"spiffe://shop/{name}")


def describe(name="billing#1", handler=V1, *, at=1, replicas=(), keepers=(), key_id=b""):
    shape = Shape(("orders",), replicas, is_named=True, keepers=keepers)
    return build_notice(
        signer=node(name), epoch=1, handler=handler, subject=shape, signed_at=at, key_id=key_id
    )


def retire(name, notice):
    return build_notice(
        signer=node(name), epoch=1, handler=notice.handler, subject=notice.digest, signed_at=2
    )


def table_of(*notices):
    table = NoticeTable(node("web#1"))
    for notice in notices:
        table.add(notice, NOW)
    return table


def live(name, handler=V1):
    return LiveReplica(node(name), 1, handler)


def test_newest_version_wins_in_any_order():
    versions = [describe(at=1), describe("billing#2", at=2), describe("billing#3", V2, at=2)]
    (held,) = {tuple(table_of(*each).current()) for each in itertools.permutations(versions)}
    assert [each.signed_at for each in held] == [2]


@pytest.mark.parametrize(
    ("old_admits", "new_admits", "count"),
    [(("/*",), ("/old",), 1), (("/*",), (), 2), ((), ("/*",), 2)],
)
def test_identities_replace_each_other_only_if_each_admits_the_other(old_admits, new_admits, count):
    old = describe("old", replicas=old_admits)
    assert len(table_of(old, describe("new", at=2, replicas=new_admits)).current()) == count


def test_expired_notice_is_not_taken_back():
    notice = describe(at=0)
    table = table_of(notice)
    table.expire(LIFETIME_MS)
    assert table.current() == [notice]
    table.expire(LIFETIME_MS + 1)
    table.add(notice, LIFETIME_MS + 1)
    assert table.current() == []


def test_notice_from_a_clock_that_is_far_ahead_does_not_last():
    notice = describe(at=NOW + CLOCK_SKEW_MS + 1)
    table = table_of(notice)
    assert table.current() == []
    table.add(notice, notice.signed_at)
    table.expire(NOW)
    assert (table.current(), table.renewal_time(notice, NOW)) == ([], NOW)


def test_floods_evict_only_the_identities_that_have_the_most(monkeypatch):
    monkeypatch.setattr(notice_table, "MAX_LEDGERS_PER_IDENTITY", per_identity := 8)
    monkeypatch.setattr(notice_table, "MAX_LEDGERS", total := 16 * per_identity)
    real = describe()
    own_retirement = retire("web", describe("old"))
    table = table_of(real, own_retirement)
    for identity, number in itertools.product(range(17), range(per_identity + 1)):
        notice = describe(f"evil{identity}", f"keep:e{number}:00000000", at=5)
        table.add(notice, NOW)
        table.add(retire(f"evil{identity}", notice), NOW)
        if identity == 0:
            assert len(table.current()) <= 2 * per_identity + 3
    assert len(table.current()) == 2 * total
    assert {real, own_retirement} <= set(table.current())


@pytest.mark.parametrize(
    ("signer", "is_hidden"),
    [("web#2", True), ("billing#9", True), ("admitted", True), ("other", False)],
)
def test_retirement_counts_only_from_this_identity_or_the_groups(signer, is_hidden):
    notice = describe(replicas=("/admitted",))
    table = table_of(notice, retire(signer, notice))
    assert (table.to_keep(NOW + RECORD_DELAY_MS) == {}) == is_hidden
    assert table.current()[-1] == notice


def test_only_descriptions_without_replicas_are_retired():
    gone = describe("old")
    table = table_of(describe(), gone, describe(handler="keep:h:00000000"))
    table.set_replicas({"g": [live("billing#1")]})
    assert table.to_retire("g") == [gone]


@pytest.mark.parametrize(
    ("replicas", "is_remembered"),
    [
        ([live("billing#2", "")], False),
        ([live("billing#2", V2)], True),
        ([live("billing#2", ""), live("billing#1")], True),
        ([live("evil", "")], True),
    ],
)
def test_description_is_obsolete_once_its_successors_cannot_replace_it(replicas, is_remembered):
    table = table_of(describe())
    table.set_replicas({"g": replicas})
    assert bool(table.to_keep(NOW)) == (replicas[0].node_id == node("evil"))
    table.set_replicas({})
    assert bool(table.to_keep(NOW)) == bool(table.current()) == is_remembered


def test_new_description_waits_for_the_record_of_its_replica():
    table = table_of(describe(at=NOW + CLOCK_SKEW_MS))
    assert table.to_keep(NOW) == {}
    assert table.to_keep(NOW, includes_live=True) == table.to_keep(NOW + RECORD_DELAY_MS) != {}
    table.set_replicas({"g": [live("billing#2", V2)]})
    assert table.to_keep(NOW, includes_live=True) == {}


@pytest.mark.parametrize(
    ("keepers", "is_named"), [(("/web",), True), (("/a",), False), ((), False)]
)
def test_each_node_decides_whether_it_is_named(keepers, is_named):
    (shape,) = table_of(describe(keepers=keepers)).to_keep(NOW).values()
    assert shape.is_named == is_named


def test_one_replica_renews_the_description_for_all():
    own = describe(at=0)
    table = table_of(own)
    assert table.renewal_time(own, REFRESH_INTERVAL_MS // 2) is None
    assert table.renewal_time(own, REFRESH_INTERVAL_MS) == REFRESH_INTERVAL_MS
    table.add(describe("billing#2", at=NOW), NOW)
    assert table.renewal_time(own, REFRESH_INTERVAL_MS) is None


@pytest.mark.parametrize(
    "difference", [{"handler": V2}, {"replicas": ("/evil",)}, {"key_id": b"k" * 16}]
)
def test_replica_replaces_a_different_description_once_its_signer_is_gone(difference):
    own = describe(at=0)
    other = describe("billing#2", at=NOW + 7, **difference)
    table = table_of(own, other)
    table.set_replicas({"g": [live("billing#1"), live("billing#2", other.handler)]})
    assert table.renewal_time(own, NOW) is None
    table.set_replicas({"g": [live("billing#1")]})
    assert table.renewal_time(own, MIN_SIGNING_INTERVAL_MS - 1) is None
    assert table.renewal_time(own, NOW) == NOW + 8


# --- the ledgers ----------------------------------------------------------------------------------


def remember(directory, notice):
    directory.remembered = table_of(notice).to_keep(NOW)
    directory.update(0.0)
    for group in directory.groups:
        group.ledger.is_loaded = True
    list(directory.retire(0.0))
    return [(each.ledger.handler, each.ledger.shape.replicas) for each in directory.groups]


def test_newer_notice_corrects_a_ledger_that_has_had_no_replica():
    directory = Directory(member_key(node("web")))
    assert remember(directory, describe(replicas=("/evil",))) == [(V1, ("/evil",))]
    assert remember(directory, describe()) == [(V1, ())]
    assert remember(directory, describe(handler=V2)) == [(V2, ())]


def test_ledger_outlasts_its_notice_so_that_the_notice_cannot_reopen_it():
    directory = Directory(member_key(node("web")))
    remember(directory, describe())
    overdue = 2 * LIFETIME_MS / 1000
    assert list(directory.retire(overdue)) == []
    directory.remembered = {}
    assert len(list(directory.retire(overdue))) == 1


def test_replayed_notice_neither_changes_nor_replaces_a_ledger_that_had_a_replica():
    directory = Directory(member_key(node("web")))
    remember(directory, describe(handler=V2))
    directory.advertisers = {V2: {(member_key(node("billing#1")), 1): node("billing#1")}}
    directory.update(0.0)
    directory.update(0.0)
    directory.advertisers = {}
    assert remember(directory, describe(handler=V2, replicas=("/evil",))) == [(V2, ())]
    assert (V2, ()) in remember(directory, describe())
