"""Whom a reader asks for a key, and when."""

from random import Random

from plumtree_quic.proto.effects import DialMember, Send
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

    def want(self, now=0.0, ref=REF, origin=ORIGIN, *, is_replay=False):
        return self.fetcher.want(ref, origin, "pay", now, is_replay=is_replay)

    def step(self):
        """Advance to the deadline, and return what was done."""
        self.now = self.fetcher.deadline
        verbs = {Send: "ask", DialMember: "dial"}
        return [f"{verbs[type(each)]} {each.peer.name}" for each in self.fetcher.advance(self.now)]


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
    assert rig.fetcher.origin_of(REF) == ORIGIN
    assert not rig.want(TIMEOUT_S, is_replay=True)


def test_refusal_is_remembered_until_the_policy_changes():
    rig = Rig("origin")
    rig.want()
    rig.fetcher.on_refused(REF, 0.0)
    assert not rig.want(1.0)
    rig.fetcher.forget_failures()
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
