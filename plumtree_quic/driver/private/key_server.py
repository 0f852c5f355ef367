"""Answers peers' requests for the keys of private topics. Keys leave a node nowhere else."""

import attrs

from plumtree_quic.driver.auth.admission import Admission
from plumtree_quic.driver.auth.sealer import Sealer
from plumtree_quic.driver.context import DriverContext
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.keys import KeyRef, KeyReply, KeyRequest
from plumtree_quic.messages.link import Lane
from plumtree_quic.security.keyring import Keyring, TopicKey
from plumtree_quic.security.rules import is_in_audience
from plumtree_quic.wire.keys import read_grant

# How many of a peer's requests for unknown keys are remembered. The peer repeats the others.
MAX_DEFERRED_REQUESTS = 256
# Requests are ignored above this backlog, because a full control lane closes the link.
MAX_BACKLOG_BYTES = 256 << 10


@attrs.define(eq=False, repr=False)
class KeyServer:
    """Grants keys to authorized peers, whose identity the link's TLS handshake has proved."""

    _driver: DriverContext
    _admission: Admission
    _keyring: Keyring
    _sealer: Sealer
    _deferred: dict[NodeId, dict[KeyRef, None]] = attrs.field(factory=dict)

    def on_request(self, peer: NodeId, request: KeyRequest) -> None:
        """Reply now if this node holds the key, and otherwise once it does."""
        ref = (request.origin, request.key_id)
        if (key := self._keyring.get(ref)) is not None:
            self._reply(peer, key)
            return
        deferred = self._deferred.setdefault(peer, {})
        deferred[ref] = None
        if len(deferred) > MAX_DEFERRED_REQUESTS:
            del deferred[next(iter(deferred))]

    def on_fetched(self, key: TopicKey) -> None:
        """Reply to the peers that have asked for a key that just arrived."""
        for peer, deferred in self._deferred.items():
            if key.ref in deferred:
                del deferred[key.ref]
                self._reply(peer, key)

    def link_down(self, peer: NodeId) -> None:
        """Forget a disconnected peer's requests."""
        self._deferred.pop(peer, None)

    def _reply(self, peer: NodeId, key: TopicKey) -> None:
        driver, policy, grant = self._driver, self._admission.policy, read_grant(key.grant)
        link = driver.endpoint.link(peer)
        if link is None or link.backlog(Lane.CONTROL) > MAX_BACKLOG_BYTES:
            return
        # Both must agree: the origin's policy when it made the key, and this node's policy now.
        is_allowed_here = policy.may_join(peer) and policy.may_read(peer, grant.topic)
        if not (is_allowed_here and is_in_audience(peer, grant.audience)):
            driver.counters.topic_keys_refused += 1
            reason = "it is not in the key's audience" if is_allowed_here else "denied by policy"
            fields = {"peer": peer, "origin": key.origin, "topic": grant.topic, "reason": reason}
            driver.listener.on_security_event("key.refused", dict(fields))
            link.send(KeyReply(*key.ref, b""))
        # A link outlives its peer's CA by a grace period. The peer asks again on a new link.
        elif driver.endpoint.is_trusted(peer):
            driver.counters.topic_keys_granted += 1
            link.send(KeyReply(*key.ref, key.grant))
            self._sealer.on_granted(key.ref, link)
