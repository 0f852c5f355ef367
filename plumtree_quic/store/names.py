"""Gives each local user a separate namespace and quota for durable subscription names.

A store identifies a subscription by a string key. For the owner (the user who runs the node), the
key is the subscription's name. For a guest (another user, admitted by the `socket_group` setting),
the key is "<uid><NUL><name>". Names cannot contain a NUL, so keys never collide.
"""

from collections import Counter
from collections.abc import Iterable

from plumtree_quic.errors import StoreError
from plumtree_quic.store.contract import BOOKMARK_NAME, check_reader

MAX_GUEST_USERS = 64
"""Maximum guests in one store. The owner and each guest may have READERS_MAX subscriptions."""
_SEPARATOR = "\0"


def reader_key(name: str, uid: int | None) -> str:
    """Return the store key for a name. `uid` identifies a guest, or is None for the owner.

    Raises:
        StoreError: the name is invalid or reserved.
    """
    if _SEPARATOR in name:
        check_reader(name, 0)  # raises, because NUL is a control character
    if name == BOOKMARK_NAME:
        raise StoreError(f"the durable subscription name {name!r} is reserved; use another one")
    return name if uid is None else f"{uid}{_SEPARATOR}{name}"


def split_key(key: str) -> tuple[int | None, str]:
    """Split a key into (uid, name). The uid is None for the owner."""
    uid, separator, name = key.partition(_SEPARATOR)
    return (int(uid), name) if separator and uid.isdecimal() else (None, key)


def check_new_key(key: str, existing: Iterable[str]) -> None:
    """Raise StoreError if the name in `key` is invalid, or adding `key` would exceed a limit."""
    uid, name = split_key(key)
    count_by_uid = Counter(split_key(each)[0] for each in existing if each != BOOKMARK_NAME)
    check_reader(name, count_by_uid[uid])
    guest_uids = count_by_uid.keys() - {None}
    if uid is not None and uid not in guest_uids and len(guest_uids) >= MAX_GUEST_USERS:
        raise StoreError(
            f"uid {uid} cannot create a durable subscription: the limit is {MAX_GUEST_USERS} users "
            "besides the node's owner; delete one user's subscriptions with Node.forget_reader"
        )
