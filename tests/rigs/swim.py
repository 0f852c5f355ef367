"""One node's membership with hand-made peers, in virtual time."""

from random import Random

from plumtree_quic import wire
from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.ids import member_key
from plumtree_quic.messages import MemberEntries, MemberEntry, MemberState, Records, StateUpdates
from plumtree_quic.proto.effects import Send, SendDatagram
from plumtree_quic.proto.membership.members import MemberTable
from plumtree_quic.proto.membership.swim import Swim
from tests.rigs.membership import DAY_MS, WALL_MS, hello, node_id, record

# With the LAN preset an accused has this long to answer before the application hears of it.
ANSWER_S = 0.25
ALIVE, SUSPECT = MemberState.ALIVE, MemberState.SUSPECT
DEAD, LEFT = MemberState.DEAD, MemberState.LEFT


def key(name):
    return member_key(node_id(name))


class Rig:
    """The membership of a node named m. `out` collects its effects, with their times."""

    def __init__(self, *peers, seed=1, monitors=None, near=None, **config):
        self.wall = WALL_MS
        self.monitors = monitors
        self.now = 0.0
        config.setdefault("maintenance_interval", 0.0)
        self.config = PlumtreeConfig(**config)
        self.table = MemberTable(record("m"), lambda: self.wall)
        self.swim = Swim(
            self.table,
            self.config,
            Random(seed),
            lambda incarnation: record("m", incarnation=incarnation, valid_until=self.valid()),
            self.make_fact,
            lambda watcher, _watched: self.monitors is None or watcher.name in self.monitors,
            lambda keys: [each for each in keys if near is None or each in map(key, near)],
        )
        self.out = []
        self.swim.start(self.now)
        for peer in peers:
            self.link(peer)
        self.flush()

    def valid(self):
        return self.wall + DAY_MS

    def make_fact(self, subject, epoch, incarnation, state):
        return wire.build_update(
            subject=subject, epoch=epoch, incarnation=incarnation, state=state, signer=key("m")
        )

    def take(self, effects):
        self.out += [(self.now, each) for each in effects]
        return list(effects)

    def link(self, peer, **greeting):
        greeting.setdefault("of", record(peer))
        return self.take(self.swim.link_up(node_id(peer), hello(**greeting), self.now))

    def receive(self, peer, message):
        return self.take(self.swim.receive(node_id(peer), message, self.now))

    def facts(self, peer, *facts):
        return self.receive(peer, StateUpdates(facts))

    def hear(self, *peers):
        for peer in peers:
            self.swim.on_activity(node_id(peer), self.now, 0.05)

    def flush(self):
        return self.take(self.swim.advance(self.now))

    def run(self, seconds, alive=(), step=0.1):
        """Let time pass, while something fresh comes from the `alive` peers all the time."""
        first = len(self.out)
        end = self.now + seconds
        while self.now < end - 1e-9:
            until = min(end, self.now + step)
            while (due := self.swim.wake_at) is not None and due <= until:
                self.now = max(self.now, due)
                self.flush()
            self.now = until
            self.hear(*alive)
        return [each for _, each in self.out[first:]]

    def state(self, name):
        return self.table.state_of(key(name))

    def know(self, *names):
        """Make these members known through the first link. They have no links of their own."""
        peer = next(iter(self.swim._prober.links))
        for name in names:
            self.take(self.swim.receive(peer, Records((record(name),)), self.now))
        self.flush()


def of(effects, kind):
    return [each for each in effects if isinstance(each, kind)]


def sent(effects, kind, peer=None):
    return [
        each.message
        for each in of(effects, (Send, SendDatagram))
        if isinstance(each.message, kind) and (peer is None or each.peer == node_id(peer))
    ]


def facts_to(effects, peer):
    return [
        (one.subject, one.state, one.incarnation)
        for message in sent(effects, StateUpdates, peer)
        for one in message.updates
    ]


def rows(*names):
    return MemberEntries((), tuple(MemberEntry(key(name), 1, 0, ALIVE) for name in names), False)


def members(rig, *names):
    for name in names:
        rig.know(name)
    return names
