"""Record fetching: each record is requested from one neighbor at a time."""

import pytest

from plumtree_quic.messages.membership import MemberEntries, MemberEntry, Records, RecordsRequest
from plumtree_quic.proto.effects import MemberJoined, Send
from plumtree_quic.proto.membership import record_fetch
from tests.rigs.membership import hello, node_id, record, state_update
from tests.rigs.swim import ALIVE, SUSPECT, Rig, key, member_entries, of, sent, updates_to


def joiner(*names, near):
    """Return a joiner linked to the seed "s", which has listed the members `names`."""
    rig = Rig(near=near)
    rig.swim.fetcher.start_join()
    rig.collect(
        rig.swim.link_up(
            node_id("s"), hello(of=record("s")), rig.now, initiate=True, join_only=True
        )
    )
    rig.receive("s", member_entries(*names))
    return rig


UNKNOWN = [f"n{number:02}" for number in range(60)]


def test_member_requested_from_several_neighbors_counts_once():
    rig = joiner("n01", "n02", near=("n01",))
    assert rig.swim.fetcher.unknown_count() == 2
    rig.link("n03")
    rig.swim.fetcher._sources[node_id("n03")].queue[key("n01")] = True
    rig.swim.fetcher._sources[node_id("n03")].outstanding[key("n02")] = 5.0
    assert rig.swim.fetcher.unknown_count() == 2
    rig.link("n01")
    assert rig.swim.fetcher.unknown_count() == 1
    assert rig.swim.fetcher.has_any_pending


def test_joiner_fetches_neighbors_from_the_seed_and_the_rest_from_them():
    rig = joiner(*UNKNOWN, near=("n03", "n05"))
    (request,) = sent(rig.flush(), RecordsRequest)
    assert set(request.keys) == {key("n03"), key("n05")}
    assert not rig.swim.has_synced_with(node_id("s"))
    rig.receive("s", Records((record("n03"), record("n05"))))
    assert rig.swim.has_synced_with(node_id("s"))
    assert rig.swim.fetcher.unknown_count() == 58
    rig.swim.fetcher.finish_join(rig.now)
    assert not sent(rig.flush(), RecordsRequest)
    rig.link("n03")
    rig.link("n05")
    requested = {"s": [], "n03": [], "n05": []}
    for _ in range(10):
        effects = rig.flush()
        for peer in requested:
            for message in sent(effects, RecordsRequest, peer):
                assert len(message.keys) <= record_fetch.MAX_SPECULATIVE_PER_LINK
                requested[peer] += message.keys
                names = [name for name in UNKNOWN if key(name) in message.keys]
                rig.receive(peer, Records(tuple(map(record, names))))
    assert requested["s"] == []
    every = [*requested["n03"], *requested["n05"]]
    assert len(every) == len(set(every)) == 58
    assert (
        abs(len(requested["n03"]) - len(requested["n05"])) <= record_fetch.MAX_SPECULATIVE_PER_LINK
    )
    assert rig.swim.fetcher.unknown_count() == 0
    assert rig.table.alive_count() == 62


def test_second_seed_does_not_end_the_join_before_the_neighbors_are_known():
    rig = joiner("a", "x", near="a")
    assert sent(rig.flush(), RecordsRequest, "s")
    rig.collect(
        rig.swim.link_up(
            node_id("t"), hello(of=record("t")), rig.now, initiate=True, join_only=True
        )
    )
    rig.receive("t", member_entries("a", "x"))
    assert not rig.swim.has_synced_with(node_id("t"))
    rig.receive("s", Records((record("a"),)))
    assert rig.swim.has_synced_with(node_id("s"))
    assert rig.swim.has_synced_with(node_id("t"))


NEIGHBORS = [f"p{number:02}" for number in range(18)]


def joined(names, neighbors=NEIGHBORS):
    """Return a node that is linked to `neighbors`, and has yet to fetch the members `names`."""
    rig = joiner(*names, near=())
    rig.swim.fetcher.finish_join(rig.now)
    for peer in neighbors:
        rig.link(peer)
    return rig


def requested_keys(effects):
    return [each for request in sent(effects, RecordsRequest) for each in request.keys]


def test_joiner_verifies_one_window_of_records_at_a_time_and_asks_all_neighbors():
    names = {key(f"m{number}"): f"m{number}" for number in range(400)}
    rig = joined(names.values())
    batch_sizes = []
    asked = set()
    while requested_keys(effects := rig.flush()):
        batch_sizes.append(len(requested_keys(effects)))
        for peer in NEIGHBORS:
            for request in sent(effects, RecordsRequest, peer):
                asked.add(peer)
                rig.receive(peer, Records(tuple(record(names[each]) for each in request.keys)))
    assert batch_sizes == [40] * 10
    assert asked == set(NEIGHBORS)
    assert not rig.swim.fetcher.has_any_pending


def test_silent_neighbors_do_not_hold_the_window_until_their_timeout():
    rig = joined([f"m{number}" for number in range(400)])
    assert len(requested_keys(rig.flush())) == 40
    assert not requested_keys(rig.run(record_fetch.WINDOW_HOLD_S - 0.01, alive=NEIGHBORS))
    assert len(requested_keys(rig.run(0.02, alive=NEIGHBORS))) == 40


def test_record_is_requested_once_more_if_the_seed_that_listed_it_is_gone():
    rig = joined(["x"], neighbors="ab")
    assert sent(rig.flush(), RecordsRequest, "a")
    rig.swim.link_down(node_id("s"), rig.now, expect_reconnect=False)
    effects = rig.run(record_fetch.SPECULATIVE_TIMEOUT_S + 0.01, alive="ab")
    assert [each.keys for each in sent(effects, RecordsRequest, "b")] == [(key("x"),)]
    assert rig.swim.fetcher.has_any_pending
    # The listing was unsigned, and may be false.
    assert not requested_keys(rig.run(record_fetch.REQUEST_TIMEOUT_S + 0.01, alive="ab"))
    assert not rig.swim.fetcher.has_any_pending


def test_local_stall_neither_repeats_requests_nor_widens_the_window():
    rig = joined([f"m{number}" for number in range(400)])
    first = requested_keys(rig.flush())
    rig.now += 2 * record_fetch.SPECULATIVE_TIMEOUT_S
    assert not requested_keys(rig.flush())
    effects = rig.run(record_fetch.SPECULATIVE_TIMEOUT_S, alive=[*NEIGHBORS, "s"])
    assert set(sent(effects, RecordsRequest, "s")[0].keys) == set(first)


def test_speculative_request_fails_over_to_another_neighbor():
    rig = joiner("a", "b", "x", "y", near="ab")
    rig.flush()
    rig.receive("s", Records((record("a"), record("b"))))
    rig.swim.fetcher.finish_join(rig.now)
    rig.link("a")
    (speculative,) = sent(rig.flush(), RecordsRequest, "a")
    assert set(speculative.keys) == {key("x"), key("y")}
    # "b" lists x and y too. The joiner asks "b" if "a" does not reply.
    rig.link("b")
    rig.receive("b", member_entries("x", "y"))
    assert not sent(rig.flush(), RecordsRequest)
    # An update proves that "b" now has the record of x.
    rig.updates("b", state_update("x", ALIVE))
    assert [each.keys for each in sent(rig.flush(), RecordsRequest, "b")] == [(key("x"),)]
    effects = rig.run(record_fetch.SPECULATIVE_TIMEOUT_S, alive="abs")
    assert [each.keys for each in sent(effects, RecordsRequest, "b")] == [(key("y"),)]


def test_joiner_falls_back_to_its_seeds_only_if_neighbors_time_out():
    rig = joiner("a", near="a")
    rig.flush()
    rig.receive("s", Records((record("a"),)))
    rig.swim.fetcher.finish_join(rig.now)
    rig.link("a")
    # Both seeds now list more members.
    rig.collect(
        rig.swim.link_up(
            node_id("t"), hello(of=record("t")), rig.now, initiate=True, join_only=True
        )
    )
    for seed in ("s", "t"):
        rig.receive(seed, member_entries("x", "y", "z"))
    requested = rig.flush()
    assert not sent(requested, RecordsRequest, "s") + sent(requested, RecordsRequest, "t")
    (speculative,) = sent(requested, RecordsRequest, "a")
    assert set(speculative.keys) == {key("x"), key("y"), key("z")}
    # The neighbor does not reply, so the request goes to the seed that listed them first.
    effects = rig.run(record_fetch.SPECULATIVE_TIMEOUT_S, alive="ast")
    (fallback,) = sent(effects, RecordsRequest, "s")
    assert set(fallback.keys) == set(speculative.keys)
    assert not sent(effects, RecordsRequest, "t")


def test_long_after_joining_a_record_is_fetched_from_its_source():
    rig = joiner("a", near="a")
    rig.flush()
    rig.receive("s", Records((record("a"),)))
    rig.swim.fetcher.finish_join(rig.now)
    rig.link("a")
    rig.run(record_fetch.SEED_OFFLOAD_S + 0.1, alive="as")
    rig.receive("s", member_entries("x"))
    assert sent(rig.flush(), RecordsRequest, "s")


def test_joiner_without_neighbors_fetches_from_the_seed():
    rig = joiner(*UNKNOWN[:10], near=())
    rig.swim.fetcher.finish_join(rig.now)
    assert not sent(rig.flush(), RecordsRequest)
    effects = rig.run(record_fetch.NEIGHBOR_WAIT_S, alive="s")
    (request,) = sent(effects, RecordsRequest, "s")
    assert len(request.keys) == 10


def test_members_listed_by_a_lost_seed_are_still_fetched():
    rig = joiner(*UNKNOWN, near=("n03", "n05"))
    rig.flush()
    rig.swim.link_down(node_id("s"), rig.now, expect_reconnect=False)
    assert rig.swim.fetcher.unknown_count() == 60
    rig.link("t")
    rig.receive("t", member_entries("n03", "n05"))
    (request,) = sent(rig.flush(), RecordsRequest, "t")
    assert set(request.keys) == {key("n03"), key("n05")}


def test_unanswered_request_fails_over_to_the_next_neighbor():
    rig = Rig("a", "b")
    rig.receive("a", member_entries("x"))
    rig.receive("b", member_entries("x"))
    effects = rig.flush()
    assert [each.peer.name for each in of(effects, Send)] == ["a"]
    effects = rig.run(record_fetch.REQUEST_TIMEOUT_S, alive="ab")
    assert sent(effects, RecordsRequest, "b")
    rig.receive("b", Records((record("x"),)))
    # Both neighbors list a newer record, but the one that "a" sends is not the newest.
    for peer, incarnation in (("a", 1), ("b", 2)):
        rig.receive(peer, MemberEntries((), (MemberEntry(key("x"), 1, incarnation, ALIVE),), False))
    assert sent(rig.flush(), RecordsRequest, "a")
    rig.receive("a", Records((record("x", incarnation=1),)))
    assert sent(rig.flush(), RecordsRequest, "b")


def test_update_about_an_unknown_member_waits_for_its_record():
    rig = Rig("a", "b")
    assert rig.updates("a", state_update("x", ALIVE)) == []
    effects = rig.flush()
    assert sent(effects, RecordsRequest, "a") == [RecordsRequest((key("x"),))]
    assert updates_to(effects, "b") == []
    joined = rig.receive("a", Records((record("x"),)))
    assert of(joined, MemberJoined) == [MemberJoined(record("x"))]
    assert updates_to(rig.flush(), "b") == [(key("x"), ALIVE, 0)]


def test_late_vote_does_not_revive_an_unknown_member():
    rig = Rig("a")
    rig.updates("a", state_update("x", SUSPECT, signer="a"))
    assert sent(rig.flush(), RecordsRequest) == []


def test_request_goes_to_a_second_neighbor_after_two_seconds():
    rig = Rig("a", "b")
    rig.updates("a", state_update("x", ALIVE))
    rig.updates("b", state_update("x", ALIVE))
    assert sent(rig.flush(), RecordsRequest, "b") == []
    later = rig.run(2.5, alive=("a", "b"))
    assert sent(later, RecordsRequest, "b") == [RecordsRequest((key("x"),))]


def test_at_most_64_keys_are_outstanding_per_neighbor():
    rig = Rig("a")
    entries = tuple(MemberEntry(key(f"n{i}"), 1, 0, ALIVE) for i in range(200))
    rig.receive("a", MemberEntries(tuple(range(256)), entries, False))
    (first,) = sent(rig.flush(), RecordsRequest)
    assert len(first.keys) == 64
    assert not sent(rig.flush(), RecordsRequest)
    reply = Records(tuple(record(f"n{i}") for i in range(10)))
    rig.receive("a", reply)
    (second,) = sent(rig.flush(), RecordsRequest)
    assert len(second.keys) == 10


def test_record_of_an_unknown_origin_can_be_fetched():
    rig = Rig("a")
    rig.swim.fetcher.request(node_id("a"), key("x"), rig.now)
    assert sent(rig.flush(), RecordsRequest, "a") == [RecordsRequest((key("x"),))]


@pytest.mark.slow
def test_updates_about_fake_members_use_bounded_memory():
    rig = Rig("a")
    for page in range(20):
        rig.updates("a", *(state_update(f"n{page}x{i}", ALIVE) for i in range(1_000)))
    assert len(rig.swim.fetcher._sources[node_id("a")].queue) <= 10_000
    assert len(rig.swim._states._buffered) <= 4_096


def test_record_of_a_restarted_member_may_arrive_after_its_link_closes():
    rig = Rig("a", "x")
    rig.updates("x", state_update("x", ALIVE, epoch=2, incarnation=1))
    rig.swim.link_down(node_id("x"), rig.now)
    rig.receive("a", Records((record("x", epoch=2),)))
    assert rig.table.get(key("x")).rank == (2, 1)
