"""Records every frame, delivery and counter of a run, so that two runs can be compared."""

import hashlib
import time
import zlib
from unittest import mock

from plumtree_quic.testing import sim_transport


class Trace:
    """The events of a run, as a hash of one line each.

    Args:
        on_line: called with each line.
    """

    def __init__(self, plan, on_line=None):
        # Topic keys and nonces come from the operating system, also in virtual time.
        self._has_random_bytes = "private" in plan
        self._on_line = on_line
        self._hash = hashlib.sha256()

    @property
    def fingerprint(self):
        return self._hash.hexdigest()[:12]

    def add(self, text):
        self._hash.update(text.encode())
        if self._on_line is not None:
            self._on_line(text)

    def add_event(self, text):
        """Add a line with the exact virtual time."""
        self.add(f"{time.monotonic()!r} {text}")

    def recording_frames(self):
        """Return a context manager that adds the frames of all simulated links."""
        make_path = sim_transport._Path

        def make_recorded_path(*arguments):
            path = make_path(*arguments)
            path.on_frame = self._on_frame
            return path

        return mock.patch.object(sim_transport, "_Path", make_recorded_path)

    def _on_frame(self, now, sender, receiver, lane, body):
        checksum = 0 if self._has_random_bytes else zlib.crc32(body)
        self.add(
            f"{now!r} {sender.owner.id} > {receiver.owner.id} lane {lane}: "
            f"type {body[0]}, {len(body)} B, {checksum:08x}"
        )
