"""End-to-end behavior of up to thirty Plumtree cores on simulated links."""

from collections import Counter
from random import Random

import pytest

from plumtree_quic.config import PlumtreeConfig, SyncConfig
from plumtree_quic.messages.broadcast import Gossip
from tests.rigs.broadcast import Net, bundle, key, node, random_mesh
from tests.rigs.marks import rest_slow

NAMES = [f"n{i:02}" for i in range(30)]


def mesh(seed, *, links_each=6):
    net = Net(seed=seed, latency_s=0.002)
    for name in NAMES:
        net.add(name)
    random_mesh(net, NAMES, links_each)
    net.run(1.0)
    return net


def assert_delivered_once(net, published):
    for name in net.cores:
        counts = Counter(net.delivered[name])
        expected = {(b.origin, b.epoch, b.first) for b in published if b.origin != key(name)}
        assert set(counts) == expected, f"{name} lacks {len(expected - set(counts))}"
        assert max(counts.values()) == 1


@pytest.mark.parametrize("seed", rest_slow(range(6), quick=2))
def test_random_churn_and_congestion_cause_no_loss_or_duplicates(seed):
    rng = Random(seed)
    config = PlumtreeConfig.lan(
        max_eager_peers=rng.choice([None, 3]),
        ihave_batch_size=rng.choice([1, 8, 64]),
        sync=SyncConfig(sync_interval=5.0, max_batch_size=rng.choice([2, 100])),
    )
    net = Net(config, seed=seed, codec=True)
    names = NAMES[:12]
    for name in names:
        net.add(name)
    random_mesh(net, names, rng.randrange(2, 7))
    net.run(1.0)
    published, congested = [], []
    for _ in range(60):
        published.append(net.publish(rng.choice(names), count=rng.choice([1, 3])))
        net.run(rng.choice([0.0, 0.001, 0.05, 0.3]))
        dice = rng.random()
        if dice < 0.07:
            net.disconnect(*rng.choice(sorted(net.links)))
        elif dice < 0.14:
            a, b = rng.sample(names, 2)
            if (a, b) not in net.links:
                net.link(a, b, rng.choice([0.001, 0.02, 0.1]))
        elif dice < 0.25:
            a, b = rng.choice(sorted(net.links))
            net.cores[a].links.mark_congested(node(b))
            congested.append((a, b))
        elif dice < 0.4 and congested:
            a, b = congested.pop()
            net.cores[a].links.mark_drained(node(b))
    for a, b in congested:
        net.cores[a].links.mark_drained(node(b))
    random_mesh(net, names, 2)
    net.run(20.0)
    assert_delivered_once(net, published)
    for core in net.cores.values():
        assert core.stats()["missing_ranges"] == 0
        for link in core.links.by_peer.values():
            pushed = sum(1 for tree in core.streams.origins.values() if tree.eager_links & link.bit)
            assert link.eager_origin_count == pushed


@pytest.mark.slow
def test_joiner_gets_exactly_the_messages_published_after_its_join():
    net = mesh(3)
    for _ in range(5):
        net.publish("n00")
        net.publish("n01")
    net.run(1.0)
    before = net.copies
    duplicates = sum(core.stats()["tree_duplicates"] for core in net.cores.values())
    net.add("late")
    for peer in NAMES[5:11]:
        net.link("late", peer)
    net.run(1.0)
    assert net.delivered["late"] == []
    assert net.copies == before
    published = []
    for _ in range(20):
        published.append(net.publish("n00"))
        published.append(net.publish("n01"))
        net.run(0.02)
    net.run(2.0)
    assert Counter(net.delivered["late"]) == Counter(
        (b.origin, b.epoch, b.first) for b in published
    )
    # An existing tree absorbs the joiner without flooding again.
    assert sum(core.stats()["tree_duplicates"] for core in net.cores.values()) == duplicates


@pytest.mark.parametrize("is_rejected", [True, False])
@pytest.mark.parametrize("held", rest_slow([500, 3_000]))
def test_returning_node_catches_up_on_a_fragmented_stream(is_rejected, held):
    """The stream has more ranges than fit a digest entry, or even more than the gap limit.

    Repairs must stop afterwards, so that an origin cannot cause endless work by skipping every
    other sequence number.
    """
    net = Net(PlumtreeConfig.lan(message_cache_ttl=36_000.0), latency_s=0.005)
    for name in "abo":
        net.add(name)
    for ends in ("ob", "oa", "ab"):
        net.link(*ends)
    net.run(8.0)
    net.publish("o")
    net.run(1.0)
    net.disconnect("a", "b")
    net.disconnect("a", "o")
    b = net.cores["b"]
    for seq in range(2, 2 + 2 * held, 2):
        net.perform("b", b.receive(node("o"), Gossip(1, bundle(seq)), net.now))
        if is_rejected:
            net.perform("b", b.reject(node("o"), Gossip(1, bundle(seq + 1)), net.now))
    net.crash("o")
    net.link("a", "b")
    net.run(600.0)
    assert len(net.delivered["b"]) == held + 1
    assert set(net.delivered["a"]) == set(net.delivered["b"])
    served = b.stats()["repairs_sent"]
    net.run(600.0)
    assert b.stats()["repairs_sent"] == served


@pytest.mark.parametrize("others_after_s", [0.0, 0.1, 0.4])
def test_joiners_that_meet_first_get_no_old_messages(
    others_after_s,
):
    net = Net(PlumtreeConfig.lan(), latency_s=0.005)
    for name in "ab":
        net.add(name)
    net.link("a", "b")
    net.run(8.0)
    for _ in range(50):
        net.publish("b")
    net.run(1.0)
    for name in "ijk":
        net.add(name)
    for ends in ("ij", "jk", "ki"):
        net.link(*ends)
    net.run(others_after_s)
    mine = net.publish("i")
    for ends in ("ia", "ja", "ka", "ib", "jb", "kb"):
        net.link(*ends)
    net.run(5.0)
    after = [mine, *(net.publish("b") for _ in range(10))]
    net.run(5.0)
    for name in "ijk":
        expected = {(each.origin, 1, each.first) for each in after if each.origin != key(name)}
        assert set(net.delivered[name]) == expected
    assert (mine.origin, 1, 1) in net.delivered["a"]


def test_joiner_gets_no_old_messages_from_a_lone_node():
    net = Net(PlumtreeConfig.lan(), latency_s=0.005)
    net.add("a")
    for _ in range(50):
        net.publish("a")
    net.run(1.0)
    net.add("b")
    net.link("a", "b")
    net.run(5.0)
    assert not net.delivered["b"]
    net.publish("a")
    net.run(1.0)
    assert len(net.delivered["b"]) == 1
