"""Connects the keys of private topics to a node's store, which may not support them."""

from functools import partial

from plumtree_quic.messages.keys import KeyRef
from plumtree_quic.security.private.keyring import Keyring
from plumtree_quic.store.contract import KeyStore, MessageStore, Recovered
from plumtree_quic.store.overdue import OverdueStore, with_overdue


def private_topics_error(store: MessageStore | None, *, signs: bool) -> str:
    """Return why a node cannot publish or read private topics, or "" if it can."""
    if not signs:
        # Without a signature, a relay could substitute its own key ID.
        return 'private topics require sign="all"'
    if store is not None and store.durable and not isinstance(store, KeyStore):
        return (
            f"{type(store).__name__} would lose the keys of private topics on restart; add "
            "put_key and forget_key to it (see plumtree_quic.store.contract.KeyStore)"
        )
    return ""


def open_keyring(store: object, recovered: Recovered, max_age_s: float) -> Keyring:
    """Return a keyring that saves its keys in `store`, if that is possible."""
    if isinstance(store, KeyStore):
        overdue_keys = partial(_overdue_keys, with_overdue(store))
        return Keyring(max_age_s, recovered.keys, store.put_key, store.forget_key, overdue_keys)
    return Keyring(max_age_s, (), lambda _: None, lambda _: None)


def _overdue_keys(store: OverdueStore | None) -> set[KeyRef] | None:
    if store is None:
        return None
    keys = store.kept.sweep()
    return keys if store.interests else None
