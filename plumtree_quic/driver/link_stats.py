"""Per-link statistics: last activity, packet loss, and what the peer is known to have received."""

import attrs

from plumtree_quic.messages import Lane
from plumtree_quic.net.interface import LinkFace
from plumtree_quic.proto.path_cost import LossMeter, crossing_s

# QUIC's maximum ACK delay is 25 ms, plus a margin for busy machines.
ACKNOWLEDGED_WITHIN_S = 0.05
# Acknowledge a frame immediately if the link was idle this long. Another frame is unlikely to
# arrive before the ACK is due, and a delayed ACK needs its own turn, which costs more than the
# packet.
LONE_AFTER_S = 0.02
HEARD_EVERY_S = 0.1
# Close reasons that, like a timeout, mean that the peer's process has exited.
_PROCESS_ENDS = ("shutdown", "peer restarted")
# A link to a dead peer may also be closed locally, because it is unwanted or was replaced. Live
# peers are never silent this long.
SILENT_S = 3.0


@attrs.define
class LinkMeter:
    """Statistics for one link. The driver stores them in `link.context`."""

    report_at: float = 0.0
    """When the next `report` to the core is due."""
    _loss: LossMeter = attrs.field(factory=LossMeter)
    _came_at: float = 0.0
    _rtt_s: float = 0.0
    # When the peer was last active while it had acknowledged everything pushed to it.
    _had_all_at: float = float("-inf")
    looked_at: float = float("-inf")
    """When `check_before_push` last ran."""

    def frame_came(self, link: LinkFace, now: float) -> None:
        """Record that a frame arrived."""
        if now - self._came_at > LONE_AFTER_S:
            link.engine.acknowledge_now()
        self._came_at = now

    def report(self, link: LinkFace, now: float) -> tuple[float, float, float]:
        """Return the path statistics that the core needs: RTT, 3 x PTO, and loss rate."""
        self.report_at = now + HEARD_EVERY_S
        path = link.path()
        self._rtt_s = path.rtt_s
        return path.rtt_s, 3 * path.pto_s, self._loss.look(path.sent, path.lost)

    def look_before_push(self, link: LinkFace, now: float) -> None:
        """Record whether the peer has acknowledged all earlier pushes."""
        self.looked_at = now
        if not _owes(link):
            # Not `now`: the peer may have died since, and missed pushes from other nodes.
            self._had_all_at = self._heard_at(link)

    def last_words(
        self, link: LinkFace, code: int, reason: str, now: float, *, by_peer: bool
    ) -> tuple[bool, float | None]:
        """Summarize what the peer of a closed link has received.

        Returns whether any push is unacknowledged, and the time until which the peer is known to
        have received everything. The time is None if the peer is still running and can detect gaps
        itself.
        """
        has_unacked, path = _owes(link), link.path()
        self._rtt_s = path.rtt_s
        is_silent = not by_peer and now - max(path.fresh_at, self._came_at) >= SILENT_S
        if code != 0 and reason not in _PROCESS_ENDS and not is_silent:
            return has_unacked, None
        if not has_unacked:
            # Other nodes push to the peer too, so it is up to date only as of its last frame.
            return has_unacked, self._heard_at(link)
        # All unacknowledged data was sent after this time.
        return has_unacked, max(
            path.fresh_at - path.rtt_s - ACKNOWLEDGED_WITHIN_S, self._had_all_at
        )

    def _heard_at(self, link: LinkFace) -> float:
        """Return the latest time at which the peer is known to have been running."""
        active_at, sent_at = link.fresh_at, self._came_at - self._rtt_s
        return active_at if active_at > sent_at else sent_at


def mean_crossing_s(link: LinkFace) -> float:
    """Return the mean one-way delay of a frame, including retransmissions."""
    path, stats = link.path(), link.context
    loss = stats._loss.share if isinstance(stats, LinkMeter) else 0.0
    return crossing_s(path.rtt_s, path.pto_s, loss)


def _owes(link: LinkFace) -> bool:
    return any(link.acknowledged(lane) < link.written(lane) for lane in (Lane.GOSSIP, Lane.BULK))
