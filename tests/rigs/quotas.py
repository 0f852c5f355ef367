"""Records how the quotas of all nodes in a test treat the frames that they receive."""

from collections import Counter, defaultdict

from plumtree_quic.driver.auth import quota
from plumtree_quic.driver.auth.quota import PeerQuota, QuotaAction
from plumtree_quic.messages.broadcast import Behind, Graft
from plumtree_quic.messages.keys import KeyReply, KeyRequest

# The limits that release 0.9.0 sets lower, apart from those of coverage frames.
PREVIOUS_LIMITS = {
    KeyRequest: (200.0, 2_000.0),
    KeyReply: (200.0, 2_000.0),
    Behind: (50.0, 500.0),
    Graft: (1_000.0, 4_000.0),
}


class QuotaMeter:
    """Counts the `received` frames by type, and the `dropped` ones by the limit that they hit."""

    def __init__(self, monkeypatch):
        self.received = Counter()
        self.dropped = Counter()
        self._monkeypatch = monkeypatch
        self._quotas = defaultdict(PeerQuota)
        charge = PeerQuota.charge

        def counting_charge(peer_quota, frame, now):
            action = charge(peer_quota, frame, now)
            self.received[type(frame)] += 1
            if action not in (QuotaAction.ACCEPT, QuotaAction.PAUSE):
                self.dropped[peer_quota.exceeded_limit] += 1
            return action

        monkeypatch.setattr(PeerQuota, "charge", counting_charge)

    def charge(self, sender, receiver, frame, now):
        """Charge a frame between components that run without a driver."""
        self._quotas[sender, receiver].charge(frame, now)

    def use_previous_limits(self):
        """Apply the limits of release 0.9.0 from now on."""
        for frame_type, limit in PREVIOUS_LIMITS.items():
            self._monkeypatch.setitem(quota.LIMITS, frame_type, limit)
