"""Who has a message: asked along the tree, counted on the way back, bounded, and never waited for
longer than was said.
"""

from hypothesis import given
from hypothesis import strategies as st

from plumtree_quic.messages import CoverageQuery, CoverageReply
from plumtree_quic.proto.effects import Covered, Send
from plumtree_quic.proto.flow import coverage
from plumtree_quic.proto.flow.coverage import (
    CHILD_TIMEOUT_FRACTION,
    FLUSH_FRACTION,
    KEY_PREFIX_BYTES,
    OPEN_QUERIES_MAX,
    QUERY_IDS_MAX,
    CoverageQueries,
)
from tests.rigs.broadcast import key, node

ME, ORIGIN = key("me"), key("o")


def begins(*names):
    return [key(name)[:KEY_PREFIX_BYTES] for name in names]


class Rig:
    """One node with links, of which the first are its children in every tree."""

    def __init__(self, links="abcd", children=2):
        self.links = [node(name) for name in links]
        self.children = children
        self.having = True
        self.counting = CoverageQueries(ME, lambda *name: self.having, self._links)
        self.now = 0.0

    def _links(self, origin, wide):
        return self.links if wide else self.links[: self.children]

    def wanted(self, peer="d", *, number=1, wide=False, within_s=1.0):
        message = CoverageQuery(ORIGIN, 1, 5, number, wide, within_s, 5)
        return self.counting.on_query(node(peer), message, self.now)

    def answer(self, peer, *names, number=1, origin=ORIGIN, last=True):
        message = CoverageReply(origin, 1, 5, number, b"".join(begins(*names)), last)
        return self.counting.on_reply(node(peer), message, self.now)

    def advance(self, seconds):
        self.now += seconds
        return self.counting.advance(self.now)


def told(effects):
    """The answers, as (to whom, whose keys, last)."""
    return [
        (each.peer.name, each.message.keys, each.message.last)
        for each in effects
        if isinstance(each, Send) and isinstance(each.message, CoverageReply)
    ]


def asked(effects):
    return [
        each.peer.name
        for each in effects
        if isinstance(each, Send) and isinstance(each.message, CoverageQuery)
    ]


def test_a_leaf_answers_at_once_with_itself():
    rig = Rig(children=0)
    assert told(rig.wanted()) == [("d", ME[:KEY_PREFIX_BYTES], True)]
    assert not rig.counting.has_open_queries


def test_a_node_counts_for_a_large_message_only_with_all_its_pieces():
    asked_for = []

    def has(*run):
        asked_for.append(run)
        return False

    counting = CoverageQueries(ME, has, lambda _origin, _wide: [node("a")])
    message = CoverageQuery(ORIGIN, 1, 5, 1, False, 1.0, 9)
    (onward,) = counting.on_query(node("d"), message, 0.0)
    assert (onward.message.seq, onward.message.last) == (5, 9)
    assert onward.message.timeout_s == CHILD_TIMEOUT_FRACTION
    assert told(counting.on_reply(node("a"), CoverageReply(ORIGIN, 1, 5, 1, b"", True), 0.5)) == []
    assert told(counting.advance(1.0)) == [("d", b"", True)]
    assert set(asked_for) == {(ORIGIN, 1, 5, 9, False)}


def test_a_question_goes_to_the_children_and_their_answers_go_back_as_one():
    rig = Rig()
    assert asked(rig.wanted()) == ["a", "b"]
    assert told(rig.answer("a", "x", "y")) == []
    ((peer, keys, last),) = told(rig.answer("b", "z"))
    assert (peer, last) == ("d", True)
    assert keys == b"".join(begins("x", "y", "z", "me"))


def test_a_wide_question_goes_over_every_link_but_the_one_it_came_on():
    assert asked(Rig().wanted(wide=True)) == ["a", "b", "c"]


def test_a_node_that_is_asked_a_second_time_answers_at_once_without_names():
    rig = Rig()
    rig.wanted("d")
    assert told(rig.wanted("c")) == [("c", b"", True)]


def test_a_silent_node_is_waited_for_no_longer_than_the_question_says():
    rig = Rig()
    (send, *_) = rig.wanted(within_s=1.0)
    assert send.message.timeout_s == CHILD_TIMEOUT_FRACTION
    rig.answer("a", "x")
    assert told(rig.advance(FLUSH_FRACTION - 0.01)) == []
    assert told(rig.advance(0.01)) == [("d", b"".join(begins("x", "me")), False)]
    assert told(rig.advance(0.99 - FLUSH_FRACTION)) == []
    assert told(rig.advance(0.01)) == [("d", b"", True)]


def test_one_member_that_does_not_answer_hides_no_others():
    rig = Rig(children=3)
    rig.wanted(within_s=1.0)
    rig.having = False
    rig.answer("a", "x")
    assert told(rig.advance(FLUSH_FRACTION)) == [("d", b"".join(begins("x")), False)]
    # From now on each answer is passed on as it comes, and so is the relay's own copy.
    assert told(rig.answer("b", "y", "z")) == [("d", b"".join(begins("y", "z")), False)]
    rig.having = True
    assert told(rig.advance(0.02)) == [("d", ME[:KEY_PREFIX_BYTES], False)]
    assert told(rig.answer("c", "y", "v")) == [("d", b"".join(begins("v")), True)]
    assert rig.counting._key_count == 0


class Tally:
    """Takes answers until `enough` members have given one."""

    def __init__(self, enough):
        self.enough, self.begins, self.ends = enough, [], 0

    @property
    def is_complete(self):
        return len(self.begins) >= self.enough

    def on_reply(self, begins, now):
        self.begins += begins

    def on_finished(self, now):
        self.ends += 1
        return []


def test_a_question_about_many_messages_ends_as_soon_as_enough_have_answered():
    rig, tally = Rig(children=3), Tally(2)
    effects = rig.counting.query_range(tally, 1, (3, 9_000), 1.0, 0.0, wide=False)
    wanted = effects[0].message
    assert (wanted.since, wanted.last) == (3, 9_000)
    # A node of version 1.1 takes no question about more.
    assert wanted.last - wanted.seq == QUERY_IDS_MAX - 1
    for peer, name in (("a", "x"), ("b", "y")):
        assert tally.ends == 0
        answer = CoverageReply(ME, 1, wanted.seq, 1, b"".join(begins(name)), True)
        rig.counting.on_reply(node(peer), answer, 0.1)
    assert (tally.ends, tally.begins) == (1, begins("x", "y"))
    assert not rig.counting.has_open_queries


def test_a_question_ends_when_the_member_is_gone_that_was_awaited():
    rig, tally = Rig(), Tally(1)
    rig.counting.query_range(tally, 1, (3, 4), 1.0, 0.0, wide=False)
    rig.counting.recheck(0.1)
    assert tally.ends == 0
    tally.enough = 0
    rig.counting.recheck(0.1)
    assert tally.ends == 1


def test_a_question_that_comes_again_after_its_end_is_not_asked_on():
    rig = Rig()
    rig.wanted("d", wide=True)
    rig.advance(1.0)
    assert not rig.counting.has_open_queries
    effects = rig.wanted("c", wide=True)
    assert (asked(effects), told(effects)) == ([], [("c", b"", True)])


def test_our_own_question_that_comes_back_late_is_not_asked_again():
    rig = Rig()
    late = CoverageQuery(ME, 1, 5, 1, wide=True, timeout_s=1.0, last=5)
    assert told(rig.counting.on_query(node("a"), late, 0.0)) == [("a", b"", True)]
    assert not rig.counting.has_open_queries


def test_whose_link_ends_is_not_waited_for():
    rig = Rig()
    rig.wanted()
    rig.answer("a", "x")
    assert len(told(rig.counting.link_down(node("b"), 0.0))) == 1


def test_a_peer_whose_link_is_gone_gets_no_answer():
    rig = Rig()
    rig.wanted()
    assert rig.counting.link_down(node("d"), 0.0) == []
    assert not rig.counting.has_open_queries


def test_a_node_without_the_message_waits_for_it_and_is_not_named_before():
    rig = Rig(children=0)
    rig.having = False
    assert told(rig.wanted()) == []
    assert told(rig.advance(0.5)) == []
    rig.having = True
    assert told(rig.advance(0.1)) == [("d", ME[:KEY_PREFIX_BYTES], True)]
    rig.having = False
    rig.wanted(number=2)
    assert told(rig.advance(1.0)) == [("d", b"", True)]


def test_the_origin_learns_of_all_nodes_that_its_children_named_and_not_of_itself():
    rig = Rig()
    number, effects = rig.counting.query_message(1, 5, 5, 1.0, 0.0, wide=False)
    assert asked(effects) == ["a", "b"]
    rig.answer("a", "x", number=number, origin=ME)
    (covered,) = rig.answer("b", "x", "y", number=number, origin=ME)
    assert covered == Covered(1, 5, number, tuple(begins("x", "y")))


def test_an_unasked_or_repeated_answer_changes_nothing():
    rig = Rig()
    rig.wanted()
    assert rig.answer("c", "x") == []
    assert rig.answer("a", "x", number=9) == []
    rig.answer("a", "x")
    assert rig.answer("a", "y") == []
    ((_, keys, _),) = told(rig.answer("b"))
    assert keys == b"".join(begins("x", "me"))


def test_an_answer_of_several_frames_is_one(monkeypatch):
    monkeypatch.setattr(coverage, "COVERAGE_KEYS_MAX", 2)
    rig = Rig()
    rig.wanted()
    rig.answer("a", "x", "y", last=False)
    rig.answer("a", "z")
    frames = told(rig.answer("b"))
    assert [last for _, _, last in frames] == [False, True]
    assert b"".join(keys for _, keys, _ in frames) == b"".join(begins("x", "y", "z", "me"))


def test_questions_above_their_rate_or_number_are_answered_without_names():
    rig = Rig()
    peers = [f"p{number}" for number in range(OPEN_QUERIES_MAX)]
    empty = 0
    for number in range(200):
        empty += len(told(rig.wanted(peers[0], number=1 + number)))
    assert empty == 200 - coverage.QUERIES_BURST
    for number, peer in enumerate(peers[1:]):
        empty += len(told(rig.wanted(peer, number=1_000 + number)))
        empty += len(told(rig.wanted(peer, number=2_000 + number)))
    assert len(rig.counting._queries) == OPEN_QUERIES_MAX
    assert empty == 200 + 2 * (OPEN_QUERIES_MAX - 1) - OPEN_QUERIES_MAX


def test_no_child_names_more_than_one_question_may_keep_or_all_that_are_open(monkeypatch):
    monkeypatch.setattr(coverage, "KEYS_PER_QUERY_MAX", 3)
    monkeypatch.setattr(coverage, "KEYS_MAX", 5)
    rig = Rig()
    for number in (1, 2):
        rig.wanted(number=number)
        rig.answer("a", "u", "v", "w", "x", number=number)
    ((_, keys, _),) = told(rig.answer("b", number=1))
    assert keys == b"".join(begins("u", "v", "w", "me"))
    ((_, keys, _),) = told(rig.answer("b", number=2))
    assert keys == b"".join(begins("u", "v", "me"))


def test_ended_questions_make_room_for_others(monkeypatch):
    monkeypatch.setattr(coverage, "KEYS_MAX", 2)
    rig = Rig()
    rig.wanted("c")
    rig.answer("a", "x", "y")
    rig.counting.link_down(node("c"), 0.0)
    rig.wanted(number=2)
    rig.answer("a", "x", "y", "z", number=2)
    ((_, keys, _),) = told(rig.answer("b", "z", number=2))
    assert keys == b"".join(begins("x", "y", "me"))
    rig.wanted(number=9)
    rig.answer("a", "z", number=9)
    ((_, keys, _),) = told(rig.answer("b", number=9))
    assert keys == b"".join(begins("z", "me"))


@given(st.data())
def test_a_wide_question_finds_every_reachable_node_once(data):
    count = data.draw(st.integers(2, 9))
    names = [f"n{number}" for number in range(count)]
    pairs = [(a, b) for a in names for b in names if a < b]
    edges = data.draw(st.lists(st.sampled_from(pairs), unique=True))
    links = {a: [b for b in names if (a, b) in edges or (b, a) in edges] for a in names}
    cores = {
        name: CoverageQueries(
            key(name),
            lambda *_: True,
            lambda _origin, _wide, name=name: [node(each) for each in links[name]],
        )
        for name in names
    }
    _, effects = cores["n0"].query_message(1, 1, 1, 1.0, 0.0, wide=True)
    queue = [("n0", each) for each in effects]
    covered = []
    frames = 0
    while queue:
        # Frames of one lane come in order, those of different links in any.
        ways = dict.fromkeys((name, getattr(effect, "peer", "")) for name, effect in queue)
        way = data.draw(st.sampled_from(list(ways)))
        at = next(
            at for at, each in enumerate(queue) if (each[0], getattr(each[1], "peer", "")) == way
        )
        name, effect = queue.pop(at)
        if isinstance(effect, Covered):
            covered.append(effect)
            continue
        frames += 1
        to, message = effect.peer.name, effect.message
        take = "on_wanted" if isinstance(message, CoverageQuery) else "on_answer"
        queue += [(to, each) for each in getattr(cores[to], take)(node(name), message, 0.0)]
    reached, ahead = {"n0"}, ["n0"]
    while ahead:
        for each in links[ahead.pop()]:
            if each not in reached:
                reached.add(each)
                ahead.append(each)
    (found,) = covered
    assert sorted(found.keys) == sorted(begins(*(reached - {"n0"})))
    assert frames <= 4 * len(edges)
    assert not any(each.has_open_queries for each in cores.values())
