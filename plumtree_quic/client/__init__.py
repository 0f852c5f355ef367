"""Clients that let local processes share one running node over a Unix socket (docs/clients.md)."""

import os

from plumtree_quic.errors import ConfigError, looks_like_file_contents, quote, redact
lazy from plumtree_quic.config import PlumtreeConfig, sources

# Default subscription buffer limits, in messages and in bytes. `Node.subscribe` uses the same.
DEFAULT_BUFFER = 262_144
DEFAULT_BUFFER_BYTES = 256 << 20


def resolve_state_dir(state_dir: str | os.PathLike[str] | None) -> str:
    """Return `state_dir` or the configured directory. Raises ConfigError if neither is usable."""
    if state_dir is None:
        state_dir = sources.read_state_dir(PlumtreeConfig)
    if not state_dir:
        raise ConfigError("no node specified: pass its state directory or set PLUMTREE_STATE_DIR")
    path = os.fspath(state_dir)
    # Catch a secret that was passed by mistake, before it can appear in an error about a path.
    if (looks_like_file_contents(path) or redact(path) != path) and not os.path.lexists(path):
        raise ConfigError(f"state_dir={quote(path)}: must be a directory, not a key or a password")
    return path
