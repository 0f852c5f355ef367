"""Precedence of arguments, environment, file and preset, and errors that name the source."""

import re
import tomllib
from pathlib import Path

import attrs
import pytest

from plumtree_quic.config import (
    PRESETS,
    PROTOCOL_PATHS,
    NodeSettings,
    PlumtreeConfig,
    RawValue,
    Settings,
    env_var_name,
    flag_name,
)
from plumtree_quic.errors import ConfigError

PAGE = Path(__file__).parents[2] / "docs" / "configuration.md"


@pytest.fixture
def file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def write(text):
        (tmp_path / "node.toml").write_text(text)
        return "node.toml"

    return write


def read(environ=None, **arguments):
    """Read settings as the command line does. `__` in a name stands for a dot."""
    written = {
        path.replace("__", "."): RawValue(value, f"--{path}") for path, value in arguments.items()
    }
    return Settings.read(environ or {}, written)


def source_of(settings, key):
    return next(each.place for each in settings if each.key == key)


# --- precedence -----------------------------------------------------------------------------------


def test_precedence_is_argument_environment_file_preset(file):
    path = file("[plumtree]\npreset = 'wan'\nihave_interval = '1ms'\n[node]\ncluster = 'file'")
    environ = {"PLUMTREE_IHAVE_INTERVAL": "2ms", "PLUMTREE_CLUSTER": "environment"}
    layers = [
        (read({}), 0.1, "default", "default", "default"),
        (read({"PLUMTREE_PRESET": "wan"}), 0.2, "preset wan", "default", "default"),
        (
            read({"PLUMTREE_CONFIG": path}),
            0.001,
            "node.toml [plumtree] ihave_interval",
            "file",
            "node.toml [node] cluster",
        ),
        (
            read({"PLUMTREE_CONFIG": path, **environ}),
            0.002,
            "PLUMTREE_IHAVE_INTERVAL",
            "environment",
            "PLUMTREE_CLUSTER",
        ),
        (
            read(
                {"PLUMTREE_CONFIG": path, **environ},
                ihave_interval="3ms",
                node__cluster="argument",
            ),
            0.003,
            "--ihave_interval",
            "argument",
            "--node__cluster",
        ),
    ]
    for settings, interval, interval_source, cluster, cluster_source in layers:
        assert settings.config.ihave_interval == interval
        assert source_of(settings, "ihave_interval") == interval_source
        assert settings.node.cluster == cluster
        assert source_of(settings, "cluster") == cluster_source


def test_preset_follows_the_same_precedence_and_is_the_lowest_layer(file):
    path = file("[plumtree]\npreset = 'wan'\neager_fanout = 7")
    environ = {"PLUMTREE_CONFIG": path}
    assert read(environ).config == PlumtreeConfig.wan(eager_fanout=7)
    environ["PLUMTREE_PRESET"] = "large_cluster"
    assert read(environ).config == PlumtreeConfig.large_cluster(eager_fanout=7)
    assert read(environ, preset="lan").config == PlumtreeConfig.lan(eager_fanout=7)


def test_config_argument_overrides_plumtree_config(file):
    path = file("[node]\ncluster = 'orders'")
    assert read({"PLUMTREE_CONFIG": "nowhere.toml"}, config=path).node.cluster == "orders"


def test_lists_from_different_sources_are_not_merged(file):
    path = file("[node]\nseeds = ['a:1', 'b:2']")
    assert read({"PLUMTREE_CONFIG": path}).node.seeds == ("a:1", "b:2")
    environ = {"PLUMTREE_CONFIG": path, "PLUMTREE_SEEDS": "c:3, d:4,"}
    assert read(environ).node.seeds == ("c:3", "d:4")
    assert read(environ, node__seeds=("e:5",)).node.seeds == ("e:5",)


def test_empty_variable_is_unset_and_empty_argument_is_the_default(file):
    environ = {"PLUMTREE_CONFIG": file("[node]\ncrl = 'lists'"), "PLUMTREE_CRL": ""}
    assert read(environ).node.crl == "lists"
    assert read(environ, node__crl="").node.crl is None
    assert read(environ, config="").node.crl is None
    assert read({"PLUMTREE_CONFIG": "", "PLUMTREE_PRESET": ""}).config == PlumtreeConfig()


def test_from_env_reads_the_file_in_plumtree_config(file):
    path = file("[plumtree]\nlinger = '5ms'\n[node]\nlisten = ':1'")
    assert PlumtreeConfig.from_env({"PLUMTREE_CONFIG": path}).linger == 0.005
    assert PlumtreeConfig.from_toml(path).linger == 0.005


# --- errors ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("[plumtre]\nlinger = 0", r"node.toml: unknown table [plumtre]; did you mean [plumtree]?"),
        ("[sync]\nenabled = true", "unknown table [sync]; did you mean [plumtree.sync]?"),
        ("listen = ':1'", "node.toml: unknown key listen; did you mean [node] listen?"),
        ("node = 3", "node.toml: unknown key node; did you mean [node]?"),
        ("[node]\nlisen = ':1'", "node.toml: unknown key lisen; did you mean listen?"),
        ("[node]\nzone = 'a'", "node.toml: unknown key zone; did you mean [plumtree] zone?"),
        ("[plumtree]\nstate_dir = 's'", "did you mean [node] state_dir?"),
        ("[plumtree.sync]\nenabld = true", "unknown key sync.enabld; did you mean sync.enabled?"),
        (
            "[node]\nkey_password = 'x'",
            "unknown key key_password; it can only be set with PLUMTREE_KEY_PASSWORD",
        ),
        ("[node]\nlisten = 7946", "node.toml [node] listen is 7946; allowed: a string"),
        ("[node]\nseeds = [1]", "node.toml [node] seeds is [1]; allowed: a list like"),
        ("[node]\ncrl_on_stale = 'shut'", "node.toml [node] crl_on_stale: crl_on_stale is 'shut'"),
        (
            "[plumtree.sync]\nsync_interval = 'soon'",
            "node.toml [plumtree.sync] sync_interval: 'soon' is not a duration",
        ),
        (
            "[plumtree]\neager_fanout = 0",
            "node.toml [plumtree] eager_fanout: eager_fanout is 0; allowed: ",
        ),
        ("[plumtree", "--config: node.toml is not valid TOML: "),
        ("[[allow]]\nmay = ['join']", "node.toml is a policy file; pass it with --policy"),
    ],
)
def test_invalid_file_error_has_the_location_and_a_suggestion(file, text, expected):
    with pytest.raises(ConfigError) as caught:
        read(config=file(text))
    assert expected in str(caught.value)


def test_policy_in_the_config_variable_is_not_advised_to_use_a_flag(file):
    with pytest.raises(ConfigError, match="pass it with PLUMTREE_POLICY"):
        Settings.read({"PLUMTREE_CONFIG": str(file("[[allow]]"))})


def test_missing_file_error_names_the_variable():
    with pytest.raises(
        ConfigError, match=r"^PLUMTREE_CONFIG: nowhere.toml cannot be read: No such"
    ):
        read({"PLUMTREE_CONFIG": "nowhere.toml"})


def test_unknown_variable_is_rejected_unless_kubernetes_set_it():
    with pytest.raises(ConfigError, match=r"variable PLUMTREE_LISEN; did you mean PLUMTREE_LISTEN"):
        read({"PLUMTREE_LISEN": ":1"})
    assert read({"PLUMTREE_LISTEN_SERVICE_HOST": "10.0.0.1"}) == read()


def test_conflict_error_names_the_setting_that_was_changed():
    with pytest.raises(
        ConfigError, match=r"^PLUMTREE_PROBE_INTERVAL: probe_timeout is 0.5; .*0.2 s"
    ):
        read({"PLUMTREE_PROBE_INTERVAL": "200ms"})


def test_password_is_not_in_the_repr():
    settings = read({"PLUMTREE_KEY_PASSWORD": "hunter2"})
    assert settings.node.key_password == "hunter2"
    assert "hunter2" not in repr(settings)
    assert "hunter2" not in repr(list(settings))


# --- documentation --------------------------------------------------------------------------------


def example():
    return re.findall(r"```toml\n(.*?)```", PAGE.read_text(), re.DOTALL)[0]


def test_documented_example_is_valid_and_has_every_node_key(file):
    settings = read(config=file(example()))
    written = tomllib.loads(example())
    assert set(written["node"]) == {
        field.name for field in attrs.fields(NodeSettings) if flag_name(field) is not None
    }
    for name, value in written["node"].items():
        assert getattr(settings.node, name) == (tuple(value) if type(value) is list else value)
    assert settings.preset == written["plumtree"]["preset"]
    assert settings.config.sync.sync_interval == 60.0


def test_docs_list_flag_variable_and_key_of_every_node_setting():
    rows = [line for line in PAGE.read_text().splitlines() if "`PLUMTREE_" in line and "|" in line]
    for field in attrs.fields(NodeSettings):
        (row,) = [each for each in rows if f"`{env_var_name(field)}`" in each]
        flag = flag_name(field)
        if flag is not None:
            assert f"`{flag}`" in row
            assert f"`{field.name}`" in row


def test_every_setting_is_listed_once():
    for preset in PRESETS:
        keys = [f"{each.table}.{each.key}" for each in read({"PLUMTREE_PRESET": preset})]
        assert len(keys) == len(set(keys))
        assert len(keys) == len(attrs.fields(NodeSettings)) + 1 + len(PROTOCOL_PATHS)
