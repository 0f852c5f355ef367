"""Protocol settings (`PlumtreeConfig`) and node settings (`NodeSettings`).

Configuration objects are immutable and validated on construction. A `ConfigError` names the field,
the value and the allowed values. `attrs.evolve` returns a modified, revalidated copy.

Durations are floats in seconds. As strings they may have a unit: ``200ms``, ``1.5s``, ``2m``,
``1h``, ``1d``. The string ``none`` means None. Stray whitespace and quotes from env files and
shells are stripped, and ``~`` and ``$NAME`` in paths are expanded.

Settings come from four sources, in order of precedence: command-line arguments, the environment,
the configuration file and the preset. `Settings` records each value and its source. A field's
environment variable is ``PLUMTREE_<FIELD>``, or ``PLUMTREE_<SECTION>__<FIELD>`` within a section
(``PLUMTREE_SYNC__SYNC_INTERVAL=1m``). ``PLUMTREE_PRESET`` selects the preset, and
``PLUMTREE_CONFIG`` names a TOML configuration file::

    [node]
    listen = "10.0.0.5:7946"

    [plumtree]
    preset = "lan"
    ihave_interval = "50ms"

    [plumtree.sync]
    sync_interval = "1m"

Setting names and presets follow the deployment guide of the Rust crate memberlist-plumtree.
Defaults marked "(guide)" come from that guide. Those marked "(estimate)" have not been measured.
"""

from plumtree_quic.config.node import NodeSettings, env_var_name, flag_name
from plumtree_quic.config.protocol import (
    PROTOCOL_PATHS,
    CompressionConfig,
    HealthConfig,
    PlumtreeConfig,
    StorageConfig,
    SyncConfig,
)
from plumtree_quic.config.raw import RawValue, Written, parse_duration, unknown_name_error
from plumtree_quic.config.settings import Setting, Settings
from plumtree_quic.config.sources import NODE_ENVIRONMENT, PRESETS

__all__ = [
    "NODE_ENVIRONMENT",
    "PRESETS",
    "PROTOCOL_PATHS",
    "CompressionConfig",
    "HealthConfig",
    "NodeSettings",
    "PlumtreeConfig",
    "RawValue",
    "Setting",
    "Settings",
    "StorageConfig",
    "SyncConfig",
    "Written",
    "env_var_name",
    "flag_name",
    "parse_duration",
    "unknown_name_error",
]
