"""Hello: what this node says first on a new link, and whether it accepts the peer's answer."""

import os
from collections.abc import Callable

import attrs

from plumtree_quic.ids import NodeId
from plumtree_quic.messages import Feature, Hello, Record
from plumtree_quic.net.link import CloseCode, Link
from plumtree_quic.net.rejections import SIGN_DIFFERS
from plumtree_quic.net.settings import NetSettings
from plumtree_quic.security.credentials import Credentials


@attrs.define(eq=False)
class Greeter:
    """Makes and judges hellos.

    Args:
        credentials: returns this node's credentials; both ends must name the same cluster.
        settings: limits and timers.
        features: what this node does; a peer must sign its messages if this node does.
        record: returns this node's own record.
        yours: returns the newest record that this node has of a peer.
        wants: whether this node wants a link with a peer.
        judge: returns a hello without the parts that the peer has not proved, and why the peer's
            record is refused, or an empty string.
    """

    _credentials: Callable[[], Credentials]
    _settings: NetSettings
    _features: int
    _record: Callable[[], Record]
    _yours: Callable[[NodeId], Record | None]
    _wants: Callable[[NodeId], bool]
    _judge: Callable[[Hello, float], tuple[Hello, str]] | None

    def make(self, link: Link) -> Hello:
        """Return this node's hello for `link`."""
        versions, peer = self._settings.versions, link.policy.expected or link.peer
        return Hello(
            major=versions.lowest,
            minor=versions.minors[0],
            features=self._features,
            cluster=self._credentials().cluster,
            record=self._record(),
            datagram_bytes_max=self._settings.packet_bytes,
            link_id=os.urandom(16),
            wanted=self._wants(peer),
            replaces=link.replaces,
            yours=self._yours(peer),
            minors=bytes(versions.minors[1:]),
        )

    def accept(self, link: Link, now: float) -> bool:
        """Judge the peer's hello, and remove from it what the peer has not proved.

        Closes `link` and returns False if the two nodes do not fit together.
        """
        hello = link.hello
        assert hello is not None
        ours = self._settings.versions
        version = ours.common(hello.versions)
        if version is None:
            # Only 32 bytes of it reach the peer.
            reason = f"wire {ours} here, {hello.versions} there"
            link.close(CloseCode.VERSION, reason, now)
            return False
        link.version = version
        if hello.cluster != self._credentials().cluster:
            link.close(CloseCode.WRONG_CLUSTER, "another cluster", now)
            return False
        name, expected = hello.record.node_id, link.policy.expected
        if name.identity != link.engine.peer_id:
            link.close(CloseCode.IDENTITY_MISMATCH, "record of another identity", now)
            return False
        if expected is not None and name != expected:
            link.close(CloseCode.IDENTITY_MISMATCH, "another process is here", now)
            return False
        link.name_peer(name)
        if (hello.features ^ self._features) & Feature.UNSIGNED:
            link.close(CloseCode.VERSION, SIGN_DIFFERS, now)
            return False
        if self._judge is not None:
            hello, refusal = self._judge(hello, now)
            if refusal:
                link.close(CloseCode.IDENTITY_MISMATCH, f"record is {refusal}", now)
                return False
            link.hello = hello
        return True
