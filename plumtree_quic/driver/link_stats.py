"""Measures one link: when the peer was heard, how many packets get lost, what it has for sure."""

import attrs

from plumtree_quic.messages import Lane
from plumtree_quic.net.interface import LinkFace
from plumtree_quic.proto.path_cost import LossMeter, crossing_s

# QUIC's largest delay of an acknowledgement is 25 ms; a busy machine adds some of its own.
ACKNOWLEDGED_WITHIN_S = 0.05
# When no frame came for this long, the next one is acknowledged at once: the frame after it will
# hardly come before its acknowledgement is due. Sending that later would take a turn of its own,
# which costs more than the packet.
LONE_AFTER_S = 0.02
HEARD_EVERY_S = 0.1
# Close reasons that, like silence, mean that the peer's process has ended.
_PROCESS_ENDS = ("shutdown", "peer restarted")
# The link to a dead peer may also end because this node does not want it, or uses another one.
# Living peers are heard more often.
SILENT_S = 3.0


@attrs.define
class LinkMeter:
    """The driver keeps one in the context of each link."""

    report_at: float = 0.0
    """When the core wants a `report` again."""
    _loss: LossMeter = attrs.field(factory=LossMeter)
    _came_at: float = 0.0
    _rtt_s: float = 0.0
    # When the peer was last heard while it had acknowledged everything that was pushed to it.
    _had_all_at: float = float("-inf")
    looked_at: float = float("-inf")
    """When that was looked at last."""

    def frame_came(self, link: LinkFace, now: float) -> None:
        """A frame came from the peer."""
        if now - self._came_at > LONE_AFTER_S:
            link.engine.acknowledge_now()
        self._came_at = now

    def report(self, link: LinkFace, now: float) -> tuple[float, float, float]:
        """Return what `Core.heard` wants to know of a peer that was just heard."""
        self.report_at = now + HEARD_EVERY_S
        path = link.path()
        self._rtt_s = path.rtt_s
        return path.rtt_s, 3 * path.pto_s, self._loss.look(path.sent, path.lost)

    def look_before_push(self, link: LinkFace, now: float) -> None:
        """Note whether the peer has everything that was pushed before."""
        self.looked_at = now
        if not _owes(link):
            # It may have ended since then, and others have pushed to it.
            self._had_all_at = self._heard_at(link)

    def last_words(
        self, link: LinkFace, code: int, reason: str, now: float, *, by_peer: bool
    ) -> tuple[bool, float | None]:
        """The link has ended. Return whether the peer may lack something that was pushed to it, and
        until when it had everything for sure; None if its process goes on and can tell itself.
        """
        owed, path = _owes(link), link.path()
        self._rtt_s = path.rtt_s
        is_silent = not by_peer and now - max(path.fresh_at, self._came_at) >= SILENT_S
        if code != 0 and reason not in _PROCESS_ENDS and not is_silent:
            return owed, None
        if not owed:
            # Other nodes push to the peer as well, so it had their bundles when it sent this frame.
            return owed, self._heard_at(link)
        # Everything that is not acknowledged was sent later than this.
        return owed, max(path.fresh_at - path.rtt_s - ACKNOWLEDGED_WITHIN_S, self._had_all_at)

    def _heard_at(self, link: LinkFace) -> float:
        """Return when the peer sent its last sign of life."""
        fresh_at, came_at = link.fresh_at, self._came_at - self._rtt_s
        return fresh_at if fresh_at > came_at else came_at


def mean_crossing_s(link: LinkFace) -> float:
    """Return how long a frame takes to the peer on average, lost packets included."""
    path, meter = link.path(), link.context
    loss = meter._loss.share if isinstance(meter, LinkMeter) else 0.0
    return crossing_s(path.rtt_s, path.pto_s, loss)


def _owes(link: LinkFace) -> bool:
    """Return whether bundles that were pushed on `link` are not acknowledged."""
    return any(link.acknowledged(lane) < link.written(lane) for lane in (Lane.GOSSIP, Lane.BULK))
