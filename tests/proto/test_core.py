"""What the core does with its halves that neither half can show alone."""

from random import Random

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.ids import member_key
from plumtree_quic.messages import (
    Announcement,
    BucketHashes,
    Digest,
    DigestEntry,
    DigestHashes,
    Gossip,
    Graft,
    IHave,
    LinkWanted,
    MemberEntries,
    MemberEntry,
    MemberState,
    Records,
    RecordsRequest,
    Repair,
)
from plumtree_quic.proto import core as core_module
from plumtree_quic.proto.core import Core
from plumtree_quic.proto.effects import (
    Connect,
    Deliver,
    DialSeed,
    Disconnect,
    Push,
    Send,
    Shed,
    Strike,
)
from plumtree_quic.wire import parse_bundle
from tests.rigs.broadcast import bundle, key
from tests.rigs.membership import WALL_MS, address, fact, hello, node_id, record


def core(name="m"):
    made = Core(
        record(name),
        PlumtreeConfig.lan(),
        Random(1),
        make_record=lambda incarnation: record(name, incarnation=incarnation),
        make_update=lambda subject, epoch, incarnation, state: fact(
            name, state, signer=name, epoch=epoch, incarnation=incarnation
        ),
        wall_ms=lambda: WALL_MS,
        decode=parse_bundle,
        max_age_s=300.0,
    )
    made.start(0.0)
    return made


def meet(made, name, now, **options):
    dialled = options.pop("dialled", None)
    return made.link_up(node_id(name), hello(of=record(name), **options), now, dialled)


def sent(effects, kind):
    return [each for each in effects if type(each) is Send and isinstance(each.message, kind)]


def drain(made, now, until):
    """Fire what is due, as the driver does, and return its effects; fail if time stands still."""
    effects = []
    for _ in range(1_000):
        deadline = made.next_deadline()
        if deadline is None or deadline > until:
            return effects
        now = max(now, deadline)
        effects += made.advance(now)
    raise AssertionError(f"due again and again at {now}")


def test_a_node_that_leaves_while_a_seed_is_due_does_not_spin():
    made = core()
    made.dial_seeds([address("nobody")], 0.0)
    made.seeds.on_failed(address("nobody"), 1.0)
    made.leave(1.5)
    drain(made, 1.5, 120.0)


def test_a_bundle_that_comes_before_its_origins_record_is_fetched_again():
    made = core()
    meet(made, "a", 0.0)
    made.receive(node_id("a"), Digest(()), 0.0)
    early = bundle(1, origin="x")
    made.receive(node_id("a"), Gossip(1, early), 0.1)
    assert made.bundles_unknown_origin == 1
    assert not made.broadcasts.streams.is_duplicate(early)
    asked = [each.message for each in drain(made, 0.1, 2.0) if type(each) is Send]
    assert RecordsRequest((key("x"),)) in asked
    compared = [each.round for each in asked if isinstance(each, DigestHashes)]
    made.receive(node_id("a"), Records((record("x"),)), 2.0)
    row = DigestEntry(key("x"), 1, ((1, 1),))
    made.receive(node_id("a"), Digest((row,), round=compared[-1]), 2.0)
    effects = made.receive(node_id("a"), Repair(1, early), 2.1)
    assert [each.bundle for each in effects if type(each) is Deliver] == [early]


def test_a_peer_that_serves_bundles_before_their_origins_record_is_no_liar():
    """Its record takes ten seconds to come; who serves its messages meanwhile is no liar."""
    made = core()
    rest = meet(made, "a", 0.0)
    rest += made.receive(node_id("a"), Digest(()), 0.0)
    rest += made.receive(node_id("a"), Digest((DigestEntry(key("x"), 1, ((1, 300),)),)), 0.1)
    now, delivered, repairs = 0.1, [], 0
    while now < 200.0 and len(delivered) < 300:
        while rest:
            effect = rest.pop(0)
            assert not isinstance(effect, Strike)
            delivered += [effect.bundle.first] if isinstance(effect, Deliver) else []
            if not isinstance(effect, Send):
                continue
            match effect.message:
                case DigestHashes(round=number):
                    row = DigestEntry(key("x"), 1, ((1, 300),))
                    rest += made.receive(node_id("a"), Digest((row,), round=number), now)
                case RecordsRequest() if now >= 10.0:
                    known = Records((record("x"),))
                    rest += made.receive(node_id("a"), known, now)
                case Graft(entries):
                    for entry in entries:
                        for first, last in entry.ranges:
                            for seq in range(first, last + 1):
                                repairs += 1
                                repair = Repair(1, bundle(seq, origin="x"))
                                rest += made.receive(node_id("a"), repair, now)
        now = made.next_deadline()
        rest += made.advance(now)
    assert sorted(delivered) == list(range(1, 301))
    assert repairs < 10 * 300


# --- joining, and room for links ----------------------------------------------------------------


def test_a_joiner_wants_no_link_before_it_has_rows_and_then_its_neighbours_alone():
    made = core()
    made.dial_seeds([address("s")], 0.0)
    effects = meet(made, "s", 0.1, wanted=False, dialled=address("s"))
    assert not [each for each in effects if type(each) is Connect]
    assert sent(effects, BucketHashes)
    key = member_key(node_id("n"))
    effects = made.receive(
        node_id("s"), MemberEntries((), (MemberEntry(key, 1, 0, MemberState.ALIVE),), True), 0.2
    )
    effects += made.advance(0.2)
    assert not [each for each in effects if type(each) is Connect]
    effects = made.receive(node_id("s"), Records((record("n"),)), 0.3)
    assert {each.peer.name for each in effects if type(each) is Connect} == {"s", "n"}


def test_a_joiner_without_a_member_list_links_with_the_peers_that_it_met():
    made = core()
    made.dial_seeds([address("s")], 0.0)
    meet(made, "s", 0.1, wanted=False, dialled=address("s"))
    early = made.advance(0.1 + core_module.MEMBER_LIST_TIMEOUT_S - 0.01)
    assert not [each for each in early if type(each) is Connect]
    effects = made.advance(0.1 + core_module.MEMBER_LIST_TIMEOUT_S)
    assert [each.peer.name for each in effects if type(each) is Connect] == ["s"]


def crowd(made, count, *, wanted, now=0.0):
    for number in range(count):
        meet(made, f"j{number:03}", now, wanted=wanted)


def full_of_neighbours(count=200):
    """A core of a large cluster, that knows all and is linked with nobody."""
    made = core()
    meet(made, "first", 0.0, wanted=True)
    names = [f"n{number:03}" for number in range(count)]
    made.receive(node_id("first"), Records(tuple(record(name) for name in names[:100])), 0.0)
    made.receive(node_id("first"), Records(tuple(record(name) for name in names[100:])), 0.0)
    return made, names


def test_64_joiners_are_served_and_the_next_is_told_of_others_and_closed_half_a_second_later():
    made, _ = full_of_neighbours()
    others = [
        f"j{number:03}" for number in range(200)
        if not made.overlay.would_be_neighbor(node_id(f"j{number:03}"))
    ]  # fmt: skip
    served, last = others[: core_module.JOINERS_MAX], others[core_module.JOINERS_MAX]
    for name in served:
        assert sent(meet(made, name, 1.0, wanted=False), Records) == []
    # Those whose record has made them neighbours since are linked for good.
    joining = made.link_counts()[1]
    assert joining >= core_module.JOINERS_MAX - 8
    spare = iter(others[core_module.JOINERS_MAX + 1 :])
    while made.link_counts()[1] < core_module.JOINERS_MAX:
        meet(made, next(spare), 1.0, wanted=False)
    effects = meet(made, last, 1.0, wanted=False)
    (busy,) = sent(effects, Records)
    assert busy.peer == node_id(last)
    assert len(busy.message.busy_addresses) == 16
    assert made.link_counts()[1] == core_module.JOINERS_MAX
    assert made.links_shed == 1
    # Nothing that it says counts any more.
    assert made.receive(node_id(last), LinkWanted(True), 1.1) == []
    assert Shed(node_id(last)) in made.advance(1.0 + core_module.SHED_DELAY_S)
    # And places end.
    effects = made.advance(1.0 + core_module.UNWANTED_LINK_S)
    # A few have come to be wanted: none of those is here that should be.
    assert (
        len([each for each in effects if type(each) is Disconnect]) >= core_module.JOINERS_MAX - 8
    )
    assert made.link_counts()[1] == 0


def test_links_that_only_others_want_end_at_the_bound_and_a_neighbour_always_has_room():
    made, names = full_of_neighbours()
    strangers = [name for name in names if not made.overlay.wants(node_id(name))]
    neighbours = [name for name in names if made.overlay.wants(node_id(name))]
    for name in strangers[:60]:
        meet(made, name, 1.0, wanted=True)
        assert made.link_counts()[0] <= made.overlay.links_max
    assert made.link_counts()[0] == made.overlay.links_max
    assert made.links_shed == 60 + 1 - made.overlay.links_max
    for name in neighbours:
        meet(made, name, 2.0, wanted=True)
        assert node_id(name) in {view.node_id for view in made.peers()}
        assert made.link_counts()[0] <= made.overlay.links_max
    # A join link that its joiner comes to want is no way around it.
    sneak = strangers[70]
    meet(made, sneak, 3.0, wanted=False)
    assert node_id(sneak) in {view.node_id for view in made.peers()}
    effects = made.receive(node_id(sneak), LinkWanted(True), 3.1)
    assert made.link_counts()[0] <= made.overlay.links_max
    assert [each.peer.name for each in sent(effects, Records)] == [sneak]


def linked(made, prefix):
    return [each.node_id for each in made.peers() if each.node_id.name.startswith(prefix)]


def test_when_links_are_full_the_identity_that_has_most_of_them_gives_one_up():
    made, names = full_of_neighbours()
    strangers = [name for name in names if not made.overlay.wants(node_id(name))]
    for number in range(60):
        meet(made, f"shop#{number}", 1.0, wanted=True)
    full = made.link_counts()[0]
    assert full == made.overlay.links_max
    assert len(linked(made, "shop")) > 20
    for name in strangers[:10]:
        before = len(linked(made, "shop"))
        (busy,) = sent(meet(made, name, 2.0, wanted=True), Records)
        assert busy.peer.name.startswith("shop")
        assert linked(made, name)
        assert len(linked(made, "shop")) == before - 1
        assert made.link_counts()[0] == full


def test_an_identity_cannot_take_all_places_for_joiners():
    made, _ = full_of_neighbours()
    # A few come to be wanted.
    for number in range(core_module.JOINERS_MAX + 20):
        meet(made, f"shop#{number}", 1.0, wanted=False)
    assert made.link_counts()[1] == core_module.JOINERS_MAX
    joiners = [f"j{n}" for n in range(50) if not made.overlay.would_be_neighbor(node_id(f"j{n}"))]
    (busy,) = sent(meet(made, joiners[0], 2.0, wanted=False), Records)
    assert busy.peer.name.startswith("shop")
    assert linked(made, joiners[0])
    assert made.link_counts()[1] == core_module.JOINERS_MAX


def test_a_joiner_leaves_a_full_seed_at_once_and_tries_other_members():
    made = core()
    made.dial_seeds([address("s")], 0.0)
    meet(made, "s", 0.1, wanted=False, dialled=address("s"))
    effects = made.receive(node_id("s"), Records((), (), (address("t"),)), 0.2)
    assert effects[-1] == Shed(node_id("s"))
    assert made.peers() == []
    dials = []
    now = 0.2
    while now < 5.0:
        now = made.next_deadline()
        dials += [each.address for each in made.advance(now) if type(each) is DialSeed]
    assert {address("s"), address("t")} == set(dials)


def test_only_a_dialled_seed_may_send_a_joiner_to_other_addresses():
    made = core()
    made.dial_seeds([address("s")], 0.0)
    meet(made, "x", 0.1, wanted=True)
    effects = made.receive(node_id("x"), Records((), (), (address("t"),)), 0.2)
    assert Shed(node_id("x")) in effects
    dials = []
    now = 0.2
    while (now := made.next_deadline()) < 20.0:
        dials += [each.address for each in made.advance(now) if type(each) is DialSeed]
    assert address("t") not in dials


def test_no_seed_sends_a_node_that_has_joined_to_other_addresses():
    made = core()
    made.dial_seeds([address("s")], 0.0)
    meet(made, "s", 0.1, wanted=False, dialled=address("s"))
    drain(made, 0.1, 60.0)
    made.receive(node_id("s"), Records((), (), (address("t"),)), 60.0)
    dials = [each.address for each in drain(made, 60.0, 120.0) if type(each) is DialSeed]
    assert address("s") in dials
    assert address("t") not in dials


def test_a_short_path_that_loses_packets_is_asked_after_longer_ones_that_do_not():
    made = core()
    for name in ("first", "a", "b", "c"):
        meet(made, name, 1.0)
    for name, rtt_s, loss in (("a", 0.02, 0.3), ("b", 0.06, 0.0), ("c", 0.04, 0.0)):
        made.on_activity(node_id(name), 2.0, rtt_s, 3 * (1.5 * rtt_s + 0.025), loss)
    # Who announces first is asked at once, and does not answer.
    announced = IHave((Announcement(member_key(node_id("origin")), 1, 1, 1, 1),))
    for name in ("first", "a", "b", "c"):
        made.receive(node_id(name), announced, 3.0)
    asked = []
    for second in range(4, 30):
        for each in sent(made.advance(float(second)), Graft):
            if any(entry.ranges for entry in each.message.entries):
                asked.append(each.peer)
    assert asked[:3] == [node_id("c"), node_id("b"), node_id("a")]


def pushes(effects):
    return [each for each in effects if type(each) is Push]


def test_own_messages_without_any_push_are_unsure_until_a_member_has_them():
    made = core()
    made.broadcast(bundle(1, origin="m"), 0.0)
    assert made.tracker.unreplicated() is None, "nobody else was there"
    for name in "ab":
        meet(made, name, 1.0)
    assert pushes(made.broadcast(bundle(2, origin="m"), 2.0))
    made.broadcasts.links.mark_congested(node_id("a"))
    assert pushes(made.broadcast(bundle(3, origin="m"), 2.0))
    assert made.tracker.unreplicated() is None
    made.broadcasts.links.mark_congested(node_id("b"))
    assert not pushes(made.broadcast(bundle(4, origin="m"), 2.0))
    assert made.tracker.unreplicated() == (1, 4)
    made.tracker.mark_replicated(4)
    assert made.tracker.unreplicated() is None
    assert not pushes(made.broadcast(bundle(5, origin="m"), 2.0))
    assert made.tracker.unreplicated() == (5, 5)


def test_own_messages_are_unsure_when_a_link_was_lost_that_owed_some_and_not_otherwise():
    made = core()
    for name in "abc":
        meet(made, name, 0.0)
    made.broadcast(bundle(1, origin="m"), 1.0)
    made.link_down(node_id("a"), 2.0, had_in_flight=False)
    assert made.tracker.unreplicated() is None
    made.link_down(node_id("b"), 3.0, had_in_flight=True)
    assert made.tracker.unreplicated() == (1, 1)
    made.advance(1.0 + PlumtreeConfig.lan().message_cache_ttl)
    assert made.tracker.unreplicated() is None, "we could not give them any more"


def test_messages_sent_to_a_seed_that_turns_the_node_away_are_unsure():
    made = core()
    made.dial_seeds([address("s")], 0.0)
    meet(made, "s", 0.1, wanted=False, dialled=address("s"))
    assert pushes(made.broadcast(bundle(1, origin="m"), 0.15))
    made.receive(node_id("s"), Records((), (), (address("t"),)), 0.2)
    assert made.tracker.unreplicated() == (1, 1)


def test_a_long_range_of_unsure_messages_is_asked_about_in_parts():
    made = core()
    meet(made, "a", 0.0)
    made.broadcasts.links.mark_congested(node_id("a"))
    for first in range(1, 10_001, 100):
        made.broadcast(bundle(first, origin="m", count=100), 1.0)
    parts = []
    while (run := made.tracker.unreplicated()) is not None:
        parts.append(run)
        made.tracker.mark_replicated(run[1])
    assert parts == [(1, 4096), (4097, 8192), (8193, 10_000)]


def test_later_joiners_do_not_make_a_node_wait_for_its_unsure_messages():
    made = core()
    meet(made, "a", 0.0)
    made.broadcast(bundle(1, origin="m"), 1.0)
    made.link_down(node_id("a"), 2.0)
    assert made.tracker.unreplicated() == (1, 1)
    meet(made, "a", 3.0)
    assert made.tracker.unreplicated() == (1, 1), "it may come back with a store"
    made.receive(node_id("a"), DigestHashes(bytes(2048), 1, answer=False, joins=True), 3.1)
    assert made.tracker.unreplicated() is None


def test_a_joiner_that_is_turned_away_by_one_member_joins_through_the_next():
    """Else all that the cluster still holds would be news to it."""
    made = core()
    made.dial_seeds([address("s")], 0.0)
    meet(made, "s", 0.1, wanted=False, dialled=address("s"))
    made.receive(node_id("s"), Records((), (), (address("t"),)), 0.2)
    (hashes,) = sent(meet(made, "t", 0.5, wanted=False, dialled=address("t")), DigestHashes)
    assert hashes.message.joins
