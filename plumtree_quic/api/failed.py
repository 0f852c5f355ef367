"""The jobs of a declared group that have failed."""

import attrs

from plumtree_quic.frozen import unpickle_with_defaults
from plumtree_quic.ids import MessageId


@unpickle_with_defaults
@attrs.frozen
class FailedMessage:
    """A job that stays with its publisher or named keepers until it is retried or discarded.

    Example::

        async with Node(quic, listen="127.0.0.1:0", store=MemoryStore()) as web:
            web.keep_for("billing", topics="charges", replicas="/node/billing")
            jobs: list[FailedMessage] = await web.failed("billing")

    Attributes:
        id: the ID of the message, as in the replica's log.
        topic: its topic.
        published_at: when it was published or last retried, as a Unix time. None if a client asks
            a node that is too old to report it. Comparisons ignore it.
    """

    id: MessageId
    topic: str
    published_at: float | None = attrs.field(default=None, eq=False)
