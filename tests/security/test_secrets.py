"""No error, log line, command output or repr shows a secret, wherever it was put."""

import base64
import importlib
import pkgutil
import re
import traceback
from pathlib import Path

import attrs
import pytest

import plumtree_quic
from plumtree_quic import (
    AsyncClient,
    Client,
    ConfigError,
    Message,
    Node,
    NodeId,
    PlumtreeConfig,
    PlumtreeError,
    QuicConfig,
    Request,
    SqliteStore,
)
from plumtree_quic.cli.main import run
from plumtree_quic.config import NodeSettings, RawValue, Settings, env_var_name, flag_name
from plumtree_quic.config.addresses import check_addresses, parse_address
from plumtree_quic.errors import quote, redact
from plumtree_quic.security.certs import DevCa
from plumtree_quic.security.policy import Policy
from plumtree_quic.testing import cluster
from tests.rigs.nodes import node, quic

SECRET = "s3cr3t"
BODY = "MIGH" + SECRET * 10
PEM = "-----BEGIN " + f"PRIVATE KEY-----\n{BODY}\n{SECRET}==\n-----END PRIVATE KEY-----\n"
B = "spiffe://test/node/b"

KEYS = {
    "PEM": PEM,
    "PEM in one line": PEM.replace("\n", " "),
    "PEM with escaped newlines": PEM.replace("\n", "\\n"),
    "PEM in base64": base64.b64encode(PEM.encode()).decode(),
    "body of PEM": BODY,
}
TEXTS = KEYS | {
    "URL": f"amqp://user:{SECRET}@localhost:5672/path",
    "URL with a token as user": f"https://{SECRET}@localhost",
    "URL with separators": f"amqp://user:{SECRET},@/#${SECRET};{SECRET}@localhost:5672",
    "URL with a query": f"https://localhost/path?sig={SECRET}",
    "user and password": f"user:{SECRET}@localhost:7946",
    "two variables in one line": f"a:b PLUMTREE_KEY_PASSWORD={SECRET}",
}
DOCUMENTS = {"TOML": f'[database]\nlogin = "{SECRET}"\n', "JWK": f'{{"kty":"EC","d":"{SECRET}"}}'}
OBJECTS = {
    "bytes": SECRET.encode(),
    "dict": {"login": SECRET},
    "pairs": [("login", SECRET)],
    "object": RuntimeError(SECRET),
}


def each_of(values, quick=None):
    """Parametrize over `values`. If `quick` names some of them, the others are marked slow."""
    cases = [
        pytest.param(value, id=name, marks=pytest.mark.slow if quick and name not in quick else ())
        for name, value in values.items()
    ]
    return pytest.mark.parametrize("value", cases)


def assert_hidden(text):
    assert SECRET not in text.lower()
    assert KEYS["PEM in base64"][40:60] not in text


def assert_clean(error):
    """Check `error` and its whole chain, including causes that a traceback omits."""
    assert_hidden("".join(traceback.format_exception(error)))
    while error is not None:
        assert_hidden(f"{error} {error!r} {error.args} {vars(error)}")
        error = error.__cause__ or error.__context__


def rejected(call, *arguments, **options):
    with pytest.raises(PlumtreeError) as caught:
        call(*arguments, **options)
    assert_clean(caught.value)
    return str(caught.value)


@pytest.fixture(autouse=True)
def clean_log(caplog, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    caplog.set_level("DEBUG")
    yield
    assert_hidden(" ".join(str(vars(record)) for record in caplog.get_records("call")))


# --- files --------------------------------------------------------------------------------------


@pytest.mark.threat("disclosure")
@pytest.mark.parametrize(
    "content",
    [
        "[node]\nkey_password = S\n",
        "[node]\nkey_password = S",
        "[database]\npassword = 'S\n",
        "[database]\npassword: S\n",
        'password = "S\\q"\n',
        'password = "S\x01"\n',
        "password = 'S\x01'\n",
        'password = "S\udce4"\n',
        'password = "S\0"\n',
        "DB_PASSWORD=S\nPLUMTREE_ZONE=a\n",
        "export PLUMTREE_KEY_PASSWORD=S\n",
        "S\n",
        "S==\n",
        "S: a\n",
        "S = yes\n",
        "S = 1\nS = 2",
        "[S]\n[S]\n",
        "a = {S = 1, S = 2}\n",
        "S = {}\nS.a = 1\n",
        "[a.S]\n[a]\nS.b = 1\n",
        '{"password": "S"}',
        PEM,
    ],
)
def test_syntax_error_names_the_file_without_quoting_it(content):
    """A file that contains a secret fails to parse. The error names the file without quoting it."""
    content = re.sub(r"\bS\b", SECRET, content)
    Path("app.toml").write_bytes(content.encode("utf-8", "surrogateescape"))
    message = rejected(PlumtreeConfig.from_toml, "app.toml")
    assert re.match(r"app\.toml .*(at line \d|at end of document|not UTF-8)", message)
    rejected(Settings.read, {"PLUMTREE_CONFIG": "app.toml"})
    rejected(Policy.from_toml, content, "policy", NodeId(B))


@pytest.mark.parametrize(
    ("content", "named"),
    [
        ("[node]\nkey_password = 'S'", "key_password"),
        ("[node]\nkey_pasword = 'S'", "key_pasword"),
        ("[node]\n'key_password S' = 1", "key_password"),
        ("[node]\nkey = {file = 'a.key', password = 'S'}", "[node] key"),
        ("[node]\nseeds = [{login = 'S'}]", "[node] seeds"),
        ("[node]\nseeds = ['$HOST:1', 'user:S@localhost:1']", "$HOST"),
        ("[plumtree]\nstorage = ['S']", "storage"),
        ("[plumtree.zone]\nlogin = 'S'", "zone"),
        ("[database]\npassword = 'S'", "[database]"),
    ],
)
def test_invalid_key_is_named_without_its_value(content, named):
    Path("app.toml").write_text(re.sub(r"\bS\b", SECRET, content))
    assert named in rejected(Settings.read, {"PLUMTREE_CONFIG": "app.toml"})


# --- variables and flags ------------------------------------------------------------------------


@pytest.mark.parametrize(
    "name",
    ["PLUMTREE_KEY_PASWORD", "\ufeffPLUMTREE_KEY_PASSWORD", f"PLUMTREE_KEY_PASSWORD {SECRET}"],
)
def test_misspelled_variable_is_named_without_its_value(name):
    assert "PLUMTREE_KEY_PAS" in rejected(Settings.read, {name: SECRET})


@each_of(TEXTS, quick=("PEM", "URL"))
def test_secret_in_any_setting_is_hidden(value, capsys):
    fields = attrs.fields(NodeSettings)
    others = ("CONFIG", "PRESET", "LINGER", "EAGER_FANOUT", "SIGN", "SYNC__ENABLED")
    for variable in (*map(env_var_name, fields), *(f"PLUMTREE_{each}" for each in others)):
        try:
            settings = Settings.read({variable: value})
            assert_hidden(f"{settings} {list(settings)}")
            check_addresses(settings)
        except ConfigError as error:
            assert_clean(error)
    for flag in ("--config", "--preset", *filter(None, map(flag_name, fields))):
        for output in ((), ("--json",)):
            run(["config", "show", f"{flag}={value}", *output])
    for field in ("linger", "eager_fanout", "sign", "key_password", "unknown"):
        assert run(["config", "show", "--set", f"{field}={value}"]) == 2
    assert run(["config", "show", value]) == 2
    assert_hidden("".join(capsys.readouterr()))


@each_of(DOCUMENTS)
@pytest.mark.parametrize("variable", ["PLUMTREE_CONFIG", "PLUMTREE_KEY", "PLUMTREE_POLICY"])
def test_file_contents_given_as_a_path_are_hidden(variable, value):
    assert variable in rejected(Settings.read, {variable: value})


@pytest.mark.parametrize(
    "words",
    [
        "config show --set S",
        "config show --set key_password=S",
        "config show --set key_pasword=S",
        "config show --set key_password:S=",
        "config show --key-password=S",
        "config show --key-password S",
        "PLUMTREE_KEY_PASSWORD=S node",
        "publish --state-dir . --header S text",
        "publish --state-dir . --header =S text",
        "publish --state-dir . --header authorization:S text",
        "publish --state-dir . --header authorization:S== text",
        "publish --state-dir . --header authorization:S= --header authorization:S= text",
        "publish --state-dir . --header Authorization=S text",
        "publish --state-dir . --header authorization=S\x01 text",
        "publish --state-dir . text --header authorization=Bearer S",
        "request --state-dir . --handler price --header authorization:S text",
        "describe --state-dir . S",
    ],
)
def test_invalid_command_line_does_not_show_the_secret(words, capsys):
    assert run(re.sub(r"\bS\b", SECRET, words).split()) == 2
    assert_hidden("".join(capsys.readouterr()))


def test_password_of_any_type_or_encoding_is_hidden():
    files = DevCa.create(".").issue("a")
    for password in (SECRET, f"{SECRET}\udce4", [SECRET], bytearray(SECRET.encode())):
        rejected(QuicConfig, files.cert_path, files.key_path, "ca.crt", key_password=password)
    assert "1234" not in rejected(Settings.read, {}, {"node.key_password": RawValue(1234, "-")})
    assert_hidden(repr(RawValue(SECRET, "-")))


# --- arguments ----------------------------------------------------------------------------------


@each_of(TEXTS | DOCUMENTS | OBJECTS)
def test_secret_in_a_wrong_constructor_argument_is_hidden(pki, value):
    good = {"quic": quic(pki), "listen": "127.0.0.1:0"}
    for name in ("quic", "config", "listen", "advertise", "seeds", "instance", "store", "tracer"):
        rejected(Node, **good | {name: value})
    rejected(Node, **good, seeds=[value])
    rejected(NodeId.parse, value)
    for name in ("linger", "sign", "sync", "key_password"):
        rejected(PlumtreeConfig, **{name: value})
    rejected(QuicConfig.from_pem, cert=value, key=value, ca=value)


@each_of(TEXTS | DOCUMENTS | OBJECTS | {"Path": Path(PEM)})
def test_secret_in_a_path_argument_is_hidden(pki, value):
    for name in ("policy", "security_log", "state_dir"):
        rejected(node, pki, **{name: value})
    rejected(QuicConfig, value, value, value)
    rejected(PlumtreeConfig.from_toml, value)
    rejected(SqliteStore, value)
    if isinstance(value, str | Path):
        rejected(Client, value)


WRONG_HEADERS = [
    f"authorization: {SECRET}",
    SECRET.encode(),
    [("authorization", SECRET)],
    {("authorization", SECRET)},
    {"authorization": SECRET}.items(),
    {"authorization": SECRET.encode()},
    {"authorization": [SECRET]},
    {"authorization": f"{SECRET}\n"},
    {"authorization": f"{SECRET}\ud800"},
    {"authorization": SECRET * 200},
    {"Authorization": SECRET},
    {f"authorization: {SECRET}": ""},
    {("authorization", SECRET): ""},
]


def wrong_calls(sender):
    """Yield calls with invalid headers or payloads, or with either as a different argument."""
    for headers in WRONG_HEADERS:
        yield lambda x=headers: sender.broadcast(b"", headers=x)
        yield lambda x=headers: sender.broadcast_many([b""], headers=x)
        yield lambda x=headers: sender.request(B, b"", handler="a", headers=x)
        yield lambda x=headers: sender.request_any(b"", handler="a", headers=x)
    for payload in (SECRET, {"login": SECRET}, [SECRET]):
        yield lambda x=payload: sender.broadcast(x)
        yield lambda x=payload: sender.broadcast_many(x)
        yield lambda x=payload: sender.request(B, x, handler="a")
    for value in OBJECTS.values():
        yield lambda x=value: sender.broadcast(b"", x)
        yield lambda x=value: sender.broadcast(b"", timeout=x)
        yield lambda x=value: sender.request_any(b"", handler=x)


async def test_async_api_errors_hide_header_values_and_payloads(pki):
    async with node(pki) as running:
        for call in (*wrong_calls(running), *wrong_calls(AsyncClient(".", timeout=0))):
            with pytest.raises(PlumtreeError) as caught:
                await call()
            assert_clean(caught.value)


@pytest.mark.slow
def test_blocking_api_errors_hide_header_values_and_payloads():
    client = Client(".", timeout=0)
    with cluster(1) as net:
        for call in (*wrong_calls(net[0]), *wrong_calls(client)):
            rejected(call)
    client.close()


def test_message_hides_its_header_values():
    for headers in WRONG_HEADERS:
        if not isinstance(headers, bytes):
            rejected(Message, B, 1, 1, "", b"", 0, 0.0, headers=headers)
    assert_hidden(repr(Message(B, 1, 1, "", b"", 0, 0.0, headers={"authorization": SECRET})))


def test_request_repr_hides_header_values():
    assert_hidden(repr(Request(b"", headers={"authorization": SECRET})))


@pytest.mark.threat("disclosure")
def test_no_class_has_headers_or_a_secret_in_its_repr():
    """No class shows header values or a secret field in its `repr`."""
    shown = [
        f"{cls.__name__}.{field.name}"
        for module in pkgutil.walk_packages(plumtree_quic.__path__, "plumtree_quic.")
        if not module.name.endswith("__main__")
        for cls in vars(importlib.import_module(module.name)).values()
        if isinstance(cls, type) and attrs.has(cls)
        for field in attrs.fields(cls)
        if field.repr
        and field.type is not bool
        and re.search(r"(headers|password|secret|^raw)$", field.name)
    ]
    assert shown == []


# --- values that stay visible ---------------------------------------------------------------------


@pytest.mark.parametrize(
    "value",
    [
        "/etc/plumtree/secrets/a:b@c/key_password.txt",
        "plumtree@1.service",
        "[fe80::1%eth0]:7946",
        "quic://node-7.example:7946",
        "spiffe://shop/api#worker-1",
        "orders.*.token",
        -1,
        2.5,
        [1, 2],
        None,
    ],
)
def test_paths_addresses_patterns_and_numbers_are_not_redacted(value):
    assert quote(value) == repr(value)
    assert str(ConfigError(f"x is {value!r}; y")) == f"x is {value!r}; y"


def test_message_formatted_without_quote_is_also_redacted():
    for value in TEXTS.values():
        error = ConfigError(f"x is {value!r}; correct it")
        assert_hidden(f"{error} {error!r}")
        assert str(error).endswith("; correct it")


@pytest.mark.parametrize("seed", ["s3cr3t@host:4222", "nats://user:a s3cr3t@host:4222"])
def test_token_before_the_host_of_an_address_is_hidden(seed):
    with pytest.raises(ConfigError, match="host:4222") as caught:
        parse_address(seed)
    assert "s3cr3t" not in str(caught.value)


def test_url_with_credentials_still_shows_its_host():
    message = rejected(check_addresses, Settings.read({"PLUMTREE_SEEDS": TEXTS["URL"]}))
    assert message.startswith("PLUMTREE_SEEDS: 'amqp://***@localhost:5672/path' is not host:port")


@pytest.mark.slow
@pytest.mark.parametrize("filler", ["://", "a:", "?", "token", 'token="', "MI", "-----END "])
def test_redaction_does_not_backtrack(filler):
    """With quadratic cost, these inputs would exceed the test timeout."""
    for start in ("", "a://", "-----BEGIN "):
        assert redact(start + filler * (1_000_000 // len(filler)))
