"""What a caller learns from a handler: its validated reply, or a failure that reveals nothing.

An exception's text can hold a password or a customer's data, and by default any member may call a
handler. The caller therefore gets a random reference to the log record instead.
"""

import os

from plumtree_quic.config.arguments import check_bytes
from plumtree_quic.errors import (
    CauseLog,
    ConfigError,
    MessageTooLarge,
    RejectedPayload,
    is_public,
    mark_public,
)
from plumtree_quic.wire import pack_failure, read_failure


def check_reply(reply: object, max_bytes: int) -> bytes:
    """Validate a reply. Raises TypeError or MessageTooLarge, which the RPC caller receives."""
    try:
        checked = reply if type(reply) is bytes else check_bytes("reply", reply)
    except ConfigError as error:
        raise mark_public(TypeError(str(error)))
    if len(checked) > max_bytes:
        problem = f"reply of {len(checked)} bytes exceeds the limit of {max_bytes}"
        raise mark_public(MessageTooLarge(problem))
    return checked


def new_reference() -> str:
    """Return the text that identifies one failed call, in the log and for the caller."""
    return f"reference {os.urandom(8).hex()}"


def encode_failure(error: BaseException, reference: str) -> bytes:
    """Encode an exception from user code as the payload of a FAILURE."""
    kind = "InvalidPayload" if isinstance(error, RejectedPayload) else type(error).__name__
    try:
        text = str(error) if is_public(error) else reference
    except Exception:
        text = reference  # a subclass's `__str__` has failed
    payload = pack_failure(kind, text)
    CauseLog.record(read_failure(payload), error)
    return payload
