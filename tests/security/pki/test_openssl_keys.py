"""Keys load as other programs write them. The loader never prompts, and its errors give reasons."""

import base64
import os
import re
import subprocess
import sys

import pytest
from cryptography.hazmat.primitives import hashes, padding, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.kdf.pbkdf2 import PBKDF2HMAC
from cryptography.hazmat.primitives.serialization import Encoding, PrivateFormat, pkcs12

from plumtree_quic import CredentialsError, QuicConfig
from plumtree_quic.security.pki.formats import read_private_key
from tests.rigs.pki import Pki
from tests.rigs.waiting import WAIT_S

PKI = Pki("test")
A = PKI.node("a")
CURVES = {
    ec.SECP256R1: "2a8648ce3d030107",
    ec.SECP384R1: "2b81040022",
    ec.SECP521R1: "2b81040023",
}


def tlv(tag, *parts):
    body = b"".join(parts)
    return bytes([tag, *([0x81] if len(body) > 127 else []), len(body)]) + body


def oid(digits):
    return tlv(6, bytes.fromhex(digits))


def pem(label, der):
    return b"-----BEGIN %s-----\n%s-----END %s-----\n" % (label, base64.encodebytes(der), label)


def sec1(secret, curve):
    """Encode the secret as GnuTLS does: as a signed integer, instead of at the curve's width."""
    number = secret.to_bytes(secret.bit_length() // 8 + 1)
    return tlv(0x30, tlv(2, b"\x01"), tlv(4, number), tlv(0xA0, oid(CURVES[curve])))


def pkcs8(secret, curve):
    algorithm = tlv(0x30, oid("2a8648ce3d0201"), oid(CURVES[curve]))
    return tlv(0x30, tlv(2, b"\x00"), algorithm, tlv(4, sec1(secret, curve)))


def encrypt(der, password=b"secret"):
    """Return an EncryptedPrivateKeyInfo with PBES2: PBKDF2, HMAC-SHA1 and AES-128-CBC."""
    salt = iv = bytes(16)
    key = PBKDF2HMAC(hashes.SHA1(), 16, salt, 100).derive(password)
    padder = padding.PKCS7(128).padder()
    encryptor = Cipher(algorithms.AES(key), modes.CBC(iv)).encryptor()
    ciphertext = encryptor.update(padder.update(der) + padder.finalize())
    derivation = tlv(0x30, oid("2a864886f70d01050c"), tlv(0x30, tlv(4, salt), tlv(2, b"\x64")))
    cipher = tlv(0x30, oid("608648016503040102"), tlv(4, iv))
    scheme = tlv(0x30, oid("2a864886f70d01050d"), tlv(0x30, derivation, cipher))
    return tlv(0x30, scheme, tlv(4, ciphertext))


def serialized(encoding, key_format, password=None, key=A.key):
    encryption = serialization.NoEncryption()
    if password:
        encryption = serialization.BestAvailableEncryption(password)
    return key.private_bytes(encoding, key_format, encryption)


def error_for(content, password=None):
    with pytest.raises(CredentialsError) as caught:
        read_private_key(content, "key", password)
    assert caught.value.__context__ is None
    return str(caught.value)


FORMS = {
    "SEC 1": lambda *key: b"Public Key Info:\n\n" + pem(b"EC PRIVATE KEY", sec1(*key)),
    "SEC 1, DER": sec1,
    "SEC 1 labeled as PKCS#8": lambda *key: pem(b"PRIVATE KEY", sec1(*key)),
    "PKCS#8": lambda *key: pem(b"PRIVATE KEY", pkcs8(*key)),
    "PKCS#8, DER": pkcs8,
    "encrypted": lambda *key: pem(b"ENCRYPTED PRIVATE KEY", encrypt(pkcs8(*key))),
    "encrypted, DER": lambda *key: encrypt(pkcs8(*key)),
}


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize(
    ("curve", "bits"),
    [(ec.SECP256R1, 256), (ec.SECP256R1, 240 + 7), (ec.SECP384R1, 384), (ec.SECP521R1, 519)],
)
def test_ec_key_loads_with_a_padded_or_shortened_secret(form, curve, bits):
    secret = (1 << bits - 1) + 12_345
    password = "secret" if "encrypted" in form else None
    key = read_private_key(FORMS[form](secret, curve), "key", password)
    assert key.public_key() == ec.derive_private_key(secret, curve()).public_key()


@pytest.mark.parametrize("password", [b"se\0cret", b"\xff" * 1_024], ids=["NUL", "longest"])
def test_binary_password_is_used_whole(password):
    content = encrypt(pkcs8(7, ec.SECP256R1), password)
    assert read_private_key(content, "key", password).private_numbers().private_value == 7
    assert "key_password is wrong" in error_for(content, password[:-1])
    assert "longer than 1,024 bytes" in error_for(content, password.ljust(1_025, b"x"))


@pytest.mark.parametrize("newline", [b"\r", b" ", b"\n    "])
def test_traditionally_encrypted_key_loads_in_any_layout(newline):
    content = serialized(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, b"secret")
    key = read_private_key(content.replace(b"\n", newline), "key", "secret")
    assert key.public_key() == A.key.public_key()


def test_weak_key_is_still_rejected():
    weak = PKI.node("a", key=rsa.generate_private_key(65_537, 1_024))
    with pytest.raises(CredentialsError, match="unsupported key type, RSA 1024"):
        QuicConfig.from_pem(cert=weak.cert_pem, key=weak.key_pem, ca=PKI.ca_pem)


PLAIN = pkcs8(7, ec.SECP256R1)
UNKNOWN_TYPE = tlv(0x30, tlv(2, b"\x00"), tlv(0x30, oid("2a0304")), tlv(4, bytes(32)))


@pytest.mark.parametrize(
    ("content", "password", "expected"),
    [
        (PLAIN[:-9], None, r"damaged private key \(not enough data\)"),
        (pem(b"PRIVATE KEY", PLAIN).replace(b"\nM", b"\n!"), None, r"key \(not base64: "),
        (sec1(0, ec.SECP256R1), None, r"damaged private key \(\w"),
        (UNKNOWN_TYPE, None, r"unsupported key type \(\w"),
        (encrypt(PLAIN), "guess", r"is wrong, or the file is damaged \(bad decrypt"),
        (encrypt(PLAIN)[:-9], "secret", r"or the file is damaged \(.*too long"),
        (encrypt(PLAIN)[:8], "secret", r"damaged private key \(not enough data\)"),
    ],
    ids=["truncated", "base64", "zero", "type", "password", "encrypted", "start of encrypted"],
)
def test_key_error_gives_the_parsers_reason(content, password, expected):
    assert re.search(expected, error_for(content, password))


def test_certificate_error_gives_the_parsers_reason():
    point = A.key.public_key().public_bytes(
        Encoding.X962, serialization.PublicFormat.UncompressedPoint
    )
    bundle = pkcs12.serialize_key_and_certificates(
        b"a", A.key, A.cert, None, serialization.NoEncryption()
    )
    for content, expected in (
        (A.der[:-9], "is damaged: error parsing asn1"),
        (A.der.replace(point, point[:-8] + bytes(8)), r"unsupported public key \(\w"),
        (bundle[:-9], r"or damaged \(Could not deserialize"),
    ):
        with pytest.raises(CredentialsError, match=expected):
            QuicConfig.from_pem(cert=content, key=A.key_pem, ca=PKI.ca_pem)


def test_error_does_not_quote_a_damaged_openssh_key():
    """A wrong length makes the name of the key type extend over the secret."""
    lines = serialized(Encoding.PEM, PrivateFormat.OpenSSH).splitlines()
    content = base64.b64decode(b"".join(lines[1:-1]))
    start = content.index(b"none")
    name = content[start:-8]
    damaged = content[: start - 4] + len(name).to_bytes(4) + name + content[start + 4 :]
    message = error_for(pem(b"OPENSSH PRIVATE KEY", damaged), "secret")
    assert "Unsupported cipher" in message
    assert "none" not in message
    assert "\\x" not in message


ON_A_TERMINAL = """
import contextlib, os, sys
from pathlib import Path
from plumtree_quic import CredentialsError
from plumtree_quic.security.pki.formats import read_private_key
from plumtree_quic.security.pki.openssl_keys import load_key

os.login_tty(int(sys.argv[1]))
for path in Path().iterdir():
    for password in (None, "", "guess", b"\\0"):
        with contextlib.suppress(CredentialsError):
            read_private_key(path.read_bytes(), "key", password)
    with contextlib.suppress(ValueError):
        load_key(path.read_bytes())
print("done", end="")
"""


@pytest.mark.slow
def test_loader_never_prompts_on_a_terminal(tmp_path):
    traditional = serialized(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, b"secret")
    contents = (
        encrypt(PLAIN),
        pem(b"ENCRYPTED PRIVATE KEY", encrypt(PLAIN)),
        pem(b"PRIVATE KEY", encrypt(PLAIN)),
        pem(b"EC PRIVATE KEY", encrypt(PLAIN)),
        traditional,
        traditional.replace(b"Proc-Type: 4", b"Proc-Type:\t4"),
    )
    for number, content in enumerate(contents):
        (tmp_path / str(number)).write_bytes(content)
    with os.fdopen((pair := os.openpty())[0], "rb", 0) as screen, os.fdopen(pair[1]) as terminal:
        command = [sys.executable, "-c", ON_A_TERMINAL, str(terminal.fileno())]
        subprocess.run(command, cwd=tmp_path, pass_fds=pair[1:], timeout=WAIT_S, check=True)
        assert screen.read(4_096) == b"done"


WITHOUT_EXECUTABLE_MEMORY = """
import ctypes, sys
from plumtree_quic.security.pki.formats import read_private_key

if sys.platform == "linux":
    ctypes.CDLL(None).prctl(65, 1, 0, 0, 0)  # PR_SET_MDWE, as systemd sets it
read_private_key(sys.stdin.buffer.read(), "key", "secret")
"""


@pytest.mark.slow
def test_encrypted_key_loads_under_memory_deny_write_execute():
    command = [sys.executable, "-c", WITHOUT_EXECUTABLE_MEMORY]
    subprocess.run(command, input=encrypt(PLAIN), timeout=WAIT_S, check=True)
