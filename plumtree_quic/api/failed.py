"""The jobs of a declared group that have failed."""

import attrs

from plumtree_quic.ids import MessageId


@attrs.frozen
class FailedMessage:
    """A job that stays in its publisher's outbox until it is retried or discarded.

    Example::

        async with Node(quic, listen="127.0.0.1:0", store=MemoryStore()) as web:
            web.keep_for("billing", topics="charges", replicas="/node/billing")
            jobs: list[FailedMessage] = await web.failed("billing")

    Attributes:
        id: the ID of the message, as in the replica's log.
        topic: its topic.
    """

    id: MessageId
    topic: str
