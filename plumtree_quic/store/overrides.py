"""Detects a store whose overrides, such as encryption, do not cover its outbox."""

import logging
from inspect import getattr_static

from plumtree_quic.errors import ConfigError
from plumtree_quic.store.contract import MessageStore

logger = logging.getLogger("plumtree_quic")

# A method, its counterpart in the outbox, and what both write.
_COUNTERPARTS = (
    ("put_key", "put_outbox_value", "the keys of private topics"),
    ("put", "put_outbox_row", "messages"),
)


def check_wrapper(store: MessageStore) -> None:
    """Raise ConfigError if the outbox would bypass a wrapper's own method through `__getattr__`."""
    for method, counterpart, data in _COUNTERPARTS:
        is_defined = getattr_static(store, method, None) is not None
        if store.durable and is_defined and getattr_static(store, counterpart, None) is None:
            raise ConfigError(
                f"the store {type(store).__name__} defines {method} but not {counterpart}, so the "
                f"outbox would write {data} directly to the store that it wraps; define "
                f"{counterpart} too, for example to encrypt them"
            )


def warn_if_bypassed(store: MessageStore) -> None:
    """Log a warning for each overridden method whose data the outbox also writes to disk."""
    for method, counterpart, data in _COUNTERPARTS:
        if store.durable and _overrides_only(store, method, counterpart):
            logger.warning(
                "%s overrides %s, but the outbox of durable groups writes %s without calling it; "
                "override %s too, for example to encrypt them",
                type(store).__name__,
                method,
                data,
                counterpart,
                extra={"event": "store.bypassed"},
            )


def _overrides_only(store: MessageStore, method: str, counterpart: str) -> bool:
    """Return whether `method` replaces one that was defined together with `counterpart`."""
    # A wrapper may forward `counterpart` to another store.
    target = getattr(getattr(store, counterpart), "__self__", None)
    owner = next((cls for cls in type(target).__mro__ if counterpart in vars(cls)), None)
    original = vars(owner).get(method) if owner else None
    actual = getattr(store, method)
    return original is not None and getattr(actual, "__func__", actual) is not original
