"""The packet engine in Rust: when it is taken, what it does otherwise than aioquic, and its end."""

import pytest

from tests.rigs.engines import HAS_QH3

if not HAS_QH3:
    pytest.skip("qh3 comes with plumtree-quic[turbo]", allow_module_level=True)

from plumtree_quic.errors import ConfigError
from plumtree_quic.messages import Lane
from plumtree_quic.net.engine import EngineFailed, PathSettings, qh3
from plumtree_quic.net.engine import selection as choice
from plumtree_quic.net.engine.qh3 import core
from plumtree_quic.net.engine.qh3 import engine as turbo
from plumtree_quic.net.engine.qh3 import selftest as trial
from plumtree_quic.net.engine.selection import EngineSelector, choose_engine
from plumtree_quic.net.link import CloseCode, LinkState
from plumtree_quic.net.settings import NetSettings
from plumtree_quic.net.udp import DatagramBatch
from tests.rigs import engines, inside
from tests.rigs.handshakes import good_pair
from tests.rigs.virtual_net import Net, direct

# Each test here says itself who carries packets.
pytestmark = pytest.mark.aioquic
AUTO = NetSettings(engine="auto", rate_limits=False)
BY_NAME = NetSettings(engine="qh3", rate_limits=False)


@pytest.fixture
def missing(monkeypatch):
    """Set what is wrong with qh3 here."""
    return lambda why: monkeypatch.setattr(qh3, "unavailable_reason", lambda: why)


def carried_by(a, b):
    return a.link(b).engine.name, b.link(a).engine.name


# --- which engine a node takes ---


def test_the_core_that_is_installed_does_what_is_asked_of_it():
    assert trial.find_fault() == ""


def test_auto_takes_qh3_where_it_works_and_says_why():
    assert choose_engine("auto").name == "qh3"
    assert choose_engine("aioquic").name == "aioquic"


def test_without_qh3_auto_is_aioquic_and_qh3_by_name_is_refused(missing):
    missing("qh3 is not installed")
    assert choose_engine("auto") == choice.Choice("aioquic", "qh3 is not installed")
    with pytest.raises(ConfigError, match="qh3 is not installed"):
        choose_engine("qh3")


def test_another_version_of_qh3_is_not_touched(monkeypatch):
    monkeypatch.setattr(core, "installed_version", lambda: "2.2.0")
    assert "qh3 2.2.0 is installed, and 2.1.2 is needed" in qh3.unavailable_reason.__wrapped__()


@pytest.mark.parametrize(
    ("name", "result"),
    [("send_key_phase", 0), ("has_events", False), ("poll_transmit", lambda now: None)],
)
def test_a_core_that_has_changed_fails_its_trial_and_breaks_no_node(monkeypatch, name, result):
    real = core.QuicConnectionCore

    class Changed:
        def __init__(self, **options):
            self._core = real(**options)

        def __getattr__(self, asked):
            return result if asked == name else getattr(self._core, asked)

    monkeypatch.setattr(core, "QuicConnectionCore", Changed)
    assert trial.find_fault()


def test_a_panic_in_rust_is_a_failure_of_one_connection_and_ctrl_c_is_none():
    class PanicException(BaseException):
        pass

    class Broken:
        def __init__(self, error):
            self._error = error

        def __getattr__(self, _name):
            raise self._error

    for error, told in ((PanicException("poisoned"), EngineFailed), (KeyboardInterrupt(), None)):
        with engines.core():
            ours = good_pair().dialler
        ours._core = Broken(error)
        ours.send_datagram_frame(b"x")
        with pytest.raises(told or KeyboardInterrupt):
            ours.datagrams_to_send(200.0)
        if told:
            ours.release()
            assert ours.path().bytes_in_flight == 0


def test_a_ping_on_a_connection_that_has_just_ended_harms_no_other_link():
    with engines.core():
        ours = good_pair().dialler
    ours._core.close(0, None, b"")
    ours.ping(1)
    ours.release()


# --- which engine a link gets ---


def test_auto_leaves_long_paths_and_other_zones_to_aioquic():
    carriers = EngineSelector("auto", loopback=False, packet_bytes=1_452)

    def by_core(trip_s, is_near):
        carriage = carriers.choose(
            "b", rtt_s=trip_s, same_zone=is_near, small_packets=False, now=0.0
        )
        return carriage.engine == "qh3"

    assert by_core(0.0, True)
    assert by_core(0.019, True)
    assert not by_core(0.021, True)
    assert not by_core(0.001, False)


def test_a_neighbour_on_loopback_gets_large_packets_at_once_if_its_release_takes_them():
    carriers = EngineSelector("qh3", loopback=True, packet_bytes=16_000)
    for is_new, size in ((True, 16_000), (False, 1_200)):
        how = {"trip_s": 0.0, "is_near": True, "is_small": False, "now": 0.0}
        assert carriers.choose("b", speaks_wire_1_2=is_new, **how) == PathSettings(
            "qh3", size, 16_000
        )


@pytest.mark.parametrize(("latency_s", "name"), [(0.002, "qh3"), (0.015, "aioquic")])
def test_the_round_trip_of_the_handshake_decides(latency_s, name):
    net = Net(latency_s=latency_s)
    a, b = net.linked(settings=AUTO)
    assert carried_by(a, b) == (name, name)


def test_by_name_the_core_carries_every_link():
    net = Net(latency_s=0.1)
    a, b = net.pair(settings=BY_NAME)
    a.dial(b)
    net.run(2.0)
    assert carried_by(a, b) == ("qh3", "qh3")


def test_engines_mix_in_one_cluster():
    net = Net()
    a, b = net.node("a", settings=BY_NAME), net.node("b")
    a.dial(b)
    net.run(0.5)
    assert carried_by(a, b) == ("qh3", "aioquic")
    for one, other in ((a, b), (b, a)):
        for number in range(100):
            one.send(other, direct(number, 3_000))
        one.pump()
        net.run(1.0)
        assert [each.seq for each in other.messages()] == list(range(100))


# --- a path that stops taking large packets ---


def with_large_packets(settings):
    """A network, and two of its nodes whose link has found that large packets pass."""
    net = Net(latency_s=0.002)
    a, b = net.linked(settings=settings)
    for number in range(40):
        a.send(b, direct(number, 1_400))
    a.pump()
    net.run(3.0)
    return net, a, b


@pytest.mark.parametrize(
    ("settings", "name"), [(AUTO, "aioquic"), (BY_NAME, "qh3")], ids=["auto", "qh3"]
)
def test_a_link_whose_large_packets_stop_arriving_is_dialled_anew_within_3_seconds(settings, name):
    net, a, b = with_large_packets(settings)
    before = a.link(b)
    assert before.engine.name == "qh3"
    net.path = lambda _source, _destination, data: len(data) <= 1_250
    began = net.now
    a.send(b, direct(40, 5_000))
    a.pump()
    assert net.until(lambda: a.link(b) is not before, 3.0)
    assert carried_by(a, b)[0] == name
    for number in range(41, 80):
        a.send(b, direct(number, 1_400))
    a.pump()
    net.run(began + 3.0 - net.now)
    # What the older link held is lost, and both ends know that it has ended.
    assert ([each.peer for each in a.downs], [each.peer for each in b.downs]) == ([b.id], [a.id])
    assert [each.seq for each in b.messages()][40:] == list(range(41, 80))
    # The peer keeps small packets when it is dialled again.
    a.link(b).close(CloseCode.GOING_AWAY, "again", net.now)
    a.pump()
    net.run(1.0)
    a.dial(b)
    net.run(1.0)
    assert a.link(b).engine.name == name


@pytest.mark.parametrize("apart_s", [0.9, 1.2, 2.0, 4.0])
def test_a_link_that_was_cut_for_a_while_goes_on_and_loses_nothing(apart_s):
    net, a, b = with_large_packets(AUTO)
    before = a.link(b)
    net.path = lambda *_: False
    a.send(b, direct(40, 5_000))
    a.pump()
    net.run(apart_s)
    net.path = None
    net.run(4.0)
    assert [each.seq for each in b.messages()] == list(range(41))
    assert a.link(b) is before
    assert (a.downs, b.downs) == ([], [])


def test_a_peer_that_stood_still_keeps_its_link():
    net, a, b = with_large_packets(AUTO)
    before = a.link(b)
    deliver, held = b.deliver, []
    b.deliver = lambda data, source: held.append((data, source))
    a.send(b, direct(40, 5_000))
    a.pump()
    net.run(2.0)
    b.deliver = deliver
    for data, source in held:
        deliver(data, source)
    net.run(8.0)
    assert a.link(b) is before
    assert (a.downs, b.downs) == ([], [])
    assert [each.seq for each in b.messages()] == list(range(41))


def test_a_stuck_link_that_recovers_after_a_probe_keeps_no_timer_busy(monkeypatch):
    net, a, b = with_large_packets(AUTO)
    before = a.link(b)
    stuck = [before.engine]
    monkeypatch.setattr(type(before.engine), "is_stuck", property(lambda engine: engine in stuck))
    relief, relieving = inside.relief(a.endpoint), []

    def is_judged():
        relieving[:] = [each for each in a.open_links() if each in relief]
        return any(each.recheck_at < net.now + 1.0 for each in relieving)

    assert net.until(is_judged, 10.0, step_s=0.01)
    stuck.clear()
    wakings, advance = [], a.endpoint.advance
    a.endpoint.advance = lambda now: (wakings.append(now), advance(now))
    net.run(2.0)
    assert a.open_links() == [before]
    assert len(wakings) < 100


# --- addresses ---


def test_a_link_survives_two_changes_of_address_and_is_dialled_anew_after_the_third():
    net = Net(latency_s=0.002)
    a, b = net.linked(settings=AUTO)
    a.endpoint.maintain_link(b.id, [b.address], net.now)
    for number in range(3):
        del net.nodes[a.address]
        a.address = (a.address[0], 8_000 + number)
        net.nodes[a.address] = a
        a.send(b, direct(number))
        a.pump()
        net.run(0.5)
        if number < 2:
            assert b.link(a).address == a.address
    net.run(3.0)
    assert [each.seq for each in b.messages()][:2] == [0, 1]
    assert [each.reason for each in b.downs] == ["too many addresses"]
    assert b.link(a).state is LinkState.UP
    assert a.link(b).send_capacity(Lane.GOSSIP) > 0


def test_packets_that_come_together_are_taken_as_if_each_came_alone():
    """Also those of another link, of strangers, and junk in between."""
    net = Net(latency_s=0.002)
    a, b, c = (net.node(name, settings=AUTO) for name in "abc")
    for each in (a, c):
        each.dial(b)
        net.run(0.5)
    held = []
    b.deliver = lambda data, source: held.append((data, source))
    for number in range(20):
        for each in (a, c):
            each.send(b, direct(number, 1_000))
            each.pump()
    net.run(0.01)
    # What came from each sender, as the kernel joins it: all of one size but the last.
    joined = []
    for each in (a, c):
        data = [data for data, source in held if source == each.address]
        while data:
            size = len(data[0])
            many = next((n for n, one in enumerate(data) if len(one) != size), len(data))
            many += many < len(data) and len(data[many]) < size
            joined.append((DatagramBatch(b"".join(data[:many]), size), each.address))
            del data[:many]
    assert len(joined) < len(held)
    # Junk between them, and a run that holds a packet of another link.
    first = joined[0][0]
    junk = DatagramBatch(b"\x40" * 90, 60)
    mixed = DatagramBatch(
        first.split()[0] + joined[-1][0].split()[0][: first.segment_size], first.segment_size
    )
    before = b.endpoint.counters.datagrams_in
    b.endpoint.receive_all([(junk, a.address), (mixed, a.address), (b"", c.address)], net.now)
    assert b.endpoint.counters.datagrams_in - before == 5
    b.endpoint.receive_all(joined, net.now)
    del b.deliver
    b.pump()
    net.run(2.0)
    assert sorted(each.seq for each in b.messages()) == sorted([*range(20), *range(20)])
    assert (a.downs, b.downs, c.downs) == ([], [], [])


@pytest.mark.parametrize(("path", "ours", "theirs"), [(1_472, 1_352, 1_352), (1_300, 1_200, 1_200)])
def test_the_first_packet_of_a_dial_finds_out_what_size_arrives(path, ours, theirs):
    net = Net(latency_s=0.002, path=lambda _source, _destination, data: len(data) <= path)
    made = []
    real = turbo.make_core

    def make_core(handover, carriage, now):
        made.append(carriage.packet_bytes)
        return real(handover, carriage, now)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(turbo, "make_core", make_core)
        a, b = net.linked(settings=AUTO)
    assert made == [theirs, ours]
    for number in range(20):
        b.send(a, direct(number, 3_000))
    b.pump()
    net.run(1.0)
    assert [each.seq for each in a.messages()] == list(range(20))
