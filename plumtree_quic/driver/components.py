"""The driver's interface for the components that depend on other components."""

from typing import Protocol

from plumtree_quic.driver.auth.admission import Admission
from plumtree_quic.driver.auth.keys import Keys
from plumtree_quic.driver.auth.sealer import Sealer
from plumtree_quic.driver.auth.signing import MessageSigner
from plumtree_quic.driver.context import DriverContext
from plumtree_quic.driver.dialer import Dialer
from plumtree_quic.driver.direct.piece_receiver import PieceReceiver
from plumtree_quic.driver.member_sync import MemberSync
from plumtree_quic.driver.partial_bundles import PartialBundles
from plumtree_quic.driver.persistence import Persistence
from plumtree_quic.driver.private.key_client import KeyClient
from plumtree_quic.driver.private.key_handover import DeadLetterKeys
from plumtree_quic.driver.publish.publisher import Publisher
from plumtree_quic.driver.reachability import Reachability
from plumtree_quic.net.engine.selection import EngineChoice
from plumtree_quic.security.private.keyring import Keyring


class Components(DriverContext, Protocol):
    """Adds the components themselves. `DriverContext` cannot name them, because they import it."""

    admission: Admission
    dead_letter_keys: DeadLetterKeys
    dialer: Dialer
    engine: EngineChoice
    is_closing: bool
    key_client: KeyClient
    keyring: Keyring
    keys: Keys
    member_sync: MemberSync
    partial_bundles: PartialBundles
    persistence: Persistence
    piece_receiver: PieceReceiver
    publisher: Publisher
    reachability: Reachability
    sealer: Sealer
    signer: MessageSigner
