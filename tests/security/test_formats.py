"""Certificates, keys and lists load as tools and people save them, or the error names the cause."""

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
from plumtree_quic.security.crl import CrlFile, read_crls
from plumtree_quic.security.revocation import Revocation, RevocationStatus
from tests.rigs.pki import Pki, key_pem, utc

PKI = Pki("test")
BETWEEN = PKI.authority("between")
A = PKI.node("a", issuer=BETWEEN)
PLAIN = serialization.NoEncryption()


def der(pem):
    return base64.b64decode(b"".join(pem.split(b"-----")[2].split()))


def relabelled(pem, label, more=b""):
    """The first block of a file under another label, with more behind its DER."""
    body = base64.encodebytes(der(pem) + more)
    return b"-----BEGIN %s-----\n%s-----END %s-----\n" % (label, body, label)


# What `openssl x509 -addtrust serverAuth` and `-addreject serverAuth` put behind a certificate.
TRUSTED = bytes.fromhex("300c300a06082b06010505070301")
REJECTED = bytes.fromhex("300ca00a06082b06010505070301")

ANY_TEXT = {
    "with a byte order mark": lambda pem: b"\xef\xbb\xbf" + pem,
    "in UTF-16 (PowerShell's >)": lambda pem: pem.decode().encode("utf-16"),
    "in UTF-16 without a mark": lambda pem: pem.decode().encode("utf-16-le"),
    "in UTF-16, big end first": lambda pem: pem.decode().encode("utf-16-be"),
    "with Windows line ends": lambda pem: pem.replace(b"\n", b"\r\n"),
    "with old Mac line ends": lambda pem: pem.replace(b"\n", b"\r"),
    "with text before and after it": lambda pem: b"Bag Attributes\n  x: 1\n" + pem + b"\n# end\n",
    "indented, as in YAML": lambda pem: re.sub(rb"(?m)^", b"    ", pem),
    "in one line": lambda pem: pem.replace(b"\n", b" "),
    "with \\n for line ends, in quotes": lambda pem: b'"%s"' % pem.replace(b"\n", b"\\n"),
    "in base64 (a Secret's data)": base64.b64encode,
    "in base64 of several lines": base64.encodebytes,
    "without an end of line": lambda pem: pem.rstrip(),
}


def forms_of_certificates(chain):
    """The same certificates, leaf first, in other forms."""
    pem = b"".join(each.public_bytes(Encoding.PEM) for each in chain)
    return {
        **{name: change(pem) for name, change in ANY_TEXT.items()},
        "CAs first": b"".join(each.public_bytes(Encoding.PEM) for each in reversed(chain)),
        "twice": pem + pem,
        "PKCS#7": pkcs7.serialize_certificates(chain, Encoding.PEM),
        "PKCS#7, DER": pkcs7.serialize_certificates(chain, Encoding.DER),
        "PKCS#7 that is called a certificate": relabelled(
            pkcs7.serialize_certificates(chain, Encoding.PEM), b"CERTIFICATE"
        ),
        "PKCS#12 without a password": pkcs12.serialize_key_and_certificates(
            None, None, None, chain, PLAIN
        ),
    }


@pytest.mark.parametrize("form", forms_of_certificates([A.cert]))
def test_a_certificate_and_its_intermediates_load_in_every_form(form):
    content = forms_of_certificates([A.cert, BETWEEN.cert])[form]
    quic = QuicConfig.from_pem(cert=content, key=A.key_pem, ca=PKI.ca_pem)
    assert quic.node_id == "spiffe://test/node/a"
    assert quic.credentials.chain_der == A.chain_der


@pytest.mark.parametrize("form", [*forms_of_certificates([A.cert]), "DER", "TRUSTED", "X509"])
def test_a_ca_file_loads_in_every_form(form):
    other = Pki("test", common_name="other CA")
    ca = PKI.ca.cert
    content = {
        **forms_of_certificates([ca, other.ca.cert]),
        "DER": PKI.ca.der,
        "TRUSTED": relabelled(PKI.ca_pem, b"TRUSTED CERTIFICATE", TRUSTED),
        "X509": relabelled(PKI.ca_pem, b"X509 CERTIFICATE"),
    }[form]
    quic = QuicConfig.from_pem(cert=A.cert_pem, key=A.key_pem, ca=content)
    assert ca in quic.credentials.anchors
    assert quic.warnings == ()


KEYS = {
    **{name: lambda key, change=change: change(key_pem(key)) for name, change in ANY_TEXT.items()},
    "PKCS#8, DER": lambda key: key.private_bytes(Encoding.DER, PrivateFormat.PKCS8, PLAIN),
    "as openssl ecparam writes it": lambda key: (
        b"-----BEGIN EC PARAMETERS-----\nBggqhkjOPQMBBw==\n-----END EC PARAMETERS-----\n"
        + key.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, PLAIN)
    ),
    "of OpenSSH": lambda key: key.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, PLAIN),
    "behind its certificate": lambda key: A.cert_pem + key_pem(key),
    "PKCS#12": lambda key: pkcs12.serialize_key_and_certificates(b"a", key, A.cert, None, PLAIN),
}


@pytest.mark.parametrize("form", KEYS)
def test_a_private_key_loads_in_every_form(form):
    QuicConfig.from_pem(cert=A.cert_pem, key=KEYS[form](A.key), ca=PKI.ca_pem)


def encrypted(password):
    return serialization.BestAvailableEncryption(password)


ENCRYPTED = {
    "PKCS#8": lambda key, how: key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, how),
    "PKCS#8, DER": lambda key, how: key.private_bytes(Encoding.DER, PrivateFormat.PKCS8, how),
    "old PEM": lambda key, how: key.private_bytes(
        Encoding.PEM, PrivateFormat.TraditionalOpenSSL, how
    ),
    "old PEM, Windows line ends": lambda key, how: ENCRYPTED["old PEM"](key, how).replace(
        b"\n", b"\r\n"
    ),
    "PKCS#12": lambda key, how: pkcs12.serialize_key_and_certificates(b"a", key, A.cert, None, how),
}


@pytest.mark.parametrize("form", ENCRYPTED)
def test_an_encrypted_key_loads_with_its_password_and_says_when_that_is_wrong(form):
    files = {
        "cert": A.cert_pem,
        "key": ENCRYPTED[form](A.key, encrypted(b"secret")),
        "ca": PKI.ca_pem,
    }
    QuicConfig.from_pem(**files, key_password="secret")
    with pytest.raises(CredentialsError, match="key_password is wrong") as refused:
        QuicConfig.from_pem(**files, key_password="guess")
    assert "guess" not in str(refused.value)
    with pytest.raises(CredentialsError, match="keeps the quotes of an env file"):
        QuicConfig.from_pem(**files, key_password='"secret"')
    with pytest.raises(CredentialsError, match=r"(password|it) as key_password"):
        QuicConfig.from_pem(**files)


def test_a_password_with_a_line_end_from_its_file_is_recognized():
    key = ENCRYPTED["PKCS#8"](A.key, encrypted(b"secret"))
    with pytest.raises(CredentialsError, match="a space or a line end around it") as refused:
        QuicConfig.from_pem(cert=A.cert_pem, key=key, ca=PKI.ca_pem, key_password="secret\n")
    assert "secret" not in str(refused.value)


def test_an_empty_password_is_none():
    quic = QuicConfig.from_pem(cert=A.cert_pem, key=A.key_pem, ca=PKI.ca_pem, key_password="")
    assert quic.credentials.chain_der == A.chain_der


def test_one_pkcs12_file_serves_as_certificate_and_key():
    both = pkcs12.serialize_key_and_certificates(
        b"a", A.key, A.cert, [BETWEEN.cert], encrypted(b"secret")
    )
    quic = QuicConfig.from_pem(cert=both, key=both, ca=PKI.ca_pem, key_password="secret")
    assert quic.credentials.chain_der == A.chain_der
    with pytest.raises(CredentialsError, match=r"^cert is PKCS#12 with a password; give it as"):
        QuicConfig.from_pem(cert=both, key=both, ca=PKI.ca_pem)


def test_a_password_may_be_that_of_the_file_of_cas_alone():
    """As a truststore of Java has one."""
    how = encrypted(b"secret")
    cas = pkcs12.serialize_key_and_certificates(None, None, None, [PKI.ca.cert], how)
    QuicConfig.from_pem(cert=A.cert_pem, key=A.key_pem, ca=cas, key_password="secret")


def request(key):
    name = x509.Name([])
    return x509.CertificateSigningRequestBuilder().subject_name(name).sign(key, hashes.SHA256())


def public(key, encoding=Encoding.PEM):
    return key.public_key().public_bytes(encoding, PublicFormat.SubjectPublicKeyInfo)


def revocations(pki=PKI, *serials):
    builder = (
        x509.CertificateRevocationListBuilder()
        .issuer_name(pki.ca.cert.subject)
        .last_update(utc(days=-1))
        .next_update(utc(days=1))
    )
    for serial in serials:
        revoked = x509.RevokedCertificateBuilder().serial_number(serial)
        builder = builder.add_revoked_certificate(revoked.revocation_date(utc()).build())
    algorithm = hashes.SHA256() if pki.ca.key != pki and hasattr(pki.ca.key, "curve") else None
    return builder.sign(pki.ca.key, algorithm)


WRONG = {  # for the certificate: what the file holds, and words of the message
    "a request": (request(A.key).public_bytes(Encoding.PEM), "signing request", "have your CA"),
    "a request, DER": (request(A.key).public_bytes(Encoding.DER), "signing request", "have your"),
    "the key": (A.key_pem, "a private key and no certificate", "swapped"),
    "the key, DER": (KEYS["PKCS#8, DER"](A.key), "a private key and no certificate", "swapped"),
    "a public key": (public(A.key), "a public key and no certificate", "belong"),
    "a list": (revocations().public_bytes(Encoding.PEM), "a revocation list", "crl_path"),
    "a Java keystore": (b"\xfe\xed\xfe\xed\0\0\0\x02" + bytes(99), "Java", "keytool"),
    "a web page": (b"\n<!DOCTYPE html><p>404", "a web page", "address"),
    "a SPIFFE bundle": (b'{"keys": [{"use": "x509-svid"}]}', "JSON", "-format pem"),
    "a Secret": (b"apiVersion: v1\ndata:\n  tls.crt: LS0t\nkind: Secret\n", "Secret", "base64 -d"),
    "nothing": (b" \n", "is empty", "PEM certificate"),
    "text": (b"hello", "no certificate, neither as PEM nor as DER", "right file"),
    "half of it": (A.leaf_pem[:400], "ends within certificate 1", "copy it again"),
    "letters lost": (A.leaf_pem[:400] + A.leaf_pem[405:], "certificate 1 (line 1)", "copy"),
}


@pytest.mark.parametrize("what", WRONG)
def test_another_file_in_place_of_the_certificate_is_named_for_what_it_is(what):
    content, *words = WRONG[what]
    with pytest.raises(CredentialsError) as refused:
        QuicConfig.from_pem(cert=content, key=A.key_pem, ca=PKI.ca_pem)
    assert [word for word in words if word not in str(refused.value)] == [], refused.value


@pytest.mark.parametrize(
    ("content", "word"),
    [
        (public(A.key), "a public key and no private key"),
        (public(A.key, Encoding.DER), "a public key and no private key"),
        (A.cert_pem, "a certificate and no private key; cert and key swapped"),
        (A.der, "a certificate and no private key; cert and key swapped"),
        (A.key_pem[:99], "ends within its private key"),
        (b"", "is empty"),
    ],
    ids=["public", "public, DER", "certificate", "certificate, DER", "half", "empty"],
)
def test_another_file_in_place_of_the_key_is_named_for_what_it_is(content, word):
    with pytest.raises(CredentialsError, match=re.escape(word)):
        QuicConfig.from_pem(cert=A.cert_pem, key=content, ca=PKI.ca_pem)


def test_one_damaged_certificate_in_a_large_bundle_is_left_out_and_named():
    others = [Pki("test", common_name=f"CA {number}").ca_pem for number in range(9)]
    damaged = others[3][:200] + others[3][210:]
    bundle = b"".join((*others[:3], damaged, *others[4:], PKI.ca_pem))
    quic = QuicConfig.from_pem(cert=A.cert_pem, key=A.key_pem, ca=bundle)
    assert len(quic.credentials.anchors) == 9
    (warning,) = quic.warnings
    line = b"".join(others[:3]).count(b"\n") + 1
    assert f"ca: certificate 4 (line {line}) is damaged" in warning


def test_a_bundle_that_ends_within_a_certificate_is_not_taken_for_the_whole():
    with pytest.raises(CredentialsError, match="ca ends within certificate 2"):
        QuicConfig.from_pem(cert=A.cert_pem, key=A.key_pem, ca=PKI.ca_pem + PKI.ca_pem[:300])


def test_a_ca_that_is_marked_as_rejected_is_not_trusted():
    rejected = relabelled(PKI.ca_pem, b"TRUSTED CERTIFICATE", REJECTED)
    with pytest.raises(CredentialsError, match="marked as rejected"):
        QuicConfig.from_pem(cert=A.cert_pem, key=A.key_pem, ca=rejected)


@pytest.mark.parametrize("form", [*ANY_TEXT, "DER"])
def test_a_revocation_list_counts_in_every_form(form):
    pem = revocations(PKI, A.cert.serial_number).public_bytes(Encoding.PEM)
    content = der(pem) if form == "DER" else ANY_TEXT[form](pem)
    lists = Revocation.load([CrlFile.parse("ca.crl", content)], [PKI.ca.cert])
    assert lists.problems == ()
    assert lists.check([A.cert, BETWEEN.cert], utc()).status is RevocationStatus.UNKNOWN
    assert lists.check([PKI.node("b", serial=A.cert.serial_number).cert], utc()).is_rejected


def test_a_ca_with_an_ed25519_key_can_revoke():
    pki = Pki("test", key_type="ed25519")
    content = revocations(pki, 4711).public_bytes(Encoding.PEM)
    lists = Revocation.load([CrlFile.parse("ca.crl", content)], [pki.ca.cert])
    assert lists.problems == ()
    assert lists.check([pki.node("a", serial=4711).cert], utc()).is_rejected


def test_other_files_beside_the_lists_are_named_and_refuse_nobody(tmp_path):
    (tmp_path / "ca.crl").write_bytes(revocations().public_bytes(Encoding.PEM))
    (tmp_path / "README").write_text("the lists of our CA\n")
    (tmp_path / "ca.pem").write_bytes(PKI.ca_pem)
    lists = Revocation.load(read_crls(tmp_path), [PKI.ca.cert], on_stale="closed")
    assert lists.check([PKI.node("b").cert], utc()).status is RevocationStatus.GOOD
    assert [each.partition(":")[0] for each in lists.problems] == [
        str(tmp_path / "README"),
        str(tmp_path / "ca.pem"),
    ]


@pytest.mark.parametrize(
    "content", [b"<html>404", b"", b"\x30\x82junk"], ids=["HTML", "empty", "junk"]
)
def test_what_was_meant_to_be_a_list_refuses_everybody_when_closed_and_is_named(tmp_path, content):
    (tmp_path / "ca.crl").write_bytes(revocations().public_bytes(Encoding.PEM))
    (tmp_path / "more.crl").write_bytes(content)
    lists = Revocation.load(read_crls(tmp_path), [PKI.ca.cert], on_stale="closed")
    assert str(tmp_path / "more.crl") in lists.check([PKI.node("b").cert], utc()).reason


def test_inspect_trusts_what_a_node_trusts_of_a_damaged_bundle(tmp_path, capsys):
    A.write(tmp_path, "a")
    damaged = PKI.ca_pem[:200] + PKI.ca_pem[204:]
    (tmp_path / "ca.crt").write_bytes(damaged + A.leaf_pem + PKI.ca_pem)
    assert run(["certs", "inspect", str(tmp_path / "a.crt")]) == 0
    text = capsys.readouterr().out
    assert "certificate 1 (line 1) is damaged" in text
    assert "no CA's" in text


def test_inspect_reads_every_form_too(tmp_path, capsys):
    PKI.ca.write(tmp_path, "ca")
    for number, content in enumerate(forms_of_certificates([A.cert, BETWEEN.cert]).values()):
        path = tmp_path / f"{number}.crt"
        path.write_bytes(content)
        assert run(["certs", "inspect", str(path)]) == 0, content
        assert "spiffe://test/node/a" in capsys.readouterr().out


def test_a_bare_key_in_place_of_a_path_is_refused_and_not_quoted():
    body = "".join(A.key_pem.decode().splitlines()[1:-1])
    with pytest.raises(ConfigError, match="holds PEM text") as refused:
        QuicConfig("a.crt", body, "ca.crt")
    assert body[-20:] not in str(refused.value)
