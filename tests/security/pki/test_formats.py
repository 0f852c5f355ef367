"""Certificates, keys and CRLs load in all common file formats, or the error names the cause."""

import base64
import re

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    PrivateFormat,
    PublicFormat,
    pkcs7,
    pkcs12,
)

from plumtree_quic import ConfigError, CredentialsError, QuicConfig
from plumtree_quic.cli.main import run
from plumtree_quic.security.pki.crl import CrlFile, read_crls
from plumtree_quic.security.pki.revocation import Revocation, RevocationStatus
from tests.rigs.pki import Pki, key_pem, utc

PKI = Pki("test")
INTERMEDIATE = PKI.authority("between")
A = PKI.node("a", issuer=INTERMEDIATE)
UNENCRYPTED = serialization.NoEncryption()


def der(pem):
    return base64.b64decode(b"".join(pem.split(b"-----")[2].split()))


def relabeled(pem, label, trailer=b""):
    """Return the first PEM block with a different label, and `trailer` appended to its DER."""
    body = base64.encodebytes(der(pem) + trailer)
    return b"-----BEGIN %s-----\n%s-----END %s-----\n" % (label, body, label)


# What `openssl x509 -addtrust serverAuth` and `-addreject serverAuth` append to a certificate.
TRUSTED = bytes.fromhex("300c300a06082b06010505070301")
REJECTED = bytes.fromhex("300ca00a06082b06010505070301")

TEXT_VARIANTS = {
    "with a byte order mark": lambda pem: b"\xef\xbb\xbf" + pem,
    "with Windows line endings": lambda pem: pem.replace(b"\n", b"\r\n"),
    "with a byte order mark on each block": lambda pem: pem.replace(
        b"-----BEGIN", b"\xef\xbb\xbf-----BEGIN"
    ),
    "with old Mac line endings": lambda pem: pem.replace(b"\n", b"\r"),
    "with text before and after it": lambda pem: b"Bag Attributes\n  x: 1\n" + pem + b"\n# end\n",
    "indented, as in YAML": lambda pem: re.sub(rb"(?m)^", b"    ", pem),
    "in one line": lambda pem: pem.replace(b"\n", b" "),
    "without a final newline": lambda pem: pem.rstrip(),
}
ENCODED_VARIANTS = {
    "in UTF-16 (PowerShell's >)": lambda pem: pem.decode().encode("utf-16"),
    "in UTF-16 without a byte order mark": lambda pem: pem.decode().encode("utf-16-le"),
    "in UTF-16, big-endian": lambda pem: pem.decode().encode("utf-16-be"),
    "with UTF-16 appended (PowerShell's >>)": lambda pem: pem + pem.decode().encode("utf-16-le"),
    "with UTF-8 appended to UTF-16": lambda pem: pem.decode().encode("utf-16") + pem,
    "with \\n for newlines, in quotes": lambda pem: b'"%s"' % pem.replace(b"\n", b"\\n"),
    "with \\n in one of its blocks": lambda pem: pem + pem.replace(b"\n", b"\\n"),
    "in base64 (a Secret's data)": base64.b64encode,
    "in base64 of several lines": base64.encodebytes,
    "in base64 and UTF-16": lambda pem: base64.b64encode(pem).decode().encode("utf-16"),
    "in base64, after a description": lambda pem: base64.encodebytes(b"Issuer: CN=x\n" + pem),
    "in base64, with a byte order mark": lambda pem: base64.b64encode(b"\xef\xbb\xbf" + pem),
    "in UTF-16 and then base64": lambda pem: base64.b64encode(pem.decode().encode("utf-16")),
    "in base64 twice": lambda pem: base64.b64encode(base64.b64encode(pem)),
    "without BEGIN and END lines": lambda pem: base64.encodebytes(der(pem)),
}


def forms_of_certificates(chain):
    """Return `chain` (leaf first) in each supported format."""
    pem = b"".join(each.public_bytes(Encoding.PEM) for each in chain)
    return {
        **{name: change(pem) for name, change in TEXT_VARIANTS.items()},
        "CAs first": b"".join(each.public_bytes(Encoding.PEM) for each in reversed(chain)),
        "twice": pem + pem,
        "PKCS#7": pkcs7.serialize_certificates(chain, Encoding.PEM),
        "PKCS#7, DER": pkcs7.serialize_certificates(chain, Encoding.DER),
        "PKCS#7 labeled as a certificate": relabeled(
            pkcs7.serialize_certificates(chain, Encoding.PEM), b"CERTIFICATE"
        ),
        "PKCS#12 without a password": pkcs12.serialize_key_and_certificates(
            None, None, None, chain, UNENCRYPTED
        ),
    }


@pytest.mark.parametrize("form", forms_of_certificates([A.cert]))
def test_certificate_chain_loads_in_every_format(form):
    content = forms_of_certificates([A.cert, INTERMEDIATE.cert])[form]
    quic = QuicConfig.from_pem(cert=content, key=A.key_pem, ca=PKI.ca_pem)
    assert quic.node_id == "spiffe://test/node/a"
    assert quic.credentials.chain_der == A.chain_der


@pytest.mark.parametrize("form", [*forms_of_certificates([A.cert]), "DER", "TRUSTED", "X509"])
def test_ca_file_loads_in_every_format(form):
    other = Pki("test", common_name="other CA")
    ca = PKI.ca.cert
    content = {
        **forms_of_certificates([ca, other.ca.cert]),
        "DER": PKI.ca.der,
        "TRUSTED": relabeled(PKI.ca_pem, b"TRUSTED CERTIFICATE", TRUSTED),
        "X509": relabeled(PKI.ca_pem, b"X509 CERTIFICATE"),
    }[form]
    quic = QuicConfig.from_pem(cert=A.cert_pem, key=A.key_pem, ca=content)
    assert ca in quic.credentials.anchors
    assert quic.warnings == ()


KEYS = {
    **{
        name: lambda key, change=change: change(key_pem(key))
        for name, change in TEXT_VARIANTS.items()
    },
    "PKCS#8, DER": lambda key: key.private_bytes(Encoding.DER, PrivateFormat.PKCS8, UNENCRYPTED),
    "as openssl ecparam writes it": lambda key: (
        b"-----BEGIN EC PARAMETERS-----\nBggqhkjOPQMBBw==\n-----END EC PARAMETERS-----\n"
        + key.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, UNENCRYPTED)
    ),
    "OpenSSH": lambda key: key.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, UNENCRYPTED),
    "after its certificate": lambda key: A.cert_pem + key_pem(key),
    "PKCS#12": lambda key: pkcs12.serialize_key_and_certificates(
        b"a", key, A.cert, None, UNENCRYPTED
    ),
}


@pytest.mark.parametrize("form", KEYS)
def test_private_key_loads_in_every_format(form):
    quic = QuicConfig.from_pem(cert=A.cert_pem, key=KEYS[form](A.key), ca=PKI.ca_pem)
    assert key_pem(quic.credentials.key) == A.key_pem


@pytest.mark.parametrize("form", ENCODED_VARIANTS)
@pytest.mark.parametrize("name", ["cert", "key", "ca"])
def test_encoded_file_is_rejected_without_being_quoted(name, form):
    files = {"cert": A.cert_pem, "key": A.key_pem, "ca": PKI.ca_pem}
    files[name] = ENCODED_VARIANTS[form](files[name])
    with pytest.raises(CredentialsError) as caught:
        QuicConfig.from_pem(**files)
    assert str(caught.value) == (
        f"{name} is not plain PEM or DER; save it without UTF-16, an extra layer of base64 or "
        "escaped newlines"
    )
    assert caught.value.__context__ is None


def encrypted(password):
    return serialization.BestAvailableEncryption(password)


ENCRYPTED = {
    "PKCS#8": lambda key, encryption: key.private_bytes(
        Encoding.PEM, PrivateFormat.PKCS8, encryption
    ),
    "PKCS#8, DER": lambda key, encryption: key.private_bytes(
        Encoding.DER, PrivateFormat.PKCS8, encryption
    ),
    "old PEM": lambda key, encryption: key.private_bytes(
        Encoding.PEM, PrivateFormat.TraditionalOpenSSL, encryption
    ),
    "old PEM, Windows line endings": lambda key, encryption: ENCRYPTED["old PEM"](
        key, encryption
    ).replace(b"\n", b"\r\n"),
    "PKCS#12": lambda key, encryption: pkcs12.serialize_key_and_certificates(
        b"a", key, A.cert, None, encryption
    ),
}


@pytest.mark.parametrize("form", ENCRYPTED)
def test_encrypted_key_loads_only_with_the_right_password(form):
    files = {
        "cert": A.cert_pem,
        "key": ENCRYPTED[form](A.key, encrypted(b"secret")),
        "ca": PKI.ca_pem,
    }
    quic = QuicConfig.from_pem(**files, key_password="secret")
    assert key_pem(quic.credentials.key) == A.key_pem
    with pytest.raises(CredentialsError, match="key_password is wrong") as caught:
        QuicConfig.from_pem(**files, key_password="guess")
    assert "guess" not in str(caught.value)
    with pytest.raises(CredentialsError, match="remove the quotes, which Docker keeps in env file"):
        QuicConfig.from_pem(**files, key_password='"secret"')
    with pytest.raises(
        CredentialsError, match=r"(encrypted|protected PKCS#12.*); set key_password"
    ):
        QuicConfig.from_pem(**files)


def test_password_with_a_trailing_newline_gets_a_hint():
    key = ENCRYPTED["PKCS#8"](A.key, encrypted(b"secret"))
    with pytest.raises(CredentialsError, match="leading or trailing whitespace") as caught:
        QuicConfig.from_pem(cert=A.cert_pem, key=key, ca=PKI.ca_pem, key_password="secret\n")
    assert "secret" not in str(caught.value)


def test_empty_password_means_no_password():
    quic = QuicConfig.from_pem(cert=A.cert_pem, key=A.key_pem, ca=PKI.ca_pem, key_password="")
    assert quic.credentials.chain_der == A.chain_der


def test_one_pkcs12_file_serves_as_certificate_and_key():
    both = pkcs12.serialize_key_and_certificates(
        b"a", A.key, A.cert, [INTERMEDIATE.cert], encrypted(b"secret")
    )
    quic = QuicConfig.from_pem(cert=both, key=both, ca=PKI.ca_pem, key_password="secret")
    assert quic.credentials.chain_der == A.chain_der
    with pytest.raises(
        CredentialsError, match=r"^cert is password-protected PKCS#12, .*; set key_password"
    ):
        QuicConfig.from_pem(cert=both, key=both, ca=PKI.ca_pem)


def test_password_may_apply_to_the_ca_file_only():
    """Java truststores have a password."""
    encryption = encrypted(b"secret")
    cas = pkcs12.serialize_key_and_certificates(None, None, None, [PKI.ca.cert], encryption)
    QuicConfig.from_pem(cert=A.cert_pem, key=A.key_pem, ca=cas, key_password="secret")


def make_csr(key):
    name = x509.Name([])
    return x509.CertificateSigningRequestBuilder().subject_name(name).sign(key, hashes.SHA256())


def public(key, encoding=Encoding.PEM):
    return key.public_key().public_bytes(encoding, PublicFormat.SubjectPublicKeyInfo)


def make_crl(pki=PKI, *serials):
    builder = (
        x509.CertificateRevocationListBuilder()
        .issuer_name(pki.ca.cert.subject)
        .last_update(utc(days=-1))
        .next_update(utc(days=1))
    )
    for serial in serials:
        revoked = x509.RevokedCertificateBuilder().serial_number(serial)
        builder = builder.add_revoked_certificate(revoked.revocation_date(utc()).build())
    algorithm = hashes.SHA256() if hasattr(pki.ca.key, "curve") else None
    return builder.sign(pki.ca.key, algorithm)


NOT_A_CERTIFICATE = {  # name: (file contents, phrases that the error message must contain)
    "a CSR": (make_csr(A.key).public_bytes(Encoding.PEM), "signing request", "have your CA"),
    "a CSR, DER": (make_csr(A.key).public_bytes(Encoding.DER), "signing request", "have your"),
    "the key": (A.key_pem, "a private key but no certificate", "swapped"),
    "the key, DER": (KEYS["PKCS#8, DER"](A.key), "a private key but no certificate", "swapped"),
    "a public key": (public(A.key), "a public key but no certificate", "use the matching"),
    "a CRL": (make_crl().public_bytes(Encoding.PEM), "a CRL", "crl_path"),
    "a Java keystore": (b"\xfe\xed\xfe\xed\0\0\0\x02" + bytes(99), "Java", "keytool"),
    "a web page": (b"\n<!DOCTYPE html><p>404", "a web page", "right URL"),
    "a SPIFFE bundle": (b'{"keys": [{"use": "x509-svid"}]}', "JSON", "-format pem"),
    "a Secret": (b"apiVersion: v1\ndata:\n  tls.crt: LS0t\nkind: Secret\n", "Secret", "base64 -d"),
    "nothing": (b" \n", "is empty", "PEM certificate"),
    "text": (b"hello", "no certificate in PEM or DER format", "right file"),
    "truncated": (A.leaf_pem[:400], "is truncated in certificate 1", "copy it again"),
    "characters missing": (A.leaf_pem[:400] + A.leaf_pem[405:], "certificate 1 (line 1)", "copy"),
}


@pytest.mark.parametrize("kind", NOT_A_CERTIFICATE)
def test_wrong_file_as_certificate_is_identified(kind):
    content, *words = NOT_A_CERTIFICATE[kind]
    with pytest.raises(CredentialsError) as caught:
        QuicConfig.from_pem(cert=content, key=A.key_pem, ca=PKI.ca_pem)
    assert [word for word in words if word not in str(caught.value)] == [], caught.value


@pytest.mark.parametrize(
    ("content", "word"),
    [
        (public(A.key), "a public key but no private key"),
        (public(A.key, Encoding.DER), "a public key but no private key"),
        (A.cert_pem, "a certificate but no private key; cert and key swapped"),
        (A.der, "a certificate but no private key; cert and key swapped"),
        (A.key_pem[:99], "is truncated in its private key"),
        (b"", "is empty"),
    ],
    ids=["public", "public, DER", "certificate", "certificate, DER", "truncated", "empty"],
)
def test_wrong_file_as_key_is_identified(content, word):
    with pytest.raises(CredentialsError, match=re.escape(word)):
        QuicConfig.from_pem(cert=A.cert_pem, key=content, ca=PKI.ca_pem)


def test_damaged_certificate_in_a_ca_bundle_is_skipped_with_a_warning():
    others = [Pki("test", common_name=f"CA {number}").ca_pem for number in range(9)]
    damaged = others[3][:200] + others[3][210:]
    bundle = b"".join((*others[:3], damaged, *others[4:], PKI.ca_pem))
    quic = QuicConfig.from_pem(cert=A.cert_pem, key=A.key_pem, ca=bundle)
    assert len(quic.credentials.anchors) == 9
    (warning,) = quic.warnings
    line = b"".join(others[:3]).count(b"\n") + 1
    assert f"ca: certificate 4 (line {line}) is damaged" in warning


def test_truncated_ca_bundle_is_rejected():
    with pytest.raises(CredentialsError, match="ca is truncated in certificate 2"):
        QuicConfig.from_pem(cert=A.cert_pem, key=A.key_pem, ca=PKI.ca_pem + PKI.ca_pem[:300])


def test_ca_marked_as_rejected_is_not_trusted():
    rejected = relabeled(PKI.ca_pem, b"TRUSTED CERTIFICATE", REJECTED)
    with pytest.raises(CredentialsError, match="marked as rejected"):
        QuicConfig.from_pem(cert=A.cert_pem, key=A.key_pem, ca=rejected)


@pytest.mark.parametrize("form", [*TEXT_VARIANTS, "DER"])
def test_crl_loads_in_every_format(form):
    pem = make_crl(PKI, A.cert.serial_number).public_bytes(Encoding.PEM)
    content = der(pem) if form == "DER" else TEXT_VARIANTS[form](pem)
    revocation = Revocation.load([CrlFile.parse("ca.crl", content)], [PKI.ca.cert])
    assert revocation.problems == ()
    assert revocation.check([A.cert, INTERMEDIATE.cert], utc()).status is RevocationStatus.UNKNOWN
    assert revocation.check([PKI.node("b", serial=A.cert.serial_number).cert], utc()).is_rejected


@pytest.mark.parametrize("form", ENCODED_VARIANTS)
@pytest.mark.parametrize("name", ["ca.crl", "revoked"])
def test_encoded_crl_is_an_error(tmp_path, name, form):
    """After a mere warning, crl_on_stale="open" would accept the certificates that it revokes."""
    pem = make_crl(PKI, A.cert.serial_number).public_bytes(Encoding.PEM)
    (tmp_path / name).write_bytes(ENCODED_VARIANTS[form](pem))
    with pytest.raises(CredentialsError, match=f"{name} is not plain PEM or DER"):
        read_crls(tmp_path)


def test_crl_in_the_format_of_cfssl_is_read_unless_it_is_truncated(tmp_path):
    line = base64.b64encode(make_crl(PKI, 7).public_bytes(Encoding.DER))
    path = tmp_path / "revoked"
    path.write_bytes(line + b"\r\n")
    (file,) = read_crls(path)
    assert [set(each.serials) for each in file.crls] == [{7}]
    path.write_bytes(line[:-4])
    assert read_crls(path)[0].is_damaged
    path.write_bytes(line[:-5])
    with pytest.raises(CredentialsError, match="is not plain PEM or DER"):
        read_crls(path)


@pytest.mark.parametrize("text", [b"Put the CRLs of every CA here\n", 128 * b"f" + b"\n"])
def test_note_or_checksum_beside_the_crls_is_not_taken_for_base64(tmp_path, text):
    (tmp_path / "ca.crl").write_bytes(make_crl(PKI, 1).public_bytes(Encoding.PEM))
    (tmp_path / "note").write_bytes(text)
    assert sum(len(file.crls) for file in read_crls(tmp_path)) == 1


def test_ca_with_an_ed25519_key_can_revoke():
    pki = Pki("test", key_type="ed25519")
    content = make_crl(pki, 4711).public_bytes(Encoding.PEM)
    revocation = Revocation.load([CrlFile.parse("ca.crl", content)], [pki.ca.cert])
    assert revocation.problems == ()
    assert revocation.check([pki.node("a", serial=4711).cert], utc()).is_rejected


def test_unrelated_files_in_the_crl_directory_only_warn(tmp_path):
    (tmp_path / "ca.crl").write_bytes(make_crl().public_bytes(Encoding.PEM))
    (tmp_path / "README").write_text("the CRLs of our CA\n")
    (tmp_path / "ca.pem").write_bytes(PKI.ca_pem)
    revocation = Revocation.load(read_crls(tmp_path), [PKI.ca.cert], on_stale="closed")
    assert revocation.check([PKI.node("b").cert], utc()).status is RevocationStatus.GOOD
    assert [each.partition(":")[0] for each in revocation.problems] == [
        str(tmp_path / "README"),
        str(tmp_path / "ca.pem"),
    ]


@pytest.mark.parametrize(
    "content", [b"<html>404", b"", b"\x30\x82junk"], ids=["HTML", "empty", "junk"]
)
def test_unreadable_crl_is_named_in_the_rejection_when_failing_closed(tmp_path, content):
    (tmp_path / "ca.crl").write_bytes(make_crl().public_bytes(Encoding.PEM))
    (tmp_path / "more.crl").write_bytes(content)
    revocation = Revocation.load(read_crls(tmp_path), [PKI.ca.cert], on_stale="closed")
    assert str(tmp_path / "more.crl") in revocation.check([PKI.node("b").cert], utc()).reason


def test_inspect_handles_a_damaged_ca_bundle_like_a_node(tmp_path, capsys):
    A.write(tmp_path, "a")
    damaged = PKI.ca_pem[:200] + PKI.ca_pem[204:]
    (tmp_path / "ca.crt").write_bytes(damaged + A.leaf_pem + PKI.ca_pem)
    assert run(["certs", "inspect", str(tmp_path / "a.crt")]) == 0
    text = capsys.readouterr().out
    assert "certificate 1 (line 1) is damaged" in text
    assert "non-CA certificate" in text


def test_inspect_reads_every_format(tmp_path, capsys):
    PKI.ca.write(tmp_path, "ca")
    for number, content in enumerate(forms_of_certificates([A.cert, INTERMEDIATE.cert]).values()):
        path = tmp_path / f"{number}.crt"
        path.write_bytes(content)
        assert run(["certs", "inspect", str(path)]) == 0, content
        assert "spiffe://test/node/a" in capsys.readouterr().out


def test_bare_key_as_a_path_is_rejected_and_not_shown():
    body = "".join(A.key_pem.decode().splitlines()[1:-1])
    with pytest.raises(ConfigError, match="contains PEM data") as caught:
        QuicConfig("a.crt", body, "ca.crt")
    assert body[-20:] not in str(caught.value)
