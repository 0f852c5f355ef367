"""Builds the components that exchange topic keys, and dispatches incoming frames to them."""

from collections.abc import Callable
from random import Random

from plumtree_quic.driver.auth.admission import Admission
from plumtree_quic.driver.auth.keys import Keys
from plumtree_quic.driver.auth.sealer import Sealer
from plumtree_quic.driver.auth.signing import MessageSigner
from plumtree_quic.driver.context import DriverContext
from plumtree_quic.driver.persistence import Persistence
from plumtree_quic.driver.private.key_client import KeyClient
from plumtree_quic.driver.private.key_handover import DeadLetterKeys
from plumtree_quic.driver.private.key_relay import KeyRelay
from plumtree_quic.driver.private.key_server import KeyServer
from plumtree_quic.ids import NodeId
from plumtree_quic.messages import Frame
from plumtree_quic.messages.keys import (
    GrantReceipt,
    KeyHandover,
    KeyReply,
    KeyRequest,
    KeysTaken,
    RelayedGrant,
    RelayedKeyRequest,
)
from plumtree_quic.net.interface import LinkProtocol
from plumtree_quic.proto.keys.pacing import KeyPacer
from plumtree_quic.security.private.keyring import Keyring
from plumtree_quic.store.contract import MessageStore

KEY_FRAMES = (
    KeyRequest,
    KeyReply,
    RelayedKeyRequest,
    RelayedGrant,
    GrantReceipt,
    KeyHandover,
    KeysTaken,
)


class KeyExchange:
    """One node's side of the key exchange.

    Attributes:
        server: grants keys to the peers that may have them.
        client: fetches the keys that received bundles need.
        relay: carries requests and grants between members that have no link.
        dead_letter_keys: hands over the keys of dead letters at shutdown, and inherits others.
    """

    def __init__(
        self,
        driver: DriverContext,
        *,
        admission: Admission,
        keys: Keys,
        signer: MessageSigner,
        keyring: Keyring,
        sealer: Sealer,
        persistence: Persistence,
        store: MessageStore | None,
        rng: Random,
        wall_ms: Callable[[], int],
        timeout_s: float,
        can_hold_keys: bool,
    ) -> None:
        self._wall_ms = wall_ms
        self._pacer = KeyPacer(lambda peer: driver.endpoint.link(peer) is not None)
        self.server = KeyServer(driver, admission, keyring, sealer)
        self.relay = KeyRelay(
            driver,
            admission=admission,
            keys=keys,
            signer=signer,
            keyring=keyring,
            sealer=sealer,
            server=self.server,
        )
        self.client = KeyClient(
            driver,
            admission,
            persistence,
            keyring,
            self.server,
            self._pacer,
            rng,
            timeout_s=timeout_s,
            can_hold_keys=can_hold_keys,
            retention_s=0.0 if store is None else store.retention_s,
            wall_ms=wall_ms,
        )
        self.dead_letter_keys = DeadLetterKeys(
            driver,
            admission=admission,
            keyring=keyring,
            sealer=sealer,
            client=self.client,
            rng=rng,
            wall_ms=wall_ms,
            can_hold_keys=can_hold_keys,
            is_durable=store is not None and store.durable,
        )

    def link_down(self, peer: NodeId) -> None:
        """Forget the requests to and from a disconnected peer."""
        self.server.link_down(peer)
        self._pacer.link_down(peer)

    def on_frame(self, link: LinkProtocol, peer: NodeId, frame: Frame, now: float) -> None:
        """Dispatch one of the `KEY_FRAMES`."""
        match frame:
            case KeyRequest():
                self.server.on_request(peer, frame)
            case KeyReply():
                self.client.on_reply(peer, frame, now, self._wall_ms())
            case RelayedKeyRequest():
                self.relay.on_request(peer, frame, now)
            case RelayedGrant():
                if (reply := self.relay.on_grant(peer, frame, now)) is not None:
                    self.client.on_reply(None, reply, now, self._wall_ms())
            case GrantReceipt():
                self.relay.on_receipt(peer, frame, now)
            case KeyHandover():
                self.dead_letter_keys.on_handover(peer, frame, now)
            case KeysTaken():
                self.dead_letter_keys.on_taken(link, frame)
