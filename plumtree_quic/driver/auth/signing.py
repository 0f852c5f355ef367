"""Writes what a node signs: its record, its facts about members, and its bundles."""

import logging
from collections.abc import Callable, Sequence

import attrs

from plumtree_quic import wire
from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.driver.auth.keys import Keys, SignerFace
from plumtree_quic.errors import ConfigError
from plumtree_quic.ids import MemberKey
from plumtree_quic.messages import WHOLE, Bundle, Fact, MemberState, Range, Record
from plumtree_quic.security.signatures import Kind, fact_kind
from plumtree_quic.store.contract import Recovered

logger = logging.getLogger("plumtree_quic")

RECORD_VALID_MS = 24 * 3600 * 1000
# Others remember a member that is gone until its record expires. Instances may come and go by the
# thousand in a day.
INSTANCE_VALID_MS = 3600 * 1000


@attrs.frozen
class Said:
    """What the application says of its node.

    meta: member data. handlers: the names of the functions that answer requests.
    """

    meta: bytes = b""
    handlers: tuple[str, ...] = ()


class Author:
    """Knows who the node is, and under which start epoch it speaks.

    Args:
        keys: the node's identity and signer.
        config: its zone, and how bundles are compressed.
        epoch: the start epoch in milliseconds, see MessageId.
        recovered: names the last message of the node's former life.
        wall_ms: the clock that dates signatures.

    Attributes:
        address: where others can dial the node, as host:port. It is set once the node listens.
        said, policy_digest: go into each new record.
    """

    def __init__(
        self,
        keys: Keys,
        config: PlumtreeConfig,
        epoch: int,
        recovered: Recovered,
        wall_ms: Callable[[], int],
    ) -> None:
        self.epoch = epoch
        self.address = ""
        self.said = Said()
        self.policy_digest = b""
        self._keys = keys
        self._zone = config.zone
        self._zstd_level = config.compression.level if config.compression.enabled else None
        self._zstd_bytes_min = config.compression.min_payload_size
        self._recovered = recovered
        self._wall_ms = wall_ms

    @property
    def start(self) -> tuple[int, tuple[str, ...]]:
        """What tells this start of the node from others: the epoch and the address."""
        return self.epoch, (self.address,)

    def is_past(self, record: Record) -> bool:
        """Whether a peer's newest record of this node belongs to an earlier start with a later
        epoch.

        A record of this epoch is this node's own: the peer has greeted it before, on a link that
        never came up here. Only with another address does it belong to another process, which
        started in the same millisecond.
        """
        if record.epoch == self.epoch:
            return record.addresses != (self.address,)
        return record.epoch > self.epoch

    def sign(self, kind: Kind, signer: SignerFace | None = None) -> wire.Signed:
        """Return the arguments with which wire.build_* signs something of this kind now.

        signer: another one than that of the node's keys.
        """
        signer = signer or self._keys.signer
        if signer is None:
            # Stores, and nodes that forget an origin, need the age of unsigned things, too.
            return {"signed_at": self._wall_ms()}
        return {
            "algorithm": signer.algorithm,
            "key_id": signer.key_id,
            "signed_at": self._wall_ms(),
            "sign": signer.sign(kind),
        }

    def record(self, incarnation: int) -> Record:
        """Write the node's record: who it is, and where others can dial it.

        What the application says is left out if a new certificate chain leaves no room for it.
        """
        try:
            return self.record_with(self.said, incarnation)
        except ConfigError as error:
            if self.said == Said():
                raise
            logger.warning(
                "others do not see the member data and handlers of this node: %s",
                error,
                extra={"event": "node.unsaid"},
            )
            return self.record_with(Said(), incarnation)

    def record_with(
        self, said: Said, incarnation: int = 0, signer: SignerFace | None = None
    ) -> Record:
        """As `record`, with all that is `said`. signer: as for `sign`.

        Raises:
            ConfigError: the record would be too large.
        """
        signer, me = signer or self._keys.signer, self._keys.node_id
        valid_ms = INSTANCE_VALID_MS if me.instance else RECORD_VALID_MS
        return wire.build_record(
            node_id=me,
            epoch=self.epoch,
            incarnation=incarnation,
            addresses=(self.address,),
            zone=self._zone,
            meta=said.meta,
            handlers=said.handlers,
            policy_digest=self.policy_digest,
            valid_until=self._wall_ms() + valid_ms,
            minor=wire.MINOR,
            chain=signer.chain if signer is not None else (),
            **self.sign(Kind.RECORD, signer),
        )

    def fact(self, subject: MemberKey, epoch: int, incarnation: int, state: MemberState) -> Fact:
        """Write down what the node thinks of a member."""
        return wire.build_fact(
            subject=subject,
            epoch=epoch,
            incarnation=incarnation,
            state=state,
            signer=self._keys.key,
            instance=self._keys.node_id.instance,
            **self.sign(fact_kind(state)),
        )

    def _previous(self) -> Range | None:
        """Return the last (epoch, number) before this epoch. A wrong clock leaves later ones."""
        earlier = tuple(each for each in self._recovered.streams if each.key[1] < self.epoch)
        return Recovered(earlier).last_of(self._keys.key)

    def bundle(
        self,
        first: int,
        messages: Sequence[tuple[str, bytes]],
        traces: Sequence[tuple[int, bytes]] = (),
        headers: Sequence[wire.HeaderRun] = (),
        chunk: tuple[int, int, int] = WHOLE,
    ) -> Bundle:
        """Write messages `first`, `first` + 1, ..., as wire.build_bundle does."""
        return wire.build_bundle(
            origin=self._keys.key,
            instance=self._keys.node_id.instance,
            epoch=self.epoch,
            first=first,
            messages=messages,
            zstd_level=self._zstd_level,
            zstd_bytes_min=self._zstd_bytes_min,
            previous=self._previous() if first == 1 else None,
            chunk=chunk,
            traces=traces,
            headers=headers,
            **self.sign(Kind.BUNDLE),
        )
