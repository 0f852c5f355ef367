"""`plumtree-quic certs`: the files it writes, its output and its exit codes."""

import datetime
import os
import re
import stat
import subprocess
import sys

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, Encoding, pkcs12

from plumtree_quic import NodeId, Policy, QuicConfig
from plumtree_quic.cli.main import COMMANDS, run
from tests.rigs.pki import Pki, utc


@pytest.fixture
def out(tmp_path):
    return tmp_path / "made"


def names(directory):
    return sorted(each.name for each in directory.iterdir())


def one_line(text):
    """Assert that `text` is a one-line error, and return it."""
    assert text.startswith("error: ")
    assert text.count("\n") == 1
    return text


def test_one_command_creates_a_ca_and_certificates(out, capsys):
    assert run(["certs", "--out", str(out), "a", "b"]) == 0
    assert names(out) == ["a.crt", "a.key", "b.crt", "b.key", "ca.crt", "ca.index", "ca.key"]
    for name in ("a", "b", "ca"):
        assert stat.S_IMODE((out / f"{name}.key").stat().st_mode) == 0o600
    assert "spiffe://dev/node/a" in capsys.readouterr().out
    quic = QuicConfig(out / "b.crt", out / "b.key", out / "ca.crt")
    assert quic.node_id == "spiffe://dev/node/b"


def test_default_directory_is_certs_dev(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert run(["certs", "a"]) == 0
    assert names(tmp_path / "certs" / "dev") == ["a.crt", "a.key", "ca.crt", "ca.index", "ca.key"]


def test_second_run_reuses_the_ca(out):
    assert run(["certs", "--out", str(out), "--trust-domain", "shop", "a"]) == 0
    ca = (out / "ca.crt").read_bytes()
    assert run(["certs", "--out", str(out), "b"]) == 0
    assert (out / "ca.crt").read_bytes() == ca
    quic = QuicConfig(out / "b.crt", out / "b.key", out / "ca.crt")
    assert quic.node_id == "spiffe://shop/node/b"


@pytest.mark.parametrize("key_type", ["p256", "p384", "ed25519", "rsa"])
def test_every_key_type(out, key_type, capsys):
    assert run(["certs", "--out", str(out), "--key-type", key_type, "--days", "2", "a"]) == 0
    assert run(["certs", "inspect", str(out / "a.crt")]) == 0
    shown = {"p256": "P-256", "p384": "P-384", "ed25519": "Ed25519", "rsa": "RSA 3072"}
    assert shown[key_type] in capsys.readouterr().out


def test_existing_certificates_are_kept_unless_forced(out, capsys):
    assert run(["certs", "--out", str(out), "a"]) == 0
    (first, _) = capsys.readouterr().out.splitlines()
    before = (out / "a.crt").read_bytes(), (out / "a.key").read_bytes()
    assert run(["certs", "--out", str(out), "--days", "3", "b", "a"]) == 0
    new, kept, _ = capsys.readouterr().out.splitlines()
    assert kept == f"{first}  (kept)"
    assert "(kept)" not in new
    assert ((out / "a.crt").read_bytes(), (out / "a.key").read_bytes()) == before
    assert run(["certs", "--out", str(out), "--force", "a"]) == 0
    assert "(kept)" not in capsys.readouterr().out
    assert (out / "a.key").read_bytes() != before[1]


def delete_key(out):
    (out / "a.key").unlink()


def replace_key(out):
    run(["certs", "--out", str(out), "c"])
    (out / "a.key").write_bytes((out / "c.key").read_bytes())


def replace_key_and_certificate(out):
    replace_key(out)
    (out / "a.crt").write_bytes((out / "c.crt").read_bytes())


def delete_ca(out):
    for name in ("ca.crt", "ca.key"):
        (out / name).unlink()


def revoke(out):
    run(["certs", "revoke", "--out", str(out), "a"])


@pytest.mark.parametrize(
    ("damage", "why"),
    [
        (delete_key, "a.key (key_path) does not exist"),
        (replace_key, "a.key"),
        (replace_key_and_certificate, "a.crt belongs to spiffe://dev/node/c"),
        (delete_ca, "a.crt"),
        (revoke, "a.crt is revoked"),
    ],
)
def test_unusable_files_are_reported_and_not_overwritten(out, capsys, damage, why):
    run(["certs", "--out", str(out), "a"])
    damage(out)
    before = (out / "a.crt").read_bytes()
    capsys.readouterr()
    assert run(["certs", "--out", str(out), "b", "a"]) == 1
    error = one_line(capsys.readouterr().err)
    assert why in error
    assert error.endswith("; use --force to reissue it, or omit a\n")
    assert (out / "a.crt").read_bytes() == before
    assert "b.crt" not in names(out)


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        (["--bad-flag", "a"], "--bad-flag"),
        (["--days", "0", "a"], "--days"),
        (["--days", "many", "a"], "--days"),
        (["--key-type", "dsa", "a"], "dsa"),
        (["A"], "'A'"),
        (["../a"], "'../a'"),
        (["ca"], "'ca'"),
        (["a", "a"], "'a' is given twice"),
        (["a", "inspect"], "'inspect'"),
        (["--trust-domain", "No Good", "a"], "trust domain"),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, list) else "",
)
def test_usage_error_is_one_line_with_exit_code_2(out, capsys, arguments, named):
    assert run(["certs", "--out", str(out), *arguments]) == 2
    assert named in one_line(capsys.readouterr().err)
    assert not out.exists()


def test_missing_name_prints_the_usage(capsys):
    assert run(["certs"]) == 2
    assert "NAME" in capsys.readouterr().err


def test_inspect_shows_the_identity_and_that_nodes_accept_it(out, capsys):
    run(["certs", "--out", str(out), "a"])
    capsys.readouterr()
    assert run(["certs", "inspect", str(out / "a.crt"), str(out / "ca.crt")]) == 0
    text = capsys.readouterr().out
    assert "identity    spiffe://dev/node/a" in text
    assert "serverAuth, clientAuth, digitalSignature" in text
    assert "days left" in text
    assert "accepted by every node" in text
    assert "this is a CA certificate" in text


# --- revoke -------------------------------------------------------------------------------------


def revoked(out, name):
    credentials = QuicConfig(
        out / f"{name}.crt", out / f"{name}.key", out / "ca.crt", crl_path=out / "ca.crl"
    ).credentials
    assert credentials.revocation.problems == ()
    now = datetime.datetime.now(datetime.UTC)
    return credentials.revocation.check(credentials.path, now).is_rejected


def test_revoke_only_adds_certificates_to_the_crl(out, capsys):
    assert run(["certs", "--out", str(out), "a", "b", "c"]) == 0
    assert run(["certs", "revoke", "--out", str(out), "a"]) == 0
    assert f"{out / 'ca.crl'}: revoked a\n" in capsys.readouterr().out
    assert [revoked(out, name) for name in "abc"] == [True, False, False]
    assert run(["certs", "revoke", "--out", str(out), "b", "a"]) == 0
    assert [revoked(out, name) for name in "abc"] == [True, True, False]
    assert names(out) == sorted(
        ["ca.crl", "ca.crt", "ca.index", "ca.key"]
        + [f"{name}.{kind}" for name in "abc" for kind in ("crt", "key")]
    )


def test_reissued_certificate_of_a_revoked_name_is_valid(out):
    run(["certs", "--out", str(out), "a"])
    run(["certs", "revoke", "--out", str(out), "a"])
    assert run(["certs", "--out", str(out), "--force", "a"]) == 0
    assert not revoked(out, "a")


def test_revoke_says_where_to_copy_the_crl(out, capsys):
    run(["certs", "--out", str(out), "a"])
    assert run(["certs", "revoke", "--out", str(out), "a"]) == 0
    assert f"copy {out / 'ca.crl'} to every host" in capsys.readouterr().out


def test_revoke_without_a_name_creates_or_renews_the_crl(out, capsys):
    run(["certs", "--out", str(out), "a", "b"])
    seen = []
    for arguments in ([], ["--days", "3", "a"], ["--days", "9"]):
        assert run(["certs", "revoke", "--out", str(out), *arguments]) == 0
        crl = x509.load_pem_x509_crl((out / "ca.crl").read_bytes())
        number = crl.extensions.get_extension_for_class(x509.CRLNumber).value.crl_number
        validity = crl.next_update_utc - crl.last_update_utc
        seen.append((number, len(list(crl)), validity.days))
    assert seen == [(1, 0, 30), (2, 1, 3), (3, 1, 9)]
    assert "renewed" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("content", "expected"),
    [(b"nonsense", "is damaged"), (b"another CA's", "was not signed by")],
)
def test_revoke_does_not_overwrite_a_damaged_or_foreign_crl(
    out, tmp_path, capsys, content, expected
):
    run(["certs", "--out", str(out), "a"])
    if content != b"nonsense":
        run(["certs", "--out", str(tmp_path / "other"), "b"])
        run(["certs", "revoke", "--out", str(tmp_path / "other")])
        content = (tmp_path / "other" / "ca.crl").read_bytes()
    (out / "ca.crl").write_bytes(content)
    capsys.readouterr()
    assert run(["certs", "revoke", "--out", str(out), "a"]) == 1
    assert expected in one_line(capsys.readouterr().err)
    assert (out / "ca.crl").read_bytes() == content


def test_revoke_with_an_unknown_name_revokes_nothing(out, capsys):
    run(["certs", "--out", str(out), "a"])
    capsys.readouterr()
    assert run(["certs", "revoke", "--out", str(out), "a", "nobody"]) == 1
    assert "nobody.crt" in one_line(capsys.readouterr().err)
    assert "ca.crl" not in names(out)


@pytest.mark.parametrize("arguments", [["--days", "0", "a"], ["--bad", "a"], ["ca"], ["../a"]])
def test_revoke_usage_error_is_one_line(out, capsys, arguments):
    run(["certs", "--out", str(out), "a"])
    capsys.readouterr()
    assert run(["certs", "revoke", "--out", str(out), *arguments]) in (1, 2)
    one_line(capsys.readouterr().err)
    assert "ca.crl" not in names(out)


def test_revoke_help_explains_the_workflow(capsys):
    assert run(["certs", "revoke", "--help"]) == 0
    text = " ".join(capsys.readouterr().out.split())
    for expected in (
        "Copy that file to every host",
        "Every unexpired certificate of NAME",
        "--days",
    ):
        assert expected in text


# --- inspect ------------------------------------------------------------------------------------


def test_inspect_rejects_a_damaged_public_key(out, capsys):
    run(["certs", "--out", str(out), "a"])
    cert = x509.load_pem_x509_certificate((out / "a.crt").read_bytes())
    coordinate = cert.public_key().public_numbers().x.to_bytes(32)
    (out / "a.crt").write_bytes(cert.public_bytes(Encoding.DER).replace(coordinate, bytes(32)))
    assert run(["certs", "inspect", str(out / "a.crt")]) == 1
    assert "REJECTED" in capsys.readouterr().out


def test_inspect_shows_the_values_that_deny_rules_need(out, capsys):
    run(["certs", "--out", str(out), "a"])
    capsys.readouterr()
    run(["certs", "inspect", str(out / "a.crt")])
    text = capsys.readouterr().out
    shown = dict(re.findall(r"^ *(issuer|serial|SHA-256|key SHA-256) +(.+)$", text, re.MULTILINE))
    for rule in (
        f'[deny_certificates]\nsha256 = ["{shown["SHA-256"]}"]\n',
        f'[deny_certificates]\nspki_sha256 = ["{shown["key SHA-256"]}"]\n',
        f'[[deny_certificates.serials]]\nissuer = "{shown["issuer"]}"\n'
        f'serials = ["{shown["serial"]}"]\n',
    ):
        allow = '[[allow]]\nidentities = ["/node/*"]\nmay = ["join"]\n'
        policy = Policy.from_toml(allow + rule, "x", NodeId.parse("spiffe://dev/node/b"))
        leaf = x509.load_pem_x509_certificate((out / "a.crt").read_bytes())
        assert policy.denies([leaf], NodeId.parse("spiffe://dev/node/a"))


@pytest.mark.parametrize(
    ("wrong", "step"),
    [
        ({"key_type": "secp256k1"}, "step 5"),
        ({"not_after": utc(seconds=-1)}, "step 8"),
        ({"key_usage": None}, "step 9"),
        ({"issuer": "self"}, "step 9"),
        ({"uris": ("spiffe://test/node/a", "spiffe://test/node/b")}, "step 10"),
    ],
    ids=["key", "expired", "usages", "self_signed", "two_identities"],
)
def test_inspect_names_the_step_that_rejects(tmp_path, capsys, wrong, step):
    pki = Pki("test")
    pki.ca.write(tmp_path, "ca")
    path, _ = pki.node("a", **wrong).write(tmp_path, "a")
    assert run(["certs", "inspect", str(path)]) == 1
    text = capsys.readouterr().out
    assert f"REJECTED at {step}" in text
    assert str(path) in text.splitlines()[-1]


@pytest.mark.parametrize(
    ("intermediates", "extra_bytes", "why"),
    [
        (4, 0, "contains 5 certificates; at most 4 can be sent"),
        (0, 4_000, "the certificate is 4"),
        (2, 3_000, "this node's record is 1"),
    ],
)
def test_inspect_rejects_chains_that_a_node_cannot_send(
    tmp_path, capsys, intermediates, extra_bytes, why
):
    pki = Pki("test")
    (tmp_path / "ca.crt").write_bytes(pki.ca_pem)
    extra = x509.UnrecognizedExtension(x509.ObjectIdentifier("1.2.3"), bytes(extra_bytes))
    issuer = None
    for number in range(intermediates):
        issuer = pki.authority(f"ca{number}", issuer=issuer, extensions=[(extra, False)])
    path, _ = pki.node("a", issuer=issuer, extensions=[(extra, False)]).write(tmp_path, "a")
    assert run(["certs", "inspect", str(path)]) == 1
    assert why in capsys.readouterr().out.splitlines()[-1]


def test_inspect_accepts_a_ca_and_a_trust_domain(tmp_path, capsys):
    pki, other = Pki("test"), Pki("test", common_name="other CA")
    (tmp_path / "right.crt").write_bytes(pki.ca_pem)
    (tmp_path / "wrong.crt").write_bytes(other.ca_pem)
    path, _ = pki.node("a").write(tmp_path, "a")
    call = ["certs", "inspect", str(path)]
    assert run(call) == 0
    assert "--ca FILE" in capsys.readouterr().out
    assert run([*call, "--ca", str(tmp_path / "right.crt")]) == 0
    assert run([*call, "--ca", str(tmp_path / "wrong.crt")]) == 1
    assert run([*call, "--ca", str(tmp_path / "right.crt"), "--trust-domain", "prod"]) == 1


def test_inspect_without_a_ca_still_rejects_an_invalid_leaf(tmp_path, capsys):
    pki = Pki("test")
    for number, wrong in enumerate(
        ({"not_after": utc(seconds=-1)}, {"key_usage": None}, {"uris": ("http://a",)}, {})
    ):
        path, _ = pki.node("a", **wrong).write(tmp_path, f"a{number}")
        assert run(["certs", "inspect", str(path)]) == (1 if wrong else 0)
        text = capsys.readouterr().out
        assert ("REJECTED" in text) == bool(wrong)
        assert ("specify the CA with --ca FILE" in text) != bool(wrong)


def test_inspect_reports_revocation(out, tmp_path, capsys):
    run(["certs", "--out", str(out), "a", "b"])
    run(["certs", "revoke", "--out", str(out), "a"])
    capsys.readouterr()
    assert run(["certs", "inspect", str(out / "b.crt")]) == 0
    assert "accepted by every node" in capsys.readouterr().out
    assert run(["certs", "inspect", str(out / "a.crt")]) == 1
    text = capsys.readouterr().out
    assert "REJECTED at step 11" in text
    assert f"{out / 'ca.crl'} revokes the certificate" in text
    # An invalid CRL next to the CA is reported, and --crl selects another file.
    (tmp_path / "other.crl").write_bytes((out / "ca.crl").read_bytes())
    (out / "ca.crl").write_bytes(b"nonsense")
    assert run(["certs", "inspect", str(out / "a.crt")]) == 0
    assert "is not a valid CRL" in capsys.readouterr().out
    call = ["certs", "inspect", str(out / "a.crt"), "--crl"]
    assert run([*call, str(tmp_path / "other.crl")]) == 1
    assert run([*call, str(tmp_path / "nowhere.crl")]) == 1
    assert "nowhere.crl" in one_line(capsys.readouterr().err)


def test_inspect_escapes_terminal_control_characters(tmp_path, capsys):
    pki = Pki("test")
    path, _ = pki.node("\x1b[31mred", uris=("spiffe://test/\x1b[2J",)).write(tmp_path, "a")
    run(["certs", "inspect", str(path)])
    assert "\x1b" not in capsys.readouterr().out


@pytest.mark.parametrize("content", [None, b"", b"text", b"-----BEGIN CERTIFICATE-----\nx"])
def test_inspect_of_a_non_certificate_is_a_one_line_error(tmp_path, capsys, content):
    path = tmp_path / "file.crt"
    if content is not None:
        path.write_bytes(content)
    assert run(["certs", "inspect", str(path)]) == 1
    assert str(path) in one_line(capsys.readouterr().err)


# --- the command group ----------------------------------------------------------------------------


def test_help_lists_every_command(capsys):
    assert run(["--help"]) == 0
    text = capsys.readouterr().out
    assert [name for name in COMMANDS if f"\n  {name} " not in text] == []


def test_unknown_command_is_one_line_with_exit_code_2(capsys):
    assert run(["cretificates"]) == 2
    assert "cretificates" in one_line(capsys.readouterr().err)


def python(*arguments, **options):
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
    return subprocess.run(
        [sys.executable, *arguments],
        capture_output=True,
        text=True,
        check=False,
        env=environment,
        **options,
    )


@pytest.mark.slow
def test_certs_loads_no_quic_stack():
    program = (
        "import sys\n"
        "from plumtree_quic.cli.main import run\n"
        "run(['certs', '--help'])\n"
        "loaded = {name.split('.')[0] for name in sys.modules}\n"
        "sys.exit(str(loaded & {'aioquic', 'msgpack', 'zstandard', 'asyncio'}))\n"
    )
    assert python("-c", program).stderr.strip() == "set()"


def test_missing_cli_extra_is_reported():
    program = (
        "import importlib.util, sys\n"
        "found = importlib.util.find_spec\n"
        "importlib.util.find_spec = lambda name, *more: (\n"
        "    None if name in ('click', 'rich') else found(name, *more))\n"
        "from plumtree_quic.__main__ import main\n"
        "sys.exit(main())\n"
    )
    done = python("-c", program)
    assert done.returncode == 1
    assert "install the cli extra with: " in done.stderr


@pytest.mark.slow
def test_closed_pipe_causes_no_traceback(out):
    done = subprocess.run(
        [
            "bash",
            "-c",
            f"{sys.executable} -m plumtree_quic certs --help | true; exit ${{PIPESTATUS[0]}}",
        ],
        capture_output=True,
        text=True,
        check=False,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
    )
    assert "Traceback" not in done.stderr
    assert "Exception ignored" not in done.stderr


def test_inspect_opens_pkcs12_with_the_key_password(tmp_path, monkeypatch):
    pki = Pki("test")
    a, encryption = pki.node("a"), BestAvailableEncryption(b"secret")
    own = pkcs12.serialize_key_and_certificates(b"a", a.key, a.cert, None, encryption)
    cas = pkcs12.serialize_key_and_certificates(None, None, None, [pki.ca.cert], encryption)
    (tmp_path / "a.p12").write_bytes(own)
    (tmp_path / "ca.p12").write_bytes(cas)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PLUMTREE_KEY_PASSWORD", "secret")
    assert run(["certs", "inspect", "--ca", "ca.p12", "a.p12"]) == 0


def test_inspect_stops_reading_an_endless_file(capsys):
    assert run(["certs", "inspect", "/dev/zero"]) != 0
    assert "/dev/zero is larger than 4 MiB" in capsys.readouterr().err
