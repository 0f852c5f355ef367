"""Every setting: those of the protocol (`PlumtreeConfig`) and those of a node (`NodeSettings`).

Configurations are frozen, and they check their values when they are made. `ConfigError` names the
field, the value and what is allowed. `attrs.evolve` makes a changed copy and checks it again.

Durations are seconds as float. In texts they may have a unit: ``200ms``, ``1.5s``, ``2m``, ``1h``.
``none`` stands for None. Spaces and quotes that env files and shells leave around a text are
removed, and paths are expanded.

A setting can stand in four places, and the first one counts: an argument of the command line, the
environment, the configuration file, the preset. `Settings` has every setting and its place. The
variable of a field is ``PLUMTREE_<FIELD>``, or ``PLUMTREE_<GROUP>__<FIELD>`` within a group
(``PLUMTREE_SYNC__SYNC_INTERVAL=1m``). ``PLUMTREE_PRESET`` names the preset, and ``PLUMTREE_CONFIG``
names the file, which is TOML::

    [node]
    listen = "10.0.0.5:7946"

    [plumtree]
    preset = "lan"
    ihave_interval = "50ms"

    [plumtree.sync]
    sync_interval = "1m"

Sources of the defaults: "guide" is the deployment guide of the Rust crate memberlist-plumtree, from
which names and presets come. "guess" marks a value that nobody has measured.
"""

from plumtree_quic.config.node import NodeSettings, flag_of, variable_of
from plumtree_quic.config.protocol import (
    PROTOCOL_PATHS,
    CompressionConfig,
    HealthConfig,
    PlumtreeConfig,
    StorageConfig,
    SyncConfig,
)
from plumtree_quic.config.raw import Written, parse_duration, unknown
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
    "Setting",
    "Settings",
    "StorageConfig",
    "SyncConfig",
    "Written",
    "flag_of",
    "parse_duration",
    "unknown",
    "variable_of",
]
