"""Values as env files, shells and web pages leave them: tidied, split and expanded."""

import base64
import os
from pathlib import Path

import attrs
import pytest

from plumtree_quic.config import NodeSettings, PlumtreeConfig, Settings, Written
from plumtree_quic.config.arguments import check_path
from plumtree_quic.config.normalize import clean, expand_path, host_names, split_list
from plumtree_quic.errors import ConfigError

PATH_SETTINGS = ("cert", "key", "ca", "crl", "policy", "security_log", "state_dir")


@pytest.fixture
def home(tmp_path, monkeypatch):
    """An empty home directory, and the working directory beside it."""
    (tmp_path / "home").mkdir()
    (tmp_path / "cwd").mkdir()
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path / "cwd")
    return tmp_path / "home"


def refused(**variables):
    with pytest.raises(ConfigError) as caught:
        Settings.read({f"PLUMTREE_{name}": value for name, value in variables.items()})
    return str(caught.value)


# --- what is no part of a value -----------------------------------------------------------------


@pytest.mark.parametrize(
    "written",
    [
        "orders", " orders ", "orders\r", "orders\r\n", "orders\u00a0", "\ufefforders", '"orders"',
        "'orders'", ' "orders" \r', "“orders”", "\u200borders",
    ],
)  # fmt: skip
def test_what_env_files_leave_round_a_value_is_no_part_of_it(written):
    assert clean(written) == "orders"
    assert Settings.read({"PLUMTREE_CLUSTER": written}).node.cluster == "orders"
    assert Settings.read({}, {"node.cluster": Written(written, "-")}).node.cluster == "orders"


def test_a_name_is_the_same_from_every_keyboard_and_web_page():
    for written in ("Z\u00fcrich 7", "Zu\u0308rich 7", "Z\u00fcrich\u00a07"):
        assert PlumtreeConfig.from_env({"PLUMTREE_ZONE": written}).zone == "Z\u00fcrich 7"
        settings = Settings.read({"PLUMTREE_CLUSTER": written})
        assert settings.node.cluster == "Z\u00fcrich 7"


def test_a_value_out_of_a_file_in_another_encoding_is_refused_with_that_cause():
    value = "Zürich".encode("latin-1").decode("utf-8", "surrogateescape")
    assert "which is not UTF-8; save the env file as UTF-8" in refused(CLUSTER=value)


def test_a_name_that_may_have_swallowed_a_comment_is_told():
    settings = Settings.read({"PLUMTREE_CLUSTER": "orders # ours", "PLUMTREE_ZONE": "rack#7"})
    assert settings.node.cluster == "orders # ours"
    (warning,) = settings.warnings
    assert warning.startswith("PLUMTREE_CLUSTER: 'orders # ours' has a # in it")


def test_a_trust_domain_may_be_written_as_the_beginning_of_an_identity():
    for written in ("prod", "spiffe://prod", "spiffe://prod/"):
        assert Settings.read({"PLUMTREE_TRUST_DOMAIN": written}).node.trust_domain == "prod"


def test_quotes_inside_a_value_stay():
    for text in ('rack "7"', 'a "b" c', '"a" and "b"', "it's", '"'):
        assert clean(text) == text


def test_a_variable_with_nothing_but_quotes_is_as_if_it_were_not_set(tmp_path):
    path = tmp_path / "node.toml"
    path.write_text("[node]\ncluster = 'orders'")
    environ = {"PLUMTREE_CONFIG": str(path), "PLUMTREE_CLUSTER": '""'}
    assert Settings.read(environ).node.cluster == "orders"


def test_a_password_loses_its_line_end_alone():
    settings = Settings.read({"PLUMTREE_KEY_PASSWORD": ' "$x" \r\n'})
    assert settings.node.key_password == ' "$x" '


@pytest.mark.parametrize(
    ("written", "named"),
    [
        ("$(POD_NAMESPACE)", "$(POD_NAMESPACE) (Kubernetes does so"),
        ("${NAMESPACE}", "${NAMESPACE} (a shell does so"),
        ("$NAMESPACE", "$NAMESPACE (a shell does so"),
        ("{{ .Values.cluster }}", "{{ .Values.cluster }} (run the template"),
    ],
)
def test_what_was_to_be_replaced_and_was_not_is_refused(written, named):
    assert f"nobody has put a value in the place of {named}" in refused(CLUSTER=written)


def test_a_variable_whose_name_begins_with_a_byte_order_mark_is_not_passed_over():
    with pytest.raises(ConfigError, match="byte order mark"):
        Settings.read({"\ufeffPLUMTREE_CLUSTER": "orders"})


# --- numbers ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("written", "value"),
    [("1000", 1000), ("1_000", 1000), ('"1000"', 1000), ("1000\r", 1000)],
)
def test_a_whole_number_is_read_as_toml_has_it(written, value):
    config = PlumtreeConfig.from_env({"PLUMTREE_MESSAGE_CACHE_MAX_SIZE": written})
    assert config.message_cache_max_size == value


@pytest.mark.parametrize(
    ("written", "cure"),
    [
        ("1 MiB", "; write 1048576"), ("64KB", "; write 64000"), ("1e3", "; write 1000"),
        ("10,000", "; write 10000, without separators"), ("10s", "whole number"),
        ("1000 # of them", "whole number"),
    ],
)  # fmt: skip
def test_any_other_number_is_refused_with_the_one_to_write(written, cure):
    with pytest.raises(ConfigError, match="which is not a whole number") as caught:
        PlumtreeConfig.from_env({"PLUMTREE_MESSAGE_CACHE_MAX_SIZE": written})
    assert str(caught.value).endswith(cure)


@pytest.mark.parametrize("written", ["true", "True", "yes", "on", "1", '"true"'])
def test_yes_has_many_words(written):
    assert PlumtreeConfig.from_env({"PLUMTREE_USE_HASH_RING": written}).use_hash_ring is True


# --- lists --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "written",
    [
        "a:1,b:2", "a:1, b:2,", "a:1 b:2", "a:1;b:2", "a:1\nb:2\n", "a:1\r\nb:2\r\n", '"a:1,b:2"',
        '["a:1", "b:2"]', "['a:1', 'b:2']", "[a:1, b:2]", "a:1,b:2,a:1", '"a:1","b:2"',
    ],
)  # fmt: skip
def test_a_list_may_be_separated_by_anything(written):
    assert split_list(written) == ("a:1", "b:2")
    assert Settings.read({"PLUMTREE_SEEDS": written}).node.seeds == ("a:1", "b:2")
    assert Settings.read({}, {"node.seeds": Written([written], "-")}).node.seeds == ("a:1", "b:2")


def test_the_brackets_of_an_ipv6_address_are_not_those_of_a_list():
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
    assert "http_names" in refused(HTTP_NAMES="[x").lower()


def test_http_names_may_be_a_list_in_a_file_as_seeds_may(tmp_path):
    path = tmp_path / "node.toml"
    path.write_text('[node]\nhttp_names = ["node-5.example", "https://node-6.example:80"]')
    read = Settings.read({"PLUMTREE_CONFIG": str(path)}).node
    assert read.http_names == "node-5.example,node-6.example"


@pytest.mark.parametrize("line", ['seeds = ["a:1", "$(NAME):1"]', 'http_names = ["${NAME}"]'])
def test_a_placeholder_in_a_list_is_refused_as_in_a_text(tmp_path, line):
    path = tmp_path / "node.toml"
    path.write_text(f"[node]\n{line}")
    with pytest.raises(ConfigError, match="nobody has put a value in the place of"):
        Settings.read({"PLUMTREE_CONFIG": str(path)})


# --- paths --------------------------------------------------------------------------------------


def test_every_setting_that_is_a_path_is_expanded_as_a_shell_does(home):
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


def test_the_configuration_file_is_found_in_the_home_directory(home):
    (home / "node.toml").write_text("[node]\nstate_dir = '~/state'")
    settings = Settings.read({"PLUMTREE_CONFIG": "~/node.toml"})
    assert settings.node.state_dir == str(home / "state")


def test_a_path_that_an_earlier_version_made_as_it_was_written_is_found_again(home):
    for written, meant in (("~/state", str(home / "state")), ("state\r", "state")):
        Path(written).mkdir(parents=True)
        settings = Settings.read({"PLUMTREE_STATE_DIR": written})
        assert settings.node.state_dir == written
        assert repr(meant) in settings.warnings[0]
        Path(meant).mkdir()
        settings = Settings.read({"PLUMTREE_STATE_DIR": written})
        assert (settings.node.state_dir, settings.warnings) == (meant, ())


@pytest.mark.parametrize(
    ("written", "says"),
    [
        ("$NOT_SET_ANYWHERE/state", "the variable NOT_SET_ANYWHERE is not set"),
        ("/var/$(POD_NAME)", "nobody has put a value in the place of $(POD_NAME)"),
        ("${DATA:-/var}/x", "nobody has put a value in the place of ${DATA:-/var}"),
        ("~nobody-of-that-name/x", "write ./~nobody-of-that-name/x for a file of that name"),
        ("file:///etc/x", "is the URL"),
        ("/var/lib/x # state", "with a comment behind the value"),
        ("C:\temp", "a tab or a line end"),
        ("a\0b", "zero byte"),
    ],
)
def test_a_path_that_nobody_can_have_meant_is_refused(home, written, says):
    said = refused(STATE_DIR=written)
    assert said.startswith("PLUMTREE_STATE_DIR is ")
    assert says in said
    assert os.listdir() == []


def test_a_key_that_stands_where_its_file_belongs_is_never_shown():
    said = refused(KEY="-----BEGIN " + "PRIVATE KEY-----\nsecret\n")
    assert "PLUMTREE_KEY holds the PEM text itself" in said
    assert "secret" not in said
    encoded = base64.b64encode(b"-----BEGIN " + b"PRIVATE KEY-----\nsecret\n").decode()
    assert encoded[-12:] not in refused(KEY=encoded)


def test_a_folder_whose_name_has_a_dollar_or_a_hash_can_be_named(home):
    for name in ("$x", "a #1"):
        Path(name).mkdir()
        assert expand_path(name).path == name
        assert expand_path(f"{name}/new").path == f"{name}/new"


def test_a_program_may_give_the_same_paths_as_a_setting(home, monkeypatch):
    monkeypatch.delenv("tenant", raising=False)
    for given, path in (
        ("~/state", str(home / "state")),
        ("$HOME/state", str(home / "state")),
        (Path("~/state"), "~/state"),
        ("data/$tenant #1", "data/$tenant #1"),
    ):
        assert check_path("state_dir", given) == path


def test_a_key_given_to_a_program_in_the_place_of_its_file_is_never_shown():
    with pytest.raises(ConfigError) as caught:
        check_path("key_path", "-----BEGIN " + "PRIVATE KEY-----\nsecret\n")
    assert "from_pem" in str(caught.value)
    assert "secret" not in str(caught.value)
