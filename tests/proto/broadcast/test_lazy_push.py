"""Which links get an announcement soon, which late, and that none is forgotten."""

from random import Random

import attrs
import pytest

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.proto.broadcast.lazy_push import Announcer, late_interval_s, max_ihave_delay_s
from tests.rigs.broadcast import key

LAN = PlumtreeConfig.lan()
STREAM = (key("o"), 1)


def announcer(*, config=LAN, seed=0):
    return Announcer(config, Random(seed))


def told(frames):
    """{link: [(first, last)]}"""
    return {link: [(a.first, a.last) for a in entries] for link, entries in frames.items()}


# --- batches ------------------------------------------------------------------------------------


def test_a_frame_names_bundles_that_follow_each_other_once():
    one, own = announcer(), []
    one.add(own, STREAM, 1, 3, hop=1, links=0b11, urgent=0b11, now=0.0)
    one.add(own, STREAM, 4, 5, hop=1, links=0b01, urgent=0b01, now=0.0)
    one.add(own, STREAM, 6, 6, hop=2, links=0b11, urgent=0b11, now=0.0)
    assert told(one.pop_urgent()) == {0b01: [(1, 5), (6, 6)], 0b10: [(1, 3), (6, 6)]}
    assert len(one) == 0
    assert own == []


def test_a_soon_frame_takes_along_all_that_its_link_waits_for():
    one, own = announcer(), []
    one.add(own, STREAM, 1, 1, hop=1, links=0b11, urgent=0, now=0.0)
    one.add(own, STREAM, 2, 2, hop=1, links=0b11, urgent=0b01, now=0.0)
    assert told(one.pop_urgent()) == {0b01: [(1, 2)]}
    assert told(one.pop_link(0b10)) == {0b10: [(1, 2)]}


def test_after_a_failure_everything_that_waits_is_announced_soon():
    one = announcer(config=attrs.evolve(LAN, ihave_interval=1.0, graft_timeout=60))
    one.add([], STREAM, 1, 1, hop=1, links=0b11, urgent=0, now=0.0)
    one.remove_link(0b01)
    one.expedite(0.0)
    assert one.next_deadline() <= 1.0
    assert told(one.pop_due(1.0)) == {0b10: [(1, 1)]}


@pytest.mark.parametrize("seed", range(10))
def test_in_a_mesh_one_announcement_is_in_time_and_all_others_are_made_in_the_end(seed):
    """Peers announce parts of a stream while it grows; nothing is forgotten."""
    rng = Random(seed)
    one, own, now, newest = announcer(seed=seed), [], 0.0, 0
    one.is_mesh = True
    due: dict[tuple[int, int], float] = {}
    came: dict[int, float] = {}

    def leave(frames):
        for link, entries in frames.items():
            for each in entries:
                for seq in range(each.first, each.last + 1):
                    due.pop((link, seq))

    for _ in range(1_000):
        now += rng.expovariate(200)
        while one.next_deadline() <= now:
            leave(one.pop_due(one.next_deadline()))
        assert all(at >= now for at in due.values())
        if rng.random() < 0.7:
            newest += 1
            was_announced = rng.random() < 0.3
            within_s = max_ihave_delay_s(LAN) if was_announced else late_interval_s(LAN)
            due |= {(1 << link, newest): now + within_s for link in range(5)}
            came[newest] = now
            one.add(
                own,
                STREAM,
                newest,
                newest,
                hop=1,
                links=0b11111,
                urgent=0,
                now=now,
                is_announced=was_announced,
            )
        elif newest:
            bit, last = 1 << rng.randrange(5), rng.randint(1, newest)
            first = max(1, last - rng.randint(0, 30))
            one.cancel(own, bit, first, last)
            one.defer(own, first, last, came.get(last + 1))
            for link, seq in tuple(due):
                if first <= seq <= last:
                    due[link, seq] = came[seq] + max_ihave_delay_s(LAN)
                    if link == bit:
                        del due[link, seq]
    while one.next_deadline() < float("inf"):
        leave(one.pop_due(one.next_deadline()))
    assert due == {}
    assert len(one) == 0


@pytest.mark.parametrize("graft_timeout", [0.01, 0.2])
def test_a_late_announcement_delays_a_repair_by_one_graft_timeout_at_most(graft_timeout):
    config = attrs.evolve(LAN, graft_timeout=graft_timeout)
    assert late_interval_s(config) <= config.ihave_interval + graft_timeout


@pytest.mark.parametrize("seed", range(20))
def test_each_link_gets_each_announcement_in_time_unless_its_peer_has_the_bundle(seed):
    """Links come and go, peers announce parts of streams, and batches close in between."""
    rng = Random(seed)
    config = attrs.evolve(
        LAN, ihave_batch_size=rng.choice([1, 4, 64]), graft_timeout=rng.choice([0.01, 0.2])
    )
    one = announcer(seed=seed, config=config)
    links = [1 << at for at in range(6)]
    one.urgent_links = 0b101
    streams = {(key(f"o{number}"), 1): [] for number in range(3)}
    newest = dict.fromkeys(streams, 0)
    # (link, stream, number): when it must have been announced.
    due = {}
    now = 0.0

    def leave(frames):
        for link, entries in frames.items():
            for each in entries:
                for seq in range(each.first, each.last + 1):
                    # Once, and nothing that was not due.
                    due.pop((link, (each.origin, each.epoch), seq))

    for _ in range(1_500):
        now += rng.expovariate(300)
        while one.next_deadline() <= now:
            leave(one.pop_due(one.next_deadline()))
        assert all(at >= now for at in due.values())
        stream = rng.choice(list(streams))
        match rng.choice(["add"] * 6 + ["settle"] * 3 + ["link_down", "close"]):
            case "add":
                first, last = newest[stream] + 1, newest[stream] + rng.randint(1, 4)
                newest[stream] = last
                mask = rng.randrange(1, 64)
                soon = mask & rng.choice([0, 0, 0, rng.randrange(64)])
                expected_soon = soon | one.urgent_links
                for link in links:
                    for seq in range(first, last + 1):
                        if link & mask:
                            within_s = (
                                LAN.ihave_interval
                                if link & expected_soon
                                else late_interval_s(config)
                            )
                            due[link, stream, seq] = now + within_s
                hop = rng.randint(1, 2)
                if one.add(
                    streams[stream], stream, first, last, hop=hop, links=mask, urgent=soon, now=now
                ):
                    leave(one.pop_urgent())
            case "settle":
                link, last = rng.choice(links), rng.randint(0, newest[stream])
                first = max(1, last - rng.randint(0, 12))
                one.cancel(streams[stream], link, first, last)
                for seq in range(first, last + 1):
                    due.pop((link, stream, seq), None)
            case "link_down":
                link = rng.choice(links)
                one.remove_link(link)
                due = {each: at for each, at in due.items() if each[0] != link}
            case "close" if rng.random() < 0.1:
                one.remove_stream(streams[stream])
                due = {each: at for each, at in due.items() if each[1] != stream}
    while one.next_deadline() < float("inf"):
        leave(one.pop_due(one.next_deadline()))
    assert due == {}
    assert len(one) == 0
