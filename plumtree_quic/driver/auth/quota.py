"""Limits what one authenticated peer may cost this node, by second and kind of message.

The limits are far above what an honest node sends at its busiest, and far below what keeps a
processor busy. The node ignores frames above a limit (throttle). If a peer goes on, it is the
parent of no tree any more (demote), and then loses its link (cut).

Requests, replies and direct messages are different, because nothing repairs them. Above their
limit the node still accepts them, and withholds flow-control credit until the peer is back within
it (pause).

The accounts belong to members and survive a link, so a new link does not reset them. Strikes and
bans belong to certificates, so a new instance name does not reset them either.

Other limits stand elsewhere: credit bounds the bytes on their way, probing.py pings, the broadcast
half grafts and announced ids, and net/accept/acceptor.py handshakes.
"""

from collections import defaultdict
from enum import Enum

import attrs

from plumtree_quic.ids import NodeId
from plumtree_quic.messages import (
    LANE_OF,
    Ack,
    Behind,
    BucketHashes,
    Certificates,
    CertificatesWanted,
    Chunk,
    Coverage,
    CoverageWanted,
    Digest,
    DigestHashes,
    Direct,
    Facts,
    Goodbye,
    Gossip,
    Graft,
    GraftRefused,
    IHave,
    Lane,
    Message,
    Piece,
    Ping,
    Prune,
    Records,
    RecordsWanted,
    Repair,
    Rows,
    Undialable,
    Wanted,
)
from plumtree_quic.net.lanes import WINDOW_BYTES_MAX
from plumtree_quic.rates import TokenBucket

DEMOTE_AFTER_S = 5.0
CUT_AFTER_S = 15.0
# After this time below its limits, a peer counts as having stopped.
FORGIVEN_AFTER_S = 2.0
# A peer that was cut gets no new link for this time. It misses no message, because others reach it.
CUT_FOR_S = 30.0
STRIKES_MAX = 3
# Keep an account without a link for this long. By then all its buckets are full again.
REMEMBERED_S = 60.0

# Frames a second, and at once. At full speed, 8 nodes send 600 bundles, 200 announcements, 60
# grafts and 40 frames of facts a second on each link (measured). The others are guesses: ten times
# what 1,000 nodes under churn would send.
LIMITS: dict[type, tuple[float, float]] = {
    Gossip: (20_000.0, 40_000.0),
    Chunk: (20_000.0, 40_000.0),
    Repair: (20_000.0, 40_000.0),
    Direct: (20_000.0, 40_000.0),
    Piece: (20_000.0, 40_000.0),
    IHave: (2_000.0, 8_000.0),
    Graft: (1_000.0, 4_000.0),
    GraftRefused: (4_000.0, 16_000.0),
    Prune: (2_000.0, 16_000.0),
    Facts: (500.0, 4_000.0),
    DigestHashes: (20.0, 200.0),
    CoverageWanted: (50.0, 200.0),
    Coverage: (200.0, 2_000.0),
    Behind: (50.0, 500.0),
    Digest: (100.0, 2_000.0),
    BucketHashes: (20.0, 200.0),
    Rows: (100.0, 1_000.0),
    RecordsWanted: (100.0, 1_000.0),
    Records: (200.0, 2_000.0),
    CertificatesWanted: (64.0, 512.0),
    Certificates: (64.0, 512.0),
    Wanted: (20.0, 200.0),
    Goodbye: (1.0, 10.0),
    Undialable: (1.0, 10.0),
    Ping: (1_000.0, 4_000.0),
    Ack: (1_000.0, 4_000.0),
}
"""The limits (a second, at once) of each kind of message that a core sees. Hello comes once, and
the link itself handles Credit."""
ANNOUNCED_PER_S = (200_000.0, 1_000_000.0)
"""Announcements in all IHave frames. A guess: 1,000 origins with 200 messages a second."""
BYTES_PER_S = (256.0 * (1 << 20), 1024.0 * (1 << 20))
"""Bytes on each of the lanes for gossip, repairs, pieces of large messages, and direct messages.
Frames on other lanes are few and have at most 64 KiB. This is four times the best rate of one link
here (benchmarks/link.py)."""
SIGNATURES_PER_S = (2_000.0, 20_000.0)
"""Signatures and certificates that are checked because of this peer. A core checks about 10,000 a
second (benchmarks/signatures.py), and one peer gets a fifth of that in the long run."""
PAUSED_FRAMES_MAX = 2 * WINDOW_BYTES_MAX // 4
"""How far a paused peer can exceed its limit: the largest window of a link and of its replacement,
full of 4-byte frames. Only a peer that redials to get new credit goes beyond that."""

_PAUSED = (Direct, Piece)
_BUNDLES = (Gossip, Chunk, Repair)
# Messages with signatures to check.
_SIGNED = frozenset((Gossip, Chunk, Repair, Facts, Records, Ping, Ack, Certificates))


class Step(Enum):
    """What to do with a frame and its sender."""

    LOOK = "look"
    PAUSE = "pause"
    """Accept the frame, and withhold credit on its lane until `PeerQuota.paused_until`."""
    THROTTLE = "throttle"
    """Ignore the frame."""
    DEMOTE = "demote"
    """Ignore it, and accept no origin from this peer as a parent. Returned once."""
    CUT = "cut"
    """Ignore it, and close the link. Returned once."""


@attrs.define
class PeerQuota:
    """The limits of one peer, over all its links. `now` is monotonic seconds.

    above: the limit that it last exceeded.
    refused: the number of ignored frames.
    told_at: when the security log was last informed.
    paused_until: the end of the last pause.
    """

    above: str = ""
    refused: int = 0
    told_at: float = float("-inf")
    paused_until: float = 0.0
    _buckets: dict[type, TokenBucket] = attrs.field(factory=dict)
    _announced: TokenBucket = attrs.field(factory=lambda: TokenBucket(*ANNOUNCED_PER_S))
    _bytes: dict[Lane, TokenBucket] = attrs.field(
        factory=lambda: defaultdict(lambda: TokenBucket(*BYTES_PER_S))
    )
    _signatures: TokenBucket = attrs.field(factory=lambda: TokenBucket(*SIGNATURES_PER_S))
    _in_debt: bool = False
    _since: float | None = None
    _last: float = 0.0
    _demoted: bool = False
    _cut: bool = False

    def begin_link(self) -> None:
        """Begin a new link. What the peer has used up stays used up."""
        self._demoted = self._cut = False

    def charge(self, message: Message, now: float) -> Step:
        """Count one more frame, and return what to do with it."""
        kind = type(message)
        bucket = self._buckets.get(kind)
        if bucket is None:
            limit = LIMITS.get(kind)
            if limit is None:
                return Step.LOOK
            bucket = self._buckets[kind] = TokenBucket(*limit)
        if isinstance(message, _PAUSED):
            return self._charge_direct(message, bucket, now)
        if not bucket.take(now):
            return self._refuse(f"{kind.__name__} frames", now)
        if isinstance(message, _BUNDLES):
            lane = LANE_OF[kind]
            carried = self._bytes[lane]
            carried.refill(now)
            if carried.level <= 0:
                return self._refuse(f"bytes on {lane.name.lower()}", now)
            carried.level -= len(message.bundle.raw)
        if kind in _SIGNED:
            if self._in_debt:
                self._signatures.refill(now)
                if self._signatures.level <= 0:
                    return self._refuse("signature checks", now)
                self._in_debt = False
        elif isinstance(message, IHave):
            self._announced.refill(now)
            if self._announced.level <= 0:
                return self._refuse("announcements", now)
            self._announced.level -= len(message.announcements)
        return Step.LOOK

    def _charge_direct(self, message: Direct | Piece, frames: TokenBucket, now: float) -> Step:
        carried = self._bytes[LANE_OF[type(message)]]
        frames.refill(now)
        carried.refill(now)
        if frames.level < -PAUSED_FRAMES_MAX:
            return self._refuse(f"{type(message).__name__} frames", now)
        frames.level -= 1
        carried.level -= len(message.payload)
        if frames.level >= 0 and carried.level >= 0:
            return Step.LOOK
        self.paused_until = now - min(frames.level / frames.rate, carried.level / carried.rate)
        return Step.PAUSE

    def note_signatures(self, count: int, now: float) -> None:
        """Count signatures that were checked for this peer. Above the limit, it must wait."""
        self._signatures.spend(count, now)
        self._in_debt = self._signatures.level <= 0

    def _refuse(self, what: str, now: float) -> Step:
        self.refused += 1
        self.above = what
        if self._since is None or now - self._last > FORGIVEN_AFTER_S:
            self._since, self._demoted, self._cut = now, False, False
        self._last = now
        if now - self._since >= CUT_AFTER_S and not self._cut:
            self._cut = True
            return Step.CUT
        if now - self._since >= DEMOTE_AFTER_S and not self._demoted:
            self._demoted = True
            return Step.DEMOTE
        return Step.THROTTLE


Culprit = NodeId | bytes
"""Whom strikes and bans concern: a member that has its identity for itself, or a certificate."""


@attrs.define
class _Record:
    """What a culprit has done. No new links with it until `banned_until`."""

    strikes: int = 0
    banned_until: float = float("-inf")


@attrs.define
class _Account:
    """What one member has sent. idle_since: when its last link ended; None while there is one."""

    culprit: Culprit
    quota: PeerQuota = attrs.field(factory=PeerQuota)
    is_cut: bool = False
    idle_since: float | None = None


class Accounts:
    """One account for each peer with a link, or with one lately. `now` is monotonic seconds.

    A process can choose its instance name, so its strikes and bans belong to its certificate. If
    several processes share one certificate, a ban refuses new links with all of them. The limit for
    handshakes (net/accept/acceptor.py) bounds the number of accounts.
    """

    def __init__(self) -> None:
        self._accounts: dict[NodeId, _Account] = {}
        self._records: dict[Culprit, _Record] = {}

    def quota(self, peer: NodeId) -> PeerQuota | None:
        """Return the quota of a peer with a link."""
        account = self._accounts.get(peer)
        return account.quota if account is not None else None

    def link_up(self, peer: NodeId, key_id: bytes) -> None:
        """Note a new link to `peer`, which has proved the certificate `key_id`."""
        culprit = key_id if peer.instance else peer
        account = self._accounts.setdefault(peer, _Account(culprit))
        account.culprit = culprit
        if account.idle_since is not None:
            account.idle_since, account.is_cut = None, False
            account.quota.begin_link()

    def link_down(self, peer: NodeId, now: float) -> None:
        """Note the end of the last link to `peer`."""
        account = self._accounts.get(peer)
        if account is None:
            return
        account.idle_since = now
        if account.is_cut:
            # The peer has lost its link and must wait, so its account begins again.
            account.quota = PeerQuota()

    def strike(self, peer: NodeId, now: float) -> bool:
        """Note something that no honest peer does. Return True if the peer is cut for it."""
        account = self._accounts.get(peer)
        if account is None or account.is_cut:
            return False
        record = self._records.setdefault(account.culprit, _Record())
        record.strikes += 1
        if record.strikes < STRIKES_MAX:
            return False
        self.cut(peer, now)
        return True

    def cut(self, peer: NodeId, now: float) -> None:
        """Refuse new links with `peer` for CUT_FOR_S, whatever instance name it takes."""
        account = self._accounts.get(peer)
        if account is not None:
            account.is_cut = True
            self._records[account.culprit] = _Record(banned_until=now + CUT_FOR_S)

    def may_link(self, peer: NodeId, key_id: bytes, now: float) -> bool:
        """Whether a process with this certificate may have a link.

        peer: its name, or its identity while the handshake has proved nothing else.
        """
        account = self._accounts.get(peer) if peer.instance else None
        if account is not None and account.idle_since is None:
            # The ban of another process with the same certificate ends no link.
            return not account.is_cut
        records = self._records
        return not records or not any(
            culprit in records and records[culprit].banned_until > now for culprit in (peer, key_id)
        )

    def expire(self, now: float) -> None:
        """Forget the accounts of peers that are gone, and strikes and bans that are over."""
        for peer, account in tuple(self._accounts.items()):
            since = account.idle_since
            if since is not None and since + REMEMBERED_S <= now:
                del self._accounts[peer]
        present = {account.culprit for account in self._accounts.values()}
        for culprit, record in tuple(self._records.items()):
            if culprit not in present and record.banned_until <= now:
                del self._records[culprit]
