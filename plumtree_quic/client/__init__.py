"""Lets many programs of a host use one running node, over a Unix socket (docs/clients.md)."""

import os

from plumtree_quic.errors import ConfigError, is_document, quote, redact

# How far a subscription may be behind by default, as in `Node.subscribe`.
BUFFER = 262_144
BUFFER_BYTES = 256 << 20


def directory_of(state_dir: str | os.PathLike[str] | None) -> str:
    """Return the state directory of the node to use. Raises ConfigError without one."""
    found = state_dir if state_dir is not None else os.environ.get("PLUMTREE_STATE_DIR")
    if not found:
        raise ConfigError(
            "no node is named: pass its state directory, or set PLUMTREE_STATE_DIR to it"
        )
    path = os.fspath(found)
    if (is_document(path) or redact(path) != path) and not os.path.lexists(path):
        raise ConfigError(f"state_dir={quote(path)}: must be a directory, not a key or a password")
    return path
