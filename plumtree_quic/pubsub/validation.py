"""Asks `Delegate.validate` about the messages of a bundle that has just arrived."""

import time
from collections.abc import Callable

from plumtree_quic.api.message import Message, decode_messages
from plumtree_quic.errors import WireError
from plumtree_quic.ids import NodeId
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.signed import Bundle, Range


def find_rejected(
    accepts: Callable[[Message], bool], bundle: Bundle, origin: NodeId
) -> list[Range]:
    """Return the sequence numbers of the rejected messages, or all if the bundle is malformed.

    Large messages are validated after reassembly, and private ones after decryption.
    """
    if bundle.is_chunk:
        return []
    try:
        messages = decode_messages(bundle, origin, 0, time.monotonic())
    except WireError:
        return [(bundle.first, bundle.last)]
    rejected = [(each.seq, each.seq) for each in messages if not accepts(each)]
    return rejected and Intervals.of(rejected).ranges()
