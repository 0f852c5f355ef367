"""Confirms that a peer has caught up, using the frames of anti-entropy.

A peer shows that it has a message by listing it in a digest, or by sending the same hash as this
node for the message's bucket. Acknowledgments and other activity show only that it is running.
"""

from collections.abc import Collection, Iterable

from plumtree_quic import structs
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.broadcast import HASH_BYTES, DigestEntry
from plumtree_quic.proto.broadcast.missing import StreamKey

# A restarted peer normally fetches what it missed within this time, so one request is enough.
CONFIRM_INTERVAL_S = 1.5


@structs.define(eq=False)
class Confirmation:
    """The messages that this node cached by `started_at`, and that a peer has yet to confirm.

    Attributes:
        ask_at: when to ask the peer next.
        has_asked: the peer's frames count only once this is true. Until it has read an outage
            digest, it may take the messages that it missed for seen.
    """

    unconfirmed: dict[StreamKey, Intervals]
    started_at: float
    ask_at: float
    has_asked: bool = False

    def ask(self, hashes: bytes, now: float) -> bytes:
        """Return `hashes` with the unconfirmed buckets blanked, so that the peer lists them."""
        self.has_asked = True
        self.ask_at = now + CONFIRM_INTERVAL_S
        blanked = bytearray(hashes)
        for origin, _ in self.unconfirmed:
            start = origin[0] * HASH_BYTES
            blanked[start : start + HASH_BYTES] = bytes(HASH_BYTES)
        return bytes(blanked)

    def postpone(self, now: float) -> None:
        """Wait for a queue to drain. A sync would make the peer graft what is already in it."""
        self.ask_at = now + CONFIRM_INTERVAL_S

    def on_hashes(self, differing_buckets: Collection[int]) -> None:
        """Confirm the streams in the buckets whose hashes are equal."""
        if self.has_asked:
            streams = self.unconfirmed.items()
            self.unconfirmed = {
                key: seqs for key, seqs in streams if key[0][0] in differing_buckets
            }

    def on_entries(self, entries: Iterable[DigestEntry]) -> None:
        """Confirm the messages that the peer lists."""
        for entry in entries:
            key = (entry.origin, entry.epoch)
            if (seqs := self.unconfirmed.get(key)) is not None:
                for span in entry.held:
                    seqs.remove(*span)
                if not seqs:
                    del self.unconfirmed[key]
