"""One Byzantine member tries each attack in the threat model, and honest members withstand it.

The clusters run the production core, verifier and codec under the simulator's invariants: no
duplicate delivery, no delivery without a broadcast, and every suspicion refuted. The remaining
powers of an attacker are listed in docs/security.md, and their bounds are tested here.
"""

import pytest

from plumtree_quic.config import PlumtreeConfig, SyncConfig
from plumtree_quic.ids import member_key
from plumtree_quic.messages.broadcast import Announcement, Gossip, Graft, IHave, Repair
from plumtree_quic.messages.membership import Ping, Records, StateUpdates
from plumtree_quic.messages.signed import MemberState
from plumtree_quic.proto.effects import Equivocated
from plumtree_quic.proto.membership.members import MAX_INCARNATION_STEP
from plumtree_quic.security.cert_cache import SignatureVerdict
from plumtree_quic.sim.cluster import Cluster
from tests.rigs.byzantine import (
    ByzantineNode,
    alter_bodies,
    altered,
    claim_to_hold_everything,
    ignore_grafts,
    reply_busy,
    reply_gone,
    reply_with_garbage,
    sim_id,
    withhold,
)

pytestmark = pytest.mark.slow

ALIVE, SUSPECT, DEAD, LEFT = (
    MemberState.ALIVE, MemberState.SUSPECT, MemberState.DEAD, MemberState.LEFT
)  # fmt: skip
# A full mesh, and the smallest ring overlay plus one spare node.
SIZES = [pytest.param(8, id="mesh"), pytest.param(18, id="rings", marks=pytest.mark.slow)]
ATTACKER, VICTIM = "n003", "n005"


@pytest.fixture(params=SIZES)
def attacked(request):
    """Return a converged cluster and its attacker."""
    cluster = Cluster(seed=request.param)
    cluster.start_converged(request.param)
    return cluster, ByzantineNode(cluster, ATTACKER)


def honest(cluster):
    return [host for host in cluster.hosts.values() if host.id not in cluster.malicious]


def all_alive(cluster):
    """Return whether every honest member considers all members alive."""
    names = set(cluster.hosts)
    return all(host.alive_names() == names for host in honest(cluster))


def count_rejections(cluster, verdict):
    return sum(
        rejection.verdict is verdict for host in honest(cluster) for _, rejection in host.rejections
    )


def publish_and_deliver(cluster, names, count=3):
    """Publish from each of `names`, and check that every honest member receives everything."""
    since = cluster.journal.published_count()
    for _ in range(count):
        for name in names:
            cluster.hosts[name].publish()
        cluster.run(0.2)
    assert cluster.run(30.0, lambda: not missing(cluster, since)), missing(cluster, since)


def missing(cluster, since):
    """Return the bundles that an honest node lacks."""
    return [
        (run.name, item)
        for run, item in cluster.journal.missing(since)
        if sim_id(run.name) not in cluster.malicious
    ]


# --- membership -----------------------------------------------------------------------------------


@pytest.mark.threat("member")
@pytest.mark.parametrize("state", [ALIVE, LEFT])
def test_forged_alive_or_leave_update_is_rejected(attacked, state):
    """A member announces that a member of another identity is alive or has left. The update is
    rejected.
    """
    cluster, attacker = attacked
    for incarnation in (0, 5):
        for of in (None, VICTIM):
            attacker.send(
                StateUpdates(
                    (attacker.update(VICTIM, state, signer=VICTIM, of=of, incarnation=incarnation),)
                )
            )
    cluster.run(5.0)
    assert all_alive(cluster)
    assert count_rejections(cluster, SignatureVerdict.UNTRUSTED) > 0
    assert count_rejections(cluster, SignatureVerdict.BAD_SIGNATURE) > 0
    assert cluster.hosts[VICTIM].core.record.incarnation == 0


def test_forged_update_piggybacked_on_a_probe_is_rejected(attacked):
    cluster, attacker = attacked
    attacker.ping(Ping(b"12345678", (attacker.update(VICTIM, LEFT, signer=VICTIM, of=VICTIM),)))
    cluster.run(5.0)
    assert all_alive(cluster)
    assert count_rejections(cluster, SignatureVerdict.BAD_SIGNATURE) > 0


@pytest.mark.threat("member")
def test_single_attacker_cannot_evict_a_responsive_member(attacked):
    """A member repeatedly suspects every other member. Each refutes the suspicion in time, and none
    is evicted.

    The attacker repeatedly suspects every member at its current incarnation.
    """
    cluster, attacker = attacked
    rounds = 4
    for _ in range(rounds):
        attacker.send(
            StateUpdates(
                tuple(attacker.update(name, SUSPECT) for name in cluster.hosts if name != ATTACKER)
            )
        )
        cluster.run(0.5)
        for host in honest(cluster):
            assert DEAD not in {host.state_of(name) for name in cluster.hosts}
    assert cluster.run(30.0, lambda: all_alive(cluster))
    # Each suspicion costs at most one refutation.
    worst = max(host.core.record.incarnation for host in honest(cluster))
    assert worst <= rounds


@pytest.mark.threat("member")
def test_forged_suspicions_do_not_count_as_confirmations(attacked):
    """A member forges suspicions in other members' names to speed up an eviction. None of them
    counts.
    """
    cluster, attacker = attacked
    others = [name for name in cluster.hosts if name not in (ATTACKER, VICTIM)]
    for of in (None, True):
        attacker.send(
            StateUpdates(
                tuple(
                    attacker.update(VICTIM, SUSPECT, signer=name, of=name if of else None)
                    for name in others[:5]
                )
            )
        )
        cluster.run(0.5)
    for host in honest(cluster):
        assert host.state_of(VICTIM) is ALIVE
        assert not host.core.table.get(member_key(sim_id(VICTIM))).votes


def test_suspicion_of_a_future_incarnation_is_ignored(attacked):
    cluster, attacker = attacked
    attacker.send(StateUpdates((attacker.update(VICTIM, SUSPECT, incarnation=7),)))
    cluster.run(0.2)
    assert all(host.state_of(VICTIM) is ALIVE for host in honest(cluster) if host.name != VICTIM)


@pytest.mark.threat("member")
def test_replayed_updates_do_not_revive_a_dead_member(attacked):
    """A member replays old updates of a dead member. Nodes that remember the death ignore them."""
    cluster, attacker = attacked
    # Provoke a refutation to replay later.
    attacker.send(StateUpdates((attacker.update(VICTIM, SUSPECT),)))
    cluster.run(1.0)
    entry = attacker.host.core.table.get(member_key(sim_id(VICTIM)))
    record, refutation = entry.record, entry.self_update
    cluster.crash(VICTIM)
    assert cluster.run(60.0, lambda: all(host.state_of(VICTIM) is DEAD for host in honest(cluster)))
    for _ in range(10):
        attacker.send(Records((record,), (refutation,)), StateUpdates((refutation,)))
        cluster.run(0.5)
    assert all(host.state_of(VICTIM) is DEAD for host in honest(cluster))


@pytest.mark.threat("member")
def test_replayed_leave_does_not_remove_a_rejoined_member(attacked):
    """A member replays the leave announcement of a member that has since rejoined. It is
    ignored.
    """
    cluster, attacker = attacked
    cluster.hosts[VICTIM].leave()
    cluster.run(3.0)
    entry = attacker.host.core.table.get(member_key(sim_id(VICTIM)))
    leave_update = entry.self_update
    assert leave_update.state is LEFT
    cluster.run(1.0)
    cluster.start(VICTIM, "n000")
    assert cluster.run(30.0, cluster.views_agree)
    for _ in range(5):
        attacker.send(StateUpdates((leave_update,)))
        cluster.run(0.5)
    assert all_alive(cluster)


def test_replayed_record_does_not_replace_a_newer_one(attacked):
    cluster, attacker = attacked
    old = attacker.host.core.table.get(member_key(sim_id(VICTIM))).record
    cluster.crash(VICTIM)
    cluster.start(VICTIM, "n000")
    assert cluster.run(60.0, cluster.views_agree)
    attacker.send(Records((old,)))
    cluster.run(2.0)
    epoch = cluster.hosts[VICTIM].epoch
    assert all(
        host.core.table.get(member_key(sim_id(VICTIM))).record.epoch == epoch
        for host in honest(cluster)
    )


@pytest.mark.threat("member")
def test_records_of_invented_members_are_rejected(attacked):
    """A member invents members of other identities. Their records have no valid certificate and are
    rejected.
    """
    cluster, attacker = attacked
    invented = tuple(attacker.record(f"ghost{number}") for number in range(20))
    attacker.send(Records(invented))
    cluster.run(3.0)
    for host in honest(cluster):
        assert host.core.table.known_count() == len(cluster.hosts)
    assert count_rejections(cluster, SignatureVerdict.UNTRUSTED) >= 20


@pytest.mark.threat("member")
def test_forged_record_does_not_change_member_addresses(attacked):
    """A member forges another identity's record to change its address. Every node keeps the real
    address.
    """
    cluster, attacker = attacked
    attacker.send(Records((attacker.record(VICTIM), attacker.record(VICTIM, of=VICTIM))))
    cluster.run(3.0)
    own = cluster.hosts[VICTIM].core.record.addresses
    assert all(
        host.core.table.get(member_key(sim_id(VICTIM))).record.addresses == own
        for host in honest(cluster)
    )


@pytest.mark.threat("member")
def test_incarnation_increase_per_update_is_bounded(attacked):
    """A member tries to exhaust its incarnation numbers. Within an epoch, increases of more than
    65,536 are ignored.
    """
    cluster, attacker = attacked
    high = attacker.update(ATTACKER, ALIVE, incarnation=MAX_INCARNATION_STEP + 1_000)
    attacker.send(StateUpdates((high,)), Records((attacker.record(ATTACKER, incarnation=1 << 40),)))
    cluster.run(2.0)
    for host in honest(cluster):
        assert host.core.table.get(member_key(attacker.id)).incarnation <= MAX_INCARNATION_STEP


def test_inflated_attacker_incarnation_does_not_affect_other_members(attacked):
    cluster, attacker = attacked
    for step in range(1, 20):
        attacker.send(
            StateUpdates(
                (attacker.update(ATTACKER, ALIVE, incarnation=step * MAX_INCARNATION_STEP),)
            )
        )
        cluster.run(0.1)
    publish_and_deliver(cluster, ["n000", VICTIM])
    assert all_alive(cluster)


@pytest.mark.threat("member")
def test_false_suspicions_cannot_inflate_the_victim_incarnation(attacked):
    """A member sends suspicions with inflated incarnation numbers. The victim stays alive, and its
    incarnation stays low.

    A victim that refuted above every claimed incarnation would exceed the step limit.
    """
    cluster, attacker = attacked
    attacker.send(
        StateUpdates((attacker.update(VICTIM, SUSPECT, incarnation=MAX_INCARNATION_STEP),))
    )
    cluster.run(1.0)
    for _ in range(15):
        ahead = cluster.hosts[VICTIM].core.record.incarnation + 100
        attacker.send(
            StateUpdates(
                (
                    attacker.update(VICTIM, SUSPECT),
                    attacker.update(VICTIM, SUSPECT, incarnation=ahead),
                )
            )
        )
        cluster.run(0.1)
        assert DEAD not in {host.state_of(VICTIM) for host in honest(cluster)}
    assert cluster.run(30.0, lambda: all_alive(cluster))
    assert cluster.hosts[VICTIM].core.record.incarnation < 250


@pytest.mark.threat("member")
def test_conflicting_records_do_not_penalize_honest_relays(attacked):
    """A member sends each peer a different record of itself. Honest nodes that relay those records
    are not penalized.
    """
    cluster, attacker = attacked
    epoch = attacker.host.epoch + 1
    peers = sorted(peer.name for peer in attacker.host.links)
    for number, name in enumerate(peers):
        incarnation = (1 << 40) if number % 2 else 0
        attacker.send(
            Records((attacker.record(ATTACKER, epoch=epoch, incarnation=incarnation),)), to=name
        )
    cluster.run(30.0)
    publish_and_deliver(cluster, ["n000", VICTIM])
    assert {strike.peer for host in honest(cluster) for strike in host.strikes} <= {attacker.id}


@pytest.mark.threat("member")
def test_leave_with_a_far_future_epoch_is_ignored(attacked):
    """A stolen key announces a leave in a far-future epoch, to lock out the identity's owner.
    Epochs more than 24 hours ahead are ignored.
    """
    cluster, attacker = attacked
    attacker.send(StateUpdates((attacker.update(ATTACKER, LEFT, epoch=(1 << 48) - 1),)))
    cluster.run(2.0)
    for host in honest(cluster):
        assert host.core.table.get(attacker.host.core.key).epoch == attacker.host.epoch


# --- broadcast ------------------------------------------------------------------------------------


@pytest.mark.threat("member")
@pytest.mark.parametrize("of", [None, VICTIM])
@pytest.mark.parametrize("frame_type", [Gossip, Repair])
def test_bundle_with_a_forged_origin_is_never_delivered(attacked, of, frame_type):
    """A member forges bundles in another identity's name. None is delivered, and the victim's own
    messages still are.
    """
    cluster, attacker = attacked
    for first in range(1, 6):
        attacker.send(frame_type(1, attacker.bundle(VICTIM, first, of=of)))
    cluster.run(3.0)
    assert sum(host.core.broadcasts.stats()["tree_delivered"] for host in honest(cluster)) == 0
    # The forgeries do not block the victim's own bundles with the same sequence numbers.
    publish_and_deliver(cluster, [VICTIM], 6)


@pytest.mark.threat("member")
def test_tampered_bundles_are_rejected_and_fetched_from_other_peers(attacked):
    """A relay alters the bundles that it forwards. They spread no further, and nodes fetch the
    originals from other peers.
    """
    cluster, attacker = attacked
    attacker.intercept(alter_bodies)
    publish_and_deliver(cluster, ["n000", VICTIM, "n001"], 10)
    if cluster.seed == 8 or count_rejections(cluster, SignatureVerdict.BAD_SIGNATURE):
        # On rings, the attacker may not be a relay in any of these trees.
        assert all(peer == attacker.id for host in honest(cluster) for peer, _ in host.rejections)


@pytest.mark.threat("member")
def test_false_ihave_does_not_delay_delivery(attacked):
    """A member announces messages that do not exist. Real messages still arrive promptly, and the
    table of missing messages stays bounded.
    """
    cluster, attacker = attacked
    host = cluster.hosts[VICTIM]
    publish_and_deliver(cluster, [VICTIM], 1)
    false_ihave = IHave((Announcement(member_key(host.id), host.epoch, 2, 900, 0),))
    attacker.send(false_ihave)
    started_at = cluster.time.now
    publish_and_deliver(cluster, [VICTIM, "n000"], 5)
    assert cluster.time.now - started_at < 5.0
    for each in honest(cluster):
        assert each.core.broadcasts.stats()["missing_ranges"] <= 1_000


@pytest.mark.threat("member")
def test_withheld_bundle_costs_one_graft_timeout_per_attempt(attacked):
    """A relay withholds bundles. Nodes that are not overloaded fetch them from other peers
    within ten times `graft_timeout`.
    """
    cluster, attacker = attacked
    attacker.intercept(withhold)
    config = cluster.config
    since = cluster.journal.published_count()
    for _ in range(10):
        for name in ("n000", VICTIM, "n001"):
            cluster.hosts[name].publish()
        cluster.run(1.0)
    assert cluster.run(10 * config.graft_timeout, lambda: not missing(cluster, since))


@pytest.mark.threat("member")
def test_deliberately_slow_parent_cannot_stretch_the_graft_delay():
    """A relay slows down gradually, so that its children adapt to the delay. Delivery still takes
    less than 1.5 times `graft_timeout`.

    The delay grows in small steps, each within what the receivers last waited for.
    """
    cluster = Cluster(seed=18)
    cluster.start_converged(18)
    attacker = ByzantineNode(cluster, ATTACKER)
    delay, slowest = 0.0, 0.0
    published = {}
    attacker.delay_pushes(lambda: delay)
    on_delivered = cluster.journal.on_delivered

    def spy(run, effect, ends, now):
        nonlocal slowest
        bundle = effect.bundle
        slowest = max(slowest, now - published.get((bundle.origin, bundle.first), now))
        on_delivered(run, effect, ends, now)

    cluster.journal.on_delivered = spy
    for step in range(60):
        delay = 0.05 * (step // 3)
        for name in ("n000", VICTIM, "n001", "n010"):
            bundle = cluster.hosts[name].publish()
            published[bundle.origin, bundle.first] = cluster.time.now
        cluster.run(0.05)
    cluster.run(5.0)
    # One IHAVE batch, one graft timeout and one round trip.
    assert slowest < 1.5 * cluster.config.graft_timeout


@pytest.mark.threat("member")
def test_garbage_replies_to_grafts_do_not_prevent_delivery(attacked):
    """A member answers repair requests with garbage. Every message is still delivered."""
    cluster, attacker = attacked
    attacker.intercept(reply_with_garbage)
    publish_and_deliver(cluster, ["n000", VICTIM, "n001"], 10)


@pytest.mark.threat("member")
def test_false_join_baseline_cannot_hide_later_messages(attacked):
    """A seed tells a joining node that all future messages are old. The node still receives them
    through its other links.

    A joiner uses the first digest as its baseline, and the attacker's claims everything.
    """
    cluster, attacker = attacked
    publish_and_deliver(cluster, ["n000", VICTIM], 2)
    attacker.intercept(claim_to_hold_everything)
    cluster.start("n100", ATTACKER)
    assert cluster.run(30.0, cluster.views_agree)
    cluster.run(10.0)
    publish_and_deliver(cluster, ["n000", VICTIM, "n001"], 5)


@pytest.mark.threat("member")
@pytest.mark.parametrize("reply", [ignore_grafts, reply_busy, reply_gone])
def test_false_digest_claims_cause_few_grafts_and_hide_nothing(reply):
    """A member claims every possible message in each anti-entropy round and serves none. Its peers
    back off, and all messages arrive.
    """
    config = PlumtreeConfig.lan(sync=SyncConfig(sync_interval=2.0))
    cluster = Cluster(config=config, seed=8)
    cluster.start_converged(6)
    attacker = ByzantineNode(cluster, ATTACKER)
    grafted_at = []
    on_received = attacker.host.on_received

    def spy(end, message):
        if isinstance(message, Graft):
            grafted_at.append(cluster.time.now)
        on_received(end, message)

    attacker.host.on_received = spy
    attacker.claim_in_digests(reply)
    publish_and_deliver(cluster, ["n000", VICTIM, "n001"], 5)
    cluster.run(100.0)
    publish_and_deliver(cluster, ["n000", VICTIM, "n001"], 5)
    cluster.run(250.0)
    links = len(attacker.host.links)
    assert not any(host.strikes for host in honest(cluster))
    # Each link backs off.
    assert len(grafted_at) <= 300 * links
    assert len([at for at in grafted_at if at > cluster.time.now - 80.0]) <= links


@pytest.mark.threat("member")
def test_equivocation_is_reported_with_proof_and_first_bundle_wins(attacked):
    """A member signs two messages with one sequence number. Nodes keep the first, and report both
    if it is still cached.
    """
    cluster, attacker = attacked
    names = [host.name for host in honest(cluster)]
    reports = []
    on_event = cluster.journal.on_event

    def spy(run, effect, now):
        if isinstance(effect, Equivocated):
            reports.append((run.name, effect))
        on_event(run, effect, now)

    cluster.journal.on_event = spy
    one = attacker.host.publish(b"first")
    cluster.run(2.0)
    two = attacker.bundle(ATTACKER, one.first, b"second")
    for name in names:
        attacker.send(Gossip(1, two), to=name)
    cluster.run(2.0)
    assert {name for name, _ in reports} == {
        name for name in names if sim_id(name) in attacker.host.links
    }
    for _, effect in reports:
        assert (effect.original.raw, effect.bundle.raw) == (one.raw, two.raw)
    assert not cluster.report().lost


def test_tampered_duplicate_is_not_an_equivocation_by_the_origin():
    cluster = Cluster(seed=3)
    cluster.start_joined(4)
    attacker = ByzantineNode(cluster, ATTACKER)
    bundle = cluster.hosts["n000"].publish(b"x")
    cluster.run(1.0)
    attacker.send(Gossip(1, altered(bundle)))
    cluster.run(1.0)
    for host in honest(cluster):
        assert host.core.broadcasts.stats()["tree_equivocations"] == 0
        assert [peer for peer, _ in host.rejections] == [attacker.id]


def test_forged_bundle_earns_a_strike_in_every_preset():
    for preset in ("lan", "wan", "large_cluster"):
        cluster = Cluster(config=getattr(PlumtreeConfig, preset)(), seed=9)
        cluster.start_joined(8)
        attacker = ByzantineNode(cluster, ATTACKER)
        attacker.send(Gossip(1, attacker.bundle(VICTIM, 1, of=VICTIM)))
        cluster.run(1.0)
        assert all(
            [strike.peer for strike in host.strikes] == [attacker.id] for host in honest(cluster)
        )
