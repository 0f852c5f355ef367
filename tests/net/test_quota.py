"""What one authenticated peer may make us look at: throttled, then demoted, then cut."""

import pytest

from plumtree_quic.driver.auth import quota
from plumtree_quic.driver.auth.quota import LIMITS, PeerAccounts, PeerQuota, QuotaAction
from plumtree_quic.ids import NodeId
from plumtree_quic.messages import (
    LANE_OF,
    Ack,
    Announcement,
    BucketHashes,
    Chunk,
    Credit,
    Direct,
    DirectKind,
    Gossip,
    Hello,
    IHave,
    Piece,
    Ping,
    Prune,
    Repair,
    StateUpdates,
)
from tests.rigs.wire_examples import BUNDLE, KEY_A, PIECE

pytestmark = pytest.mark.aioquic

FACTS = StateUpdates(())


def flood(made, message, per_s, seconds, start=0.0):
    """Send evenly; return what became of each frame, with its time."""
    count = int(per_s * seconds)
    return [
        (start + number / per_s, made.charge(message, start + number / per_s))
        for number in range(count)
    ]


def first(steps, step):
    return next((at for at, each in steps if each is step), None)


def test_every_message_that_reaches_a_core_has_a_limit():
    # Hello comes once a link, and credit is taken by the link itself.
    assert set(LIMITS) == (set(LANE_OF) | {Ping, Ack}) - {Hello, Credit}


@pytest.mark.parametrize(
    "kind", [each for each in LIMITS if each not in (Direct, Piece)], ids=lambda kind: kind.__name__
)
def test_a_burst_and_the_rate_are_looked_at_and_what_is_above_is_not(kind):
    rate, burst = LIMITS[kind]
    examples = {
        IHave: IHave(()),
        Gossip: Gossip(1, BUNDLE),
        Chunk: Chunk(1, PIECE),
        Repair: Repair(1, BUNDLE),
    }
    message = examples.get(kind) or object.__new__(kind)
    made = PeerQuota()
    looked = sum(made.charge(message, 0.0) is QuotaAction.ACCEPT for _ in range(int(burst) + 500))
    assert looked == burst
    assert made.exceeded == f"{kind.__name__} frames"
    looked = sum(made.charge(message, 1.0) is QuotaAction.ACCEPT for _ in range(int(rate) + 500))
    assert looked == min(rate, burst)


def test_one_kind_above_its_limit_takes_nothing_from_the_others():
    made = PeerQuota()
    flood(made, FACTS, 10_000, 1.0)
    assert made.charge(Prune((KEY_A,)), 1.0) is QuotaAction.ACCEPT


def test_who_goes_on_is_demoted_after_5_s_and_cut_after_15():
    made = PeerQuota()
    steps = flood(made, FACTS, 5_000, 20.0)
    throttled = first(steps, QuotaAction.THROTTLE)
    assert throttled is not None
    assert first(steps, QuotaAction.DEMOTE) == pytest.approx(
        throttled + quota.DEMOTE_AFTER_S, abs=0.01
    )
    assert first(steps, QuotaAction.DISCONNECT) == pytest.approx(
        throttled + quota.DISCONNECT_AFTER_S, abs=0.01
    )
    assert sum(step is QuotaAction.DEMOTE for _, step in steps) == 1


def test_a_burst_now_and_then_is_only_throttled():
    made = PeerQuota()
    steps = []
    for start in range(0, 120, 10):
        # Half of the bucket is full again each time.
        steps += flood(made, FACTS, 20_000, 0.5, start=float(start))
    assert {step for _, step in steps} == {QuotaAction.ACCEPT, QuotaAction.THROTTLE}


def test_announcements_are_counted_as_well_as_their_frames():
    made = PeerQuota()
    many = IHave((Announcement(KEY_A, 1, 1, 1, 0),) * 4_096)
    looked = sum(made.charge(many, 0.0) is QuotaAction.ACCEPT for _ in range(1_000))
    assert looked * 4_096 <= quota.ANNOUNCEMENTS_PER_S[1] + 4_096
    assert made.exceeded == "announcements"


def test_bytes_of_bundles_are_bounded_a_second(monkeypatch):
    size = len(BUNDLE.raw)
    monkeypatch.setattr(quota, "BYTES_PER_S", (10 * size, 40 * size))
    made = PeerQuota()
    for now, expected in ((0.0, 40), (1.0, 10)):
        assert (
            sum(made.charge(Gossip(1, BUNDLE), now) is QuotaAction.ACCEPT for _ in range(99))
            == expected
        )
    assert made.exceeded == "bytes on gossip"


@pytest.mark.parametrize(
    ("message", "rate", "burst"),
    [
        (Direct(DirectKind.CALL, 1, b""), *LIMITS[Direct]),
        (Piece(False, 1, 0, b""), *LIMITS[Piece]),
        (Direct(DirectKind.REPLY, 1, bytes(65_536)), *(x / 65_536 for x in quota.BYTES_PER_S)),
    ],
    ids=["requests", "pieces", "bytes"],
)
def test_direct_frames_above_the_limit_pause_their_lane_until_they_are_earned(message, rate, burst):
    made = PeerQuota()
    steps = [made.charge(message, 0.0) for _ in range(int(burst + rate / 2))]
    assert steps == [QuotaAction.ACCEPT] * int(burst) + [QuotaAction.PAUSE] * int(rate / 2)
    assert made.paused_until == pytest.approx(0.5)
    assert made.charge(message, 0.51) is QuotaAction.ACCEPT
    assert made.dropped == 0


def test_a_peer_that_evades_its_pause_is_throttled_and_cut(monkeypatch):
    monkeypatch.setitem(LIMITS, Direct, (10.0, 10.0))
    monkeypatch.setattr(quota, "PAUSED_FRAMES_MAX", 100)
    steps = flood(PeerQuota(), Direct(DirectKind.CALL, 1, b""), 100, 20.0)
    assert (
        first(steps, QuotaAction.PAUSE)
        < first(steps, QuotaAction.THROTTLE)
        < first(steps, QuotaAction.DISCONNECT)
    )


def test_signature_checks_above_the_limit_have_to_be_earned_before_more_is_looked_at():
    made = PeerQuota()
    rate, burst = quota.SIGNATURES_PER_S
    made.charge_signatures(int(burst) - 1, 0.0)
    assert made.charge(FACTS, 0.0) is QuotaAction.ACCEPT
    made.charge_signatures(int(rate) + 1, 0.0)
    assert made.charge(FACTS, 0.0) is QuotaAction.THROTTLE
    assert made.exceeded == "signature checks"
    # What costs no signature goes on.
    assert made.charge(BucketHashes(b""), 0.0) is QuotaAction.ACCEPT
    assert made.charge(FACTS, 0.9) is QuotaAction.THROTTLE
    assert made.charge(FACTS, 1.1) is QuotaAction.ACCEPT


def test_the_busiest_honest_traffic_that_was_measured_is_ten_times_below():
    measured = {Gossip: 600, IHave: 200, StateUpdates: 40}
    assert all(LIMITS[kind][0] >= 10 * rate for kind, rate in measured.items())


def test_a_new_link_gives_back_nothing_that_was_used_up():
    made = PeerQuota()
    steps = flood(made, FACTS, 2_000.0, 20.0)
    assert first(steps, QuotaAction.DISCONNECT) is not None
    made.on_new_link()
    # It goes on where it was, and so does what becomes of it.
    steps = flood(made, FACTS, 2_000.0, 0.1, start=20.0)
    assert first(steps, QuotaAction.DISCONNECT) is not None
    # Who has stayed below for a while is let be, and cut again when it starts again.
    made.on_new_link()
    steps = flood(made, FACTS, 2_000.0, 40.0, start=60.0)
    assert first(steps, QuotaAction.THROTTLE) > 60.0 + 1.0
    assert first(steps, QuotaAction.DISCONNECT) is not None


def test_bytes_above_the_limit_on_one_lane_take_nothing_from_another():
    made = PeerQuota()
    large = Direct(DirectKind.MESSAGE, 1, bytes(65_536))
    while made.charge(large, 0.0) is QuotaAction.ACCEPT:
        pass
    assert made.charge(Gossip(1, BUNDLE), 0.0) is QuotaAction.ACCEPT
    assert made.charge(Repair(1, BUNDLE), 0.0) is QuotaAction.ACCEPT


# --- accounts -----------------------------------------------------------------------------------

PEER = NodeId.parse("spiffe://test/node/peer")
KEY, NEXT_KEY = b"one certificate.", b"another of PEER."


def test_dialling_anew_buys_no_fresh_quota():
    accounts = PeerAccounts()
    accounts.link_up(PEER, KEY)
    before = accounts.quota(PEER)
    accounts.link_down(PEER, 1.0)
    accounts.expire(2.0)
    accounts.link_up(PEER, KEY)
    assert accounts.quota(PEER) is before


def test_strikes_outlive_a_link_and_the_third_cuts():
    accounts = PeerAccounts()
    for now in (1.0, 2.0):
        accounts.link_up(PEER, KEY)
        assert not accounts.strike(PEER, now)
        accounts.link_down(PEER, now)
        assert accounts.may_connect(PEER, KEY, now)
    accounts.link_up(PEER, KEY)
    assert accounts.strike(PEER, 3.0)
    assert not accounts.may_connect(PEER, KEY, 3.0)


def test_who_was_cut_is_let_in_after_30_s_with_a_clean_account():
    accounts = PeerAccounts()
    accounts.link_up(PEER, KEY)
    worn = accounts.quota(PEER)
    accounts.ban(PEER, 10.0)
    # What it still sends on the link that is being closed is charged as before, and no new cut.
    assert accounts.quota(PEER) is worn
    assert not accounts.strike(PEER, 10.0)
    accounts.link_down(PEER, 10.1)
    assert not accounts.may_connect(PEER, KEY, 10.0 + quota.BAN_DURATION_S - 0.1)
    assert accounts.may_connect(PEER, KEY, 10.0 + quota.BAN_DURATION_S)
    accounts.link_up(PEER, KEY)
    assert accounts.quota(PEER) is not worn
    assert [accounts.strike(PEER, 50.0) for _ in range(3)] == [False, False, True]


def test_accounts_of_who_is_gone_are_forgotten_and_no_others():
    accounts = PeerAccounts()
    peers = [NodeId.parse(f"spiffe://test/node/p{number}") for number in range(3)]
    for peer in peers:
        accounts.link_up(peer, KEY)
    accounts.link_down(peers[0], 1.0)
    accounts.ban(peers[1], 1.0)
    accounts.link_down(peers[1], 1.0)
    accounts.expire(1.0 + quota.ACCOUNT_TTL_S)
    assert [accounts.quota(peer) is None for peer in peers] == [True, True, False]


def test_nobody_is_forgotten_while_it_may_not_link(monkeypatch):
    monkeypatch.setattr(quota, "BAN_DURATION_S", 600.0)
    accounts = PeerAccounts()
    accounts.link_up(PEER, KEY)
    accounts.ban(PEER, 1.0)
    accounts.link_down(PEER, 1.0)
    accounts.expire(1.0 + quota.ACCOUNT_TTL_S)
    assert not accounts.may_connect(PEER, KEY, 1.0 + quota.ACCOUNT_TTL_S)


def test_strikes_follow_a_process_that_returns_under_new_instance_names():
    accounts = PeerAccounts()
    cut = []
    for now, name in enumerate(("x", "y", "z"), start=1):
        member = PEER.with_instance(name)
        accounts.link_up(member, KEY)
        cut.append(accounts.strike(member, float(now)))
        accounts.link_down(member, float(now))
    assert cut == [False, False, True]


@pytest.mark.parametrize("name", ["x", ""], ids=["an instance", "a plain member"])
def test_a_ban_holds_for_every_name_that_the_process_can_take(name):
    accounts = PeerAccounts()
    member = PEER.with_instance(name)
    accounts.link_up(member, KEY)
    accounts.ban(member, 1.0)
    accounts.link_down(member, 1.0)
    # The handshake judges before the peer has said which instance it is.
    assert not accounts.may_connect(PEER, KEY, 1.0 + quota.BAN_DURATION_S - 0.1)
    assert accounts.may_connect(PEER, KEY, 1.0 + quota.BAN_DURATION_S)


def test_a_ban_leaves_siblings_with_certificates_of_their_own_alone():
    accounts = PeerAccounts()
    accounts.link_up(PEER.with_instance("x"), KEY)
    accounts.ban(PEER.with_instance("x"), 1.0)
    assert accounts.may_connect(PEER, NEXT_KEY, 1.0)


def test_a_plain_member_stays_banned_with_a_new_certificate():
    accounts = PeerAccounts()
    accounts.link_up(PEER, KEY)
    accounts.ban(PEER, 1.0)
    assert not accounts.may_connect(PEER, NEXT_KEY, 1.0)


def test_a_cut_sibling_leaves_the_limits_of_others_with_its_certificate_as_they_were():
    accounts = PeerAccounts()
    one, other = PEER.with_instance("x"), PEER.with_instance("y")
    for member in (one, other):
        accounts.link_up(member, KEY)
    before = accounts.quota(other)
    accounts.ban(one, 1.0)
    assert accounts.quota(one) is not accounts.quota(other) is before
    # When all links are judged again, that of the other one stays. Its own offences still end it.
    assert [accounts.may_connect(each, KEY, 2.0) for each in (one, other)] == [False, True]
    assert [accounts.strike(other, 2.0) for _ in range(3)] == [False, False, True]


def test_strikes_are_forgotten_when_nobody_with_the_certificate_is_left():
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
