"""Connects the keys of private topics to a node's store."""

from functools import partial

from plumtree_quic.messages.keys import KeyRef
from plumtree_quic.security.private.keyring import Keyring
from plumtree_quic.store.contract import MessageStore, Recovered


def private_topics_error(*, signs: bool) -> str:
    """Return why a node cannot publish or read private topics, or "" if it can."""
    # Without a signature, a relay could substitute its own key ID.
    return "" if signs else 'private topics require sign="all"'


def open_keyring(store: MessageStore | None, recovered: Recovered, max_age_s: float) -> Keyring:
    """Return a keyring that saves its keys in `store`, if there is one."""
    if store is None:
        return Keyring(max_age_s, (), lambda _: None, lambda _: None)
    overdue_keys = partial(_overdue_keys, store)
    return Keyring(max_age_s, recovered.keys, store.put_key, store.forget_key, overdue_keys)


def _overdue_keys(store: MessageStore) -> set[KeyRef] | None:
    keys = store.kept.sweep()
    return keys if store.interests else None
