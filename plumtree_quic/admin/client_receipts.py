"""The receipts that a node keeps for a client's "covered", "accepted_by" and "kept_by" calls.

A client queues these calls once it has no free slot, and its broadcasts overtake them. The node
cannot see that queue, so it keeps more receipts for any client that has made such a call.
"""

from collections import OrderedDict

from plumtree_quic.errors import LocalProtocolError
from plumtree_quic.pubsub.receipt import Receipt

# Every client has this many, whatever the others do.
MIN_RECEIPTS = 1_024
# Divided equally among the clients that ask for confirmations. A receipt takes about 500 bytes,
# or 1,800 with the longest topic and headers.
SHARED_RECEIPTS = 65_536


class ReceiptTable:
    """The receipts of one client's latest publish calls, by call number.

    Args:
        sharers: the node's tables that divide SHARED_RECEIPTS. A table joins on its first lookup.
    """

    def __init__(self, sharers: set["ReceiptTable"]) -> None:
        self._sharers = sharers
        self._receipts: OrderedDict[int, Receipt] = OrderedDict()

    def add(self, number: int, receipt: Receipt) -> None:
        """Keep a receipt, and evict the oldest if the table is full."""
        self._receipts[number] = receipt
        self._receipts.move_to_end(number)  # call numbers can be reused
        self._trim()

    def look_up(self, number: int) -> Receipt:
        """Return a publish call's receipt. Raises LocalProtocolError if it has been evicted."""
        if self not in self._sharers:
            self._sharers.add(self)
            for table in self._sharers:
                table._trim()  # an idle client would otherwise keep its larger share
        if number not in self._receipts:
            raise LocalProtocolError(
                f"this broadcast is too old: the node tracks only this client's last "
                f"{len(self._receipts):,} publish calls; wait for confirmations in smaller batches"
            )
        return self._receipts[number]

    def close(self) -> None:
        """Return this table's share to the other clients."""
        self._sharers.discard(self)

    def _trim(self) -> None:
        share = SHARED_RECEIPTS // len(self._sharers) if self in self._sharers else 0
        while len(self._receipts) > max(share, MIN_RECEIPTS):
            self._receipts.popitem(last=False)
