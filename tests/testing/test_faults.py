"""What a fault does to the packets of a test's network."""

from plumtree_quic.testing.faults import Faults


def reached(faults, names="abcd"):
    """Who reaches whom, each pair once."""
    pairs = [(one, other) for one in names for other in names if one < other]
    for one, other in pairs:
        assert (faults.sample_delay(one, other) is None) == (
            faults.sample_delay(other, one) is None
        )
    return {one + other for one, other in pairs if faults.sample_delay(one, other) is not None}


def test_members_of_a_partition_reach_each_other_and_nobody_else():
    faults = Faults()
    with faults.add({"a", "b"}, is_partition=True):
        assert reached(faults) == {"ab", "cd"}
        with faults.add({"c"}, is_partition=True):
            assert reached(faults) == {"ab"}
    assert len(reached(faults)) == 6


def test_packets_are_lost_and_delayed_only_where_a_fault_says_so():
    faults = Faults()
    everywhere = faults.add(None, delay_s=0.5)
    faults.add({"a"}, delay_s=0.25)
    assert [faults.sample_delay("a", "b"), faults.sample_delay("c", "b")] == [0.75, 0.5]
    everywhere.heal()
    everywhere.heal()
    assert [faults.sample_delay("b", "a"), faults.sample_delay("c", "b")] == [0.25, 0.0]
    faults.add({"a"}, loss=1.0)
    assert [faults.sample_delay("b", "a"), faults.sample_delay("c", "b")] == [None, 0.0]
    faults.add(None, loss=0.5)
    arrived = sum(faults.sample_delay("b", "c") is not None for _ in range(1_000))
    assert 300 < arrived < 700
