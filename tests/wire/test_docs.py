"""docs/internals/protocol.md matches the code."""

import hmac
import re
from hashlib import sha256
from pathlib import Path

import msgpack
from cryptography.hazmat.primitives import hpke
from cryptography.hazmat.primitives.asymmetric import mlkem, x25519
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from plumtree_quic import messages
from plumtree_quic.net.link import CloseCode
from plumtree_quic.security.private import key_wrap
from plumtree_quic.wire import (
    absences,
    bundles,
    calls,
    frames,
    headers,
    keys,
    link_codec,
    relayed_keys,
    sealed,
    signed,
    values,
)
from tests.rigs import wire_examples
from tests.rigs.wire_examples import DATAGRAMS, STREAMS

TEXT = (Path(__file__).parents[2] / "docs" / "internals" / "protocol.md").read_text()


def rows(pattern):
    found = re.findall(pattern, TEXT, re.MULTILINE)
    assert found
    return found


def test_lanes_match_the_code():
    table = {name.upper(): int(number) for name, number in rows(r"^\| ([a-z]+) \| (\d) \|")}
    assert table == {lane.name: lane.value for lane in messages.Lane}


def test_frame_types_match_the_code():
    found = rows(r"^\| (0x\d\w) \| ([A-Z]\w+) \|")
    table = {name: int(kind, 16) for kind, name in found if not name.isupper()}
    assert table == {
        type(message).__name__: body[0]
        for each in (*STREAMS.values(), *DATAGRAMS.values())
        for message, body in zip(each, wire_examples.frames(each), strict=True)
    }


def test_limits_match_the_code():
    table = {name: int(value.replace(",", "")) for name, value in rows(r"^\| (\w+) \| ([\d,]+) \|")
             if name.isupper()}  # fmt: skip
    in_prose = ("MAX_SEQ", "MAX_EPOCH", "MAX_INCARNATION", "MAX_MILLISECONDS", "MAX_HOP")
    modules = (
        absences,
        bundles,
        calls,
        frames,
        headers,
        keys,
        link_codec,
        relayed_keys,
        sealed,
        signed,
        values,
    )
    in_code = {
        name: value
        for module in modules
        for name, value in vars(module).items()
        if re.fullmatch(r"MAX_[A-Z_]+", name)
    }
    assert {name: value for name, value in in_code.items() if name not in in_prose} == table
    assert [in_code[name] for name in in_prose] == [
        2**62 - 1, 2**48 - 1, 2**48 - 1, 2**48 - 1, 255
    ]  # fmt: skip


def test_close_codes_match_the_code():
    table = {name: int(code, 16) for code, name in rows(r"^\| (0x1\d) \| ([A-Z_]+) \|")}
    in_code = {name: code for name, code in vars(CloseCode).items() if name.isupper()}
    assert table == in_code


def test_version_matches_the_code():
    assert f"Version {values.MAJOR}.{values.MINOR}." in TEXT


def read_vector(heading):
    block = re.search(rf"### {heading}\n.*?```text\n(.*?)```", TEXT, re.DOTALL)[1]
    rows = re.findall(r"^([a-z ]+)= ((?:[0-9a-f]+\s+?)+)(?=^[a-z]|\Z)", block, re.MULTILINE)
    return {name.strip(): bytes.fromhex(value) for name, value in rows}


def test_relayed_grant_vector_follows_from_the_specification():
    key, vector = read_vector("Test vector"), read_vector("Test vector of a relayed grant")
    halves = (
        mlkem.MLKEM768PrivateKey.from_seed_bytes(vector["mlkem seed"]),
        x25519.X25519PrivateKey.from_private_bytes(vector["curve seed"]),
    )
    public_key = b"".join(half.public_key().public_bytes_raw() for half in halves)
    algorithm, signed_at = re.search(r"signs with algorithm (\d+) at (\d+)", TEXT).groups()
    subject = [key["origin key"], key["key id"], vector["requester"]]
    signer = [int(algorithm), vector["signer id"], int(signed_at)]
    signed_part = msgpack.packb([*subject, "", public_key, *signer])
    assert sha256(signed_part).digest()[:16] == vector["request id"]
    info = b"".join([b"plumtree-quic/1 relayed grant", *subject, key["origin key"]])
    assert info == vector["info"]
    suite = hpke.Suite(hpke.KEM.MLKEM768_X25519, hpke.KDF.HKDF_SHA256, hpke.AEAD.AES_256_GCM)
    plaintext = suite.decrypt(vector["ciphertext"], hpke.MLKEM768X25519PrivateKey(*halves), info)
    assert plaintext == vector["token"] + key["grant"]
    # The package agrees.
    request, private_key = wire_examples.KEY_REQUEST, wire_examples.REQUESTER_KEY
    assert request.content == signed_part
    assert key_wrap.unwrap(vector["ciphertext"], request, request.origin, private_key) == plaintext


def test_vectors_follow_from_the_specification():
    """Uses the page's formulas and no code of the package."""
    vector = read_vector("Test vector")
    secret = msgpack.unpackb(vector["grant"])[0]
    info = b"plumtree-quic/1 topic key" + vector["origin key"] + sha256(vector["grant"]).digest()
    extracted = hmac.digest(bytes(32), secret, "sha256")
    key = hmac.digest(extracted, info + b"\x01", "sha256")
    assert key == vector["key"]
    assert hmac.digest(extracted, key + info + b"\x02", "sha256") == vector["key id"]
    header, body = vector["header"], vector["body"]
    assert (header, body) == wire_examples.SEALED_BUNDLE.signed_parts
    section = body[2 : 2 + body[1]]
    assert AESGCM(key).decrypt(section[:12], section[12:], header + b"\x00") == vector["plaintext"]
