"""A node asks its neighbours for records, each of one neighbour at a time."""

from plumtree_quic.messages import MemberEntries, MemberEntry, Records, RecordsRequest
from plumtree_quic.proto.effects import MemberJoined, Send
from plumtree_quic.proto.membership import record_fetch as fetching
from tests.rigs.membership import fact, hello, node_id, record
from tests.rigs.swim import ALIVE, Rig, facts_to, key, of, rows, sent


def joiner(*names, near):
    """A joiner with a join link to the seed s, which has named the members `names`."""
    rig = Rig(near=near)
    rig.swim.fetcher.start_join()
    rig.take(
        rig.swim.link_up(node_id("s"), hello(of=record("s")), rig.now, initiate=True, joining=True)
    )
    rig.receive("s", rows(*names))
    return rig


STRANGERS = [f"n{number:02}" for number in range(60)]


def test_a_member_that_several_neighbours_are_asked_for_counts_once_as_unmet():
    rig = joiner("n01", "n02", near=("n01",))
    assert rig.swim.fetcher.unknown_count() == 2
    rig.link("n03")
    rig.swim.fetcher._sources[node_id("n03")].queue[key("n01")] = True
    rig.swim.fetcher._sources[node_id("n03")].outstanding[key("n02")] = 5.0
    assert rig.swim.fetcher.unknown_count() == 2
    rig.link("n01")
    assert rig.swim.fetcher.unknown_count() == 1
    assert rig.swim.fetcher.has_any_pending


def test_a_joiner_asks_a_seed_for_its_neighbours_and_its_neighbours_for_the_rest():
    rig = joiner(*STRANGERS, near=("n03", "n05"))
    (wanted,) = sent(rig.flush(), RecordsRequest)
    assert set(wanted.keys) == {key("n03"), key("n05")}
    assert not rig.swim.has_synced_with(node_id("s"))
    rig.receive("s", Records((record("n03"), record("n05"))))
    assert rig.swim.has_synced_with(node_id("s"))
    assert rig.swim.fetcher.unknown_count() == 58
    rig.swim.fetcher.finish_join(rig.now)
    assert not sent(rig.flush(), RecordsRequest)
    rig.link("n03")
    rig.link("n05")
    asked = {"s": [], "n03": [], "n05": []}
    for _ in range(10):
        effects = rig.flush()
        for peer in asked:
            for message in sent(effects, RecordsRequest, peer):
                assert len(message.keys) <= fetching.UNKNOWN_PER_LINK
                asked[peer] += message.keys
                names = [name for name in STRANGERS if key(name) in message.keys]
                rig.receive(peer, Records(tuple(map(record, names))))
    assert asked["s"] == []
    every = [*asked["n03"], *asked["n05"]]
    assert len(every) == len(set(every)) == 58
    assert abs(len(asked["n03"]) - len(asked["n05"])) <= fetching.UNKNOWN_PER_LINK
    assert rig.swim.fetcher.unknown_count() == 0
    assert rig.table.alive_count() == 62


def test_a_joiner_asks_another_neighbour_when_the_first_may_not_know_a_member():
    rig = joiner("a", "b", "x", "y", near="ab")
    rig.flush()
    rig.receive("s", Records((record("a"), record("b"))))
    rig.swim.fetcher.finish_join(rig.now)
    rig.link("a")
    (guess,) = sent(rig.flush(), RecordsRequest, "a")
    assert set(guess.keys) == {key("x"), key("y")}
    # Rows of b name x and y, too. The joiner asks b if a does not answer.
    rig.link("b")
    rig.receive("b", rows("x", "y"))
    assert not sent(rig.flush(), RecordsRequest)
    # A fact shows that b has the record of x now.
    rig.facts("b", fact("x", ALIVE))
    assert [each.keys for each in sent(rig.flush(), RecordsRequest, "b")] == [(key("x"),)]
    effects = rig.run(fetching.SPECULATIVE_TIMEOUT_S, alive="abs")
    assert [each.keys for each in sent(effects, RecordsRequest, "b")] == [(key("y"),)]


def test_a_joiner_asks_its_seeds_for_no_further_members_unless_its_neighbours_do_not_answer():
    rig = joiner("a", near="a")
    rig.flush()
    rig.receive("s", Records((record("a"),)))
    rig.swim.fetcher.finish_join(rig.now)
    rig.link("a")
    # Both seeds name more members now.
    rig.take(
        rig.swim.link_up(node_id("t"), hello(of=record("t")), rig.now, initiate=True, joining=True)
    )
    for seed in ("s", "t"):
        rig.receive(seed, rows("x", "y", "z"))
    asked = rig.flush()
    assert not sent(asked, RecordsRequest, "s") + sent(asked, RecordsRequest, "t")
    (guess,) = sent(asked, RecordsRequest, "a")
    assert set(guess.keys) == {key("x"), key("y"), key("z")}
    # The neighbour does not answer, so the seed that named them first is asked.
    effects = rig.run(fetching.SPECULATIVE_TIMEOUT_S, alive="ast")
    (sure,) = sent(effects, RecordsRequest, "s")
    assert set(sure.keys) == set(guess.keys)
    assert not sent(effects, RecordsRequest, "t")


def test_long_after_it_has_joined_a_node_asks_the_peer_that_names_a_stranger():
    rig = joiner("a", near="a")
    rig.flush()
    rig.receive("s", Records((record("a"),)))
    rig.swim.fetcher.finish_join(rig.now)
    rig.link("a")
    rig.run(fetching.SEED_OFFLOAD_S + 0.1, alive="as")
    rig.receive("s", rows("x"))
    assert sent(rig.flush(), RecordsRequest, "s")


def test_a_joiner_without_neighbours_asks_the_peer_that_named_a_member():
    rig = joiner(*STRANGERS[:10], near=())
    rig.swim.fetcher.finish_join(rig.now)
    assert not sent(rig.flush(), RecordsRequest)
    effects = rig.run(fetching.NEIGHBOR_WAIT_S, alive="s")
    (wanted,) = sent(effects, RecordsRequest, "s")
    assert len(wanted.keys) == 10


def test_members_that_a_lost_seed_has_named_are_still_fetched():
    rig = joiner(*STRANGERS, near=("n03", "n05"))
    rig.flush()
    rig.swim.link_down(node_id("s"), rig.now, wanted=False)
    assert rig.swim.fetcher.unknown_count() == 60
    rig.link("t")
    rig.receive("t", rows("n03", "n05"))
    (wanted,) = sent(rig.flush(), RecordsRequest, "t")
    assert set(wanted.keys) == {key("n03"), key("n05")}


def test_a_question_that_one_neighbour_did_not_answer_goes_to_the_next():
    rig = Rig("a", "b")
    rig.receive("a", rows("x"))
    rig.receive("b", rows("x"))
    effects = rig.flush()
    assert [each.peer.name for each in of(effects, Send)] == ["a"]
    effects = rig.run(fetching.REQUEST_TIMEOUT_S, alive="ab")
    assert sent(effects, RecordsRequest, "b")
    rig.receive("b", Records((record("x"),)))
    # Both a and b say that there is a newer record, but a sends one that is not the newest.
    for peer, incarnation in (("a", 1), ("b", 2)):
        rig.receive(peer, MemberEntries((), (MemberEntry(key("x"), 1, incarnation, ALIVE),), False))
    assert sent(rig.flush(), RecordsRequest, "a")
    rig.receive("a", Records((record("x", incarnation=1),)))
    assert sent(rig.flush(), RecordsRequest, "b")


def test_a_fact_of_a_stranger_waits_for_its_record():
    rig = Rig("a", "b")
    assert rig.facts("a", fact("x", ALIVE)) == []
    effects = rig.flush()
    assert sent(effects, RecordsRequest, "a") == [RecordsRequest((key("x"),))]
    assert facts_to(effects, "b") == []
    joined = rig.receive("a", Records((record("x"),)))
    assert of(joined, MemberJoined) == [MemberJoined(record("x"))]
    assert facts_to(rig.flush(), "b") == [(key("x"), ALIVE, 0)]


def test_a_record_is_asked_of_one_neighbour_at_a_time_and_of_another_after_two_seconds():
    rig = Rig("a", "b")
    rig.facts("a", fact("x", ALIVE))
    rig.facts("b", fact("x", ALIVE))
    assert sent(rig.flush(), RecordsRequest, "b") == []
    later = rig.run(2.5, alive=("a", "b"))
    assert sent(later, RecordsRequest, "b") == [RecordsRequest((key("x"),))]


def test_at_most_64_keys_are_asked_of_a_neighbour_at_a_time():
    rig = Rig("a")
    rows = tuple(MemberEntry(key(f"n{i}"), 1, 0, ALIVE) for i in range(200))
    rig.receive("a", MemberEntries(tuple(range(256)), rows, False))
    (first,) = sent(rig.flush(), RecordsRequest)
    assert len(first.keys) == 64
    assert not sent(rig.flush(), RecordsRequest)
    answer = Records(tuple(record(f"n{i}") for i in range(10)))
    rig.receive("a", answer)
    (second,) = sent(rig.flush(), RecordsRequest)
    assert len(second.keys) == 10


def test_the_record_of_an_unknown_origin_can_be_fetched():
    rig = Rig("a")
    rig.swim.fetcher.request(node_id("a"), key("x"), rig.now)
    assert sent(rig.flush(), RecordsRequest, "a") == [RecordsRequest((key("x"),))]


def test_invented_names_cost_bounded_questions():
    rig = Rig("a")
    for page in range(20):
        rig.facts("a", *(fact(f"n{page}x{i}", ALIVE) for i in range(1_000)))
    assert len(rig.swim.fetcher._sources[node_id("a")].queue) <= 10_000
    assert len(rig.swim._states._buffered) <= 4_096


def test_a_restarted_members_record_may_come_after_its_link_is_gone():
    rig = Rig("a", "x")
    rig.facts("x", fact("x", ALIVE, epoch=2, incarnation=1))
    rig.swim.link_down(node_id("x"), rig.now)
    rig.receive("a", Records((record("x", epoch=2),)))
    assert rig.table.get(key("x")).rank == (2, 1)
