"""Whom a reader asks for a key, and when."""

from math import inf
from random import Random

import pytest

from plumtree_quic.messages.keys import KeyRequest
from plumtree_quic.proto.effects import AskThroughRelays, DialMember, Send
from plumtree_quic.proto.keys import fetcher
from plumtree_quic.proto.keys.fetcher import KeyFetcher
from tests.rigs.broadcast import key, node

TIMEOUT_S = 30.0
ORIGIN, REF = node("origin"), (key("origin"), bytes(32))


class Rig:
    """A fetcher in a cluster whose readers are named r1, r2 and r3."""

    def __init__(self, *links, dead=()):
        self.links, self.dead = [node(name) for name in links], dead
        self.fetcher = KeyFetcher(self, Random(1), TIMEOUT_S)

    def is_live(self, member):
        return member.name not in self.dead

    def linked(self):
        return self.links

    def may_read(self, member, topic):
        return member.name in ("r1", "r2", "r3")

    def live_readers(self, topic):
        return [node(name) for name in ("r1", "r2", "r3")]

    def policy_digest(self, member):
        return b""

    def want(self, now=0.0, ref=REF, origin=ORIGIN, *, is_replay=False, retain_s=0.0):
        return self.fetcher.want(ref, origin, "pay", now, is_replay=is_replay, retain_s=retain_s)

    def step(self):
        """Advance to the deadline, and return what was done."""
        self.now = self.fetcher.deadline
        effects = self.fetcher.advance(self.now)
        relayed = [each for each in effects if type(each) is AskThroughRelays]
        self.relayed = [each.target.name if each.target else "flood" for each in relayed]
        verbs = {Send: "ask", DialMember: "dial"}
        return [f"{verbs[type(each)]} {each.peer.name}" for each in effects if each not in relayed]


def test_linked_origin_is_asked_alone_at_first():
    rig = Rig("origin", "r1", "relay")
    assert rig.want()
    assert rig.step() == ["ask origin"]
    assert rig.step()[:2] == ["ask origin", "ask r1"]
    assert rig.now == fetcher.INITIAL_RETRY_S


def test_linked_readers_get_a_head_start_before_the_origin_is_dialed():
    rig = Rig("r1", "r2", "relay")
    rig.want()
    assert rig.step() == ["ask r1", "ask r2"]
    assert rig.step() == ["ask r1", "ask r2", "dial origin"]
    assert 0 < rig.now - fetcher.INITIAL_RETRY_S < 3 * fetcher.JITTER_PER_READER_S
    assert rig.step() == ["ask r1", "ask r2", "dial origin", "dial r3"]


def test_isolated_reader_dials_at_once_and_asks_on_the_new_link():
    rig = Rig("relay")
    rig.want()
    assert rig.step() == ["dial origin"]
    assert [len(rig.fetcher.link_up(node(name))) for name in ("origin", "r1", "x")] == [1, 1, 0]


def test_relays_are_asked_once_the_first_attempt_has_failed():
    rig, relayed = Rig("relay", "r1", "r2"), []
    rig.want()
    for _ in range(5):
        rig.step()
        relayed.append(rig.relayed)
    assert relayed == [[], ["origin"], ["origin", "r3"], ["flood"], ["origin", "r3"]]


@pytest.mark.parametrize("is_relayed", [False, True])
def test_queued_fetch_skips_the_first_attempt_after_a_relayed_grant(is_relayed):
    rig = Rig("relay")
    rig.want()
    for number in range(fetcher.MAX_RUNNING_FETCHES):
        rig.want(ref=(REF[0], b"%32d" % number))
    rig.step()
    rig.fetcher.on_fetched(REF, 0.1, is_relayed=is_relayed)
    rig.step()
    assert (rig.now, rig.relayed) == (0.1, ["origin"] * is_relayed)


def test_relays_are_not_asked_if_every_holder_is_linked():
    rig = Rig("origin", "r1", "r2", "r3")
    rig.want()
    while rig.step():
        assert rig.relayed == []


def test_reader_is_dialed_instead_of_a_dead_origin():
    rig = Rig("relay", dead=["origin"])
    rig.want()
    assert rig.step() in (["dial r1"], ["dial r2"], ["dial r3"])


def test_retries_back_off_and_end_at_the_timeout():
    rig, times = Rig("origin"), []
    rig.want()
    while rig.step():
        times.append(rig.now)
    assert (times, rig.now) == ([0.0, 0.5, 1.5, 3.5, 7.5, 15.5, 23.5], TIMEOUT_S)
    assert not rig.want(TIMEOUT_S, is_replay=True)
    assert rig.want(TIMEOUT_S)


def test_new_bundles_extend_a_fetch_but_not_the_wait_of_a_replay():
    rig = Rig("origin")
    assert rig.want(is_replay=True)
    assert rig.want(TIMEOUT_S - 1)
    rig.fetcher.advance(TIMEOUT_S)
    assert rig.fetcher.wanted(REF) == (ORIGIN, "pay")
    assert rig.fetcher.settled == [REF]
    assert not rig.want(TIMEOUT_S, is_replay=True)


def test_refusal_is_remembered_until_the_policy_changes():
    rig = Rig("origin")
    rig.want()
    rig.fetcher.on_refused(REF, 0.0)
    assert not rig.want(1.0)
    rig.fetcher.retry(1.0)
    assert rig.want(1.0)


def test_invented_keys_are_limited_per_identity():
    rig, flooder = Rig("origin"), node("flooder")
    refs = [(key("flooder"), number.to_bytes(32, "big")) for number in range(5_000)]
    assert sum(rig.want(0.0, ref, flooder) for ref in refs) == fetcher.MAX_FETCHES
    assert rig.want()
    assert rig.step() == ["dial flooder", "ask origin"]
    assert len(rig.fetcher.link_up(flooder)) == fetcher.MAX_RUNNING_FETCHES
    rig.links.append(flooder)
    rig.fetcher.on_fetched(refs[0], 0.1)
    assert rig.step() == ["ask flooder"]
    assert sum(each.startswith("dial") for each in rig.step()) == 1


def times_of_requests(rig):
    times = []
    while rig.fetcher.deadline < inf:
        if rig.step() or rig.relayed:
            times.append(rig.now)
    return times


def test_failed_fetch_resumes_at_growing_intervals_until_its_messages_expire():
    rig = Rig("origin")
    rig.want(retain_s=2_000.0)
    bursts = {int(time) // 10 for time in times_of_requests(rig) if time > TIMEOUT_S}
    assert sorted(bursts) == [9, 20, 42, 86, 147]
    assert rig.fetcher.wanted(REF) is None


def test_nothing_is_sent_while_no_holder_is_live():
    rig = Rig("relay", dead=["origin"])
    rig.live_readers = lambda _: []
    rig.want(retain_s=2_000.0)
    assert times_of_requests(rig) == []


def test_only_the_return_of_a_holder_resumes_a_fetch():
    rig = Rig("relay")
    rig.want(retain_s=100.0)
    rig.fetcher.advance(TIMEOUT_S)
    rig.fetcher.retry(40.0, node("relay"))
    assert rig.fetcher.advance(40.0) == []
    rig.fetcher.retry(41.0, node("r2"))
    assert (rig.step(), rig.relayed, rig.now) == (["dial origin"], ["origin"], 41.0)


def test_key_is_failing_until_it_arrives_or_its_messages_expire():
    rig = Rig("origin")
    rig.want(retain_s=100.0)
    rig.fetcher.on_refused(REF, 0.1)
    failing = [bool(rig.fetcher.failing(now)) for now in (9.0, 10.0, 99.0, 100.0)]
    assert failing == [False, True, True, False]
    rig.fetcher.on_fetched(REF, 50.0)
    assert not rig.fetcher.failing(50.0)


def test_keys_that_never_arrive_do_not_hold_up_another_key_of_their_origin():
    rig = Rig("origin")
    for number in range(1, 2 * fetcher.MAX_RUNNING_FETCHES):
        rig.want(ref=(REF[0], number.to_bytes(32, "big")))
    rig.want()
    while Send(ORIGIN, KeyRequest(*REF)) not in rig.fetcher.advance(now := rig.fetcher.deadline):
        assert now < fetcher.ROTATION_INTERVAL_S


def test_invented_keys_do_not_evict_the_dormant_fetches_of_others():
    rig, flooder = Rig("origin"), node("flooder")
    refs = [(key("flooder"), number.to_bytes(32, "big")) for number in range(5_000)]
    for ref, origin in [(REF, ORIGIN), *((ref, flooder) for ref in refs)]:
        rig.want(0.0, ref, origin, retain_s=100.0)
        rig.fetcher.on_refused(ref, 0.0)
    assert rig.fetcher.wanted(REF)
    assert sum(bool(rig.fetcher.wanted(ref)) for ref in refs) < fetcher.MAX_DORMANT_FETCHES
