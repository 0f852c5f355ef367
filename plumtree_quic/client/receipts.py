"""What a client's broadcast returns: the message's id, and a way to wait until members have it."""

from typing import TYPE_CHECKING

import attrs

from plumtree_quic.client import calls
from plumtree_quic.client.arguments import seconds
from plumtree_quic.client.thread_driver import ThreadDriver
from plumtree_quic.ids import MessageId

if TYPE_CHECKING:
    from plumtree_quic.api.results import Coverage
    from plumtree_quic.client.connection import Connection
    from plumtree_quic.client.session import Link


@attrs.frozen
class ClientReceipt:
    """A node has accepted a broadcast of this program.

    id: the id of the message; for `broadcast_many` that of the first one.
    """

    id: MessageId
    _connection: "Connection" = attrs.field(eq=False, repr=False)
    _numbers: "dict[Link, list[int]]" = attrs.field(eq=False, repr=False)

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
        return await calls.covered(self._numbers, enough)(self._connection, seconds(timeout))


class BlockingClientReceipt:
    """A node has accepted a broadcast of this program.

    id: the id of the message; for `broadcast_many` that of the first one.
    """

    def __init__(self, client: object, sent: calls.Sent) -> None:
        self.id, self._connection, self._numbers = sent
        self._client = client  # a client that is garbage collected disconnects

    def covered(self, enough: int | float = 1.0, timeout: float = 10.0) -> "Coverage":
        """Wait until enough members have the message, as `Receipt.covered` does.

        Raises:
            NotCovered: fewer members had it after `timeout` seconds; `missing` names the others.
            ReplyLost: the connection that sent the message has ended, and no other one can tell.
            LocalProtocolError: this client has made 1,024 later calls that broadcast.
                A large `broadcast_many` makes several.
        """
        work, driver = calls.covered(self._numbers, enough), self._connection.driver
        assert isinstance(driver, ThreadDriver)
        return driver.run(work(self._connection, seconds(timeout)))
