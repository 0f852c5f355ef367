"""Fault injection: partitions, packet loss and delay."""

from plumtree_quic.testing.faults import Faults


def reached(faults, names="abcd"):
    """Return the pairs that can reach each other, each listed once."""
    pairs = [(one, other) for one in names for other in names if one < other]
    for one, other in pairs:
        assert (faults.sample_delay(one, other) is None) == (
            faults.sample_delay(other, one) is None
        )
    return {one + other for one, other in pairs if faults.sample_delay(one, other) is not None}


def test_partition_isolates_its_members_from_the_rest():
    faults = Faults()
    with faults.add({"a", "b"}, is_partition=True):
        assert reached(faults) == {"ab", "cd"}
        with faults.add({"c"}, is_partition=True):
            assert reached(faults) == {"ab"}
    assert len(reached(faults)) == 6


def test_loss_and_delay_apply_only_to_the_given_members():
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
