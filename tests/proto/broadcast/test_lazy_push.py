"""The announcer: urgent, rotating and late IHAVEs, none of which may be lost."""

from random import Random

import attrs
import pytest

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.proto.broadcast.ihave_queue import IHaveQueue
from plumtree_quic.proto.broadcast.lazy_push import (
    TURN_JITTER,
    Announcer,
    late_interval_s,
    max_ihave_delay_s,
)
from tests.rigs.broadcast import key
from tests.rigs.marks import rest_slow

LAN = PlumtreeConfig.lan()
STREAM = (key("o"), 1)


def announcer(*, config=LAN, seed=0):
    return Announcer(config, Random(seed), IHaveQueue())


def ranges_by_link(frames):
    """Return the frames as {link: [(first, last)]}."""
    return {link: [(a.first, a.last) for a in entries] for link, entries in frames.items()}


# --- batches ------------------------------------------------------------------------------------


def test_consecutive_bundles_merge_into_one_announcement():
    subject, pending = announcer(), []
    subject.add(pending, STREAM, 1, 3, hop_count=1, links=0b11, urgent_links=0b11, now=0.0)
    subject.add(pending, STREAM, 4, 5, hop_count=1, links=0b01, urgent_links=0b01, now=0.0)
    subject.add(pending, STREAM, 6, 6, hop_count=2, links=0b11, urgent_links=0b11, now=0.0)
    assert ranges_by_link(subject.pop_urgent()) == {0b01: [(1, 5), (6, 6)], 0b10: [(1, 3), (6, 6)]}
    assert len(subject._queue) == 0
    assert pending == []


def test_urgent_frame_includes_everything_pending_for_its_link():
    subject, pending = announcer(), []
    subject.add(pending, STREAM, 1, 1, hop_count=1, links=0b11, urgent_links=0, now=0.0)
    subject.add(pending, STREAM, 2, 2, hop_count=1, links=0b11, urgent_links=0b01, now=0.0)
    assert ranges_by_link(subject.pop_urgent()) == {0b01: [(1, 2)]}
    assert ranges_by_link(subject._queue.pop(0b10)) == {0b10: [(1, 2)]}


def test_expedite_makes_all_pending_ihaves_urgent():
    subject = announcer(config=attrs.evolve(LAN, ihave_interval=1.0, graft_timeout=60))
    subject.add([], STREAM, 1, 1, hop_count=1, links=0b11, urgent_links=0, now=0.0)
    subject.remove_link(0b01)
    subject.expedite(0.0)
    assert subject.deadline <= 1.0
    assert ranges_by_link(subject.pop_due(1.0)) == {0b10: [(1, 1)]}


def rotating_announcer(links, *, seed=0):
    """Return an announcer with one bundle queued for this many rotating links."""
    subject, mask = announcer(seed=seed), (1 << links) - 1
    subject.set_overlay(mask, is_mesh=False)
    subject.add([], STREAM, 1, 1, hop_count=1, links=mask, urgent_links=0, now=0.0)
    return subject


@pytest.mark.parametrize(("links", "per_turn"), [(12, 1), (16, 1), (18, 2), (256, 16)])
def test_rotation_serves_few_links_per_turn_and_all_within_the_maximum_delay(links, per_turn):
    subject, served = rotating_announcer(links), []
    while subject.deadline <= max_ihave_delay_s(LAN):
        frames = subject.pop_due(subject.deadline)
        assert len(frames) == per_turn
        served += frames
    assert sorted(served) == [1 << link for link in range(links)]
    assert subject.deadline == float("inf")


def test_first_turn_goes_to_a_random_link():
    firsts = [rotating_announcer(12, seed=seed).pop_due(late_interval_s(LAN)) for seed in range(20)]
    assert len({link for frames in firsts for link in frames}) > 6


def test_queued_ihaves_are_flushed_when_the_overlay_becomes_a_mesh():
    subject = rotating_announcer(12)
    subject.set_overlay(0, is_mesh=True)
    assert len(subject.pop_due(LAN.ihave_interval)) == 12


@pytest.mark.parametrize("seed", rest_slow(range(10), quick=3))
def test_mesh_ihaves_meet_their_deadlines_despite_deferrals(seed):
    """Peers announce parts of a stream while it grows."""
    rng = Random(seed)
    subject, pending, now, newest = announcer(seed=seed), [], 0.0, 0
    subject.set_overlay(0, is_mesh=True)
    due: dict[tuple[int, int], float] = {}
    arrived: dict[int, float] = {}

    def check_sent(frames):
        for link, entries in frames.items():
            for each in entries:
                for seq in range(each.first, each.last + 1):
                    due.pop((link, seq))

    for _ in range(1_000):
        now += rng.expovariate(200)
        while subject.deadline <= now:
            check_sent(subject.pop_due(subject.deadline))
        assert all(at >= now for at in due.values())
        if rng.random() < 0.7:
            newest += 1
            was_announced = rng.random() < 0.3
            delay_s = max_ihave_delay_s(LAN) if was_announced else late_interval_s(LAN)
            due |= {(1 << link, newest): now + delay_s for link in range(5)}
            arrived[newest] = now
            subject.add(
                pending,
                STREAM,
                newest,
                newest,
                hop_count=1,
                links=0b11111,
                urgent_links=0,
                now=now,
                is_announced=was_announced,
            )
        elif newest:
            bit, last = 1 << rng.randrange(5), rng.randint(1, newest)
            first = max(1, last - rng.randint(0, 30))
            subject._queue.cancel(pending, bit, first, last)
            subject.defer(pending, first, last, arrived.get(last + 1))
            for link, seq in tuple(due):
                if first <= seq <= last:
                    due[link, seq] = arrived[seq] + max_ihave_delay_s(LAN)
                    if link == bit:
                        del due[link, seq]
    while subject.deadline < float("inf"):
        check_sent(subject.pop_due(subject.deadline))
    assert due == {}
    assert len(subject._queue) == 0


@pytest.mark.parametrize("graft_timeout", [0.01, 0.2])
def test_late_ihave_delays_a_repair_by_at_most_one_graft_timeout(graft_timeout):
    config = attrs.evolve(LAN, graft_timeout=graft_timeout)
    assert late_interval_s(config) <= config.ihave_interval + graft_timeout


@pytest.mark.parametrize("seed", rest_slow(range(20), quick=5))
def test_each_link_gets_each_ihave_in_time_unless_canceled(seed):
    """Links come and go, peers announce parts of streams, and batches fill up in between."""
    rng = Random(seed)
    config = attrs.evolve(
        LAN, ihave_batch_size=rng.choice([1, 4, 64]), graft_timeout=rng.choice([0.01, 0.2])
    )
    subject = announcer(seed=seed, config=config)
    links = [1 << at for at in range(6)]
    rotating = 0b1101
    subject.set_overlay(rotating, is_mesh=False)
    streams = {(key(f"o{number}"), 1): [] for number in range(3)}
    newest = dict.fromkeys(streams, 0)
    # (link, stream, sequence number) -> deadline of its announcement
    due = {}
    now = 0.0

    def check_sent(frames):
        for link, entries in frames.items():
            for each in entries:
                for seq in range(each.first, each.last + 1):
                    # Raises if the announcement is a duplicate or was never due.
                    due.pop((link, (each.origin, each.epoch), seq))

    for _ in range(1_500):
        now += rng.expovariate(300)
        while subject.deadline <= now:
            check_sent(subject.pop_due(subject.deadline))
        assert all(at >= now for at in due.values())
        stream = rng.choice(list(streams))
        match rng.choice(["add"] * 6 + ["cancel"] * 3 + ["link_down", "close"]):
            case "add":
                first, last = newest[stream] + 1, newest[stream] + rng.randint(1, 4)
                newest[stream] = last
                mask = rng.randrange(1, 64)
                urgent = mask & rng.choice([0, 0, 0, rng.randrange(64)])
                for link in links:
                    for seq in range(first, last + 1):
                        if link & mask:
                            delay_s = late_interval_s(config)
                            if link & urgent:
                                delay_s = LAN.ihave_interval
                            elif link & rotating:
                                delay_s *= rotating.bit_count() * TURN_JITTER[1]
                            due[link, stream, seq] = now + delay_s
                hop = rng.randint(1, 2)
                if subject.add(
                    streams[stream],
                    stream,
                    first,
                    last,
                    hop_count=hop,
                    links=mask,
                    urgent_links=urgent,
                    now=now,
                ):
                    check_sent(subject.pop_urgent())
            case "cancel":
                link, last = rng.choice(links), rng.randint(0, newest[stream])
                first = max(1, last - rng.randint(0, 12))
                subject._queue.cancel(streams[stream], link, first, last)
                for seq in range(first, last + 1):
                    due.pop((link, stream, seq), None)
            case "link_down":
                link = rng.choice(links)
                subject.remove_link(link)
                due = {each: at for each, at in due.items() if each[0] != link}
            case "close" if rng.random() < 0.1:
                subject._queue.remove_stream(streams[stream])
                due = {each: at for each, at in due.items() if each[1] != stream}
    while subject.deadline < float("inf"):
        check_sent(subject.pop_due(subject.deadline))
    assert due == {}
    assert len(subject._queue) == 0
