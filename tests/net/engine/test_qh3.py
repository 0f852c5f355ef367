"""The qh3 packet engine: selection, MTU black holes, migration and batched reads."""

import pytest

from tests.rigs.engines import HAS_QH3

if not HAS_QH3:
    pytest.skip("qh3 comes with the turbo extra", allow_module_level=True)

from plumtree_quic.errors import ConfigError
from plumtree_quic.messages.link import Lane
from plumtree_quic.net.engine import EngineFailed, PathSettings, qh3, selection
from plumtree_quic.net.engine.qh3 import core, selftest
from plumtree_quic.net.engine.qh3 import engine as qh3_engine
from plumtree_quic.net.engine.selection import EngineSelector, choose_engine
from plumtree_quic.net.link import CloseCode, LinkState
from plumtree_quic.net.settings import NetSettings
from plumtree_quic.net.udp import DatagramBatch
from tests.rigs import engines, inside
from tests.rigs.handshakes import Pair, good_pair, our_acceptor, our_dialer
from tests.rigs.virtual_net import Net, direct

# These tests select the engine themselves.
pytestmark = pytest.mark.aioquic
AUTO = NetSettings(engine="auto", rate_limits=False)
EXPLICIT = NetSettings(engine="qh3", rate_limits=False)


@pytest.fixture
def missing(monkeypatch):
    """Return a function that makes qh3 unavailable for a given reason."""
    return lambda why: monkeypatch.setattr(qh3, "unavailable_reason", lambda: why)


def engine_names(a, b):
    return a.link(b).engine.name, b.link(a).engine.name


# --- engine selection per node --------------------------------------------------------------------


def test_installed_qh3_passes_the_self_test():
    assert selftest.run_self_test() == ""


def test_auto_selects_qh3_if_available():
    assert choose_engine("auto").name == "qh3"
    assert choose_engine("aioquic").name == "aioquic"


def test_without_qh3_auto_falls_back_and_an_explicit_choice_fails(missing):
    missing("qh3 is not installed")
    assert choose_engine("auto") == selection.EngineChoice("aioquic", "qh3 is not installed")
    with pytest.raises(ConfigError, match="qh3 is not installed"):
        choose_engine("qh3")


def test_unsupported_qh3_version_is_not_used(monkeypatch):
    monkeypatch.setattr(core, "installed_version", lambda: "2.2.0")
    assert "qh3 2.2.0 is installed, but 2.1.2 is required" in qh3.unavailable_reason.__wrapped__()


@pytest.mark.parametrize(
    ("name", "result"),
    [("send_key_phase", 0), ("has_events", False), ("poll_transmit", lambda now: None)],
)
def test_changed_core_fails_the_self_test_without_raising(monkeypatch, name, result):
    real = core.QuicConnectionCore

    class Changed:
        def __init__(self, **options):
            self._core = real(**options)

        def __getattr__(self, attribute):
            return result if attribute == name else getattr(self._core, attribute)

    monkeypatch.setattr(core, "QuicConnectionCore", Changed)
    assert selftest.run_self_test()


def test_rust_panic_fails_one_connection_and_ctrl_c_propagates():
    class PanicException(BaseException):
        pass

    class Broken:
        def __init__(self, error):
            self._error = error

        def __getattr__(self, _name):
            raise self._error

    for error, expected in (
        (PanicException("poisoned"), EngineFailed),
        (KeyboardInterrupt(), None),
    ):
        with engines.use_qh3():
            ours = good_pair().dialer
        ours._core = Broken(error)
        ours.send_datagram_frame(b"x")
        with pytest.raises(expected or KeyboardInterrupt):
            ours.datagrams_to_send(200.0)
        if expected:
            ours.release()
            assert ours.path().bytes_in_flight == 0


def test_ping_on_a_just_closed_connection_does_not_raise():
    with engines.use_qh3():
        ours = good_pair().dialer
    ours._core.close(0, None, b"")
    ours.ping(1)
    ours.release()


# --- engine selection per link --------------------------------------------------------------------


def test_auto_leaves_long_paths_and_other_zones_to_aioquic():
    selector = EngineSelector("auto", loopback=False, packet_bytes=1_452)

    def uses_qh3(rtt_s, same_zone):
        path_settings = selector.select_for_link(
            "b", rtt_s=rtt_s, same_zone=same_zone, small_packets=False, now=0.0
        )
        return path_settings.engine == "qh3"

    assert uses_qh3(0.0, True)
    assert uses_qh3(0.019, True)
    assert not uses_qh3(0.021, True)
    assert not uses_qh3(0.001, False)


def test_loopback_starts_with_the_confirmed_size_whatever_the_zone_and_rtt():
    selector = EngineSelector("auto", loopback=True, packet_bytes=16_000)
    for size in (16_000, 1_200):
        options = {"rtt_s": 1.0, "same_zone": False, "small_packets": False, "now": 0.0}
        assert selector.select_for_link("b", confirmed_bytes=size, **options) == PathSettings(
            "qh3", size, 16_000
        )


@pytest.mark.parametrize(("latency_s", "name"), [(0.002, "qh3"), (0.015, "aioquic")])
def test_handshake_rtt_selects_the_engine(latency_s, name):
    net = Net(latency_s=latency_s)
    a, b = net.linked(settings=AUTO)
    assert engine_names(a, b) == (name, name)


def test_explicit_qh3_is_used_for_every_link():
    net = Net(latency_s=0.1)
    a, b = net.pair(settings=EXPLICIT)
    a.dial(b)
    net.run(2.0)
    assert engine_names(a, b) == ("qh3", "qh3")


def test_engines_mix_in_one_cluster():
    net = Net()
    a, b = net.node("a", settings=EXPLICIT), net.node("b")
    a.dial(b)
    net.run(0.5)
    assert engine_names(a, b) == ("qh3", "aioquic")
    for one, other in ((a, b), (b, a)):
        for number in range(100):
            one.send(other, direct(number, 3_000))
        one.pump()
        net.run(1.0)
        assert [each.seq for each in other.messages()] == list(range(100))


# --- MTU black holes ------------------------------------------------------------------------------


def with_large_packets(settings):
    """Return (net, a, b) with a link that has discovered a large MTU."""
    net = Net(latency_s=0.002)
    a, b = net.linked(settings=settings)
    for number in range(40):
        a.send(b, direct(number, 1_400))
    a.pump()
    net.run(3.0)
    return net, a, b


@pytest.mark.parametrize(
    ("settings", "name"), [(AUTO, "aioquic"), (EXPLICIT, "qh3")], ids=["auto", "qh3"]
)
def test_black_holed_link_is_redialed_within_3_seconds(settings, name):
    net, a, b = with_large_packets(settings)
    before = a.link(b)
    assert before.engine.name == "qh3"
    net.path = lambda _source, _destination, data: len(data) <= 1_250
    started = net.now
    a.send(b, direct(40, 5_000))
    a.pump()
    assert net.until(lambda: a.link(b) is not before, 3.0)
    assert engine_names(a, b)[0] == name
    for number in range(41, 80):
        a.send(b, direct(number, 1_400))
    a.pump()
    net.run(started + 3.0 - net.now)
    # Data buffered on the old link is lost, and both ends emit LinkDown.
    assert ([each.peer for each in a.downs], [each.peer for each in b.downs]) == ([b.id], [a.id])
    assert [each.seq for each in b.messages()][40:] == list(range(41, 80))
    # Later dials to this peer also use small packets.
    a.link(b).close(CloseCode.GOING_AWAY, "again", net.now)
    a.pump()
    net.run(1.0)
    a.dial(b)
    net.run(1.0)
    assert a.link(b).engine.name == name


@pytest.mark.parametrize("apart_s", [0.9, 1.2, 2.0, 4.0])
def test_link_survives_a_short_outage_without_loss(apart_s):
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


def test_stalled_peer_keeps_its_link():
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


def test_link_that_recovers_from_a_black_hole_leaves_no_busy_timer(monkeypatch):
    net, a, b = with_large_packets(AUTO)
    before = a.link(b)
    stuck = [before.engine]
    monkeypatch.setattr(
        type(before.engine), "is_black_holed", property(lambda engine: engine in stuck)
    )
    black_holes, replacements = inside.black_hole_detector(a.endpoint), []

    def recheck_is_near():
        replacements[:] = [each for each in a.open_links() if black_holes.is_replacement(each)]
        return any(each.resume_hello_at < net.now + 1.0 for each in replacements)

    assert net.until(recheck_is_near, 10.0, step_s=0.01)
    stuck.clear()
    wakeups, advance = [], a.endpoint.advance
    a.endpoint.advance = lambda now: (wakeups.append(now), advance(now))
    net.run(2.0)
    assert a.open_links() == [before]
    assert len(wakeups) < 100


# --- addresses ---


@pytest.mark.threat("on-path")
def test_link_is_redialed_after_the_third_address_change():
    """A link's source address keeps changing. With qh3, the third change closes the link, and the
    node redials.
    """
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
    assert [each.reason for each in b.downs] == ["too many address changes"]
    assert b.link(a).state is LinkState.UP
    assert a.link(b).send_capacity(Lane.GOSSIP) > 0


def test_batched_packets_are_processed_like_single_ones():
    """The batches also contain junk and packets of another link."""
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
    # Coalesce each sender's packets as GRO does: equal sizes, except for the last.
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
    # Add junk, and a batch that contains a packet of another link.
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
def test_first_packet_of_a_dial_probes_the_path_mtu(path, ours, theirs):
    net = Net(latency_s=0.002, path=lambda _source, _destination, data: len(data) <= path)
    sizes = []
    real = qh3_engine.make_core

    def make_core(handover, path_settings, now):
        sizes.append(path_settings.packet_bytes)
        return real(handover, path_settings, now)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(qh3_engine, "make_core", make_core)
        a, b = net.linked(settings=AUTO)
    assert sizes == [theirs, ours]
    for number in range(20):
        b.send(a, direct(number, 3_000))
    b.pump()
    net.run(1.0)
    assert [each.seq for each in a.messages()] == list(range(20))


def test_retransmitted_handshake_is_ignored_after_falling_back_to_aioquic(monkeypatch):
    settings = PathSettings("aioquic", 1_200, 1_452)
    monkeypatch.setattr(engines, "chooser", lambda: lambda *_: settings)
    is_lossy = True

    def drop_final_flight(from_dialer, datagram):
        return [] if is_lossy and from_dialer and pair.events["dialer"] else [datagram]

    pair = Pair(our_dialer(), our_acceptor(), on_wire=drop_final_flight)
    pair.run(2.0)
    is_lossy = False
    pair.run(4.0)
    assert pair.acceptor.peer_id is not None
    assert not pair.dialer.ended
