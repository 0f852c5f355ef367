"""Where settings come from: arguments, environment, file, preset; what is said of wrong ones."""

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
    Settings,
    Written,
    flag_of,
    variable_of,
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
    """As the command line does; `__` stands for a dot."""
    written = {
        path.replace("__", "."): Written(value, f"--{path}") for path, value in arguments.items()
    }
    return Settings.read(environ or {}, written)


def place_of(settings, key):
    return next(each.place for each in settings if each.key == key)


# --- precedence -----------------------------------------------------------------------------------


def test_an_argument_beats_the_environment_which_beats_the_file_which_beats_the_preset(file):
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
    for settings, interval, its_place, cluster, place in layers:
        assert settings.config.ihave_interval == interval
        assert place_of(settings, "ihave_interval") == its_place
        assert settings.node.cluster == cluster
        assert place_of(settings, "cluster") == place


def test_the_preset_is_chosen_by_the_same_rule_and_lies_below_whatever_is_written(file):
    path = file("[plumtree]\npreset = 'wan'\neager_fanout = 7")
    environ = {"PLUMTREE_CONFIG": path}
    assert read(environ).config == PlumtreeConfig.wan(eager_fanout=7)
    environ["PLUMTREE_PRESET"] = "large_cluster"
    assert read(environ).config == PlumtreeConfig.large_cluster(eager_fanout=7)
    assert read(environ, preset="lan").config == PlumtreeConfig.lan(eager_fanout=7)


def test_the_file_that_an_argument_names_is_read_and_not_the_one_of_the_environment(file):
    path = file("[node]\ncluster = 'orders'")
    assert read({"PLUMTREE_CONFIG": "nowhere.toml"}, config=path).node.cluster == "orders"


def test_a_list_is_taken_whole_from_the_first_place_that_has_one(file):
    path = file("[node]\nseeds = ['a:1', 'b:2']")
    assert read({"PLUMTREE_CONFIG": path}).node.seeds == ("a:1", "b:2")
    environ = {"PLUMTREE_CONFIG": path, "PLUMTREE_SEEDS": "c:3, d:4,"}
    assert read(environ).node.seeds == ("c:3", "d:4")
    assert read(environ, node__seeds=("e:5",)).node.seeds == ("e:5",)


def test_an_empty_variable_is_as_if_it_were_not_set_and_an_empty_argument_is_the_default(file):
    environ = {"PLUMTREE_CONFIG": file("[node]\ncrl = 'lists'"), "PLUMTREE_CRL": ""}
    assert read(environ).node.crl == "lists"
    assert read(environ, node__crl="").node.crl is None
    assert read(environ, config="").node.crl is None
    assert read({"PLUMTREE_CONFIG": "", "PLUMTREE_PRESET": ""}).config == PlumtreeConfig()


def test_the_configuration_alone_honours_the_file_of_the_environment(file):
    path = file("[plumtree]\nlinger = '5ms'\n[node]\nlisten = ':1'")
    assert PlumtreeConfig.from_env({"PLUMTREE_CONFIG": path}).linger == 0.005
    assert PlumtreeConfig.from_toml(path).linger == 0.005


# --- what is refused ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "says"),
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
            "unknown key key_password; it is read from PLUMTREE_KEY_PASSWORD alone",
        ),
        ("[node]\nlisten = 7946", "node.toml [node] listen is 7946; allowed: a text"),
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
        ("[[allow]]\nmay = ['join']", "node.toml is a policy; name it with --policy"),
    ],
)
def test_a_wrong_file_is_refused_with_the_place_and_the_nearest_name(file, text, says):
    with pytest.raises(ConfigError) as refused:
        read(config=file(text))
    assert says in str(refused.value)


def test_a_file_that_is_not_there_is_refused_with_who_named_it():
    with pytest.raises(
        ConfigError, match=r"^PLUMTREE_CONFIG: nowhere.toml cannot be read: No such"
    ):
        read({"PLUMTREE_CONFIG": "nowhere.toml"})


def test_an_unknown_variable_is_refused_and_those_of_kubernetes_are_passed_over():
    with pytest.raises(ConfigError, match=r"variable PLUMTREE_LISEN; did you mean PLUMTREE_LISTEN"):
        read({"PLUMTREE_LISEN": ":1"})
    assert read({"PLUMTREE_LISTEN_SERVICE_HOST": "10.0.0.1"}) == read()


def test_values_that_contradict_each_other_name_the_place_that_was_written():
    with pytest.raises(
        ConfigError, match=r"^PLUMTREE_PROBE_INTERVAL: probe_timeout is 0.5; .*0.2 s"
    ):
        read({"PLUMTREE_PROBE_INTERVAL": "200ms"})


def test_a_refusal_never_shows_the_password():
    settings = read({"PLUMTREE_KEY_PASSWORD": "hunter2"})
    assert settings.node.key_password == "hunter2"
    assert "hunter2" not in repr(settings)
    assert "hunter2" not in repr(list(settings))


# --- the page -------------------------------------------------------------------------------------


def example():
    return re.findall(r"```toml\n(.*?)```", PAGE.read_text(), re.DOTALL)[0]


def test_the_example_of_the_page_can_be_read_and_has_every_key_of_the_node(file):
    settings = read(config=file(example()))
    written = tomllib.loads(example())
    assert set(written["node"]) == {
        field.name for field in attrs.fields(NodeSettings) if flag_of(field) is not None
    }
    for name, value in written["node"].items():
        assert getattr(settings.node, name) == (tuple(value) if type(value) is list else value)
    assert settings.preset == written["plumtree"]["preset"]
    assert settings.config.sync.sync_interval == 60.0


def test_the_page_has_flag_variable_and_key_of_every_setting_of_the_node():
    rows = [line for line in PAGE.read_text().splitlines() if "`PLUMTREE_" in line and "|" in line]
    for field in attrs.fields(NodeSettings):
        (row,) = [each for each in rows if f"`{variable_of(field)}`" in each]
        flag = flag_of(field)
        if flag is not None:
            assert f"`{flag}`" in row
            assert f"`{field.name}`" in row


def test_every_setting_is_told_once():
    for preset in PRESETS:
        told = [f"{each.table}.{each.key}" for each in read({"PLUMTREE_PRESET": preset})]
        assert len(told) == len(set(told))
        assert len(told) == len(attrs.fields(NodeSettings)) + 1 + len(PROTOCOL_PATHS)
