"""Broadcast receipts: the message ID, and a way to wait for delivery confirmations.

"Coverage" is the set of members that have confirmed a message; see proto/flow/coverage.py.
"""

import math
import time
from collections.abc import Awaitable, Callable, Collection
from numbers import Integral
from typing import TYPE_CHECKING, Any

import attrs

from plumtree_quic.api.dead_letters import retry_obstacle
from plumtree_quic.api.results import Coverage
from plumtree_quic.api.work import check_group_name, check_identities, check_kept_by
from plumtree_quic.concurrency.fork import NotPicklable
from plumtree_quic.config.arguments import check_number, check_timeout, invalid_argument
from plumtree_quic.errors import LocalProtocolError, NotCovered
from plumtree_quic.frozen import Draft
from plumtree_quic.ids import MemberKey, MessageId, member_key
from plumtree_quic.runtime.state import NodeState

if TYPE_CHECKING:
    from plumtree_quic.driver.driver import Driver


@attrs.frozen
class Receipt(NotPicklable):
    """Confirms that a broadcast was accepted and assigned a sequence number.

    Attributes:
        id: the message's ID; for `broadcast_many`, the ID of the first message. The ID's epoch can
            still increase while the node is joining.
    """

    id: MessageId
    # The last sequence number. A large message or a `broadcast_many` call uses more than one.
    _last: int = attrs.field(eq=False, repr=False)
    # Returns the driver, or raises if the node is not running.
    _running: "Callable[[], Driver]" = attrs.field(eq=False, repr=False)
    _state: NodeState | None = attrs.field(default=None, eq=False, repr=False)
    _topic: str = attrs.field(default="", eq=False, repr=False)
    _headers: bytes = attrs.field(default=b"", eq=False, repr=False)

    async def covered(
        self,
        enough: int | float = 1.0,
        timeout: float = 10.0,  # noqa: ASYNC109
    ) -> Coverage:
        """Wait until enough other members confirm the message (all messages, for `broadcast_many`).

        Call this soon after broadcasting. Members that joined after the message was sent count
        toward the total, but may never receive it. Concurrent calls share their queries.

        A member confirms even a message that it rejected (in `validate`, or because of its topic or
        size). A member with a durable store confirms an accepted message only after writing it to
        disk. A member that is allowed to relay can forward the message for as long as it retains
        it; with the default `sign` setting, it can do so even after this node has stopped. On a
        private topic, this also waits until at least one reader has fetched the key.

        Args:
            enough: a number of members (an int), or a fraction of the live members (a float up to
                1.0). Any fraction is satisfied if no other member is alive.
            timeout: how long to wait, in seconds.

        Raises:
            NotCovered: too few members confirmed within `timeout`; its `missing` attribute lists
                the members that did not.
            ConfigError: an argument is out of range.
            NodeClosed: the node was shut down.
        """
        return await self._covered(self._last, enough, timeout)

    async def accepted_by(
        self,
        group: str,
        timeout: float = 10.0,  # noqa: ASYNC109
        *,
        replicas: str | Collection[str] | None = None,
    ) -> None:
        """Wait until a replica of a queue group holds the message, or has handled it.

        For `broadcast_many`, this waits for all messages. Unlike `covered`, it does not count a
        replica that has rejected or dropped the message.

        Args:
            group: the name of a group without `durable=False`.
            timeout: how long to wait, in seconds.
            replicas: identity patterns, such as "/node/billing". Any member can advertise a group's
                name. By default, every identity that does must accept the message; with this
                argument, other identities are ignored, unless they share a matching one's ledger.

        Raises:
            NotCovered: the message was dropped or has expired, or no replica confirmed it within
                `timeout`. After a timeout, the message stays in this node's outbox.
            ConfigError: an argument is invalid.
            NodeClosed: the node was shut down.
        """
        timeout_s = check_timeout(timeout)
        if self._state is None or self._state.acceptance is None:
            raise LocalProtocolError("this receipt was not returned by a broadcast")
        self._state.check_loop()
        reason = await self._state.acceptance().wait(
            name=check_group_name(group),
            replicas=check_identities("replicas", replicas),
            topic=self._topic,
            messages=self._messages,  # the epoch can change while the node is joining
            deadline=math.inf if timeout_s is None else time.monotonic() + timeout_s,
        )
        if reason:
            raise NotCovered(f"group {group!r} has not accepted message {self.id}: {reason}", ())

    def _messages(self) -> tuple[tuple[MemberKey, int], int, int]:
        return (member_key(self.id.origin), self.id.epoch), self.id.seq, self._last

    async def kept_by(
        self,
        keepers: str,
        *,
        group: str,
        copies: int = 2,
        timeout: float = 10.0,  # noqa: ASYNC109
    ) -> None:
        """Wait until enough keepers have the job on disk, or know that it is finished.

        From then on, the job is run or listed as failed as long as one of those disks survives. No
        replica needs to be running. For `broadcast_many`, this waits for all messages. Calls that
        keep failing degrade this node's health.

        Args:
            keepers: the keepers' identity, such as "/node/keeper". Each instance counts once.
            group: a group that they have declared with `publishers`; see `Node.keep_for`.
            copies: how many of them must confirm.
            timeout: how long to wait, in seconds.

        Raises:
            NotCovered: too few have confirmed. The text has each keeper's reason, and `missing`
                lists these keepers. The job was sent, and may still run.
            IdentityConflict: a keeper knows message IDs that this process has not used yet, so the
                node has stopped.
            ConfigError: an argument is invalid.
            NodeClosed: the node was shut down.
        """
        keepers, group, copies = check_kept_by(keepers, group, copies)
        timeout_s = check_timeout(timeout)
        if self._state is None or self._state.confirmations is None:
            raise LocalProtocolError("this receipt was not returned by a broadcast")
        self._state.check_loop()
        confirmations = self._state.confirmations()
        if self._headers and (reason := retry_obstacle(self._headers, self.id.origin, group)):
            now = time.monotonic()
            confirmations.monitor.begin(group, now).on_failed(f"a job's {reason}", now)
            raise NotCovered(f"the job's {reason}; it was sent, and may still run", ())
        await confirmations.wait(
            keepers=keepers,
            group=group,
            topic=self._topic,
            messages=lambda: (self.id.epoch, (self.id.seq, self._last)),
            copies=copies,
            deadline=math.inf if timeout_s is None else time.monotonic() + timeout_s,
        )

    async def _covered(self, last_seq: int, enough: int | float, timeout: float) -> Coverage:  # noqa: ASYNC109
        min_count, min_fraction = _parse_enough(enough)
        timeout_s = check_timeout(timeout)
        count, missing = await self._running().coverage.wait(
            lambda: self.id,
            last_seq,
            min_count=min_count,
            min_fraction=min_fraction,
            timeout_s=timeout_s,
            check_running=self._running,
        )
        return Coverage(count, missing)


class _DraftId(Draft, MessageId):
    __slots__ = ()


class _DraftReceipt(Draft, Receipt):
    __slots__ = ()


def make_receipt(
    state: NodeState, topic: str, epoch: int, first: int, last: int, headers: bytes = b""
) -> Receipt:
    """Return a receipt for messages `first` through `last`.

    It is built as a mutable draft, because setting the fields of a frozen class is slow.
    """
    message_id: Any = _DraftId()
    message_id.origin = state.node_id
    message_id.epoch = epoch
    message_id.seq = first
    message_id.__class__ = MessageId
    draft: Any = _DraftReceipt()
    draft.id = message_id
    draft._last = last
    draft._running = state.driver
    draft._state = state
    draft._topic = topic
    draft._headers = headers
    draft.__class__ = Receipt
    receipt: Receipt = draft
    return receipt


def _parse_enough(enough: object) -> tuple[int, float]:
    """Parse `enough` into (member count, fraction of members), one of which is 0."""
    requirement = "a positive integer, or a fraction above 0.0 and up to 1.0"
    number = check_number("enough", enough, requirement)
    if isinstance(enough, Integral):
        if number >= 1:
            return int(number), 0.0
    elif 0.0 < number <= 1.0:
        return 0, number
    raise invalid_argument("enough", enough, requirement)


def update_epoch(receipt: Receipt, epoch: int) -> None:
    """Update a receipt to the epoch in which its messages are actually sent.

    The ID is replaced rather than mutated, because the caller may be using it as a dict key.
    """
    if receipt.id.epoch != epoch:
        object.__setattr__(receipt, "id", attrs.evolve(receipt.id, epoch=epoch))


def covered_through(
    one: Receipt, other: Receipt, enough: int | float, timeout_s: float
) -> Awaitable[Coverage]:
    """Like `Receipt.covered`, for both receipts' messages and every message in between."""
    first = min(one, other, key=lambda receipt: receipt.id.seq)
    return first._covered(max(one._last, other._last), enough, timeout_s)
