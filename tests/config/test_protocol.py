"""PlumtreeConfig: presets, validation, and parsing from the environment and TOML."""

import re
from pathlib import Path

import attrs
import pytest

from plumtree_quic.config import (
    NODE_ENVIRONMENT,
    CompressionConfig,
    HealthConfig,
    PlumtreeConfig,
    StorageConfig,
    SyncConfig,
    parse_duration,
)
from plumtree_quic.errors import ConfigError, quote

PRESET_VALUES = {
    # field: default, lan, wan, large_cluster
    "max_peers": (None, None, None, None),
    "eager_fanout": (3, 3, 4, 5),
    "lazy_fanout": (6, 6, 8, 10),
    "ihave_interval": (0.1, 0.05, 0.2, 0.15),
    "message_cache_ttl": (60, 30, 120, 90),
    "message_cache_max_size": (None,) * 4,
    "join_buffer_size": (10_000, 10_000, 20_000, 50_000),
    "optimization_threshold": (3, 2, 4, 5),
    "ihave_batch_size": (16, 8, 16, 32),
    "graft_timeout": (0.5, 0.2, 1.0, 0.75),
    "max_message_size": (65_536,) * 4,
    "graft_rate_limit_per_second": (10, 20, 5, 10),
    "graft_rate_limit_burst": (20, 40, 15, 30),
    "graft_max_retries": (5, 3, 7, 5),
    "maintenance_interval": (2, 1, 5, 3),
    "maintenance_jitter": (0.5, 0.2, 1.0, 0.75),
    "use_hash_ring": (False, False, True, True),
    "protect_ring_neighbors": (True, False, True, True),
    "max_protected_neighbors": (4, 2, 4, 4),
    "max_eager_peers": (None, None, None, 8),
    "max_lazy_peers": (None, None, None, 50),
    "max_instances": (1_000,) * 4,
    "zone": ("",) * 4,
    "sync": (SyncConfig(enabled=True, sync_interval=30.0, max_batch_size=100),) * 4,
    # The deployment guide's values. It does not specify max_bytes or synchronous.
    "storage": (
        StorageConfig(
            enabled=False,
            retention=300.0,
            max_messages=None,
            max_bytes=256 << 20,
            synchronous="full",
        ),
    )
    * 4,
    "compression": (
        CompressionConfig(enabled=False, algorithm="zstd", level=3, min_payload_size=256),
        CompressionConfig(enabled=False, algorithm="zstd", level=3, min_payload_size=256),
        CompressionConfig(enabled=True, algorithm="zstd", level=3, min_payload_size=256),
        CompressionConfig(enabled=True, algorithm="zstd", level=3, min_payload_size=256),
    ),
    "health": (
        HealthConfig(
            graft_failure_rate_unhealthy=0.8,
            graft_failure_rate_degraded=0.3,
            pending_grafts_degraded=50,
            cache_utilization_degraded=0.95,
            min_peers_degraded=3,
            repair_rate_degraded=0.5,
            loop_lag_degraded=2.0,
            certificate_degraded=604_800.0,
            crl_degraded=604_800.0,
            certificate_unhealthy=3_600.0,
        ),
    )
    * 4,
    "probe_interval": (1, 1, 2, 1),
    "probe_timeout": (0.5, 0.5, 1.5, 0.75),
    "suspicion_timeout": (5, 5, 10, 8),
    "bundle_messages_max": (1_024,) * 4,
    "bundle_bytes_max": (61_440,) * 4,
    "linger": (0.0,) * 4,
    "sign": ("all",) * 4,
    "require_private": ((),) * 4,
    "engine": ("auto",) * 4,
    "lane_window": (262_144,) * 4,
    "group_max_messages": (262_144,) * 4,
    "group_max_bytes": (268_435_456,) * 4,
    "shutdown_timeout": (10.0,) * 4,
}
FACTORIES = (
    PlumtreeConfig,
    PlumtreeConfig.lan,
    PlumtreeConfig.wan,
    PlumtreeConfig.large_cluster,
)


@pytest.mark.parametrize("column", range(4), ids=("default", "lan", "wan", "large_cluster"))
def test_preset_has_the_values_of_the_deployment_guide(column):
    actual = attrs.asdict(FACTORIES[column](), recurse=False)
    assert actual == {field: values[column] for field, values in PRESET_VALUES.items()}


@pytest.mark.parametrize("make", FACTORIES)
def test_preset_accepts_keyword_overrides(make):
    config = make(eager_fanout=2, compression=CompressionConfig(level=9))
    assert (config.eager_fanout, config.compression.level) == (2, 9)


def test_config_is_frozen_and_hashable():
    config = PlumtreeConfig()
    with pytest.raises(attrs.exceptions.FrozenInstanceError):
        config.eager_fanout = 4
    assert hash(config) == hash(PlumtreeConfig())


def test_evolve_validates_the_copy():
    config = attrs.evolve(PlumtreeConfig.lan(), ihave_interval=1)
    assert config.ihave_interval == 1.0
    assert type(config.ihave_interval) is float
    with pytest.raises(ConfigError, match="ihave_interval"):
        attrs.evolve(config, ihave_interval=0)


INVALID = {
    "max_peers": (1, 257, 0, -1, "16", 16.0, True),
    "eager_fanout": (0, 65, -3, 3.0, "3", None, True),
    "lazy_fanout": (0, 65),
    "ihave_interval": (0, -0.1, 61, float("nan"), float("inf"), "50ms", None, True),
    "message_cache_ttl": (0, 86_401),
    "message_cache_max_size": (0, 10_000_001),
    "join_buffer_size": (0, 10_000_001, None),
    "optimization_threshold": (-1, 256),
    "ihave_batch_size": (0, 65),
    "graft_timeout": (0, 61),
    "max_message_size": (0, 67_108_865),
    "graft_rate_limit_per_second": (0, -1, float("inf")),
    "graft_rate_limit_burst": (0,),
    "graft_max_retries": (-1, 17),
    "maintenance_interval": (-1, 0.01, 3_601),
    "maintenance_jitter": (-0.1, 3_601),
    "use_hash_ring": (1, "yes", None),
    "protect_ring_neighbors": (0,),
    "max_protected_neighbors": (1, 3, 5, False),
    "max_eager_peers": (0, 4_097),
    "max_lazy_peers": (0, 4_097),
    "max_instances": (0, 10_001, None),
    "zone": ("z" * 65, "ä" * 33, "eu\n1", "eu\u202e1", "\ud800", None, 1, b"eu"),
    "sync": (None, {"enabled": True}, HealthConfig()),
    "storage": (None, SyncConfig()),
    "compression": (None,),
    "health": (None,),
    "probe_interval": (0, 61),
    "probe_timeout": (0, 61),
    "suspicion_timeout": (0, 601),
    "bundle_messages_max": (0, 1_025),
    "bundle_bytes_max": (1_023, 61_441),
    "linger": (-0.001, 11),
    "sign": ("none", "ALL", "", True, None),
    "require_private": ("pay.**", None, (1,), True),
    "engine": ("rust", "", None, True),
    "lane_window": (139_263, 16_777_217),
    "group_max_messages": (0, 100_000_001),
    "group_max_bytes": (0, (1 << 40) + 1),
    "shutdown_timeout": (0, 301),
}
INVALID_NESTED = {
    (SyncConfig, "enabled"): ("true", 1),
    (SyncConfig, "sync_interval"): (0, 86_401),
    (StorageConfig, "enabled"): (None, 1),
    (StorageConfig, "in_memory"): (None, 1),
    (StorageConfig, "retention"): (0.5, 30 * 86_400 + 1),
    (StorageConfig, "max_messages"): (0, 100_000_001),
    (StorageConfig, "max_bytes"): (1 << 19, (1 << 40) + 1),
    (StorageConfig, "synchronous"): ("off", None),
    (SyncConfig, "max_batch_size"): (0, 4_097),
    (CompressionConfig, "enabled"): (None,),
    (CompressionConfig, "algorithm"): ("gzip", "", None),
    (CompressionConfig, "level"): (0, 23),
    (CompressionConfig, "min_payload_size"): (-1, 61_441),
    (HealthConfig, "graft_failure_rate_unhealthy"): (-0.1, 1.1, float("nan")),
    (HealthConfig, "graft_failure_rate_degraded"): (-0.1, 1.1),
    (HealthConfig, "pending_grafts_degraded"): (-1,),
    (HealthConfig, "cache_utilization_degraded"): (-0.1, 1.1),
    (HealthConfig, "min_peers_degraded"): (-1, 257),
    (HealthConfig, "repair_rate_degraded"): (-0.1, 1.1),
    (HealthConfig, "loop_lag_degraded"): (0, 3_601),
    (HealthConfig, "crl_degraded"): (-1, 367 * 86_400),
    (HealthConfig, "certificate_degraded"): (-1, 367 * 86_400),
    (HealthConfig, "certificate_unhealthy"): (-1, 367 * 86_400),
}
CASES = [
    (PlumtreeConfig, field, value) for field, values in INVALID.items() for value in values
] + [(part, field, value) for (part, field), values in INVALID_NESTED.items() for value in values]


@pytest.mark.parametrize(("make", "field", "value"), CASES)
def test_invalid_value_error_names_field_value_and_range(make, field, value):
    with pytest.raises(ConfigError) as caught:
        make(**{field: value})
    assert str(caught.value).startswith(f"{field} is {quote(value)}; allowed: ") or (
        # Integers have been converted to floats by then.
        str(caught.value).startswith(f"{field} is {float(value)!r}; allowed: ")
    )


def test_every_field_has_an_invalid_test_value():
    assert set(INVALID) == {field.name for field in attrs.fields(PlumtreeConfig)}
    for part in (SyncConfig, CompressionConfig, HealthConfig):
        named = {field for kind, field in INVALID_NESTED if kind is part}
        assert named == {field.name for field in attrs.fields(part)}


def test_max_peers_is_at_least_the_sum_of_the_fanouts():
    with pytest.raises(ConfigError, match=r"max_peers is 8; .* eager_fanout \+ lazy_fanout.* 9"):
        PlumtreeConfig(max_peers=8)
    assert PlumtreeConfig(max_peers=9).max_peers == 9


def test_probe_timeout_must_fit_in_probe_interval():
    with pytest.raises(ConfigError, match=r"probe_timeout is 1\.5; .* probe_interval, which is 1"):
        PlumtreeConfig(probe_timeout=1.5)


def test_suspicion_timeout_is_at_least_one_probe_interval():
    with pytest.raises(ConfigError, match=r"suspicion_timeout is 5.0; .* probe_interval"):
        PlumtreeConfig(probe_interval=6, probe_timeout=0.5)


def test_degraded_threshold_comes_before_unhealthy():
    with pytest.raises(ConfigError, match=r"graft_failure_rate_degraded is 0.9; .* 0.8"):
        HealthConfig(graft_failure_rate_degraded=0.9)
    with pytest.raises(ConfigError, match=r"certificate_degraded is 60.0; .* 3600 s"):
        HealthConfig(certificate_degraded=60)


def test_zone_is_any_printable_text_up_to_64_bytes():
    for zone in ("", "z" * 64, "ä" * 32, "eu west/1 [a]"):
        assert PlumtreeConfig(zone=zone).zone == zone


def test_maintenance_can_be_disabled():
    assert PlumtreeConfig(maintenance_interval=0).maintenance_interval == 0.0


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("200ms", 0.2),
        ("1.5s", 1.5),
        ("2m", 120.0),
        ("1h", 3600.0),
        ("250us", 0.00025),
        ("3", 3.0),
        (" 0.5 s ", 0.5),
        (".5", 0.5),
        ("1_000", 1000.0),
        ("5e1ms", 0.05),
        ("1d", 86_400),
        ("1.5 d", 129_600),
    ],
)
def test_duration_may_have_a_unit(text, seconds):
    assert parse_duration(text) == pytest.approx(seconds)


def test_retention_may_be_given_in_days():
    config = PlumtreeConfig.from_env({"PLUMTREE_STORAGE__RETENTION": "7d"})
    assert config.storage.retention == 604_800


@pytest.mark.parametrize("text", ["", "s", "5 parsecs", "-1s", "1__0", "1,5s", "٣s", "inf", "1s2"])
def test_invalid_duration_is_rejected(text):
    with pytest.raises(ConfigError, match="not a duration"):
        parse_duration(text)


# --- environment --------------------------------------------------------------------------------


def test_environment_overrides_the_preset():
    config = PlumtreeConfig.from_env(
        {
            "PLUMTREE_PRESET": "wan",
            "PLUMTREE_IHAVE_INTERVAL": "80ms",
            "PLUMTREE_EAGER_FANOUT": " 5 ",
            "PLUMTREE_USE_HASH_RING": "false",
            "PLUMTREE_MAX_PEERS": "20",
            "PLUMTREE_ZONE": " eu-1 ",
            "PLUMTREE_GRAFT_RATE_LIMIT_PER_SECOND": "7.5",
            "PLUMTREE_COMPRESSION__LEVEL": "9",
            "PLUMTREE_SYNC__SYNC_INTERVAL": "2m",
            "HOME": "/nowhere",
        }
    )
    assert config == PlumtreeConfig.wan(
        ihave_interval=0.08,
        eager_fanout=5,
        use_hash_ring=False,
        max_peers=20,
        zone="eu-1",
        graft_rate_limit_per_second=7.5,
        compression=CompressionConfig(enabled=True, level=9),
        sync=SyncConfig(sync_interval=120),
    )


def test_empty_environment_gives_the_defaults():
    assert PlumtreeConfig.from_env({}) == PlumtreeConfig()


def test_process_environment_is_read_by_default(monkeypatch):
    monkeypatch.setenv("PLUMTREE_LINGER", "3ms")
    assert PlumtreeConfig.from_env().linger == 0.003


def test_string_none_is_parsed_as_none():
    config = PlumtreeConfig.from_env(
        {"PLUMTREE_PRESET": "large_cluster", "PLUMTREE_MAX_EAGER_PEERS": "none"}
    )
    assert config.max_eager_peers is None


@pytest.mark.parametrize(
    ("variable", "value", "expected_error"),
    [
        ("PLUMTREE_EAGER_FANOUT", "many", "PLUMTREE_EAGER_FANOUT is 'many'.*an integer"),
        ("PLUMTREE_EAGER_FANOUT", "3.5", "an integer"),
        ("PLUMTREE_EAGER_FANOUT", "none", "an integer"),
        ("PLUMTREE_EAGER_FANOUT", "0", "eager_fanout is 0; allowed"),
        ("PLUMTREE_USE_HASH_RING", "maybe", "true or false"),
        ("PLUMTREE_LINGER", "soon", "PLUMTREE_LINGER.*not a duration"),
        ("PLUMTREE_GRAFT_RATE_LIMIT_PER_SECOND", "2m", "a number"),
        ("PLUMTREE_SYNC__SYNC_INTERVAL", "0", "sync_interval is 0"),
        ("PLUMTREE_PRESET", "wlan", "PLUMTREE_PRESET is 'wlan'.*default, lan, wan"),
    ],
)
def test_invalid_value_error_names_the_variable(variable, value, expected_error):
    with pytest.raises(ConfigError, match=expected_error):
        PlumtreeConfig.from_env({variable: value})


@pytest.mark.parametrize(
    ("variable", "nearest"),
    [
        ("PLUMTREE_EAGER_FANOT", "PLUMTREE_EAGER_FANOUT"),
        ("PLUMTREE_SYNC_INTERVAL", "PLUMTREE_SYNC__SYNC_INTERVAL"),
        ("PLUMTREE_SEED", "PLUMTREE_SEEDS"),
        ("PLUMTREE_eager_fanout", "PLUMTREE_EAGER_FANOUT"),
    ],
)
def test_unknown_variable_is_rejected_with_a_suggestion(variable, nearest):
    with pytest.raises(ConfigError, match=variable) as caught:
        PlumtreeConfig.from_env({variable: "3"})
    assert str(caught.value).endswith(f"did you mean {nearest}?")


def test_ci_variables_are_ignored():
    script = (Path(__file__).parents[2] / ".ci" / "run").read_text()
    variables = re.findall(r"\b(PLUMTREE_\w+)=", script)
    assert "PLUMTREE_ARTEFACTS" in variables
    assert PlumtreeConfig.from_env(dict.fromkeys(variables, "1")) == PlumtreeConfig()


def test_node_command_variables_are_ignored():
    assert PlumtreeConfig.from_env(dict.fromkeys(NODE_ENVIRONMENT, "")) == PlumtreeConfig()


def test_kubernetes_service_variables_are_ignored():
    variables = {
        "PLUMTREE_SERVICE_HOST": "10.0.0.1",
        "PLUMTREE_SERVICE_PORT": "7946",
        "PLUMTREE_SERVICE_PORT_GOSSIP": "7946",
        "PLUMTREE_PORT": "udp://10.0.0.1:7946",
        "PLUMTREE_PORT_7946_UDP": "udp://10.0.0.1:7946",
        "PLUMTREE_PORT_7946_UDP_ADDR": "10.0.0.1",
        "PLUMTREE_PORT_7946_UDP_PORT": "7946",
        "PLUMTREE_PORT_7946_UDP_PROTO": "udp",
        "PLUMTREE_ORDERS_SERVICE_HOST": "10.0.0.1",
        "PLUMTREE_HTTP_PORT": "tcp://[fd00::1]:8080",
    }
    assert PlumtreeConfig.from_env(variables) == PlumtreeConfig()


@pytest.mark.parametrize(
    ("variable", "value"),
    [
        ("PLUMTREE_PORT", "7999"),
        ("PLUMTREE_HTTP_PORT", "8080"),
        ("PLUMTREE_LISTEN_PORT", "1"),
        ("PLUMTREE_PORT_7946_UDP", "7946"),
    ],
)
def test_user_port_variable_is_not_mistaken_for_a_service_variable(variable, value):
    with pytest.raises(ConfigError, match=f"unknown environment variable {variable}"):
        PlumtreeConfig.from_env({variable: value})


# --- TOML ---------------------------------------------------------------------------------------


def toml(tmp_path, text):
    path = tmp_path / "plumtree.toml"
    path.write_bytes(text if isinstance(text, bytes) else text.encode())
    return path


def test_toml_table_overrides_the_preset(tmp_path):
    path = toml(
        tmp_path,
        """
        [other]
        key = 1
        [plumtree]
        preset = "lan"
        ihave_interval = "80ms"
        graft_timeout = 1
        eager_fanout = 5
        max_eager_peers = "none"
        use_hash_ring = true
        zone = "rack 7, Zürich"
        [plumtree.sync]
        enabled = false
        sync_interval = "1m"
        [plumtree.health]
        min_peers_degraded = 1
        """,
    )
    assert PlumtreeConfig.from_toml(str(path)) == PlumtreeConfig.lan(
        ihave_interval=0.08,
        graft_timeout=1.0,
        eager_fanout=5,
        use_hash_ring=True,
        zone="rack 7, Zürich",
        sync=SyncConfig(enabled=False, sync_interval=60),
        health=HealthConfig(min_peers_degraded=1),
    )


@pytest.mark.parametrize(
    ("text", "expected_error"),
    [
        (
            "[plumtree]\neager_fanot = 3",
            r"plumtree\.toml: unknown key eager_fanot; did you mean eager_fanout",
        ),
        ("[plumtree.sync]\ninterval = 3", r"key sync\.interval; did you mean sync\.sync_interval"),
        ("[plumtree]\nsync = 3", r"sync must be a table \[plumtree\.sync\], got 3"),
        ("[plumtree.eager_fanout]\nx = 1", "eager_fanout is <dict>; allowed"),
        ("[plumtree]\neager_fanout = 3.5", "eager_fanout is 3.5; allowed"),
        ("[plumtree]\nuse_hash_ring = 1", "use_hash_ring is 1; allowed"),
        ("[plumtree]\nlinger = 'soon'", "linger: 'soon' is not a duration"),
        ("[plumtree]\npreset = 'mars'", "preset is 'mars'; allowed: default, lan"),
        ("[plumtree]\npreset = ['lan']", "preset is <list>; allowed"),
        ("[plumtre]\nlinger = 0", r"no \[plumtree\] table"),
        ("plumtree = 3", r"no \[plumtree\] table"),
        ("[plumtree", "is not valid TOML"),
        (b"[plumtree]\nx = '\xff'", "cannot be read"),
    ],
)
def test_invalid_toml_error_names_the_key(tmp_path, text, expected_error):
    with pytest.raises(ConfigError, match=expected_error):
        PlumtreeConfig.from_toml(toml(tmp_path, text))


def test_missing_toml_file_is_named(tmp_path):
    with pytest.raises(
        ConfigError, match=r"nowhere.toml cannot be read: No such file or directory$"
    ):
        PlumtreeConfig.from_toml(tmp_path / "nowhere.toml")
    with pytest.raises(ConfigError, match="cannot be read"):
        PlumtreeConfig.from_toml(tmp_path)


def test_unknown_keyword_is_a_type_error():
    with pytest.raises(TypeError, match="eager_fanot"):
        PlumtreeConfig.lan(eager_fanot=3)


# --- documentation --------------------------------------------------------------------------------


def as_documented(value):
    if isinstance(value, bool) or value is None:
        return str(value).lower()
    if isinstance(value, str):
        return value or '""'
    if isinstance(value, tuple):
        return str(list(value))
    return f"{value:,}" if isinstance(value, int) else f"{value:g}"


def test_docs_list_every_field_with_its_preset_values():
    page = (Path(__file__).parents[2] / "docs" / "configuration.md").read_text()
    table = dict(re.findall(r"^\| `([\w.]+)` \| (.*) \| [^|]+ \|$", page, re.MULTILINE))
    expected = {}
    for field, values in PRESET_VALUES.items():
        if attrs.has(type(values[0])):
            for inner in attrs.fields_dict(type(values[0])):
                expected[f"{field}.{inner}"] = [getattr(value, inner) for value in values]
        else:
            expected[field] = values
    # Their None is not simply "no limit".
    for field in ("max_peers", "storage.max_messages", "storage.work_retention"):
        expected[field] = ["see text" if value is None else value for value in expected[field]]
    assert table == {
        field: " | ".join(as_documented(value) for value in values)
        for field, values in expected.items()
    }


def test_docs_list_the_node_command_variables():
    page = (Path(__file__).parents[2] / "docs" / "configuration.md").read_text()
    test_only = {"PLUMTREE_ARTEFACTS", "PLUMTREE_FLOOD_SCALE", "PLUMTREE_NO_SKIPS"}
    for name in set(NODE_ENVIRONMENT) - test_only:
        assert f"`{name.removeprefix('PLUMTREE_')}`" in page or name in page


def test_misspelled_keyword_is_rejected_with_a_suggestion():
    for make in (PlumtreeConfig, PlumtreeConfig.lan, PlumtreeConfig.large_cluster):
        with pytest.raises(ConfigError, match="did you mean ihave_interval") as raised:
            make(ihave_intervall=0.1)
        assert isinstance(raised.value, TypeError)
    with pytest.raises(ConfigError, match="SyncConfig has no setting enable; did you mean enabled"):
        SyncConfig(enable=True)
