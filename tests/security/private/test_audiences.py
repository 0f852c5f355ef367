"""The audience of a message that is published again."""

import itertools
from types import SimpleNamespace

import pytest

from plumtree_quic.ids import NodeId
from plumtree_quic.messages.keys import MAX_AUDIENCE_BYTES, PUBLIC, Audience, Provenance
from plumtree_quic.security.private import audiences
from plumtree_quic.security.private.audiences import AudienceLog, audience_for, intersect
from plumtree_quic.security.private.retries import readers_among, with_workers
from plumtree_quic.security.rules import is_in_audience

MEMBERS = [NodeId(f"spiffe://test/{name}") for name in ("eu-db", "eu-web", "us-db", "us-web")]
PATTERNS = ("/*", "/*-db", "/eu-*", "/eu-db", "/us-web")
AUDIENCES = [
    Audience(allow, deny)
    for count in range(3)
    for allow in itertools.combinations(PATTERNS, count)
    for deny in ((), ("/us-db",))
]


def members(audience):
    return {each for each in MEMBERS if is_in_audience(each, audience)}


def republished(written, current):
    policy = SimpleNamespace(is_private_topic=lambda _: True, audience=lambda _: current)
    return audience_for(Provenance("pay", written), "failed", policy)


def test_audience_never_grows_and_keeps_every_remaining_reader():
    for written, current in itertools.product(AUDIENCES, repeat=2):
        both, result = members(written) & members(current), members(republished(written, current))
        assert members(intersect(written, current)) <= both <= result <= members(written)
        if "*" not in "".join(current.allow) or "*" not in "".join(written.allow):
            assert result == both


def test_audience_stays_small_enough_for_a_grant():
    written, current = (Audience(("/*",), (f"/{letter * 9_000}",)) for letter in "ab")
    assert republished(written, current) == written


@pytest.mark.slow
def test_retry_adds_exactly_the_workers_that_may_read_now():
    """Only the first two members are known, so the others depend on the patterns."""
    own, known, *_ = MEMBERS
    with_denied_wildcard = [Audience(("/*",), ("/us-*",)), Audience(("/*",), ("/*-web",))]
    choices = [*AUDIENCES, *with_denied_wildcard]
    for written, current, pattern in itertools.product(choices, choices, ("/us-*", "/*-db")):
        workers = members(Audience((pattern,), ())) & members(current)
        readers = republished(written, current)
        widened = with_workers(readers, readers_among((pattern,), (current,)), own, [known])
        result = members(republished(widened, current))
        assert result - members(written) == workers - members(written)
        remaining = members(written) & members(current)
        assert workers | (remaining & {own, known} if written.deny else remaining) <= result


def test_lifted_deny_rule_admits_no_identity_that_differs_from_a_worker_in_case():
    readers, workers = Audience(("/*",), ("/us-db",)), Audience(("/us-db",), ())
    twin = NodeId("spiffe://test/US-db")
    widened = with_workers(readers, workers, MEMBERS[0], [*MEMBERS, twin])
    assert (members(widened), is_in_audience(twin, widened)) == (set(MEMBERS), False)


def test_retry_stays_small_enough_for_a_grant():
    readers, workers = Audience(("/*",), ("/us-db",)), Audience(("/us-db",), ())
    crowd = [NodeId(f"spiffe://test/{number:0100}") for number in range(MAX_AUDIENCE_BYTES // 100)]
    assert with_workers(readers, workers, MEMBERS[0], crowd) == Audience(("/eu-db", "/us-db"), ())


def test_log_finds_a_message_by_stream_topic_and_number():
    log, wide, narrow = AudienceLog(), Audience(("/*",), ()), Audience(("/eu-db",), ())
    for audience, seqs in ((PUBLIC, (1, 1)), (wide, (2, 3)), (narrow, (4, 4)), (wide, (5, 5))):
        log.add(MEMBERS[0], "a/1", "pay", audience, seqs)
    found = [log.find("a/1", "pay", seq) for seq in range(1, 7)]
    assert found == [PUBLIC, wide, wide, narrow, wide, None]
    assert log.find("a/2", "pay", 2) is log.find("a/1", "hr", 2) is None


def test_publisher_that_fills_the_log_evicts_only_its_own_entries(monkeypatch):
    monkeypatch.setattr(audiences, "MAX_LOG_BYTES", 10_000)
    log = AudienceLog()
    log.add(MEMBERS[0], "a/1", "pay", PUBLIC, (1, 1))
    for number in range(100):
        log.add(MEMBERS[1], "b/1", str(number), PUBLIC, (1, 1))
    assert (log.find("a/1", "pay", 1), log.find("b/1", "0", 1)) == (PUBLIC, None)


def test_log_keeps_a_stream_that_is_in_use(monkeypatch):
    monkeypatch.setattr(audiences, "MAX_LOG_BYTES", 10_000)
    log = AudienceLog()
    for seq in range(1, 100):
        log.add(MEMBERS[0], "a/1", "pay", PUBLIC, (seq, seq))
        log.add(MEMBERS[0], "a/1", str(seq), PUBLIC, (seq, seq))
    assert log.find("a/1", "pay", 1) == PUBLIC
