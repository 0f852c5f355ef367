"""Instance names chosen to eclipse one member on all rings."""

from plumtree_quic.ids import member_key
from plumtree_quic.proto.membership.directory import key_positions

RING_SIZE = 1 << 64
CANDIDATES = 20_000


def surround(victim, identity, *, rings=5, depth=2):
    """Return the `depth` nearest instances of `identity` on each side of `victim` on every ring."""
    own = key_positions(member_key(victim), rings)
    candidates = [identity.with_instance(f"{number:x}") for number in range(CANDIDATES)]
    positions = [(each, key_positions(member_key(each), rings)) for each in candidates]
    chosen = {}
    for ring in range(rings):
        ordered = sorted(positions, key=lambda each: (each[1][ring] - own[ring]) % RING_SIZE)
        chosen |= dict.fromkeys(name for name, _ in (*ordered[:depth], *ordered[-depth:]))
    return list(chosen)
