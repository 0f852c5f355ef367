"""QuicConfig rejects credentials that every peer would reject, and says how to fix them."""

import base64
import logging
import os
import re
import subprocess
import sys

import pytest
from cryptography import x509
from hypothesis import given, settings
from hypothesis import strategies as st

from plumtree_quic import ConfigError, CredentialsError, PlumtreeError, QuicConfig
from plumtree_quic.security.certs import DevCa
from tests.rigs.pki import Pki, utc


@pytest.fixture
def files(pki, tmp_path):
    """Paths of valid credentials: (cert, key, ca)."""
    ca_path = tmp_path / "ca.crt"
    ca_path.write_bytes(pki.ca_pem)
    return (*pki.node("a").write(tmp_path, "a"), ca_path)


def from_pem(leaf, pki, /, **options):
    options = {"cert": leaf.cert_pem, "key": leaf.key_pem, "ca": pki.ca_pem, **options}
    return QuicConfig.from_pem(**options)


def error_for(leaf, pki, /, **options):
    """Return the message of the CredentialsError that loading raises."""
    with pytest.raises(CredentialsError) as caught:
        from_pem(leaf, pki, **options)
    return str(caught.value)


# --- valid credentials ----------------------------------------------------------------------------


@pytest.mark.parametrize(
    "key_type",
    ["p256", "p384", "p521", "ed25519", "rsa2048", pytest.param("rsa4096", marks=pytest.mark.slow)],
)
def test_every_allowed_key_type_loads(pki, key_type):
    cert = pki.node("a", key_type=key_type)
    quic = from_pem(cert, pki)
    assert quic.node_id == "spiffe://test/node/a"
    assert quic.trust_domain == "test"
    assert quic.cluster == "default"
    assert quic.credentials.leaf_der == cert.der
    assert quic.credentials.generation == 1


def test_credentials_load_from_files(files, pki):
    quic = QuicConfig(*files, cluster="orders")
    assert quic.node_id == "spiffe://test/node/a"
    assert quic.cluster == "orders"
    assert quic.warnings == ()
    assert quic.credentials.anchors == (pki.ca.cert,)


def test_paths_may_be_strings(files):
    assert QuicConfig(*map(str, files)).node_id.name == "a"


def test_pem_may_be_text(pki):
    cert = pki.node("a")
    quic = QuicConfig.from_pem(
        cert=cert.cert_pem.decode(), key=cert.key_pem.decode(), ca=pki.ca_pem.decode()
    )
    assert quic.node_id.name == "a"


def test_intermediates_in_the_certificate_file_are_sent(pki):
    cert = pki.node("a", issuer=pki.authority("two", issuer=pki.authority("one")))
    quic = from_pem(cert, pki)
    assert quic.credentials.chain_der == cert.chain_der


def test_root_in_the_certificate_file_is_not_sent(pki):
    cert = pki.node("a")
    quic = from_pem(cert, pki, cert=cert.cert_pem + pki.ca_pem)
    assert quic.credentials.chain_der == ()


def test_intermediate_may_be_the_anchor(pki):
    issuer = pki.authority("one")
    cert = pki.node("a", issuer=issuer)
    quic = from_pem(cert, pki, ca=issuer.leaf_pem)
    # It is still sent, because peers may trust only the root.
    assert quic.credentials.chain_der == cert.chain_der


def test_two_cas_may_be_trusted_during_rotation(pki):
    other = Pki("test", common_name="other CA")
    both = pki.ca_pem + other.ca_pem
    assert from_pem(pki.node("a"), pki, ca=both).node_id.name == "a"
    assert from_pem(other.node("b"), pki, ca=both).node_id.name == "b"
    assert len(from_pem(pki.node("a"), pki, ca=both).credentials.anchors) == 2


def test_not_before_within_the_clock_skew_is_accepted(pki):
    assert from_pem(pki.node("a", not_before=utc(seconds=50)), pki).node_id.name == "a"


def test_non_uri_sans_are_ignored(pki):
    cert = pki.node("a", sans=[x509.DNSName("a.example")])
    assert from_pem(cert, pki).node_id == "spiffe://test/node/a"


def test_repr_has_no_secrets(pki):
    quic = from_pem(pki.node("a"), pki)
    assert repr(quic) == "QuicConfig('spiffe://test/node/a', cluster='default')"
    assert "key" not in repr(quic.credentials).replace("key_", "").lower()


# --- files --------------------------------------------------------------------------------------


@pytest.mark.parametrize("index", [0, 1, 2], ids=["cert", "key", "ca"])
def test_missing_file_is_named(files, index):
    files[index].unlink()
    with pytest.raises(CredentialsError) as caught:
        QuicConfig(*files)
    assert str(files[index]) in str(caught.value)
    assert ("cert_path", "key_path", "ca_path")[index] in str(caught.value)
    assert "plumtree-quic certs" in str(caught.value)


@pytest.mark.parametrize("index", [0, 1, 2], ids=["cert", "key", "ca"])
@pytest.mark.parametrize(
    "content", [b"", b"not PEM", b"\xff\x00" * 9], ids=["empty", "text", "binary"]
)
def test_non_pem_file_is_named(files, index, content):
    files[index].write_bytes(content)
    with pytest.raises(CredentialsError, match=re.escape(str(files[index]))):
        QuicConfig(*files)


def test_directory_instead_of_a_file_is_named(files, tmp_path):
    with pytest.raises(CredentialsError, match=re.escape(str(tmp_path))):
        QuicConfig(tmp_path, files[1], files[2])


@pytest.mark.parametrize(
    "error", [PermissionError(13, "Permission denied"), OSError(5, "I/O error")]
)
def test_unreadable_file_is_named(files, monkeypatch, error):
    # File modes do not stop root, and the suite may run as root.
    def fail(self, *arguments, **options):
        raise error

    monkeypatch.setattr("pathlib.Path.open", fail)
    with pytest.raises(CredentialsError, match=re.escape(str(files[0])) + ".*cannot be read"):
        QuicConfig(*files)


def test_huge_file_is_rejected_without_reading_all_of_it(files):
    with files[0].open("wb") as file:
        file.truncate(1 << 40)
    with pytest.raises(CredentialsError, match="larger than 1 MiB"):
        QuicConfig(*files)


@pytest.mark.parametrize("mode", [0o644, 0o640, 0o604])
def test_key_readable_by_others_only_warns(files, caplog, mode):
    os.chmod(files[1], mode)
    with caplog.at_level(logging.WARNING, logger="plumtree_quic.security"):
        quic = QuicConfig(*files)
    assert len(quic.warnings) == 1
    assert str(files[1]) in quic.warnings[0]
    assert f"{mode:04o}" in quic.warnings[0]
    assert "chmod 600" in quic.warnings[0]
    assert [record.getMessage() for record in caplog.records] == list(quic.warnings)


@pytest.mark.parametrize(("mode", "warned"), [(0o440, False), (0o444, True), (0o460, True)])
def test_group_readable_key_of_another_user_does_not_warn(files, monkeypatch, mode, warned):
    # Kubernetes mounts a Secret like this for a non-root pod: owned by root, with the pod's group.
    os.chmod(files[1], mode)
    monkeypatch.setattr(os, "geteuid", lambda: os.stat(files[1]).st_uid + 1)
    assert bool(QuicConfig(*files).warnings) == warned


# --- keys ---------------------------------------------------------------------------------------


def test_mismatched_key_is_rejected(pki):
    message = error_for(pki.node("a"), pki, key=pki.node("b").key_pem)
    assert "key does not match cert" in message


def test_password_for_an_unencrypted_key_is_rejected(pki):
    assert "not encrypted" in error_for(pki.node("a"), pki, key_password="secret")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("key_type", "named"),
    [
        ("rsa1024", "RSA 1024"),
        ("rsa2047", "RSA 2047"),
        ("secp256k1", "secp256k1"),
    ],
)
def test_weak_key_is_rejected(pki, key_type, named):
    message = error_for(pki.node("a", key_type=key_type), pki)
    assert named in message
    assert "P-256, P-384, P-521, Ed25519 or RSA of 2048 to 4096" in message


@pytest.mark.parametrize("key_type", ["ed448", "x25519", "dsa"])
def test_unsupported_key_type_is_rejected(pki, key_type):
    assert "unsupported" in error_for(pki.node("a", key_type=key_type), pki)


# --- dates, usages ------------------------------------------------------------------------------


def test_expired_certificate_error_shows_both_times(pki):
    message = error_for(pki.node("a", not_after=utc(seconds=-1)), pki)
    assert "cert expired at" in message
    assert len(re.findall(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d UTC", message)) == 2
    assert "clock" in message


def test_future_certificate_error_shows_both_times(pki):
    message = error_for(pki.node("a", not_before=utc(seconds=90)), pki)
    assert "not valid before" in message
    assert len(re.findall(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d UTC", message)) == 2


def test_clock_before_this_release_is_blamed_instead_of_the_certificate(pki, monkeypatch):
    monkeypatch.setattr("plumtree_quic.security.pki.identity.EARLIEST_VALID_TIME", utc(days=1))
    message = error_for(pki.node("a"), pki)
    assert "the system clock reads" in message
    assert "correct the clock" in message
    assert "issue a new one" not in message


@pytest.mark.parametrize(
    ("key_usage", "named"),
    [
        (None, "digitalSignature"),
        (("key_encipherment",), "digitalSignature"),
        (("digital_signature", "key_cert_sign"), "keyCertSign"),
    ],
    ids=["none", "no_signature", "cert_sign"],
)
def test_wrong_key_usage_is_rejected(pki, key_usage, named):
    assert named in error_for(pki.node("a", key_usage=key_usage), pki)


def test_ca_certificate_is_rejected_as_a_node_certificate(pki):
    assert "CA:TRUE" in error_for(pki.node("a", ca=True), pki)


# --- the chain ----------------------------------------------------------------------------------


def test_certificate_from_another_ca_is_rejected(pki):
    foreign = Pki("test", common_name="foreign CA")
    message = error_for(foreign.node("a"), pki)
    assert "foreign CA" in message
    assert "not in ca" in message
    assert "test CA" in message


def test_self_signed_certificate_is_rejected(pki):
    assert "self-signed" in error_for(pki.node("a", issuer="self"), pki)


def test_missing_intermediate_is_named(pki):
    cert = pki.node("a", issuer=pki.authority("between"))
    message = error_for(cert, pki, cert=cert.leaf_pem)
    assert "between" in message
    assert "missing intermediates" in message


def test_four_intermediates_are_too_many(pki):
    issuer = None
    for name in ("one", "two", "three", "four"):
        issuer = pki.authority(name, issuer=issuer)
    message = error_for(pki.node("a", issuer=issuer), pki)
    assert "at most 4" in message
    assert "to every node's ca_path" in message


def test_file_with_five_certificates_is_rejected(pki):
    extra = b"".join(pki.authority(f"unused {number}").leaf_pem for number in range(4))
    cert = pki.node("a")
    assert "at most 4" in error_for(cert, pki, cert=cert.cert_pem + extra)


# --- identity -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "uris",
    [
        (),
        ("spiffe://test/node/a", "spiffe://test/node/b"),
        ("spiffe://TEST/node/a",),
        ("spiffe://test/node/a#instance",),
        ("spiffe://test/" + "a" * 2_048,),
        ("spiffe://test/node/\x00",),
        ("spiffe://test/node/../a",),
        ("spiffe://user@test/node/a",),
        ("spiffe://test/node/a?query",),
        ("spiffe://test/node/*",),
        ("spiffe://test",),
        ("https://test/node/a",),
    ],
    ids=[
        "none",
        "two",
        "upper_domain",
        "instance",
        "long",
        "nul",
        "dots",
        "userinfo",
        "query",
        "wildcard",
        "no_path",
        "https",
    ],
)
def test_certificate_needs_exactly_one_valid_identity(pki, uris):
    message = error_for(pki.node("a", uris=uris), pki)
    assert re.match(r"cert (has (no|an invalid) identity|has 2 URIs|names an instance)", message)
    assert message.isprintable()


def test_other_trust_domain_is_rejected(pki):
    message = error_for(pki.node("a"), pki, trust_domain="prod")
    assert "trust domain 'test'" in message


def test_matching_trust_domain_is_accepted(pki):
    assert from_pem(pki.node("a"), pki, trust_domain="test").trust_domain == "test"


@pytest.mark.parametrize("cluster", ["a\tb", "a\n", "\u202eabc", "\udcff"])
def test_unprintable_cluster_name_is_rejected(pki, cluster):
    with pytest.raises(ConfigError, match="printable"):
        from_pem(pki.node("a"), pki, cluster=cluster)


@pytest.mark.parametrize("cluster", ["", "x" * 65, "é" * 33])
def test_cluster_name_has_1_to_64_bytes(pki, cluster):
    with pytest.raises(ConfigError, match="1 to 64 bytes"):
        from_pem(pki.node("a"), pki, cluster=cluster)


# --- the interpreter ----------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "output"),
    [(["-O"], ".*-O.*"), (["-OO"], ".*-O.*"), ([], "loaded\n")],
    ids=["-O", "-OO", "default"],
)
def test_optimized_interpreter_is_rejected(files, flags, output):
    program = (
        "from plumtree_quic import QuicConfig, ConfigError\n"
        "import sys\n"
        "try:\n"
        "    QuicConfig(*sys.argv[1:])\n"
        "except ConfigError as error:\n"
        "    print(error)\n"
        "else:\n"
        "    print('loaded')\n"
    )
    result = subprocess.run(
        [sys.executable, *flags, "-c", program, *map(str, files)],
        capture_output=True,
        text=True,
        check=True,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
    )
    assert re.fullmatch(output, result.stdout, re.DOTALL)


@pytest.mark.parametrize("index", [0, 1, 2, 3], ids=["cert", "key", "ca", "crl"])
@pytest.mark.parametrize("value", [5, b"x", "", ["a.crt"]], ids=repr)
def test_invalid_path_error_names_the_argument(files, index, value):
    name = ("cert_path", "key_path", "ca_path", "crl_path")[index]
    arguments = dict(zip(("cert_path", "key_path", "ca_path"), files, strict=True))
    with pytest.raises(ConfigError, match=f"{name}=.*must be a path"):
        QuicConfig(**{**arguments, name: value})


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("cert", None),
        ("key", 5),
        ("ca", {}),
        ("cluster", None),
        ("cluster", b"x"),
        ("trust_domain", 5),
        ("trust_domain", ""),
        ("key_password", 5),
    ],
)
def test_wrong_type_error_names_the_argument(pki, name, value):
    with pytest.raises(ConfigError, match=f"^{name}"):
        from_pem(pki.node("a"), pki, **{name: value})


def test_path_instead_of_pem_text_gets_a_hint(files):
    cert, key, ca = map(str, files)
    with pytest.raises(ConfigError, match=r"is a file path.*use QuicConfig\(cert_path"):
        QuicConfig.from_pem(cert=cert, key=key, ca=ca)


def test_from_settings_requires_a_settings_object():
    with pytest.raises(ConfigError, match=r"settings=None: must be the result of Settings\.read"):
        QuicConfig.from_settings(None)


def test_credentials_error_is_a_config_error_and_a_value_error():
    assert issubclass(CredentialsError, ConfigError)
    assert issubclass(ConfigError, PlumtreeError)
    assert issubclass(ConfigError, ValueError)


# --- corrupted input ------------------------------------------------------------------------------


def message_of(**pems):
    try:
        QuicConfig.from_pem(**pems)
    except CredentialsError as error:
        return str(error)
    return "loaded"


def as_pem(der):
    body = base64.encodebytes(der)
    return b"-----BEGIN CERTIFICATE-----\n" + body + b"-----END CERTIFICATE-----\n"


@pytest.mark.slow
def test_changing_any_signed_byte_is_rejected():
    pki = Pki("test")
    cert = pki.node("a")
    signed = cert.cert.tbs_certificate_bytes
    start = cert.der.index(signed)
    for position in range(start, start + len(signed)):
        for change in (0x01, 0x80, 0xFF):
            der = bytearray(cert.der)
            der[position] ^= change
            with pytest.raises(CredentialsError) as caught:
                from_pem(cert, pki, cert=as_pem(bytes(der)))
            assert str(caught.value).isprintable()


def test_changing_an_unsigned_byte_raises_only_credentials_error():
    pki = Pki("test")
    cert = pki.node("a")
    signed = cert.cert.tbs_certificate_bytes
    start = cert.der.index(signed)
    for position in {*range(len(cert.der))} - {*range(start, start + len(signed))}:
        der = bytearray(cert.der)
        der[position] ^= 0x81
        text = message_of(cert=as_pem(bytes(der)), key=cert.key_pem, ca=pki.ca_pem)
        assert text.isprintable()


def test_truncated_or_padded_certificate_is_rejected(pki):
    cert = pki.node("a")
    for length in range(0, len(cert.der), 7):
        with pytest.raises(CredentialsError):
            from_pem(cert, pki, cert=as_pem(cert.der[:length]))
    with pytest.raises(CredentialsError):
        from_pem(cert, pki, cert=as_pem(cert.der + b"\x00"))


@pytest.mark.slow
def test_corrupted_ca_raises_only_credentials_error():
    pki = Pki("test")
    cert = pki.node("a")
    for position in range(len(pki.ca.der)):
        der = bytearray(pki.ca.der)
        der[position] ^= 0x41
        assert message_of(cert=cert.cert_pem, key=cert.key_pem, ca=as_pem(bytes(der))).isprintable()


@pytest.mark.slow
@settings(max_examples=40)
@given(st.binary(max_size=300))
def test_random_bytes_raise_only_credentials_error(noise):
    cert = _SHARED.node("a", key=_SHARED.ca.key)
    good = {"cert": cert.cert_pem, "key": cert.key_pem, "ca": _SHARED.ca_pem}
    for field, pem in good.items():
        for content in (noise, as_pem(noise), noise + pem, pem[:40] + noise):
            assert message_of(**{**good, field: content}).isprintable()


_SHARED = Pki("test")


# --- file contents --------------------------------------------------------------------------------


@pytest.mark.parametrize("which", ["own", "other"])
def test_node_certificate_is_rejected_as_a_ca(pki, which):
    a, b = pki.node("a"), pki.node("b")
    message = error_for(a, pki, ca={"own": a.cert_pem, "other": b.cert_pem}[which])
    assert "ca contains a non-CA certificate" in message
    assert "use the certificate of the CA" in message


def test_node_certificate_in_the_ca_file_is_ignored_with_a_warning(pki):
    quic = from_pem(pki.node("a"), pki, ca=pki.node("b").cert_pem + pki.ca_pem)
    assert quic.credentials.anchors == (pki.ca.cert,)
    (warning,) = quic.warnings
    assert "non-CA certificate ('CN=b')" in warning


def with_names(pki, count, issuer=None):
    names = [x509.DNSName(f"host-{each}.shop.prod.svc.cluster.example") for each in range(count)]
    return pki.node("a", sans=names, issuer=issuer)


@pytest.mark.parametrize("oversized", ["certificate", "chain"])
def test_certificate_too_large_to_sign_with_warns(pki, oversized, caplog):
    leaf = with_names(pki, 120)
    if oversized == "chain":
        padding = (x509.UnrecognizedExtension(x509.ObjectIdentifier("1.2.3"), bytes(3_500)), False)
        leaf = with_names(pki, 90, pki.authority("below", extensions=[padding]))
    with pytest.warns(UserWarning, match="cert is too large to sign with") as caught:
        quic = QuicConfig.from_pem(cert=leaf.cert_pem, key=leaf.key_pem, ca=pki.ca_pem)
    assert caught[0].filename == __file__
    assert list(quic.warnings) == caplog.messages == [str(caught[0].message)]


@pytest.mark.slow
def test_number_of_trusted_cas_is_limited(pki):
    leaf = pki.node("a")
    others = [pki.authority(f"CA {each}", issuer="self").leaf_pem for each in range(1_024)]

    def load(count):
        bundle = b"".join((pki.ca_pem, *others[: count - 1]))
        return QuicConfig.from_pem(cert=leaf.cert_pem, key=leaf.key_pem, ca=bundle)

    assert len(load(1_024).credentials.anchors) == 1_024
    with pytest.raises(CredentialsError, match=r"1,025 certificates \(the limit is 1,024\)"):
        load(1_025)


@pytest.mark.parametrize("name", ["a.crt", "a.key", "ca.crt", "ca.crl"])
def test_reload_does_not_block_on_a_pipe(tmp_path, name):
    ca = DevCa.create(tmp_path)
    leaf = ca.issue("a")
    quic = QuicConfig(leaf.cert_path, leaf.key_path, tmp_path / "ca.crt", crl_path=ca.revoke())
    (tmp_path / name).unlink()
    os.mkfifo(tmp_path / name)
    quic.read_crls()
    seen, _ = quic.poll()
    assert "it is a pipe or device" in quic.poll(seen)[1]
