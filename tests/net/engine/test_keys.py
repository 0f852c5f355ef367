"""Key updates of a connection (RFC 9001, section 6) lose nothing, whoever begins and whatever the
path reorders. Two engines in memory, in virtual time.
"""

import heapq
import itertools

import pytest
from aioquic import tls
from aioquic.quic.crypto import CryptoError, CryptoPair

from plumtree_quic.net.engine import limits
from plumtree_quic.net.engine.aioquic.keys import PacketKeys
from tests.rigs.handshakes import good_pair

pytestmark = pytest.mark.aioquic

DIALLER, ACCEPTOR = "dialler", "acceptor"
TICK_S = 0.001


class Path:
    """A pair of engines, and a path of 20 ms each way on which every third packet comes later than
    the one behind it. Packets in flight stay there across key updates.
    """

    def __init__(self):
        self.pair = good_pair(latency_s=0.02)
        self.flying = []
        self.numbers = itertools.count()
        self.pair._on_wire = self.fly
        self.written = {DIALLER: b"", ACCEPTOR: b""}
        # The handshake took no time: until the new round trip is known, packets look lost.
        self.run(0.5)
        self.lost = self.count_lost()

    def fly(self, from_dialler, datagram):
        number = next(self.numbers)
        late_s = 0.003 if number % 3 == 0 else 0.0
        to = ACCEPTOR if from_dialler else DIALLER
        heapq.heappush(self.flying, (self.pair.now + 0.02 + late_s, number, datagram, to))
        return []

    def run(self, seconds, *, writes=True):
        """Both sides write a little every 2 ms, and what has crossed arrives."""
        for tick in range(round(seconds / TICK_S)):
            self.pair.now += TICK_S
            while self.flying and self.flying[0][0] <= self.pair.now:
                _, _, datagram, to = heapq.heappop(self.flying)
                self.pair.deliver(datagram, to=to)
            for name, stream in ((DIALLER, 2), (ACCEPTOR, 3)):
                if writes and tick % 2 == 0:
                    text = b"%d," % tick
                    self.written[name] += text
                    self.side(name).send_stream_data(stream, text)
                self.pair._transmit(name)
            self.pair._collect()
        return self

    def count_lost(self):
        return [self.side(name).path().lost for name in (DIALLER, ACCEPTOR)]

    def side(self, name):
        return getattr(self.pair, name)

    def read(self, name):
        """What the other side has read of this one, in order."""
        other = ACCEPTOR if name == DIALLER else DIALLER
        return b"".join(each.data for each in self.pair.events[other] if hasattr(each, "stream_id"))

    def assert_nothing_lost(self):
        self.run(0.5)
        assert self.count_lost() == self.lost
        self.run(0.2, writes=False)
        for name in (DIALLER, ACCEPTOR):
            assert not self.side(name).ended
            assert self.read(name) == self.written[name]

    def phases(self):
        return tuple(
            self.side(name)._cryptos[tls.Epoch.ONE_RTT].key_phase for name in (DIALLER, ACCEPTOR)
        )


def unread(monkeypatch):
    """Packets that could not be decrypted, from now on."""
    found = []
    decrypt = PacketKeys.decrypt_packet

    def count(keys, *arguments):
        try:
            return decrypt(keys, *arguments)
        except CryptoError as error:
            found.append(error)
            raise

    monkeypatch.setattr(PacketKeys, "decrypt_packet", count)
    return found


@pytest.mark.parametrize(
    "updates", [(DIALLER,), (ACCEPTOR,), (DIALLER, ACCEPTOR)], ids=["dialler", "acceptor", "both"]
)
def test_a_key_update_loses_none_of_the_packets_on_their_way(updates, monkeypatch):
    path = Path()
    failed = unread(monkeypatch)
    for name in updates:
        path.side(name).keys.request_update()
    path.run(0.5)
    assert path.phases() == (1, 1)
    path.assert_nothing_lost()
    assert failed == []


def test_one_side_updates_while_the_others_update_is_on_its_way():
    path = Path()
    path.side(DIALLER).keys.request_update()
    path.run(0.01)
    assert path.phases() == (1, 0)
    path.side(ACCEPTOR).keys.request_update()
    path.run(0.5)
    assert path.phases() == (1, 1)
    path.assert_nothing_lost()


def test_a_second_update_waits_until_the_first_is_confirmed_and_old_packets_are_gone():
    path = Path()
    path.side(DIALLER).keys.request_update()
    path.run(0.002)
    assert path.phases()[0] == 1
    path.side(DIALLER).keys.request_update()
    pto_s = path.side(DIALLER).path().pto_s
    # A round trip until it is confirmed, and three probe time-outs more.
    path.run(0.04 + 2.5 * pto_s)
    assert path.phases() == (1, 1)
    path.run(0.5)
    assert path.phases() == (0, 0)
    path.assert_nothing_lost()


def test_many_updates_one_after_the_other_lose_nothing(monkeypatch):
    monkeypatch.setattr(limits, "KEY_UPDATE_PACKETS", 20)
    path = Path()
    seen = []
    for _ in range(250):
        path.run(0.02)
        seen.append(path.phases()[0])
    assert sum(one != other for one, other in itertools.pairwise(seen)) > 4
    path.assert_nothing_lost()


class Forgetful(PacketKeys):
    """The keys of version 0.1.0: aioquic's, which forget the last ones at once."""

    key_phase = CryptoPair.key_phase
    decrypt_packet = CryptoPair.decrypt_packet
    _update_key = CryptoPair._update_key


@pytest.mark.parametrize("begins", [DIALLER, ACCEPTOR])
def test_all_that_an_older_version_sends_can_be_read_whoever_updates(begins, monkeypatch):
    path = Path()
    failed = unread(monkeypatch)
    path.side(ACCEPTOR)._cryptos[tls.Epoch.ONE_RTT].__class__ = Forgetful
    path.side(begins).keys.request_update()
    path.run(1.0)
    assert path.phases() == (1, 1)
    assert failed == []
    path.run(0.5, writes=False)
    for name in (DIALLER, ACCEPTOR):
        assert not path.side(name).ended
        assert path.read(name) == path.written[name]


def test_the_last_keys_are_dropped_after_three_probe_time_outs():
    path = Path()
    keys = path.side(ACCEPTOR)._cryptos[tls.Epoch.ONE_RTT]
    path.side(DIALLER).keys.request_update()
    path.run(0.03)
    assert keys._previous is not None
    pto_s = path.side(ACCEPTOR).path().pto_s
    path.run(2 * pto_s)
    assert keys._previous is not None
    path.run(2 * pto_s)
    assert keys._previous is None


def test_a_packet_that_says_it_has_other_keys_and_has_not_changes_nothing():
    path = Path()
    keys = path.side(ACCEPTOR)._cryptos[tls.Epoch.ONE_RTT]
    _, _, datagram, _ = next(each for each in path.flying if each[3] == ACCEPTOR)
    # The bit of the phase is under a mask, which a flipped bit passes through.
    path.pair.deliver(bytes([datagram[0] ^ 0x04]) + datagram[1:], to=ACCEPTOR)
    assert keys.recv.key_phase == keys.send.key_phase == 0
    path.assert_nothing_lost()
