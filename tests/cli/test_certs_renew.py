"""`certs renew`, revoking replaced certificates, and the advice about a damaged or expired CA."""

import datetime
import os
import shlex
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from plumtree_quic import CredentialsError, QuicConfig
from plumtree_quic.cli.main import run
from plumtree_quic.security import ca_index, certs
from plumtree_quic.security.certs import KEY_TYPES, DevCa
from plumtree_quic.security.pki.diagnostics import describe_key

OUT = Path("my ca")


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def cli(arguments):
    return run(["certs", *arguments.split(), "--out", str(OUT)])


def cli_days_ago(days, arguments):
    then = certs._now() - datetime.timedelta(days=days)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(certs, "_now", lambda: then)
        assert cli(arguments) == 0


def load(name):
    return QuicConfig(OUT / f"{name}.crt", OUT / f"{name}.key", OUT / "ca.crt").credentials


def lifetime(cert):
    return (cert.not_valid_after_utc - cert.not_valid_before_utc).days


def follow_advice(capsys, names=""):
    """Run the command that the last error ends with."""
    command = capsys.readouterr().err.rpartition(": plumtree-quic ")[2]
    assert run(shlex.split(command.replace("[NAME...]", names).replace("NAME...", names))) == 0


@pytest.mark.slow
@pytest.mark.parametrize("key_type", KEY_TYPES)
def test_renewal_keeps_identity_key_type_and_lifetime(key_type):
    cli(f"--trust-domain shop --key-type {key_type} --days 9 a")
    old = load("a").leaf
    assert cli("renew a") == 0
    new = load("a").leaf
    assert load("a").node_id == "spiffe://shop/node/a"
    assert (new.subject, lifetime(new)) == (old.subject, 9)
    assert describe_key(new.public_key()) == describe_key(old.public_key())
    assert new.public_key() != old.public_key()
    assert not (OUT / "renew.crt").exists()


def test_renewal_keeps_an_identity_that_differs_from_the_file_name():
    cert, key = DevCa.create(OUT).issue_pem("/ns/prod/sa/api")
    (OUT / "a.crt").write_bytes(cert)
    (OUT / "a.key").write_bytes(key)
    assert cli("renew --days 3 a") == 0
    assert (load("a").node_id, lifetime(load("a").leaf)) == ("spiffe://dev/ns/prod/sa/api", 3)


def test_expired_certificate_is_renewed_until_the_ca_expires(capsys):
    cli_days_ago(3640, "a")
    assert cli("renew a") == 0
    assert "when the CA expires" in capsys.readouterr().out
    assert lifetime(load("a").leaf) == 10


@pytest.mark.parametrize("name", ["unknown", "revoked", "keyless", "mismatched", "foreign"])
def test_one_unrenewable_name_renews_nothing(capsys, name):
    cli("a revoked keyless mismatched")
    cli("revoke revoked")
    (OUT / "keyless.key").unlink()
    (OUT / "mismatched.key").write_bytes((OUT / "a.key").read_bytes())
    DevCa.make(OUT, "dev").issue("foreign")
    before = {path: path.read_bytes() for path in OUT.iterdir()}
    assert cli(f"renew --crl a {name}") == 1
    assert {path: path.read_bytes() for path in OUT.iterdir()} == before
    follow_advice(capsys)
    assert cli(f"renew a {name}") == 0


@pytest.mark.parametrize("arguments", ["renew", "--days 3 renew a", "renew --crl dev/ca.crl"])
def test_usage_error_creates_nothing(arguments):
    assert cli(arguments) == 2
    assert not OUT.exists()


def test_crl_renewal_keeps_entries_and_lifetime(capsys):
    cli_days_ago(9, "a")
    cli_days_ago(9, "renew --crl")
    assert capsys.readouterr().out.endswith("ca.crl: created\n")
    cli_days_ago(9, "revoke --days 7 a")
    assert cli("renew --crl") == 0
    crl = x509.load_pem_x509_crl((OUT / "ca.crl").read_bytes())
    assert [entry.serial_number for entry in crl] == [load("a").leaf.serial_number]
    assert crl.next_update_utc > certs._now()
    assert (crl.next_update_utc - crl.last_update_utc).days == 7


def serial(name):
    return x509.load_pem_x509_certificate((OUT / f"{name}.crt").read_bytes()).serial_number


def revoked_serials():
    return {entry.serial_number for entry in x509.load_pem_x509_crl((OUT / "ca.crl").read_bytes())}


@pytest.mark.parametrize("is_deleted", [False, True])
def test_revoke_covers_every_unexpired_certificate_of_the_name(capsys, is_deleted):
    cli_days_ago(9, "--days 1 a")
    serials = set()
    for command in ("renew a", "--force a ab", "renew a ab"):
        assert cli(command) == 0
        serials.add(serial("a"))
    for name in ("a", "/node/a"):
        pem, _ = DevCa.open(OUT).issue_pem(name)
        serials.add(x509.load_pem_x509_certificate(pem).serial_number)
    if is_deleted:
        (OUT / "a.crt").unlink()
    assert cli("revoke a") == 0
    assert capsys.readouterr().err == ""
    assert [cli("--force a"), cli("renew --crl")] == [0, 0]
    assert revoked_serials() == serials


def test_revoking_a_copy_spares_the_renewed_certificate(capsys):
    cli("a")
    (OUT / "a-old.crt").write_bytes((OUT / "a.crt").read_bytes())
    assert [cli("renew a"), cli("revoke a-old")] == [0, 0]
    assert revoked_serials() == {serial("a-old")}
    assert capsys.readouterr().err == ""


def test_overwritten_copy_of_another_nodes_certificate_is_not_revoked():
    cli("b")
    (OUT / "a.crt").write_bytes((OUT / "b.crt").read_bytes())
    assert [cli("--force a"), cli("revoke a")] == [0, 0]
    assert revoked_serials() == {serial("a")}


@pytest.mark.parametrize("command", ["a", "renew a", "--force a"])
@pytest.mark.parametrize("state", ["missing", "empty", "outdated", "foreign"])
def test_revoke_warns_if_certificates_may_be_unrecorded(capsys, state, command):
    index = OUT / "ca.index"
    cli("b")
    outdated = index.read_bytes()
    cli("a")
    first = serial("a")
    foreign = b"complete " + b"0" * 64 + b"\n" + index.read_bytes().partition(b"\n")[2]
    index.unlink()
    if state != "missing":
        index.write_bytes({"empty": b"", "outdated": outdated, "foreign": foreign}[state])
    assert [cli(command), cli("revoke a")] == [0, 0]
    assert revoked_serials() == {first, serial("a")}
    assert "earlier certificates of a may still be valid" in capsys.readouterr().err


@pytest.mark.parametrize("line", [b"\xff", b"12 34", b"0 9999999999 a", b"-f 1 a"])
def test_damaged_index_is_reported_and_kept(capsys, caplog, line):
    cli("a")
    damaged = (OUT / "ca.index").read_bytes() + line
    (OUT / "ca.index").write_bytes(damaged)
    for command in ("b", "renew a", "revoke a"):
        assert cli(command) == 1
        assert "ca.index is damaged at line 3" in capsys.readouterr().err
    assert cli("renew --crl") == 0
    DevCa.open(OUT).issue_pem("a")
    assert "certificate of a is unrecorded" in caplog.text
    assert (OUT / "ca.index").read_bytes() == damaged


def flip_byte(path, part):
    """Corrupt a certificate so that it still parses. `part` selects the bytes to change."""
    cert = x509.load_pem_x509_certificate(path.read_bytes())
    old = part(cert)
    der = cert.public_bytes(Encoding.DER).replace(old, old[:-1] + bytes([old[-1] ^ 1]))
    path.write_bytes(x509.load_der_x509_certificate(der).public_bytes(Encoding.PEM))


def authority_key_id(cert):
    return cert.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value.key_identifier


DAMAGE = {
    "empty": lambda path: path.write_bytes(b""),
    "truncated": lambda path: os.truncate(path, 200),
    "directory": lambda path: (path.unlink(), path.mkdir()),
    "broken link": lambda path: (path.unlink(), path.symlink_to("missing")),
    "signature": lambda path: flip_byte(path, lambda cert: cert.signature),
    "serial": lambda path: flip_byte(path, lambda cert: cert.serial_number.to_bytes(20)[-8:]),
    "key ID": lambda path: flip_byte(path, authority_key_id),
}


@pytest.mark.parametrize("damage", DAMAGE)
def test_unreadable_certificate_does_not_block_revocation(capsys, caplog, damage):
    cli("a b")
    serials = {serial("a"), serial("b")}
    cli("renew a")
    serials.add(serial("a"))
    DAMAGE[damage](OUT / "a.crt")
    assert cli("revoke a b") == 0
    assert revoked_serials() == serials
    (warning,) = capsys.readouterr().err.splitlines()
    assert warning.startswith("warning: ")
    assert "a.crt" in warning
    assert "the one in that file may not be" in warning
    assert caplog.text == ""
    assert DevCa.open(OUT).revoke("a") == OUT.absolute() / "ca.crl"
    assert "the one in that file may not be" in caplog.text


@pytest.mark.parametrize("fault", ["unrecorded", "foreign"])
def test_unrecorded_damaged_or_foreign_certificate_revokes_nothing(capsys, fault):
    cli("a b")
    other = DevCa.create("other").issue("a").cert_path.read_bytes()
    (OUT / "a.crt").write_bytes(other if fault == "foreign" else b"")
    if fault == "unrecorded":
        (OUT / "ca.index").unlink()
    assert cli("revoke b a") == 1
    assert "nothing was revoked" in capsys.readouterr().err
    assert not (OUT / "ca.crl").exists()


def issue_pem(name):
    pem, _ = DevCa.open_or_create(OUT).issue_pem(name)
    return x509.load_pem_x509_certificate(pem).serial_number


@pytest.mark.parametrize(
    "path", ["/ns/prod/sa/api", "/api", "/node/a", "/node/A", "/node/a/b", "/node/ca", "/api#one"]
)
def test_revoke_takes_every_path_that_issue_pem_accepts(capsys, path):
    serials = {issue_pem(path), issue_pem(path)}
    issue_pem(f"{path}2")
    issue_pem("api")
    assert cli(f"revoke {path}") == 0
    assert revoked_serials() == serials
    assert capsys.readouterr().err == ""


def test_path_of_a_node_covers_the_certificates_of_its_name():
    cli("a")
    serials = {serial("a"), issue_pem("a"), issue_pem("/node/a"), issue_pem("/node/a#one")}
    assert cli("revoke /node/a") == 0
    assert revoked_serials() == serials


def test_path_covers_its_instances_and_renewals():
    cert, key = DevCa.create(OUT).issue_pem("/ns/api")
    (OUT / "api.crt").write_bytes(cert)
    (OUT / "api.key").write_bytes(key)
    with (OUT / "ca.index").open("a") as index:
        index.write("1 9999999999 /ns/api#one\n")  # as 0.6.0 recorded it
    serials = {1, serial("api")}
    assert [cli("renew api"), cli("revoke /ns/api")] == [0, 0]
    assert revoked_serials() == {*serials, serial("api")}


def test_unknown_or_invalid_path_revokes_nothing():
    cli("a")
    # A path names an identity, never a file.
    Path("a.crt").write_bytes((OUT / "a.crt").read_bytes())
    for path in ("/ns/unknown", "/node/ca", "/a", str(Path("a").absolute())):
        with pytest.raises(CredentialsError, match="records no unexpired certificate"):
            DevCa.open(OUT).revoke("a", path)
    assert [cli(f"revoke a {path}") for path in ("/", "/node/", "/node/../a")] == [2, 2, 2]
    assert not (OUT / "ca.crl").exists()


def test_revoke_counts_each_certificate_once(capsys):
    assert [cli("a b"), cli("renew a"), cli("revoke a /node/a")] == [0, 0, 0]
    assert "\ncertificates: 2 revoked, 0 already revoked\n" in capsys.readouterr().out
    assert cli("revoke a b") == 0
    assert "\ncertificates: 1 revoked, 2 already revoked\n" in capsys.readouterr().out
    assert cli("revoke") == 0
    assert capsys.readouterr().out.endswith("ca.crl: renewed\n")


def sign_elsewhere(name, number, not_after):
    """Replace NAME.crt as another tool would, which uses the CA's key but not its index."""
    leaf = load(name).leaf
    builder = x509.CertificateBuilder(
        issuer_name=leaf.issuer,
        subject_name=leaf.subject,
        public_key=leaf.public_key(),
        serial_number=number,
        not_valid_before=datetime.datetime.fromisoformat("1960-01-01"),
        not_valid_after=datetime.datetime.fromisoformat(not_after),
        extensions=list(leaf.extensions),
    )
    cert = builder.sign(load_pem_private_key((OUT / "ca.key").read_bytes(), None), hashes.SHA256())
    (OUT / f"{name}.crt").write_bytes(cert.public_bytes(Encoding.PEM))


@pytest.mark.parametrize("command", ["renew a", "--force a", "a"])
@pytest.mark.parametrize("number", [1, 2**160 - 1, 2**240], ids=["1 bit", "160 bits", "241 bits"])
def test_serial_of_any_length_is_recorded_and_revoked(command, number):
    cli("a")
    sign_elsewhere("a", number, "9999-12-31")
    assert [cli(command), cli("revoke a"), cli("renew --crl")] == [0, 0, 0]
    assert number in revoked_serials()


def test_expiry_before_1970_leaves_the_index_readable():
    cli("a")
    sign_elsewhere("a", 1, "1969-01-01")
    assert [cli("renew a"), cli("revoke a")] == [0, 0]


def test_index_that_0_6_0_wrote_but_could_not_read_opens_whole():
    cli("a")
    with (OUT / "ca.index").open("a") as index:
        index.write(f"{'f' * 40} 9999999999 a\n1 -31536000 a\n")
    written = (OUT / "ca.index").read_bytes()
    assert [cli("b"), cli("revoke a")] == [0, 0]
    assert (OUT / "ca.index").read_bytes().startswith(written)
    assert revoked_serials() == {serial("a"), 2**160 - 1}


def test_index_of_over_256_mib_is_rejected(capsys):
    cli("a")
    os.truncate(OUT / "ca.index", (256 << 20) + 1)
    for command in ("b", "renew a", "revoke a"):
        assert cli(command) == 1
        assert "ca.index is larger than 256 MiB; delete" in capsys.readouterr().err
    assert cli("renew --crl") == 0


def test_full_index_does_not_grow_and_still_revokes(capsys, caplog, monkeypatch):
    cli("a")
    before = {path: path.read_bytes() for path in OUT.iterdir()}
    monkeypatch.setattr(ca_index, "MAX_INDEX_BYTES", len(before[OUT / "ca.index"]))
    for command in ("b", "renew a"):
        assert cli(command) == 1
        assert "ca.index would be larger than" in capsys.readouterr().err
    DevCa.open(OUT).issue_pem("a")
    assert "certificate of a is unrecorded" in caplog.text
    assert {path: path.read_bytes() for path in OUT.iterdir()} == before
    assert cli("revoke a") == 0


def test_second_ca_in_the_files_is_kept_during_a_rotation():
    cli("a")
    cli("revoke")
    other_crl = DevCa.create("other").revoke().read_bytes()
    for name in ("ca.crt", "ca.crl"):
        (OUT / name).write_bytes(Path("other", name).read_bytes() + (OUT / name).read_bytes())
    assert [cli("renew a"), cli("revoke a"), cli("renew a")] == [0, 0, 1]
    assert other_crl in (OUT / "ca.crl").read_bytes()


@pytest.mark.parametrize("command", ["renew a", "renew --crl", "revoke a"])
def test_advice_for_a_missing_ca_works(capsys, command):
    assert cli(command) == 1
    assert not OUT.exists()
    follow_advice(capsys, "a")
    assert cli(command) == 0


@pytest.mark.parametrize("command", ["a", "renew a", "revoke a"])
@pytest.mark.parametrize("damaged", ["expired", "ca.crt", "ca.key"])
def test_advice_for_an_unusable_ca_keeps_the_identities(capsys, damaged, command):
    cli_days_ago(4000 if damaged == "expired" else 0, "--trust-domain shop a")
    if damaged != "expired":
        (OUT / damaged).write_bytes(b"")
    assert cli(command) == 1
    for path in OUT.glob("ca.*"):
        path.unlink()
    follow_advice(capsys, "a")
    assert load("a").node_id == "spiffe://shop/node/a"
    assert cli(command) == 0


def test_new_ca_inherits_the_trust_domain_of_the_remaining_certificates():
    cli("--trust-domain shop a")
    for path in OUT.glob("ca.*"):
        path.unlink()
    assert cli("--force a") == 0
    assert load("a").node_id == "spiffe://shop/node/a"


@pytest.mark.parametrize("command", ["renew a", "renew --crl", "revoke a"])
def test_advice_for_a_damaged_crl_works(capsys, command):
    cli("a b")
    (OUT / "ca.crl").write_bytes(b"")
    assert cli(command) == 1
    (OUT / "ca.crl").unlink()
    follow_advice(capsys, "b")
    assert [cli(command), cli("renew b")] == [0, 1]


@pytest.mark.parametrize("days", [-400, 4000])
def test_ca_signs_nothing_outside_its_validity_period(monkeypatch, days):
    ca = DevCa.create(OUT)
    then = certs._now() + datetime.timedelta(days=days)
    monkeypatch.setattr(certs, "_now", lambda: then)
    with pytest.raises(CredentialsError, match="correct the clock"):
        ca.issue("a")


@pytest.mark.parametrize("name", ["a.key", "ca.key", "ca.crl"])
def test_unreadable_file_is_not_reported_as_damaged(capsys, monkeypatch, name):
    cli("a")
    cli("revoke")
    monkeypatch.setattr("os.access", lambda path, *_, **__: path.name != name)
    assert cli("renew a") == 1
    assert capsys.readouterr().err.endswith("; run the command as root\n")


def test_longest_trust_domain_works():
    assert cli(f"--trust-domain {'t' * 255} a") == 0
    assert load("a").node_id.trust_domain == "t" * 255
