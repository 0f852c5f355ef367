"""Records how the quotas of all nodes in a test treat the frames that they receive."""

from collections import Counter, defaultdict

from plumtree_quic.driver.auth.quota import PeerQuota, QuotaAction


class QuotaMeter:
    """Counts the `received` frames by type, and the `dropped` ones by the limit that they hit."""

    def __init__(self, monkeypatch):
        self.received = Counter()
        self.dropped = Counter()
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
