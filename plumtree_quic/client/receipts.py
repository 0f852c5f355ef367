"""What a client's broadcast returns: the message's id, and a way to wait until members have it."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any

import attrs

from plumtree_quic.errors import LinkError, ReplyLost
from plumtree_quic.ids import MessageId

if TYPE_CHECKING:
    from plumtree_quic.client.thread import ClientThread
    from plumtree_quic.node.receipt import Coverage


@attrs.frozen
class ClientReceipt:
    """A node has accepted a broadcast of this program.

    id: the id of the message; for `broadcast_many` that of the first one.
    """

    id: MessageId
    # Asks the node who has the messages: one function for each connection that sent some.
    _asks: "Sequence[Callable[[dict[str, Any], float], Awaitable[Coverage]]]" = attrs.field(
        eq=False, repr=False
    )

    async def covered(
        self,
        enough: int | float = 1.0,
        timeout: float = 10.0,  # noqa: ASYNC109
    ) -> "Coverage":
        """Wait until enough members have the message, as `Receipt.covered` does.

        Raises:
            NotCovered: fewer members had it after `timeout` seconds; `missing` names the others.
            ReplyLost: the connection that sent the message has ended, and no other one can tell.
            LocalProtocolError: this client has made 1,024 later calls that broadcast.
                A large `broadcast_many` makes several.
        """
        from plumtree_quic.client.checks import seconds
        from plumtree_quic.node.receipt import Coverage

        wanted = {"count" if isinstance(enough, int) else "part": enough}
        within_s = seconds(timeout)
        try:
            found = await asyncio.gather(*(ask(wanted, within_s) for ask in self._asks))
        except (LinkError, ReplyLost):
            # Their texts would speak of this call, and not of the message.
            raise ReplyLost("the node that took the message has ended, and no other one can tell")
        missing = tuple(dict.fromkeys(each for part in found for each in part.missing))
        return Coverage(min(part.count for part in found), missing)


class BlockingClientReceipt:
    """A node has accepted a broadcast of this program.

    id: the id of the message; for `broadcast_many` that of the first one.
    """

    def __init__(self, client: object, receipt: ClientReceipt, thread: "ClientThread") -> None:
        self.id: MessageId = receipt.id
        self._client = client  # its thread ends when nobody holds it
        self._receipt = receipt
        self._thread = thread

    def covered(self, enough: int | float = 1.0, timeout: float = 10.0) -> "Coverage":
        """Wait until enough members have the message, as `Receipt.covered` does.

        Raises:
            NotCovered: fewer members had it after `timeout` seconds; `missing` names the others.
            ReplyLost: the connection that sent the message has ended, and no other one can tell.
            LocalProtocolError: this client has made 1,024 later calls that broadcast.
                A large `broadcast_many` makes several.
        """
        return self._thread.wait(self._receipt.covered(enough, timeout))
