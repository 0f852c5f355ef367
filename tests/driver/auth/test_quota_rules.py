"""Per-peer quotas: a peer that exceeds them is throttled, then demoted, then disconnected."""

import pytest

from plumtree_quic.driver.auth import quota
from plumtree_quic.driver.auth.quota import LIMITS, PeerAccounts, PeerQuota, QuotaAction
from plumtree_quic.ids import NodeId
from plumtree_quic.messages import LANE_OF
from plumtree_quic.messages.broadcast import Announcement, Chunk, Gossip, IHave, Prune, Repair
from plumtree_quic.messages.direct import Direct, DirectKind, Piece
from plumtree_quic.messages.link import Credit, Hello
from plumtree_quic.messages.membership import Ack, BucketHashes, Ping, StateUpdates
from tests.rigs.wire_examples import BUNDLE, CHUNK_BUNDLE, KEY_A

pytestmark = pytest.mark.aioquic

UPDATES = StateUpdates(())


def flood(limiter, message, per_s, seconds, start=0.0):
    """Charge `message` at a constant rate, and return (time, action) for each frame."""
    count = int(per_s * seconds)
    return [
        (start + number / per_s, limiter.charge(message, start + number / per_s))
        for number in range(count)
    ]


def first(actions, action):
    return next((at for at, each in actions if each is action), None)


def test_every_message_that_reaches_the_core_has_a_limit():
    # Hello is sent once per link, and the link consumes Credit itself.
    assert set(LIMITS) == (set(LANE_OF) | {Ping, Ack}) - {Hello, Credit}


@pytest.mark.parametrize(
    "kind",
    [each for each in LIMITS if each not in (Direct, Piece, Gossip, Chunk, Repair)],
    ids=lambda kind: kind.__name__,
)
def test_frames_are_accepted_up_to_the_burst_and_rate(kind):
    rate, burst = LIMITS[kind]
    message = IHave(()) if kind is IHave else object.__new__(kind)
    limiter = PeerQuota()
    accepted = sum(
        limiter.charge(message, 0.0) is QuotaAction.ACCEPT for _ in range(int(burst) + 500)
    )
    assert accepted == burst
    assert limiter.exceeded_limit == f"{kind.__name__} frames"
    accepted = sum(
        limiter.charge(message, 1.0) is QuotaAction.ACCEPT for _ in range(int(rate) + 500)
    )
    assert accepted == min(rate, burst)


def test_frame_types_have_independent_limits():
    limiter = PeerQuota()
    flood(limiter, UPDATES, 10_000, 1.0)
    assert limiter.charge(Prune((KEY_A,)), 1.0) is QuotaAction.ACCEPT


@pytest.mark.slow
def test_flooding_peer_is_demoted_after_5_s_and_disconnected_after_15():
    limiter = PeerQuota()
    actions = flood(limiter, UPDATES, 5_000, 20.0)
    throttled = first(actions, QuotaAction.THROTTLE)
    assert throttled is not None
    assert first(actions, QuotaAction.DEMOTE) == pytest.approx(
        throttled + quota.DEMOTE_AFTER_S, abs=0.01
    )
    assert first(actions, QuotaAction.DISCONNECT) == pytest.approx(
        throttled + quota.DISCONNECT_AFTER_S, abs=0.01
    )
    assert sum(action is QuotaAction.DEMOTE for _, action in actions) == 1


@pytest.mark.slow
def test_occasional_bursts_are_only_throttled():
    limiter = PeerQuota()
    actions = []
    for start in range(0, 120, 10):
        # The bucket refills halfway between bursts.
        actions += flood(limiter, UPDATES, 20_000, 0.5, start=float(start))
    assert {action for _, action in actions} == {QuotaAction.ACCEPT, QuotaAction.THROTTLE}


def test_announcements_are_counted_as_well_as_their_frames():
    limiter = PeerQuota()
    many = IHave((Announcement(KEY_A, 1, 1, 1, 0),) * 4_096)
    accepted = sum(limiter.charge(many, 0.0) is QuotaAction.ACCEPT for _ in range(1_000))
    assert accepted * 4_096 <= quota.ANNOUNCEMENTS_PER_S[1] + 4_096
    assert limiter.exceeded_limit == "announcements"


def test_bundle_bytes_per_second_are_limited(monkeypatch):
    size = len(BUNDLE.raw)
    monkeypatch.setattr(quota, "BYTES_PER_S", (10 * size, 40 * size))
    limiter = PeerQuota()
    actions = [limiter.charge(Gossip(1, BUNDLE), 0.0) for _ in range(50)]
    assert actions == [QuotaAction.ACCEPT] * 40 + [QuotaAction.PAUSE] * 10
    assert limiter.paused_until == pytest.approx(1.0)


@pytest.mark.parametrize(
    ("message", "rate", "burst"),
    [
        (Direct(DirectKind.CALL, 1, b""), *LIMITS[Direct]),
        (Piece(False, 1, 0, b""), *LIMITS[Piece]),
        (Gossip(1, BUNDLE), *LIMITS[Gossip]),
        (Chunk(1, CHUNK_BUNDLE), *LIMITS[Chunk]),
        (Repair(1, BUNDLE), *LIMITS[Repair]),
        (Direct(DirectKind.REPLY, 1, bytes(65_536)), *(x / 65_536 for x in quota.BYTES_PER_S)),
    ],
    ids=["requests", "pieces", "pushes", "chunks", "repairs", "bytes"],
)
def test_excess_bundles_and_direct_frames_pause_the_lane_until_tokens_refill(message, rate, burst):
    limiter = PeerQuota()
    actions = [limiter.charge(message, 0.0) for _ in range(int(burst + rate / 2))]
    assert actions == [QuotaAction.ACCEPT] * int(burst) + [QuotaAction.PAUSE] * int(rate / 2)
    assert limiter.paused_until == pytest.approx(0.5)
    assert limiter.charge(message, 0.51) is QuotaAction.ACCEPT
    assert limiter.dropped_frames == 0


def test_peer_that_ignores_a_pause_is_throttled_and_disconnected(monkeypatch):
    monkeypatch.setitem(LIMITS, Direct, (10.0, 10.0))
    monkeypatch.setattr(quota, "MAX_PAUSED_FRAMES", 100)
    actions = flood(PeerQuota(), Direct(DirectKind.CALL, 1, b""), 100, 20.0)
    assert (
        first(actions, QuotaAction.PAUSE)
        < first(actions, QuotaAction.THROTTLE)
        < first(actions, QuotaAction.DISCONNECT)
    )


@pytest.mark.threat("member")
def test_excess_signature_checks_throttle_signed_frames():
    """A member's membership frames and key requests cause more than 2,000 signature checks per
    second, after a burst of 20,000. They are throttled.
    """
    limiter = PeerQuota()
    rate, burst = quota.SIGNATURES_PER_S
    limiter.charge_signatures(int(burst) - 1, 0.0)
    assert limiter.charge(UPDATES, 0.0) is QuotaAction.ACCEPT
    limiter.charge_signatures(int(rate) + 1, 0.0)
    assert limiter.charge(UPDATES, 0.0) is QuotaAction.THROTTLE
    assert limiter.exceeded_limit == "signature checks"
    # Unsigned frames are unaffected.
    assert limiter.charge(BucketHashes(b""), 0.0) is QuotaAction.ACCEPT
    assert limiter.charge(UPDATES, 0.9) is QuotaAction.THROTTLE
    assert limiter.charge(UPDATES, 1.1) is QuotaAction.ACCEPT


@pytest.mark.threat("member")
@pytest.mark.parametrize("is_own", [True, False], ids=["own", "relayed"])
def test_excess_bundle_signatures_pause_only_bundles(is_own):
    """A member sends more than 2,000 bundles of its own per second, or 4,000 in all. It is slowed
    down, and its probes and RPC are unaffected.
    """
    limiter = PeerQuota()
    rate, burst = quota.OWN_BUNDLES_PER_S if is_own else quota.ALL_BUNDLES_PER_S
    limiter.charge_bundle_signatures(int(burst), 0.0, is_own=is_own)
    assert limiter.charge(Gossip(1, BUNDLE), 0.0) is QuotaAction.ACCEPT
    limiter.charge_bundle_signatures(int(rate), 0.0, is_own=is_own)
    for message in (Gossip(1, BUNDLE), Chunk(1, CHUNK_BUNDLE), Repair(1, BUNDLE)):
        assert limiter.charge(message, 0.5) is QuotaAction.PAUSE
        assert limiter.paused_until == pytest.approx(1.0)
    for message in (UPDATES, object.__new__(Ping), Direct(DirectKind.CALL, 1, b"")):
        assert limiter.charge(message, 0.5) is QuotaAction.ACCEPT
    assert limiter.charge(Gossip(1, BUNDLE), 1.0) is QuotaAction.ACCEPT
    assert limiter.dropped_frames == 0


def test_peer_that_reconnects_to_get_more_signatures_checked_is_throttled():
    limiter = PeerQuota()
    allowed = int(quota.OWN_BUNDLES_PER_S[1]) + quota.MAX_PAUSED_SIGNATURES
    limiter.charge_bundle_signatures(allowed - 1, 0.0, is_own=True)
    assert limiter.charge(Gossip(1, BUNDLE), 0.0) is QuotaAction.PAUSE
    limiter.charge_bundle_signatures(2, 0.0, is_own=True)
    assert limiter.charge(Gossip(1, BUNDLE), 0.0) is QuotaAction.THROTTLE
    assert limiter.exceeded_limit == "signature checks"


def test_limits_are_ten_times_the_measured_peak_traffic():
    measured = {Gossip: 600, IHave: 200, StateUpdates: 40}
    assert all(LIMITS[kind][0] >= 10 * rate for kind, rate in measured.items())


@pytest.mark.slow
def test_new_link_does_not_reset_the_quota():
    limiter = PeerQuota()
    actions = flood(limiter, UPDATES, 2_000.0, 20.0)
    assert first(actions, QuotaAction.DISCONNECT) is not None
    limiter.on_new_link()
    # Both the usage and the penalty carry over.
    actions = flood(limiter, UPDATES, 2_000.0, 0.1, start=20.0)
    assert first(actions, QuotaAction.DISCONNECT) is not None
    # A peer that stays below the limit recovers, and is disconnected again if it resumes flooding.
    limiter.on_new_link()
    actions = flood(limiter, UPDATES, 2_000.0, 40.0, start=60.0)
    assert first(actions, QuotaAction.THROTTLE) > 60.0 + 1.0
    assert first(actions, QuotaAction.DISCONNECT) is not None


def test_lanes_have_independent_byte_limits():
    limiter = PeerQuota()
    large = Direct(DirectKind.MESSAGE, 1, bytes(65_536))
    while limiter.charge(large, 0.0) is QuotaAction.ACCEPT:
        pass
    assert limiter.charge(Gossip(1, BUNDLE), 0.0) is QuotaAction.ACCEPT
    assert limiter.charge(Repair(1, BUNDLE), 0.0) is QuotaAction.ACCEPT


# --- accounts -----------------------------------------------------------------------------------

PEER = NodeId.parse("spiffe://test/node/peer")
KEY, NEXT_KEY = b"one certificate.", b"another of PEER."


@pytest.mark.threat("member")
def test_reconnecting_keeps_the_same_quota():
    """A member reconnects shortly after its link closed. It keeps the same quota."""
    accounts = PeerAccounts()
    accounts.link_up(PEER, KEY)
    before = accounts.quota(PEER)
    accounts.link_down(PEER, 1.0)
    accounts.expire(2.0)
    accounts.link_up(PEER, KEY)
    assert accounts.quota(PEER) is before


def test_strikes_survive_reconnects_and_the_third_bans():
    accounts = PeerAccounts()
    for now in (1.0, 2.0):
        accounts.link_up(PEER, KEY)
        assert not accounts.strike(PEER, now)
        accounts.link_down(PEER, now)
        assert accounts.may_connect(PEER, KEY, now)
    accounts.link_up(PEER, KEY)
    assert accounts.strike(PEER, 3.0)
    assert not accounts.may_connect(PEER, KEY, 3.0)


def test_banned_peer_gets_a_clean_account_after_30_s():
    accounts = PeerAccounts()
    accounts.link_up(PEER, KEY)
    old_quota = accounts.quota(PEER)
    accounts.ban(PEER, 10.0)
    # Frames on the closing link are charged to the old quota and cause no second ban.
    assert accounts.quota(PEER) is old_quota
    assert not accounts.strike(PEER, 10.0)
    accounts.link_down(PEER, 10.1)
    assert not accounts.may_connect(PEER, KEY, 10.0 + quota.BAN_DURATION_S - 0.1)
    assert accounts.may_connect(PEER, KEY, 10.0 + quota.BAN_DURATION_S)
    accounts.link_up(PEER, KEY)
    assert accounts.quota(PEER) is not old_quota
    assert [accounts.strike(PEER, 50.0) for _ in range(3)] == [False, False, True]


def test_only_accounts_of_disconnected_peers_expire():
    accounts = PeerAccounts()
    peers = [NodeId.parse(f"spiffe://test/node/p{number}") for number in range(3)]
    for peer in peers:
        accounts.link_up(peer, KEY)
    accounts.link_down(peers[0], 1.0)
    accounts.ban(peers[1], 1.0)
    accounts.link_down(peers[1], 1.0)
    accounts.expire(1.0 + quota.ACCOUNT_TTL_S)
    assert [accounts.quota(peer) is None for peer in peers] == [True, True, False]


def test_account_does_not_expire_during_a_ban(monkeypatch):
    monkeypatch.setattr(quota, "BAN_DURATION_S", 600.0)
    accounts = PeerAccounts()
    accounts.link_up(PEER, KEY)
    accounts.ban(PEER, 1.0)
    accounts.link_down(PEER, 1.0)
    accounts.expire(1.0 + quota.ACCOUNT_TTL_S)
    assert not accounts.may_connect(PEER, KEY, 1.0 + quota.ACCOUNT_TTL_S)


def test_strikes_accumulate_across_instance_names():
    accounts = PeerAccounts()
    banned = []
    for now, name in enumerate(("x", "y", "z"), start=1):
        member = PEER.with_instance(name)
        accounts.link_up(member, KEY)
        banned.append(accounts.strike(member, float(now)))
        accounts.link_down(member, float(now))
    assert banned == [False, False, True]


@pytest.mark.parametrize("name", ["x", ""], ids=["instance", "no instance"])
def test_ban_applies_to_every_instance_name(name):
    accounts = PeerAccounts()
    member = PEER.with_instance(name)
    accounts.link_up(member, KEY)
    accounts.ban(member, 1.0)
    accounts.link_down(member, 1.0)
    # The handshake checks the ban before the instance name is known.
    assert not accounts.may_connect(PEER, KEY, 1.0 + quota.BAN_DURATION_S - 0.1)
    assert accounts.may_connect(PEER, KEY, 1.0 + quota.BAN_DURATION_S)


def test_ban_spares_instances_with_other_certificates():
    accounts = PeerAccounts()
    accounts.link_up(PEER.with_instance("x"), KEY)
    accounts.ban(PEER.with_instance("x"), 1.0)
    assert accounts.may_connect(PEER, NEXT_KEY, 1.0)


def test_member_without_an_instance_stays_banned_with_a_new_certificate():
    accounts = PeerAccounts()
    accounts.link_up(PEER, KEY)
    accounts.ban(PEER, 1.0)
    assert not accounts.may_connect(PEER, NEXT_KEY, 1.0)


def test_ban_keeps_the_quota_of_siblings_with_the_same_certificate():
    accounts = PeerAccounts()
    one, other = PEER.with_instance("x"), PEER.with_instance("y")
    for member in (one, other):
        accounts.link_up(member, KEY)
    before = accounts.quota(other)
    accounts.ban(one, 1.0)
    assert accounts.quota(one) is not accounts.quota(other) is before
    # The sibling's link survives revalidation, but its own strikes still count.
    assert [accounts.may_connect(each, KEY, 2.0) for each in (one, other)] == [False, True]
    assert [accounts.strike(other, 2.0) for _ in range(3)] == [False, False, True]


def test_strikes_expire_with_the_last_user_of_the_certificate():
    accounts = PeerAccounts()
    one, other = PEER.with_instance("x"), PEER.with_instance("y")
    accounts.link_up(one, KEY)
    accounts.link_up(other, KEY)
    accounts.strike(one, 1.0)
    accounts.strike(one, 1.0)
    accounts.link_down(one, 1.0)
    accounts.expire(1.0 + quota.ACCOUNT_TTL_S)
    assert accounts.strike(other, 100.0)
    accounts.link_down(other, 100.0)
    accounts.expire(100.0 + quota.ACCOUNT_TTL_S)
    accounts.link_up(one, KEY)
    assert not accounts.strike(one, 200.0)
