"""Huge pages: which memory regions are remapped, and that their contents are preserved."""

import random

import pytest

from plumtree_quic.sim.huge_pages import regions, use_huge_pages

MAPS = """\
00400000-00600000 r--p 00000000 fd:00 1234 /usr/bin/python3.11
55d0000ff000-55d000c01000 rw-p 00000000 00:00 0 [heap]
7f0000000000-7f0000400000 rw-p 00000000 00:00 0
7f0000500000-7f0000600000 rw-p 00000000 00:00 0
7f0000700000-7f0000f00000 rw-s 00000000 00:05 77 /dev/zero (deleted)
7f0001000000-7f0002000000 ---p 00000000 00:00 0
7f0002000000-7f0003000000 rw-p 00000000 fd:00 99 /usr/lib/libc.so.6
7ffc00000000-7ffc00800000 rw-p 00000000 00:00 0 [stack]
"""


def test_only_private_anonymous_regions_are_remapped():
    assert regions(MAPS) == [
        (0x55D000200000, 0x55D000C00000),
        (0x7F0000000000, 0x7F0000400000),
    ]


@pytest.mark.slow
def test_remapping_preserves_memory_contents():
    content = random.Random(1).randbytes(8 << 20)
    copies = [bytearray(content) for _ in range(2)]
    assert use_huge_pages() >= 0
    assert all(copy == content for copy in copies)
