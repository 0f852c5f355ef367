"""Coverage queries: sent down the tree, aggregated on the way back, bounded in size and time."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from plumtree_quic.messages.broadcast import CoverageQuery, CoverageReply
from plumtree_quic.proto.effects import Send
from plumtree_quic.proto.flow import coverage, query_rates
from plumtree_quic.proto.flow.coverage import (
    CHILD_TIMEOUT_FRACTION,
    FLUSH_FRACTION,
    KEY_PREFIX_BYTES,
    MAX_OPEN_QUERIES,
    MAX_QUERY_IDS,
    CoverageQueries,
)
from tests.rigs.broadcast import key, node

ME, ORIGIN = key("me"), key("o")


def prefixes(*names):
    return [key(name)[:KEY_PREFIX_BYTES] for name in names]


class Rig:
    """A node whose first `children` links are its children in every tree."""

    def __init__(self, links="abcd", children=2):
        self.links = [node(name) for name in links]
        self.children = children
        self.has_message = True
        self.queries = CoverageQueries(ME, lambda *name: self.has_message, self._links)
        self.now = 0.0

    def _links(self, origin, wide):
        return self.links if wide else self.links[: self.children]

    def query(self, peer="d", *, number=1, wide=False, timeout_s=1.0, start_seq=0):
        message = CoverageQuery(ORIGIN, 1, 5, number, wide, timeout_s, 5, start_seq)
        return self.queries.on_query(node(peer), message, self.now)

    def reply(self, peer, *names, number=1, origin=ORIGIN, last=True):
        message = CoverageReply(origin, 1, 5, number, b"".join(prefixes(*names)), last)
        return self.queries.on_reply(node(peer), message, self.now)

    def receive_message(self):
        self.has_message = True
        self.queries.on_received(ORIGIN, 1, 4, 6)
        return self.advance(0.0)

    def advance(self, seconds):
        self.now += seconds
        return self.queries.advance(self.now)


def replies(effects):
    """Return the replies as (peer, keys, last)."""
    return [
        (each.peer.name, each.message.keys, each.message.is_last)
        for each in effects
        if isinstance(each, Send) and isinstance(each.message, CoverageReply)
    ]


def queried(effects):
    return [
        each.peer.name
        for each in effects
        if isinstance(each, Send) and isinstance(each.message, CoverageQuery)
    ]


def test_leaf_replies_immediately_with_its_own_key():
    rig = Rig(children=0)
    assert replies(rig.query()) == [("d", ME[:KEY_PREFIX_BYTES], True)]
    assert not rig.queries._queries


def test_node_covers_a_large_message_only_with_all_its_chunks():
    lookups = []

    def has(*run):
        lookups.append(run)
        return False

    queries = CoverageQueries(ME, has, lambda _origin, _wide: [node("a")])
    message = CoverageQuery(ORIGIN, 1, 5, 1, False, 1.0, 9)
    (onward,) = queries.on_query(node("d"), message, 0.0)
    assert (onward.message.seq, onward.message.last) == (5, 9)
    assert onward.message.timeout_s == CHILD_TIMEOUT_FRACTION
    assert (
        replies(queries.on_reply(node("a"), CoverageReply(ORIGIN, 1, 5, 1, b"", True), 0.5)) == []
    )
    assert replies(queries.advance(1.0)) == [("d", b"", True)]
    assert set(lookups) == {(ORIGIN, 1, 5, 9, False)}


def test_query_goes_to_the_children_and_their_replies_are_merged():
    rig = Rig()
    assert queried(rig.query()) == ["a", "b"]
    assert replies(rig.reply("a", "x", "y")) == []
    ((peer, keys, last),) = replies(rig.reply("b", "z"))
    assert (peer, last) == ("d", True)
    assert keys == b"".join(prefixes("x", "y", "z", "me"))


def test_wide_query_goes_to_every_link_except_its_source():
    assert queried(Rig().query(wide=True)) == ["a", "b", "c"]


def test_duplicate_query_gets_an_immediate_empty_reply():
    rig = Rig()
    rig.query("d")
    assert replies(rig.query("c")) == [("c", b"", True)]


def test_silent_child_is_awaited_only_until_the_query_timeout():
    rig = Rig()
    (send, *_) = rig.query(timeout_s=1.0)
    assert send.message.timeout_s == CHILD_TIMEOUT_FRACTION
    rig.reply("a", "x")
    assert replies(rig.advance(FLUSH_FRACTION - 0.01)) == []
    assert replies(rig.advance(0.01)) == [("d", b"".join(prefixes("x", "me")), False)]
    assert replies(rig.advance(0.99 - FLUSH_FRACTION)) == []
    assert replies(rig.advance(0.01)) == [("d", b"", True)]


def test_silent_child_does_not_hide_other_members():
    rig = Rig(children=3)
    rig.query(timeout_s=1.0)
    rig.has_message = False
    rig.reply("a", "x")
    assert replies(rig.advance(FLUSH_FRACTION)) == [("d", b"".join(prefixes("x")), False)]
    # After the first flush, each reply is forwarded immediately, as is the relay's own key.
    assert replies(rig.reply("b", "y", "z")) == [("d", b"".join(prefixes("y", "z")), False)]
    assert replies(rig.receive_message()) == [("d", ME[:KEY_PREFIX_BYTES], False)]
    assert replies(rig.reply("c", "y", "v")) == [("d", b"".join(prefixes("v")), True)]
    assert rig.queries._key_count == 0


class Tally:
    """Collects replies until `enough` members are covered."""

    def __init__(self, enough):
        self.enough, self.prefixes, self.finished = enough, [], 0

    @property
    def is_complete(self):
        return len(self.prefixes) >= self.enough

    def on_reply(self, prefixes, now):
        self.prefixes += prefixes

    def on_finished(self, now):
        self.finished += 1
        return []


def test_range_query_finishes_once_enough_members_reply():
    rig, tally = Rig(children=3), Tally(2)
    effects = rig.queries.query_range(tally, 1, (3, 9_000), 1.0, 0.0, wide=False)
    query = effects[0].message
    assert (query.start_seq, query.last) == (3, 9_000)
    # Version 1.1 rejects queries for more ids.
    assert query.last - query.seq == MAX_QUERY_IDS - 1
    for peer, name in (("a", "x"), ("b", "y")):
        assert tally.finished == 0
        reply = CoverageReply(ME, 1, query.seq, 1, b"".join(prefixes(name)), True)
        rig.queries.on_reply(node(peer), reply, 0.1)
    assert (tally.finished, tally.prefixes) == (1, prefixes("x", "y"))
    assert not rig.queries._queries


def test_range_query_finishes_when_the_awaited_member_is_gone():
    rig, tally = Rig(), Tally(1)
    rig.queries.query_range(tally, 1, (3, 4), 1.0, 0.0, wide=False)
    rig.queries.recheck(0.1)
    assert tally.finished == 0
    tally.enough = 0
    rig.queries.recheck(0.1)
    assert tally.finished == 1


def test_finished_query_is_not_forwarded_again():
    rig = Rig()
    rig.query("d", wide=True)
    rig.advance(1.0)
    assert not rig.queries._queries
    effects = rig.query("c", wide=True)
    assert (queried(effects), replies(effects)) == ([], [("c", b"", True)])


def test_own_query_that_returns_late_is_not_forwarded():
    rig = Rig()
    late = CoverageQuery(ME, 1, 5, 1, all_links=True, timeout_s=1.0, last=5)
    assert replies(rig.queries.on_query(node("a"), late, 0.0)) == [("a", b"", True)]
    assert not rig.queries._queries


def test_child_with_a_closed_link_is_not_awaited():
    rig = Rig()
    rig.query()
    rig.reply("a", "x")
    assert len(replies(rig.queries.link_down(node("b"), 0.0))) == 1


def test_query_is_dropped_when_its_source_link_closes():
    rig = Rig()
    rig.query()
    assert rig.queries.link_down(node("d"), 0.0) == []
    assert not rig.queries._queries


def test_node_reports_itself_only_once_it_has_the_message():
    rig = Rig(children=0)
    rig.has_message = False
    assert replies(rig.query()) == []
    assert replies(rig.advance(0.5)) == []
    assert rig.queries.next_deadline() == 1.0  # it does not poll
    for other in ((ME, 1, 5, 5), (ORIGIN, 2, 5, 5), (ORIGIN, 1, 1, 4), (ORIGIN, 1, 6, 9)):
        rig.queries.on_received(*other)
    assert rig.queries.next_deadline() == 1.0
    assert replies(rig.receive_message()) == [("d", ME[:KEY_PREFIX_BYTES], True)]
    rig.has_message = False
    rig.query(number=2)
    assert replies(rig.advance(1.0)) == [("d", b"", True)]


def test_flow_control_query_is_rechecked_while_a_subscriber_is_behind():
    rig = Rig(children=0)
    rig.has_message = False
    rig.query(start_seq=1)
    rig.has_message = True
    assert replies(rig.advance(coverage.POLL_INTERVAL_S)) == [("d", ME[:KEY_PREFIX_BYTES], True)]


def test_origin_takes_a_limited_number_of_keys_from_each_child(monkeypatch):
    monkeypatch.setattr(coverage, "MAX_KEYS_PER_QUERY", 3)
    rig, tally = Rig(), Tally(99)
    effects = rig.queries.query_range(tally, 1, (5, 5), 1.0, 0.0, wide=False, is_strict=True)
    assert queried(effects) == ["a", "b"]
    for names in ("uv", "wx", "y"):
        rig.reply("a", *names, origin=ME, last=False)
    rig.reply("b", "z", origin=ME)
    assert tally.prefixes == prefixes(*"uvwz")


def test_unsolicited_or_repeated_reply_is_ignored():
    rig = Rig()
    rig.query()
    assert rig.reply("c", "x") == []
    assert rig.reply("a", "x", number=9) == []
    rig.reply("a", "x")
    assert rig.reply("a", "y") == []
    ((_, keys, _),) = replies(rig.reply("b"))
    assert keys == b"".join(prefixes("x", "me"))


def test_reply_may_span_several_frames(monkeypatch):
    monkeypatch.setattr(coverage, "MAX_COVERAGE_KEYS", 2)
    rig = Rig()
    rig.query()
    rig.reply("a", "x", "y", last=False)
    rig.reply("a", "z")
    frames = replies(rig.reply("b"))
    assert [last for _, _, last in frames] == [False, True]
    assert b"".join(keys for _, keys, _ in frames) == b"".join(prefixes("x", "y", "z", "me"))


def test_queries_over_the_rate_or_open_limit_get_empty_replies():
    rig = Rig()
    admitted = []
    for peer in range(5):
        numbers = range(1_000 * peer, 1_000 * peer + 200)
        results = [rig.query(f"p{peer}", number=each, wide=True) for each in numbers]
        admitted.append(sum(not replies(each) for each in results))
    _, burst = query_rates.QUERIES_PER_S
    reserve = coverage.RESERVED_QUERIES_PER_LINK
    assert admitted == [burst, burst, MAX_OPEN_QUERIES - 2 * burst, reserve, reserve]
    assert len(rig.queries._queries) == MAX_OPEN_QUERIES + 2 * reserve


def flood(rig, count, **options):
    """Return how many of that many queries a leaf confirms, and how many it refuses."""
    keys = [
        keys for each in range(count) for _, keys, _ in replies(rig.query(number=each, **options))
    ]
    return len(keys) - keys.count(b""), keys.count(b"")


def test_tree_queries_have_a_higher_limit_and_leave_room_for_flow_control():
    rig = Rig(children=0)
    _, burst = query_rates.FAST_QUERIES_PER_S
    assert flood(rig, 5_000) == (burst, 5_000 - burst)
    assert replies(rig.query(number=9_999, start_seq=1)) == [("d", ME[:KEY_PREFIX_BYTES], True)]


def test_own_tree_queries_are_not_paced_like_wide_ones():
    rig = Rig(children=0)
    rates = rig.queries.rates
    for wide in (False, True):
        for _ in range(41):
            rig.queries.query_range(Tally(1), 1, (1, 1), 1.0, 0.0, wide=wide, is_strict=True)
    assert rates.ready_at(wide=True) == pytest.approx(1 / 45)
    assert rates.ready_at(wide=False) < 0.0


def test_keys_are_limited_per_query_and_in_total(monkeypatch):
    monkeypatch.setattr(coverage, "MAX_KEYS_PER_QUERY", 3)
    monkeypatch.setattr(coverage, "MAX_TOTAL_KEYS", 5)
    rig = Rig()
    for number in (1, 2):
        rig.query(number=number)
        rig.reply("a", "u", "v", "w", "x", number=number)
    ((_, keys, _),) = replies(rig.reply("b", number=1))
    assert keys == b"".join(prefixes("u", "v", "w", "me"))
    ((_, keys, _),) = replies(rig.reply("b", number=2))
    assert keys == b"".join(prefixes("u", "v", "me"))


def test_finished_queries_release_their_keys(monkeypatch):
    monkeypatch.setattr(coverage, "MAX_TOTAL_KEYS", 2)
    rig = Rig()
    rig.query("c")
    rig.reply("a", "x", "y")
    rig.queries.link_down(node("c"), 0.0)
    rig.query(number=2)
    rig.reply("a", "x", "y", "z", number=2)
    ((_, keys, _),) = replies(rig.reply("b", "z", number=2))
    assert keys == b"".join(prefixes("x", "y", "me"))
    rig.query(number=9)
    rig.reply("a", "z", number=9)
    ((_, keys, _),) = replies(rig.reply("b", number=9))
    assert keys == b"".join(prefixes("z", "me"))


@pytest.mark.slow
@settings(max_examples=50)
@given(st.data())
def test_wide_query_finds_every_reachable_node_once(data):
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
    tally = Tally(count)
    effects = cores["n0"].query_range(tally, 1, (1, 1), 1.0, 0.0, wide=True, is_strict=True)
    queue = [("n0", each) for each in effects]
    frames = 0
    while queue:
        # Frames are ordered within a link, but not across links.
        routes = dict.fromkeys((name, getattr(effect, "peer", "")) for name, effect in queue)
        route = data.draw(st.sampled_from(list(routes)))
        at = next(
            at for at, each in enumerate(queue) if (each[0], getattr(each[1], "peer", "")) == route
        )
        name, effect = queue.pop(at)
        frames += 1
        to, message = effect.peer.name, effect.message
        handler = "on_query" if isinstance(message, CoverageQuery) else "on_reply"
        queue += [(to, each) for each in getattr(cores[to], handler)(node(name), message, 0.0)]
    reached, todo = {"n0"}, ["n0"]
    while todo:
        for each in links[todo.pop()]:
            if each not in reached:
                reached.add(each)
                todo.append(each)
    assert tally.finished == 1
    assert sorted(tally.prefixes) == sorted(prefixes(*(reached - {"n0"})))
    assert frames <= 4 * len(edges)
    assert not any(each._queries for each in cores.values())
