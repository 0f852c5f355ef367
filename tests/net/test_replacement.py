"""Duplicate links to one peer: simultaneous dials, newer epochs, `replaces`, silent incumbents.

In every case both ends converge on one link, and no frame is lost or duplicated.
"""

import itertools
from collections import Counter

import pytest

from plumtree_quic.ids import MemberKey
from plumtree_quic.messages.broadcast import Announcement, Gossip, IHave, Prune
from plumtree_quic.messages.direct import Direct
from plumtree_quic.messages.link import Lane, LinkWanted
from plumtree_quic.messages.membership import RecordsRequest, StateUpdates
from plumtree_quic.net.interface import FrameReceived, LinkDown, LinkReplaced, LinkUp, Writable
from plumtree_quic.net.link import LIVENESS_TIMEOUT_S, CloseCode, LinkState
from plumtree_quic.wire import build_bundle
from tests.rigs import inside
from tests.rigs.marks import rest_slow, sweep
from tests.rigs.virtual_net import EPOCH, Net, Node, direct

SEEDS = rest_slow(range(4), quick=2)  # Parity selects the side that dials.


def messages_of_all_lanes(number, size=40):
    """Return one message per lane, each carrying `number`."""
    key = MemberKey(number.to_bytes(16, "big"))
    bundle = build_bundle(
        origin=key, epoch=EPOCH, first=number + 1, messages=[("", bytes(size))], signed_at=EPOCH
    )
    return [
        StateUpdates(()),
        Prune((key,)),
        IHave((Announcement(key, EPOCH, number + 1, number + 1, 1),)),
        Gossip(1, bundle),
        RecordsRequest((key,)),
        direct(number, size),
    ]


def lane_and_number(message):
    """Return a comparable (lane, number) for `message`."""
    match message:
        case Prune(origins):
            return ("graft", int.from_bytes(origins[0], "big"))
        case IHave(announcements):
            return ("ihave", announcements[0].first - 1)
        case Gossip():
            return ("gossip", message.bundle.first - 1)
        case RecordsRequest(keys):
            return ("sync", int.from_bytes(keys[0], "big"))
        case Direct():
            return ("direct", message.seq)
        case StateUpdates():
            return ("control", 0)
    return None


class Traffic:
    """Sends numbered messages on all lanes in both directions while the nodes have a link."""

    def __init__(self, net, nodes, *, every_s=0.02, size=40):
        self.net, self.nodes, self.every_s, self.size = net, nodes, every_s, size
        self.sent = {node.name: Counter() for node in nodes}
        self.on = True
        for node, other in itertools.permutations(nodes, 2):
            self._send(node, other, itertools.count())

    def _send(self, node, other, numbers):
        if not self.on:
            return
        if node.link(other) is not None:
            for message in messages_of_all_lanes(next(numbers), self.size):
                assert node.send(other, message)
                self.sent[node.name][lane_and_number(message)] += 1
            node.pump()
        self.net.at(self.net.now + self.every_s, self._send, node, other, numbers)

    def check(self):
        """Assert exactly-once delivery, in order per lane and link."""
        a, b = self.nodes
        for sender, receiver in ((a, b), (b, a)):
            got = Counter(
                lane_and_number(each.message)
                for each in receiver.of(FrameReceived)
                if not isinstance(each.message, LinkWanted)
            )
            assert got == self.sent[sender.name], got - self.sent[sender.name]
            orders = {}
            for each in receiver.of(FrameReceived):
                if (found := lane_and_number(each.message)) is not None:
                    orders.setdefault((each.link.link_id, found[0]), []).append(found[1])
            assert all(numbers == sorted(numbers) for numbers in orders.values())


def assert_one_link(a, b):
    """Assert that both ends have exactly one link, the same one, and return it."""
    (ours,), (theirs,) = a.open_links(), b.open_links()
    assert ours.state is theirs.state is LinkState.UP
    assert a.link(b) is ours
    assert b.link(a) is theirs
    assert (ours.link_id, ours.hello.link_id) == (theirs.hello.link_id, theirs.link_id)
    return ours


# --- simultaneous dials ---------------------------------------------------------------------------


@pytest.mark.parametrize("apart_s", rest_slow([0.0, 0.001, 0.01, 0.05]))
@pytest.mark.parametrize("jitter_s", sweep([0.0, 0.004, 0.03], ci=[0.0, 0.03]))
@pytest.mark.parametrize("seed", SEEDS)
def test_simultaneous_dials_leave_one_link_and_deliver_exactly_once(seed, jitter_s, apart_s):
    net = Net(f"{seed} {apart_s}", jitter_s=jitter_s)
    a, b = net.pair()
    talk = Traffic(net, (a, b), every_s=0.04)
    first, second = (a, b) if seed % 2 else (b, a)
    net.at(net.now, first.dial, second)
    net.at(net.now + apart_s, second.dial, first)
    net.run(0.25)
    talk.on = False
    net.run(0.5)
    link = assert_one_link(a, b)
    # The smaller NodeId's dial wins, unless the dials did not overlap.
    assert link.dialed or not a.replaced
    assert (a.downs, b.downs) == ([], [])
    assert (len(a.ups), len(b.ups)) == (1, 1)
    talk.check()


@pytest.mark.parametrize("seed", rest_slow(range(8)))
def test_simultaneous_dials_converge_under_packet_loss(seed):
    net = Net(seed, jitter_s=0.01, loss=0.1)
    a, b = net.pair()
    talk = Traffic(net, (a, b), every_s=0.1)
    net.at(net.now, a.dial, b)
    net.at(net.now, b.dial, a)
    net.run(1.5)
    talk.on = False
    net.run(6.0)
    assert_one_link(a, b)
    # While two links exist, one that is silent for a second may be dropped, with a LinkDown.
    if not (a.downs or b.downs):
        talk.check()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_concurrent_dials_from_one_side_converge_on_both_ends(seed):
    net = Net(seed, jitter_s=0.03)
    a, b = net.pair()
    dialer, other = (a, b) if seed % 2 else (b, a)
    talk = Traffic(net, (a, b))
    for _ in range(3):
        dialer.dial(other)
    net.run(1.0)
    talk.on = False
    net.run(7.0)
    assert_one_link(a, b)
    assert (a.downs, b.downs) == ([], [])
    talk.check()


def test_maintain_link_on_both_ends_dials_once():
    net = Net(3)
    a, b = net.pair()
    a.want(b)
    b.want(a)
    net.run(5.0)
    assert_one_link(a, b)
    assert a.endpoint.counters.dialled + b.endpoint.counters.dialled == 1


def test_losing_link_is_closed_as_duplicate():
    net = Net(0)
    a, b = net.pair()
    a.dial(b)
    loser = b.dial(a)
    net.run(3.0)
    assert loser.close_code == CloseCode.DUPLICATE_LINK
    assert loser.state is LinkState.CLOSED
    assert assert_one_link(a, b).dialed


# --- restarts ---


def restart(node, epoch, **options):
    """Start a new process with the same identity and address."""
    node.crash()
    restarted = Node(node.net, node.name, host=node.address[0], epoch=epoch, **options)
    node.net.nodes[node.address] = restarted
    return restarted


def test_newer_epoch_wins_immediately():
    net = Net(1)
    a, b = net.linked()
    old = a.link(b)
    b = restart(b, EPOCH + 1)
    b.dial(a)
    net.run(0.2)
    assert [type(each) for each in a.events if isinstance(each, LinkUp | LinkDown)] == [
        LinkUp,
        LinkDown,
        LinkUp,
    ]
    assert a.downs[0].link is old
    assert assert_one_link(a, b).hello.record.epoch == EPOCH + 1


def test_older_epoch_is_rejected_and_changes_nothing():
    net = Net(1)
    a, b = net.linked()
    current = a.link(b)
    clone = net.node("b", host="192.0.2.77", epoch=EPOCH - 1)
    clone.dial(a)
    # The link stays open for a while so that the clone can learn of the newer process from the
    # Hello.
    net.run(6.0)
    assert a.link(b) is current
    assert (a.downs, a.replaced) == ([], [])
    assert clone.downs[0].code == CloseCode.DUPLICATE_LINK


def test_restarted_peer_reconnects_without_waiting_for_the_idle_timeout():
    net = Net(1)
    a, b = net.linked()
    b = restart(b, EPOCH + 5)
    started = net.now
    b.want(a)
    assert net.until(lambda: len(a.ups) == 2, 5.0)
    assert net.now - started < 1.0


# --- liveness check of the incumbent --------------------------------------------------------------


def test_silent_incumbent_is_replaced_within_a_second():
    net = Net(2)
    a, b = net.linked()
    incumbent = a.link(b)
    # b drops its end without a close and redials in the same epoch.
    lost = b.link(a)
    b.endpoint._abort(lost, net.now)
    dialed_at = net.now
    b.dial(a)
    assert net.until(lambda: len(a.ups) == 2, 5.0)
    assert net.now - dialed_at <= 1.2
    assert a.downs[0].link is incumbent
    net.run(2.0)
    assert_one_link(a, b)


def test_candidate_frames_are_emitted_only_after_it_replaces_a_dead_link():
    net = Net(4)
    a, b = net.linked()
    old = a.link(b)
    # The close is lost, so only b knows that the link is gone.
    net.loss = 1.0
    b.link(a).close(CloseCode.OVERLOADED, "test", net.now)
    b.pump()
    net.run(0.05)
    net.loss = 0.0
    before = len(a.events)
    b.dial(a)
    assert net.until(lambda: b.link(a) is not None, 3.0)
    b.send(a, direct(7))
    assert net.until(lambda: a.messages()[-1:] == [direct(7)], 5.0)
    found = [type(each) for each in a.events[before:] if isinstance(each, (LinkUp, FrameReceived))]
    assert found.index(LinkUp) < found.index(FrameReceived)
    # A reply therefore uses the live link.
    assert a.link(b) is not old


def test_responsive_incumbent_is_not_replaced():
    net = Net(2)
    a, b = net.linked()
    b.dial(a)
    net.run(3.0)
    assert (a.downs, b.downs, a.replaced, b.replaced) == ([], [], [], [])
    assert assert_one_link(a, b).dialed


def test_any_new_ack_confirms_liveness():
    net = Net(4)
    a, b = net.linked()
    incumbent = a.link(b)
    incumbent.check_liveness(net.now)
    a.send(b, direct(1))
    a.pump()
    net.run(0.2)
    assert incumbent.liveness_confirmed
    net.run(2.0)
    assert not incumbent.liveness_timed_out


def test_local_stall_extends_the_liveness_deadline():
    net = Net(6)
    a, b = net.linked()
    incumbent = a.link(b)
    incumbent.check_liveness(net.now)
    incumbent.advance(net.now + 5.0)
    assert not incumbent.liveness_timed_out
    incumbent.advance(net.now + 5.0 + LIVENESS_TIMEOUT_S)
    assert incumbent.liveness_timed_out


def test_candidate_takes_over_when_the_active_link_closes():
    net = Net(5)
    a, b = net.linked()
    incumbent = a.link(b)
    b.dial(a)
    assert net.until(
        lambda: len(a.open_links()) == 2 and inside.peer_links(a.endpoint)[b.id].candidates, 1.0
    )
    incumbent.close(CloseCode.GOING_AWAY, "test", net.now)
    assert a.link(b) is incumbent  # The lookup marks the link dirty.
    a.pump()
    # The candidate takes over immediately, so the peer ends up connected.
    kinds = [type(each) for each in a.events if isinstance(each, LinkUp | LinkDown)]
    assert kinds == [LinkUp, LinkDown, LinkUp]
    assert a.link(b) is a.ups[-1].link
    net.run(2.0)
    assert len(a.open_links()) == len(b.open_links())
    assert len(a.ups) - len(a.downs) == len(b.ups) - len(b.downs) == len(a.open_links())


# --- replaces ---


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_replacement_under_load_delivers_exactly_once(seed):
    net = Net(seed, jitter_s=0.01)
    a, b = net.linked()
    talk = Traffic(net, (a, b), every_s=0.01, size=600)
    net.run(0.3)
    before = a.link(b)
    side, other = (a, b) if seed % 2 else (b, a)
    assert side.endpoint.replace(other.id, net.now)
    side.pump()
    net.run(0.7)
    talk.on = False
    net.run(2.0)
    assert assert_one_link(a, b) is not before
    assert (len(a.replaced), len(b.replaced)) == (1, 1)
    assert (a.downs, b.downs) == ([], [])
    assert before.close_code == CloseCode.DUPLICATE_LINK
    talk.check()


@pytest.mark.parametrize("seed", rest_slow(range(4)))
def test_both_ends_can_replace_simultaneously(seed):
    net = Net(seed, jitter_s=0.02)
    a, b = net.linked()
    before = a.link(b)
    talk = Traffic(net, (a, b))
    a.endpoint.replace(b.id, net.now)
    b.endpoint.replace(a.id, net.now)
    a.pump()
    b.pump()
    net.run(1.0)
    talk.on = False
    net.run(7.0)
    assert assert_one_link(a, b) is not before
    assert (a.downs, b.downs) == ([], [])
    talk.check()


def test_failed_replacement_keeps_the_existing_link():
    net = Net(1)
    a, b = net.linked()
    before = a.link(b)
    unused_address = (b.address[0], b.address[1] + 1)
    link = a.endpoint.dial(unused_address, b.id, net.now)
    link.replaces = before.link_id
    a.pump()
    net.run(8.0)
    assert assert_one_link(a, b) is before
    assert (a.downs, a.failures) == ([], [])


def test_replace_without_a_link_does_nothing():
    net = Net(1)
    a, b = net.pair()
    assert not a.endpoint.replace(b.id, net.now)
    assert a.endpoint.counters.dialled == 0


def test_unknown_link_id_replaces_nothing():
    net = Net(1)
    a, b = net.linked()
    before = a.link(b)
    b.dial(a).replaces = bytes(16)
    net.run(3.0)
    assert assert_one_link(a, b) is before


def test_blocked_senders_are_woken_by_the_replacement_link():
    net = Net(1)
    a, b = net.linked()
    old = a.link(b)
    b.link(a).withhold_credit(Lane.DIRECT, True)
    for number in range(5):
        a.send(b, direct(number, 60_000))
    assert old.send_capacity(Lane.DIRECT) < 0
    a.endpoint.replace(b.id, net.now)
    a.pump()
    net.run(0.5)
    (new,) = a.replaced
    assert [(each.link, each.lane) for each in a.of(Writable)] == [(new.link, Lane.DIRECT)]


def test_wanted_flag_changed_during_a_dial_is_resent_on_the_new_link():
    net = Net(1)
    a, b = net.linked()
    a.want(b)
    net.run(0.1)
    assert b.link(a).wanted_by_peer
    a.endpoint.replace(b.id, net.now)
    a.pump()
    assert net.until(lambda: any(each.link_id and each.replaces for each in a.open_links()), 1.0)
    # The Hello is already built; now the overlay changes its choice on the old link.
    b.want(a)
    a.endpoint.release_link(b.id, net.now)
    a.pump()
    net.run(1.0)
    assert len(b.replaced) == 1
    assert not b.link(a).wanted_by_peer
    assert a.link(b).wanted_by_peer


def test_events_are_ordered_up_replaced_down():
    net = Net(1)
    a, b = net.linked()
    a.endpoint.replace(b.id, net.now)
    a.pump()
    net.run(2.0)
    b.endpoint.close(net.now, CloseCode.GOING_AWAY, "bye")
    b.pump()
    net.run(1.0)
    kinds = [type(each) for each in a.events if isinstance(each, LinkUp | LinkReplaced | LinkDown)]
    assert kinds == [LinkUp, LinkReplaced, LinkDown]
