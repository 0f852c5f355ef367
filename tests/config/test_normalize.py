"""Cleaning, splitting and expanding values that come from env files, shells and web pages."""

import base64
import os
from pathlib import Path

import attrs
import pytest

from plumtree_quic.config import NodeSettings, PlumtreeConfig, RawValue, Settings
from plumtree_quic.config.arguments import check_path
from plumtree_quic.config.normalize import clean, expand_path, host_names, split_list
from plumtree_quic.errors import ConfigError

PATH_SETTINGS = ("cert", "key", "ca", "crl", "policy", "security_log", "state_dir")


@pytest.fixture
def home(tmp_path, monkeypatch):
    """An empty home directory next to the working directory."""
    (tmp_path / "home").mkdir()
    (tmp_path / "cwd").mkdir()
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path / "cwd")
    return tmp_path / "home"


def error_for(**variables):
    with pytest.raises(ConfigError) as caught:
        Settings.read({f"PLUMTREE_{name}": value for name, value in variables.items()})
    return str(caught.value)


# --- cleaning -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "written",
    [
        "orders", " orders ", "orders\r", "orders\r\n", "orders\u00a0", "\ufefforders", '"orders"',
        "'orders'", ' "orders" \r', "“orders”", "\u200borders",
    ],
)  # fmt: skip
def test_surrounding_whitespace_and_quotes_are_stripped(written):
    assert clean(written) == "orders"
    assert Settings.read({"PLUMTREE_CLUSTER": written}).node.cluster == "orders"
    assert Settings.read({}, {"node.cluster": RawValue(written, "-")}).node.cluster == "orders"


def test_names_are_unicode_normalized():
    for written in ("Z\u00fcrich 7", "Zu\u0308rich 7", "Z\u00fcrich\u00a07"):
        assert PlumtreeConfig.from_env({"PLUMTREE_ZONE": written}).zone == "Z\u00fcrich 7"
        settings = Settings.read({"PLUMTREE_CLUSTER": written})
        assert settings.node.cluster == "Z\u00fcrich 7"


def test_non_utf8_value_is_rejected_with_a_hint():
    value = "Zürich".encode("latin-1").decode("utf-8", "surrogateescape")
    assert "which is not UTF-8; save the env file as UTF-8" in error_for(CLUSTER=value)


def test_name_with_a_possible_trailing_comment_warns():
    settings = Settings.read({"PLUMTREE_CLUSTER": "orders # ours", "PLUMTREE_ZONE": "rack#7"})
    assert settings.node.cluster == "orders # ours"
    (warning,) = settings.warnings
    assert warning.startswith("PLUMTREE_CLUSTER: 'orders # ours' contains a #")


def test_trust_domain_may_have_a_spiffe_prefix():
    for written in ("prod", "spiffe://prod", "spiffe://prod/"):
        assert Settings.read({"PLUMTREE_TRUST_DOMAIN": written}).node.trust_domain == "prod"


def test_inner_quotes_are_preserved():
    for text in ('rack "7"', 'a "b" c', '"a" and "b"', "it's", '"'):
        assert clean(text) == text


def test_variable_with_only_quotes_counts_as_unset(tmp_path):
    path = tmp_path / "node.toml"
    path.write_text("[node]\ncluster = 'orders'")
    environ = {"PLUMTREE_CONFIG": str(path), "PLUMTREE_CLUSTER": '""'}
    assert Settings.read(environ).node.cluster == "orders"


def test_only_the_line_ending_is_stripped_from_a_password():
    settings = Settings.read({"PLUMTREE_KEY_PASSWORD": ' "$x" \r\n'})
    assert settings.node.key_password == ' "$x" '


@pytest.mark.parametrize(
    "written", ["$(POD_NAMESPACE)", "${NAMESPACE}", "$NAMESPACE", "{{ .Values.cluster }}"]
)
def test_unexpanded_placeholder_is_rejected(written):
    assert f"the placeholder {written} was not expanded" in error_for(CLUSTER=written)


def test_variable_name_with_a_byte_order_mark_is_rejected():
    with pytest.raises(ConfigError, match="byte order mark"):
        Settings.read({"\ufeffPLUMTREE_CLUSTER": "orders"})


# --- numbers ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("written", "value"),
    [("1000", 1000), ("1_000", 1000), ('"1000"', 1000), ("1000\r", 1000)],
)
def test_integer_is_parsed_as_in_toml(written, value):
    config = PlumtreeConfig.from_env({"PLUMTREE_MESSAGE_CACHE_MAX_SIZE": written})
    assert config.message_cache_max_size == value


@pytest.mark.parametrize("written", ["1 MiB", "1e3", "10,000", "10.000", "10s", "1000 # of them"])
def test_other_number_formats_are_rejected_with_the_right_form(written):
    assert error_for(MESSAGE_CACHE_MAX_SIZE=written).endswith("is not an integer, like 1000")


def test_decimal_comma_is_rejected_with_the_right_form():
    assert error_for(HEALTH__REPAIR_RATE_DEGRADED="0,5").endswith("is not a number, like 0.5")


@pytest.mark.parametrize(
    ("spellings", "expected"),
    [('true t yes y on 1 True ON "true"', True), ("false f no n off 0 False N", False)],
)
def test_boolean_has_several_spellings(spellings, expected):
    for written in spellings.split():
        config = PlumtreeConfig.from_env({"PLUMTREE_USE_HASH_RING": written})
        assert config.use_hash_ring is expected, written


@pytest.mark.parametrize("written", ["", "2", "01", "1.0", "tr", "enabled", "none"])
def test_other_words_are_not_booleans(written):
    with pytest.raises(ConfigError, match="which is not true or false"):
        PlumtreeConfig.from_env({"PLUMTREE_USE_HASH_RING": written})


# --- lists --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "written",
    [
        "a:1,b:2", "a:1, b:2,", "a:1 b:2", "a:1;b:2", "a:1\nb:2\n", "a:1\r\nb:2\r\n", '"a:1,b:2"',
        '["a:1", "b:2"]', "['a:1', 'b:2']", "[a:1, b:2]", "a:1,b:2,a:1", '"a:1","b:2"',
    ],
)  # fmt: skip
def test_list_accepts_any_common_separator(written):
    assert split_list(written) == ("a:1", "b:2")
    assert Settings.read({"PLUMTREE_SEEDS": written}).node.seeds == ("a:1", "b:2")
    assert Settings.read({}, {"node.seeds": RawValue([written], "-")}).node.seeds == ("a:1", "b:2")


def test_ipv6_brackets_are_not_list_brackets():
    for written, entries in (
        ("[::1]:1", ("[::1]:1",)),
        ("[::1]", ("[::1]",)),
        ("[::1]:1,[::2]", ("[::1]:1", "[::2]")),
        ("[[::1]:1, [::2]:2]", ("[::1]:1", "[::2]:2")),
        ('["[::1]:1"]', ("[::1]:1",)),
    ):
        assert split_list(written) == entries


def test_http_names_may_be_urls_and_have_ports():
    names = "https://node-5.example:8443/x; node-6.example:80, ::1 [::2]:80"
    assert host_names(names) == ("node-5.example", "node-6.example", "::1", "::2")
    assert "http_names" in error_for(HTTP_NAMES="[x").lower()


def test_http_names_may_be_a_toml_list(tmp_path):
    path = tmp_path / "node.toml"
    path.write_text('[node]\nhttp_names = ["node-5.example", "https://node-6.example:80"]')
    read = Settings.read({"PLUMTREE_CONFIG": str(path)}).node
    assert read.http_names == "node-5.example,node-6.example"


@pytest.mark.parametrize("line", ['seeds = ["a:1", "$(NAME):1"]', 'http_names = ["${NAME}"]'])
def test_placeholder_in_a_list_is_rejected(tmp_path, line):
    path = tmp_path / "node.toml"
    path.write_text(f"[node]\n{line}")
    with pytest.raises(ConfigError, match=r"the placeholder \S+ was not expanded"):
        Settings.read({"PLUMTREE_CONFIG": str(path)})


@pytest.mark.parametrize("value", ['["${NAME}"]', "[1]", '["[x"]'])
def test_http_names_error_names_its_source_once(tmp_path, value):
    path = tmp_path / "node.toml"
    path.write_text(f"[node]\nhttp_names = {value}")
    with pytest.raises(ConfigError) as caught:
        Settings.read({"PLUMTREE_CONFIG": str(path)})
    assert str(caught.value).count(f"{path} [node] http_names") == 1


# --- paths --------------------------------------------------------------------------------------


def test_every_path_setting_is_expanded_as_in_a_shell(home):
    paths = [
        field.name
        for field in attrs.fields(NodeSettings)
        if field.metadata["metavar"] in ("FILE", "PATH", "DIR")
    ]
    assert sorted(paths) == sorted(PATH_SETTINGS)
    for name in paths:
        for written in ("~/x", "$HOME/x", "${HOME}/x", '"~/x"', "~/x\r"):
            node = Settings.read({f"PLUMTREE_{name.upper()}": written}).node
            assert getattr(node, name) == str(home / "x")
        node = Settings.read({f"PLUMTREE_{name.upper()}": "a/x\r"}).node
        assert getattr(node, name) == "a/x"


def test_config_file_path_is_expanded(home):
    (home / "node.toml").write_text("[node]\nstate_dir = '~/state'")
    settings = Settings.read({"PLUMTREE_CONFIG": "~/node.toml"})
    assert settings.node.state_dir == str(home / "state")


def test_literal_path_created_by_an_earlier_version_is_still_used(home):
    for written, expanded in (("~/state", str(home / "state")), ("state\r", "state")):
        Path(written).mkdir(parents=True)
        settings = Settings.read({"PLUMTREE_STATE_DIR": written})
        assert settings.node.state_dir == written
        assert repr(expanded) in settings.warnings[0]
        Path(expanded).mkdir()
        settings = Settings.read({"PLUMTREE_STATE_DIR": written})
        assert (settings.node.state_dir, settings.warnings) == (expanded, ())


@pytest.mark.parametrize(
    ("written", "hint"),
    [
        ("$NOT_SET_ANYWHERE/state", "the variable NOT_SET_ANYWHERE is not set"),
        ("state-${NOT_SET_ANYWHERE}", "the variable NOT_SET_ANYWHERE is not set"),
        ("/var/{{ name }}", "the placeholder {{ name }} was not expanded"),
        ("/var/$$HOME", "the placeholder $HOME was not expanded"),
        ("/var/$(POD_NAME)", "the placeholder $(POD_NAME) was not expanded"),
        ("${DATA:-/var}/x", "the placeholder ${DATA:-/var} was not expanded"),
        ("~nobody-of-that-name/x", "that user has no home directory"),
        ("file:///etc/x", "write the path of a local file"),
        ("/var/lib/x # state", "followed by a comment"),
        ("C:\temp", "write the path of a local file"),
        ("a\0b", "NUL byte"),
    ],
)
def test_implausible_path_is_rejected(home, written, hint):
    message = error_for(STATE_DIR=written)
    assert message.startswith("PLUMTREE_STATE_DIR is ")
    assert hint in message
    assert os.listdir() == []


def test_empty_variable_in_a_path_counts_as_unset():
    with pytest.raises(ConfigError, match="the variable DATA is not set"):
        expand_path("$DATA/state", {"DATA": ""})


def test_tilde_is_the_home_of_the_given_environment(home):
    assert expand_path("~/state", {"HOME": "/srv/app/"}).path == "/srv/app/state"


@pytest.mark.parametrize("name", ["c$", "run.$$", "$1"])
def test_dollar_without_a_name_is_literal(home, name):
    assert expand_path(f"$HOME/{name}/state").path == str(home / name / "state")


def test_pem_key_in_a_path_setting_is_not_shown():
    message = error_for(KEY="-----BEGIN " + "PRIVATE KEY-----\nsecret\n")
    assert "PLUMTREE_KEY contains PEM data" in message
    assert "secret" not in message
    encoded = base64.b64encode(b"-----BEGIN " + b"PRIVATE KEY-----\nsecret\n").decode()
    assert encoded[-12:] not in error_for(KEY=encoded)


def test_existing_directory_with_a_dollar_or_hash_is_accepted(home):
    for name in ("$x", "a #1"):
        Path(name).mkdir()
        assert expand_path(name).path == name
        assert expand_path(f"{name}/new").path == f"{name}/new"


def test_path_arguments_are_expanded_like_settings(home, monkeypatch):
    monkeypatch.delenv("tenant", raising=False)
    for given, path in (
        ("~/state", str(home / "state")),
        ("$HOME/state", str(home / "state")),
        (Path("~/state"), "~/state"),
        ("data/$tenant #1", "data/$tenant #1"),
    ):
        assert check_path("state_dir", given) == path


def test_pem_key_in_a_path_argument_is_not_shown():
    with pytest.raises(ConfigError) as caught:
        check_path("key_path", "-----BEGIN " + "PRIVATE KEY-----\nsecret\n")
    assert "from_pem" in str(caught.value)
    assert "secret" not in str(caught.value)
