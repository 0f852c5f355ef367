"""One member lies, in every way that the threat model lists; the others are not taken in.

Simulated clusters of production cores, gates and codec, with the checkers of every run: nothing
is delivered twice, nothing that was never broadcast is delivered, everybody refutes. What a liar
can still do is on the written list in docs/security.md, and has its bound here.
"""

import pytest

from plumtree_quic.config import PlumtreeConfig, SyncConfig
from plumtree_quic.ids import member_key
from plumtree_quic.messages import (
    Announcement,
    Gossip,
    Graft,
    IHave,
    MemberState,
    Ping,
    Records,
    Repair,
    StateUpdates,
)
from plumtree_quic.proto.effects import Equivocated
from plumtree_quic.proto.membership.members import INCARNATION_STEP_MAX
from plumtree_quic.security.cert_cache import SignatureVerdict
from plumtree_quic.sim.cluster import Cluster
from tests.rigs.byzantine import (
    Liar,
    alter_bodies,
    altered,
    answer_with_garbage,
    claim_to_hold_everything,
    say_busy,
    say_gone,
    say_nothing,
    sim_id,
    withhold,
)

ALIVE, SUSPECT, DEAD, LEFT = (
    MemberState.ALIVE, MemberState.SUSPECT, MemberState.DEAD, MemberState.LEFT
)  # fmt: skip
# A mesh, and the fewest nodes that are linked by rings, with one to spare.
SIZES = [8, 18]
LIAR, VICTIM = "n003", "n005"


@pytest.fixture(params=SIZES, ids=["mesh", "rings"])
def scene(request):
    """(cluster, liar): everybody knows everybody, and nobody suspects anything."""
    cluster = Cluster(seed=request.param)
    cluster.start_converged(request.param)
    return cluster, Liar(cluster, LIAR)


def honest(cluster):
    return [host for host in cluster.hosts.values() if host.id not in cluster.malicious]


def all_alive(cluster):
    """Everybody honest holds everybody else for alive."""
    names = set(cluster.hosts)
    return all(host.view() == names for host in honest(cluster))


def refusals(cluster, verdict):
    return sum(
        refusal.verdict is verdict for host in honest(cluster) for _, refusal in host.rejections
    )


def publish_and_settle(cluster, names, count=3):
    """Each of `names` broadcasts; everybody honest gets all of it."""
    since = cluster.journal.published()
    for _ in range(count):
        for name in names:
            cluster.hosts[name].publish()
        cluster.run(0.2)
    assert cluster.run(30.0, lambda: not missing(cluster, since)), missing(cluster, since)


def missing(cluster, since):
    """Bundles of honest origins that an honest node lacks."""
    return [
        (life.name, item)
        for life, item in cluster.journal.missing(since)
        if sim_id(life.name) not in cluster.malicious
    ]


# --- other members' lives -----------------------------------------------------------------------


@pytest.mark.parametrize("state", [ALIVE, LEFT])
def test_nobody_speaks_for_another_member(scene, state):
    cluster, liar = scene
    for incarnation in (0, 5):
        for of in (None, VICTIM):
            liar.say(
                StateUpdates(
                    (liar.fact(VICTIM, state, signer=VICTIM, of=of, incarnation=incarnation),)
                )
            )
    cluster.run(5.0)
    assert all_alive(cluster)
    assert refusals(cluster, SignatureVerdict.UNTRUSTED) > 0
    assert refusals(cluster, SignatureVerdict.BAD_SIGNATURE) > 0
    assert cluster.hosts[VICTIM].core.record.incarnation == 0


def test_a_forged_fact_that_rides_on_a_probe_is_taken_off(scene):
    cluster, liar = scene
    liar.ping(Ping(b"12345678", (liar.fact(VICTIM, LEFT, signer=VICTIM, of=VICTIM),)))
    cluster.run(5.0)
    assert all_alive(cluster)
    assert refusals(cluster, SignatureVerdict.BAD_SIGNATURE) > 0


def test_one_accuser_alone_removes_nobody_who_answers(scene):
    """It accuses everybody, again and again, at whatever incarnation they have got to."""
    cluster, liar = scene
    rounds = 10
    for _ in range(rounds):
        liar.say(
            StateUpdates(tuple(liar.fact(name, SUSPECT) for name in cluster.hosts if name != LIAR))
        )
        cluster.run(0.5)
        for host in honest(cluster):
            assert DEAD not in {host.state_of(name) for name in cluster.hosts}
    assert cluster.run(30.0, lambda: all_alive(cluster))
    # Each accusation can be refuted once; it buys no more.
    worst = max(host.core.record.incarnation for host in honest(cluster))
    assert worst <= rounds


def test_accusations_in_the_names_of_others_are_no_votes(scene):
    cluster, liar = scene
    others = [name for name in cluster.hosts if name not in (LIAR, VICTIM)]
    for of in (None, True):
        liar.say(
            StateUpdates(
                tuple(
                    liar.fact(VICTIM, SUSPECT, signer=name, of=name if of else None)
                    for name in others[:5]
                )
            )
        )
        cluster.run(0.5)
    for host in honest(cluster):
        assert host.state_of(VICTIM) is ALIVE
        assert not host.core.table.get(member_key(sim_id(VICTIM))).votes


def test_an_accusation_of_an_incarnation_that_the_accused_never_had_is_nothing(scene):
    cluster, liar = scene
    liar.say(StateUpdates((liar.fact(VICTIM, SUSPECT, incarnation=7),)))
    cluster.run(0.2)
    assert all(host.state_of(VICTIM) is ALIVE for host in honest(cluster) if host.name != VICTIM)


def test_the_dead_stay_dead_whatever_is_replayed(scene):
    cluster, liar = scene
    # It answers an accusation, and what it says of itself then can be repeated later.
    liar.say(StateUpdates((liar.fact(VICTIM, SUSPECT),)))
    cluster.run(1.0)
    row = liar.host.core.table.get(member_key(sim_id(VICTIM)))
    record, spoken = row.record, row.self_update
    cluster.crash(VICTIM)
    assert cluster.run(60.0, lambda: all(host.state_of(VICTIM) is DEAD for host in honest(cluster)))
    for _ in range(10):
        liar.say(Records((record,), (spoken,)), StateUpdates((spoken,)))
        cluster.run(0.5)
    assert all(host.state_of(VICTIM) is DEAD for host in honest(cluster))


def test_who_left_and_came_back_is_not_removed_by_its_old_farewell(scene):
    cluster, liar = scene
    cluster.hosts[VICTIM].leave()
    cluster.run(3.0)
    row = liar.host.core.table.get(member_key(sim_id(VICTIM)))
    farewell = row.self_update
    assert farewell.state is LEFT
    cluster.run(1.0)
    cluster.start(VICTIM, "n000")
    assert cluster.run(30.0, cluster.views_agree)
    for _ in range(5):
        liar.say(StateUpdates((farewell,)))
        cluster.run(0.5)
    assert all_alive(cluster)


def test_an_old_record_does_not_replace_a_newer_one(scene):
    cluster, liar = scene
    old = liar.host.core.table.get(member_key(sim_id(VICTIM))).record
    cluster.crash(VICTIM)
    cluster.start(VICTIM, "n000")
    assert cluster.run(60.0, cluster.views_agree)
    liar.say(Records((old,)))
    cluster.run(2.0)
    epoch = cluster.hosts[VICTIM].epoch
    assert all(
        host.core.table.get(member_key(sim_id(VICTIM))).record.epoch == epoch
        for host in honest(cluster)
    )


def test_members_cannot_be_invented(scene):
    cluster, liar = scene
    invented = tuple(liar.record(f"ghost{number}") for number in range(20))
    liar.say(Records(invented))
    cluster.run(3.0)
    for host in honest(cluster):
        assert host.core.table.known_count() == len(cluster.hosts)
    assert refusals(cluster, SignatureVerdict.UNTRUSTED) >= 20


def test_nobody_changes_another_members_addresses(scene):
    cluster, liar = scene
    liar.say(Records((liar.record(VICTIM), liar.record(VICTIM, of=VICTIM))))
    cluster.run(3.0)
    own = cluster.hosts[VICTIM].core.record.addresses
    assert all(
        host.core.table.get(member_key(sim_id(VICTIM))).record.addresses == own
        for host in honest(cluster)
    )


def test_how_far_its_own_incarnation_rises_in_one_step_is_bounded(scene):
    cluster, liar = scene
    high = liar.fact(LIAR, ALIVE, incarnation=INCARNATION_STEP_MAX + 1_000)
    liar.say(StateUpdates((high,)), Records((liar.record(LIAR, incarnation=1 << 40),)))
    cluster.run(2.0)
    for host in honest(cluster):
        assert host.core.table.get(member_key(liar.id)).incarnation <= INCARNATION_STEP_MAX


def test_the_highest_incarnation_of_a_stranger_locks_no_member_out(scene):
    """It raises its own as often as it likes: that harms nobody else."""
    cluster, liar = scene
    for step in range(1, 20):
        liar.say(StateUpdates((liar.fact(LIAR, ALIVE, incarnation=step * INCARNATION_STEP_MAX),)))
        cluster.run(0.1)
    publish_and_settle(cluster, ["n000", VICTIM])
    assert all_alive(cluster)


def test_nobody_can_be_driven_out_of_reach_by_what_is_said_of_its_incarnation(scene):
    """Were it to speak above whatever it hears, nobody would believe it any more."""
    cluster, liar = scene
    liar.say(StateUpdates((liar.fact(VICTIM, SUSPECT, incarnation=INCARNATION_STEP_MAX),)))
    cluster.run(1.0)
    for _ in range(60):
        ahead = cluster.hosts[VICTIM].core.record.incarnation + 100
        liar.say(
            StateUpdates(
                (liar.fact(VICTIM, SUSPECT), liar.fact(VICTIM, SUSPECT, incarnation=ahead))
            )
        )
        cluster.run(0.1)
        assert DEAD not in {host.state_of(VICTIM) for host in honest(cluster)}
    assert cluster.run(30.0, lambda: all_alive(cluster))
    assert cluster.hosts[VICTIM].core.record.incarnation < 1_000


def test_two_stories_about_itself_set_nobody_against_those_who_pass_them_on(scene):
    cluster, liar = scene
    epoch = liar.host.epoch + 1
    peers = sorted(peer.name for peer in liar.host.links)
    for number, name in enumerate(peers):
        incarnation = (1 << 40) if number % 2 else 0
        liar.say(Records((liar.record(LIAR, epoch=epoch, incarnation=incarnation),)), to=name)
    cluster.run(60.0)
    publish_and_settle(cluster, ["n000", VICTIM])
    assert {strike.peer for host in honest(cluster) for strike in host.strikes} <= {liar.id}


def test_nobody_leaves_in_a_time_far_ahead(scene):
    """With a stolen key, it would keep the name's owner out for ever."""
    cluster, liar = scene
    liar.say(StateUpdates((liar.fact(LIAR, LEFT, epoch=(1 << 48) - 1),)))
    cluster.run(2.0)
    for host in honest(cluster):
        assert host.core.table.get(liar.host.core.key).epoch == liar.host.epoch


# --- other members' messages --------------------------------------------------------------------


@pytest.mark.parametrize("of", [None, VICTIM])
@pytest.mark.parametrize("carrier", [Gossip, Repair])
def test_nobody_broadcasts_in_the_name_of_another(scene, of, carrier):
    cluster, liar = scene
    for first in range(1, 6):
        liar.say(carrier(1, liar.bundle(VICTIM, first, of=of)))
    cluster.run(3.0)
    assert sum(host.core.broadcasts.stats()["tree_delivered"] for host in honest(cluster)) == 0
    # And what was forged is no obstacle to what the victim says under the same numbers.
    publish_and_settle(cluster, [VICTIM], 6)


def test_bodies_that_a_relay_alters_never_spread_and_are_fetched_from_others(scene):
    cluster, liar = scene
    liar.twist(alter_bodies)
    publish_and_settle(cluster, ["n000", VICTIM, "n001"], 10)
    if cluster.seed == 8 or refusals(cluster, SignatureVerdict.BAD_SIGNATURE):
        # In a mesh it may relay nothing at all.
        assert all(peer == liar.id for host in honest(cluster) for peer, _ in host.rejections)


def test_announcing_what_does_not_exist_delays_nobody_for_long(scene):
    cluster, liar = scene
    host = cluster.hosts[VICTIM]
    publish_and_settle(cluster, [VICTIM], 1)
    ghosts = IHave((Announcement(member_key(host.id), host.epoch, 2, 900, 0),))
    liar.say(ghosts)
    began = cluster.time.now
    publish_and_settle(cluster, [VICTIM, "n000"], 5)
    assert cluster.time.now - began < 5.0
    for each in honest(cluster):
        assert each.core.broadcasts.stats()["missing_ranges"] <= 1_000


def test_announcing_and_withholding_costs_one_graft_timeout_a_try(scene):
    cluster, liar = scene
    liar.twist(withhold)
    config = cluster.config
    since = cluster.journal.published()
    for _ in range(10):
        for name in ("n000", VICTIM, "n001"):
            cluster.hosts[name].publish()
        cluster.run(1.0)
    assert cluster.run(10 * config.graft_timeout, lambda: not missing(cluster, since))


def test_a_parent_that_is_late_on_purpose_teaches_nobody_to_wait_for_it():
    """A little later each time, so that it is always within what was waited for before."""
    cluster = Cluster(seed=18)
    cluster.start_converged(18)
    liar = Liar(cluster, LIAR)
    delay, slowest = 0.0, 0.0
    published = {}
    liar.dawdle(lambda: delay)
    on_delivered = cluster.journal.on_delivered

    def note(life, effect, ends, now):
        nonlocal slowest
        bundle = effect.bundle
        slowest = max(slowest, now - published.get((bundle.origin, bundle.first), now))
        on_delivered(life, effect, ends, now)

    cluster.journal.on_delivered = note
    for step in range(60):
        delay = 0.05 * (step // 3)
        for name in ("n000", VICTIM, "n001", "n010"):
            bundle = cluster.hosts[name].publish()
            published[bundle.origin, bundle.first] = cluster.time.now
        cluster.run(0.05)
    cluster.run(5.0)
    # Announced within a batch, waited for once, asked and answered.
    assert slowest < 1.5 * cluster.config.graft_timeout


def test_answering_grafts_with_garbage_is_struck_and_costs_one_try(scene):
    cluster, liar = scene
    liar.twist(answer_with_garbage)
    publish_and_settle(cluster, ["n000", VICTIM, "n001"], 10)


def test_who_greets_a_joiner_first_does_not_choose_what_it_never_hears(scene):
    """A joiner takes the first digest for what was before its time: the liar's claims it all."""
    cluster, liar = scene
    publish_and_settle(cluster, ["n000", VICTIM], 2)
    liar.twist(claim_to_hold_everything)
    cluster.start("n100", LIAR)
    assert cluster.run(30.0, cluster.views_agree)
    cluster.run(10.0)
    publish_and_settle(cluster, ["n000", VICTIM, "n001"], 5)


@pytest.mark.parametrize("answer", [say_nothing, say_busy, say_gone])
def test_claims_in_digests_that_are_not_kept_cost_little_and_hide_nothing(answer):
    """It claims all that there will ever be, whenever anybody compares with it."""
    config = PlumtreeConfig.lan(sync=SyncConfig(sync_interval=2.0))
    cluster = Cluster(config=config, seed=8)
    cluster.start_converged(8)
    liar = Liar(cluster, LIAR)
    asked = []
    heard = liar.host.on_received

    def note(end, message):
        if isinstance(message, Graft):
            asked.append(cluster.time.now)
        heard(end, message)

    liar.host.on_received = note
    liar.claim_in_digests(answer)
    publish_and_settle(cluster, ["n000", VICTIM, "n001"], 5)
    cluster.run(100.0)
    publish_and_settle(cluster, ["n000", VICTIM, "n001"], 5)
    cluster.run(250.0)
    links = len(liar.host.links)
    assert not any(host.strikes for host in honest(cluster))
    # Every link asks more and more rarely.
    assert len(asked) <= 300 * links
    assert len([at for at in asked if at > cluster.time.now - 80.0]) <= links


def test_two_bundles_under_one_number_are_told_with_their_proof_and_the_first_stands(scene):
    cluster, liar = scene
    names = [host.name for host in honest(cluster)]
    told = []
    on_fact = cluster.journal.on_event

    def note(life, effect, now):
        if isinstance(effect, Equivocated):
            told.append((life.name, effect))
        on_fact(life, effect, now)

    cluster.journal.on_event = note
    one = liar.host.publish(b"to be believed")
    cluster.run(2.0)
    two = liar.bundle(LIAR, one.first, b"to be doubted")
    for name in names:
        liar.say(Gossip(1, two), to=name)
    cluster.run(2.0)
    assert {name for name, _ in told} == {name for name in names if sim_id(name) in liar.host.links}
    for _, effect in told:
        assert (effect.held.raw, effect.bundle.raw) == (one.raw, two.raw)
    assert not cluster.report().lost


def test_an_altered_copy_of_what_everybody_has_is_no_equivocation_of_its_origin():
    cluster = Cluster(seed=3)
    cluster.start_joined(4)
    liar = Liar(cluster, LIAR)
    bundle = cluster.hosts["n000"].publish(b"x")
    cluster.run(1.0)
    liar.say(Gossip(1, altered(bundle)))
    cluster.run(1.0)
    for host in honest(cluster):
        assert host.core.broadcasts.stats()["tree_equivocations"] == 0
        assert [peer for peer, _ in host.rejections] == [liar.id]


def test_a_liar_that_only_ever_lies_is_cut_off_by_its_strikes_in_the_config_of_every_preset():
    for preset in ("lan", "wan", "large_cluster"):
        cluster = Cluster(config=getattr(PlumtreeConfig, preset)(), seed=9)
        cluster.start_joined(8)
        liar = Liar(cluster, LIAR)
        liar.say(Gossip(1, liar.bundle(VICTIM, 1, of=VICTIM)))
        cluster.run(1.0)
        assert all(
            [strike.peer for strike in host.strikes] == [liar.id] for host in honest(cluster)
        )
