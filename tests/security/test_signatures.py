"""Signatures: what they cover, which ones are rejected, and that `verify` never raises."""

import hashlib
import random

import attrs
import msgpack
import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding
from cryptography.hazmat.primitives.asymmetric.utils import (
    decode_dss_signature,
    encode_dss_signature,
)

from benchmarks import signatures as benchmark
from plumtree_quic import wire
from plumtree_quic.errors import WireError
from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.messages.link import Lane
from plumtree_quic.messages.membership import StateUpdates
from plumtree_quic.messages.signed import MemberState, SignatureAlgorithm
from plumtree_quic.security.pki.credentials import QuicConfig
from plumtree_quic.security.signatures import (
    SignatureKind,
    Signer,
    algorithm_of,
    key_id_of,
    signing_context,
    update_kind,
    verify,
)
from tests.rigs.marks import rest_slow
from tests.rigs.pki import Pki, make_key

PKI = Pki("test")
A, B = NodeId("spiffe://test/node/a"), NodeId("spiffe://test/node/b")
KEY_TYPES = {
    "p256": SignatureAlgorithm.ECDSA_P256_SHA256,
    "p384": SignatureAlgorithm.ECDSA_P384_SHA384,
    "p521": SignatureAlgorithm.ECDSA_P521_SHA512,
    "ed25519": SignatureAlgorithm.ED25519,
    "rsa": SignatureAlgorithm.RSA_PSS_SHA256,
}
ORDERS = {
    "p256": 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551,
    "p384": int(
        "FFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFF"
        "C7634D81F4372DDF581A0DB248B0A77AECEC196ACCC52973",
        16,
    ),
    "p521": int(
        "01FFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFF"
        "FA51868783BF2F966B7FCC0148F709A5D03BB5C9B8899C47AEBB6FB71E91386409",
        16,
    ),
    "ed25519": (1 << 252) + 27742317777372353535851937790883648493,
}
PREFIX = signing_context(SignatureKind.BUNDLE, "test", "default")


@attrs.frozen(eq=False)
class Identity:
    cert: object
    signer: Signer

    @property
    def public_key(self):
        return self.cert.key.public_key()

    def signed(self, kind, signed_at=1_790_000_000_000):
        return {
            "algorithm": self.signer.algorithm,
            "key_id": self.signer.key_id,
            "signed_at": signed_at,
            "sign": self.signer.signing_function(kind),
        }


def identity(key_type="p256", name="a", *, cluster="default", issuer=None):
    cert = PKI.node(name, key_type=key_type, issuer=issuer)
    config = QuicConfig.from_pem(
        cert=cert.cert_pem, key=cert.key_pem, ca=PKI.ca_pem, cluster=cluster
    )
    return Identity(cert, Signer(config.credentials))


IDENTITIES = {key_type: identity(key_type) for key_type in KEY_TYPES}


@pytest.fixture(params=KEY_TYPES)
def key_type(request):
    return request.param


@pytest.fixture
def one(key_type):
    return IDENTITIES[key_type]


def bundle_of(one, messages=(("orders", b"payload"), ("", b"more"))):
    return wire.build_bundle(
        origin=member_key(A),
        epoch=7,
        first=3,
        messages=messages,
        **one.signed(SignatureKind.BUNDLE),
    )


def record_of(one):
    return wire.build_record(
        node_id=A,
        epoch=7,
        incarnation=2,
        addresses=("10.0.0.1:7946",),
        valid_until=1_790_000_100_000,
        chain=one.signer.chain,
        **one.signed(SignatureKind.RECORD),
    )


def update_of(one, state=MemberState.ALIVE):
    return wire.build_update(
        target=member_key(B if state is MemberState.SUSPECT else A),
        epoch=7,
        incarnation=2,
        state=state,
        signer=member_key(A),
        **one.signed(update_kind(state)),
    )


def is_good(one, statement, kind, *, trust_domain="test", cluster="default"):
    prefix = signing_context(kind, trust_domain, cluster)
    header, body = statement.signed_parts
    return verify(one.public_key, statement.algorithm, prefix, header, body, statement.signature)


def sign(one, header=b"header", body=b"body", kind=SignatureKind.BUNDLE):
    return one.signer.signing_function(kind)(header, body)


# --- what is signed -----------------------------------------------------------------------------


def test_bundles_records_and_updates_verify_with_every_key_type(one, key_type):
    assert one.signer.algorithm is KEY_TYPES[key_type]
    assert is_good(one, bundle_of(one), SignatureKind.BUNDLE)
    assert is_good(one, record_of(one), SignatureKind.RECORD)
    for state, kind in (
        (MemberState.ALIVE, SignatureKind.STATE_UPDATE),
        (MemberState.LEFT, SignatureKind.STATE_UPDATE),
        (MemberState.SUSPECT, SignatureKind.SUSPICION),
    ):
        assert update_kind(state) is kind
        assert is_good(one, update_of(one, state), kind)


def test_signature_verifies_after_a_wire_round_trip(one):
    assert is_good(one, wire.parse_bundle(bundle_of(one).raw), SignatureKind.BUNDLE)
    assert is_good(one, wire.parse_record(record_of(one).raw), SignatureKind.RECORD)


def test_signed_bytes_match_the_wire_specification():
    one = IDENTITIES["ed25519"]
    bundle = bundle_of(one)
    size = int.from_bytes(bundle.raw[:2], "big")
    header, body = bundle.raw[2 : 2 + size], bundle.raw[bundle.body_offset :]
    documented = b"plumtree-quic/1 bundle\x00\x04test\x07default"
    documented += size.to_bytes(4, "big") + header + body
    one.public_key.verify(bundle.signature, documented)
    update = update_of(one)
    signed = msgpack.unpackb(update.raw)[0]
    documented = b"plumtree-quic/1 fact\x00\x04test\x07default"
    one.public_key.verify(update.signature, documented + len(signed).to_bytes(4, "big") + signed)


def test_compressed_bundle_is_signed_in_its_compressed_form(one):
    bundle = wire.build_bundle(
        origin=member_key(A),
        epoch=7,
        first=1,
        messages=[("", b"x" * 4_000)],
        zstd_level=3,
        **one.signed(SignatureKind.BUNDLE),
    )
    assert len(bundle.raw) < 1_500
    assert is_good(one, bundle, SignatureKind.BUNDLE)


def test_signature_is_not_part_of_the_signed_bytes(one):
    bundle = bundle_of(one)
    header, body = bundle.signed_parts
    assert bundle.signature not in header + body
    other = wire.parse_bundle(
        len(header).to_bytes(2, "big") + header + (3).to_bytes(2, "big") + b"sig" + body
    )
    assert other.signed_parts == bundle.signed_parts
    assert other.has_same_content(bundle)


def test_fields_appended_by_a_newer_minor_version_are_signed(one):
    header, body = bundle_of(one).signed_parts
    newer = msgpack.packb([*msgpack.unpackb(header), "a new field"])

    def parse(signature, header):
        sizes = [len(each).to_bytes(2, "big") for each in (header, signature)]
        return wire.parse_bundle(sizes[0] + header + sizes[1] + signature + body)

    signature = one.signer.signing_function(SignatureKind.BUNDLE)(newer, body)
    assert is_good(one, parse(signature, newer), SignatureKind.BUNDLE)
    assert not is_good(one, parse(signature, newer.replace(b"new", b"old")), SignatureKind.BUNDLE)
    assert not is_good(one, parse(signature, header), SignatureKind.BUNDLE)


def test_key_id_is_truncated_sha256_and_the_chain_is_leaf_first():
    intermediate = PKI.authority("between")
    one = identity(issuer=intermediate)
    assert one.signer.key_id == hashlib.sha256(one.cert.der).digest()[:16]
    assert one.signer.key_id == key_id_of(one.cert.der)
    assert one.signer.chain == (one.cert.der, intermediate.der)


# --- rejected signatures --------------------------------------------------------------------------


def test_every_flipped_byte_of_header_and_body_is_rejected(one):
    header, body = b"some header", b"and a body"
    signature = sign(one, header, body)
    for index in range(len(header)):
        bad = header[:index] + bytes((header[index] ^ 1,)) + header[index + 1 :]
        assert not verify(one.public_key, one.signer.algorithm, PREFIX, bad, body, signature)
    for index in range(len(body)):
        bad = body[:index] + bytes((body[index] ^ 0x80,)) + body[index + 1 :]
        assert not verify(one.public_key, one.signer.algorithm, PREFIX, header, bad, signature)


def test_every_flipped_byte_of_the_context_is_rejected(one):
    signature = sign(one)
    for index in range(len(PREFIX)):
        bad = PREFIX[:index] + bytes((PREFIX[index] ^ 1,)) + PREFIX[index + 1 :]
        assert not verify(one.public_key, one.signer.algorithm, bad, b"header", b"body", signature)


@pytest.mark.parametrize("key_type", rest_slow(["p256", "ed25519", "rsa", "p384", "p521"], 3))
def test_every_flipped_bit_of_the_signature_is_rejected(one):
    signature = sign(one)
    for bit in range(8 * len(signature)):
        bad = bytearray(signature)
        bad[bit // 8] ^= 1 << bit % 8
        assert not verify(
            one.public_key, one.signer.algorithm, PREFIX, b"header", b"body", bytes(bad)
        )


def test_every_flipped_byte_of_an_encoded_bundle_is_rejected(one):
    raw = bundle_of(one).raw
    for index in range(len(raw)):
        bad = raw[:index] + bytes((raw[index] ^ 1,)) + raw[index + 1 :]
        try:
            bundle = wire.parse_bundle(bad)
        except WireError:
            continue
        assert not is_good(one, bundle, SignatureKind.BUNDLE)


@pytest.mark.slow
@pytest.mark.parametrize("build", [record_of, update_of])
def test_every_flipped_byte_of_a_record_or_update_is_rejected(build):
    one = IDENTITIES["ed25519"]
    statement = build(one)
    parse = wire.parse_record
    if build is update_of:
        frame = wire.encode(StateUpdates((statement,)))
        frame_header = frame[: frame.index(statement.raw)]

        def parse(raw):
            return wire.LinkDecoder().decode(Lane.CONTROL, frame_header + raw).updates[0]

    kind = SignatureKind.RECORD if build is record_of else SignatureKind.STATE_UPDATE
    for index in range(len(statement.raw)):
        for flip in (1, 0x80):
            bad = (
                statement.raw[:index]
                + bytes((statement.raw[index] ^ flip,))
                + statement.raw[index + 1 :]
            )
            try:
                other = parse(bad)
            except WireError:
                continue
            assert not is_good(one, other, kind)


def test_byte_cannot_move_between_header_and_body(one):
    signature = sign(one, b"header", b"body")
    assert not verify(one.public_key, one.signer.algorithm, PREFIX, b"headerb", b"ody", signature)


def test_byte_cannot_move_between_trust_domain_and_cluster():
    assert signing_context(SignatureKind.BUNDLE, "test", "default") != signing_context(
        SignatureKind.BUNDLE, "testd", "efault"
    )
    contexts = {
        signing_context(kind, domain, cluster)
        for kind in SignatureKind
        for domain in ("a", "ab", "abc")
        for cluster in ("c", "bc", "\x01c")
    }
    assert len(contexts) == len(SignatureKind) * 9


def test_signature_of_one_kind_is_invalid_for_another(one):
    for kind in SignatureKind:
        signature = sign(one, kind=kind)
        for other in SignatureKind:
            good = verify(
                one.public_key,
                one.signer.algorithm,
                signing_context(other, "test", "default"),
                b"header",
                b"body",
                signature,
            )
            assert good is (other is kind)


def test_no_kind_tag_is_a_prefix_of_another():
    tags = [kind.value + b"\0" for kind in SignatureKind]
    assert not any(a is not b and a.startswith(b) for a in tags for b in tags)


def test_signature_is_bound_to_its_cluster_and_trust_domain(one):
    bundle = bundle_of(one)
    assert not is_good(one, bundle, SignatureKind.BUNDLE, cluster="another")
    assert not is_good(one, bundle, SignatureKind.BUNDLE, trust_domain="another")
    elsewhere = identity("p256", cluster="another")
    assert not is_good(elsewhere, bundle_of(elsewhere), SignatureKind.BUNDLE)
    assert is_good(elsewhere, bundle_of(elsewhere), SignatureKind.BUNDLE, cluster="another")


def test_other_key_of_the_same_type_is_rejected(one, key_type):
    other = make_key(key_type, number=1).public_key()
    assert not verify(other, one.signer.algorithm, PREFIX, b"header", b"body", sign(one))


def test_algorithm_must_match_the_key(one):
    signature = sign(one)
    for algorithm in SignatureAlgorithm:
        good = verify(one.public_key, algorithm, PREFIX, b"header", b"body", signature)
        assert good is (algorithm is one.signer.algorithm)
    for other in IDENTITIES.values():
        if other is not one:
            for algorithm in SignatureAlgorithm:
                assert not verify(
                    other.public_key, algorithm, PREFIX, b"header", b"body", signature
                )


@pytest.mark.parametrize("kind", ["secp256k1", "ed448", "x25519", "dsa"])
def test_unsupported_key_types_never_verify(kind):
    public_key = make_key(kind).public_key()
    assert algorithm_of(public_key) is None
    for algorithm in SignatureAlgorithm:
        assert not verify(public_key, algorithm, PREFIX, b"header", b"body", b"x" * 64)


def test_non_key_objects_never_verify():
    for statement in (None, ValueError("unreadable"), object(), b""):
        for algorithm in SignatureAlgorithm:
            assert not verify(statement, algorithm, PREFIX, b"", b"", b"")


def test_malformed_signature_is_rejected_without_raising(one):
    rng = random.Random(5)
    good = sign(one)
    for _ in range(300):
        bad = rng.choice((rng.randbytes(rng.randrange(200)), good[: rng.randrange(len(good))]))
        assert not verify(one.public_key, one.signer.algorithm, PREFIX, b"header", b"body", bad)
    for bad in (b"", b"\0", good + b"\0", b"\0" + good, good * 2, b"\0" * len(good)):
        assert not verify(one.public_key, one.signer.algorithm, PREFIX, b"header", b"body", bad)


# --- malleability ---------------------------------------------------------------------------------


def encode(r, s):
    """DER-encode two integers, including negative ones, which cryptography rejects."""
    parts = [each.to_bytes(each.bit_length() // 8 + 1, "big", signed=True) for each in (r, s)]
    inner = b"".join(b"\x02" + bytes((len(each),)) + each for each in parts)
    return b"\x30" + bytes((len(inner),)) + inner


def ber_variants(signature):
    """Yield the same r and s in encodings that DER forbids, and as raw numbers."""
    r, s = decode_dss_signature(signature)
    first = signature[4 : 4 + signature[3]]
    second = signature[6 + len(first) :]
    size = (max(r.bit_length(), s.bit_length()) + 7) // 8
    inner = b"\x02" + bytes((len(first) + 1,)) + b"\0" + first + b"\x02"
    inner += bytes((len(second),)) + second
    yield "leading zero", b"\x30" + bytes((len(inner),)) + inner
    yield "long length", b"\x30\x81" + signature[1:]
    yield "indefinite length", b"\x30\x80" + signature[2:] + b"\0\0"
    yield "trailing byte", signature + b"\0"
    yield "bare numbers", r.to_bytes(size, "big") + s.to_bytes(size, "big")


@pytest.mark.parametrize("key_type", ["p256", "p384"])
def test_ecdsa_signature_must_be_strict_der(key_type):
    one = IDENTITIES[key_type]
    for name, bad in ber_variants(sign(one)):
        assert not verify(one.public_key, one.signer.algorithm, PREFIX, b"header", b"body", bad), (
            name
        )


@pytest.mark.parametrize("key_type", ["p256", "p384"])
def test_ecdsa_values_out_of_range_are_rejected(key_type):
    one, n = IDENTITIES[key_type], ORDERS[key_type]
    r, s = decode_dss_signature(sign(one))
    assert encode(r, s) == encode_dss_signature(r, s)
    for bad in ((0, 0), (0, s), (r, 0), (r + n, s), (r, s + n), (-r, s), (r, -s), (n, n)):
        encoded = encode(*bad)
        assert not verify(one.public_key, one.signer.algorithm, PREFIX, b"header", b"body", encoded)


@pytest.mark.parametrize("key_type", ["p256", "p384", "p521"])
def test_malleated_ecdsa_signature_gives_the_same_bundle(key_type):
    one = IDENTITIES[key_type]
    bundle = bundle_of(one)
    r, s = decode_dss_signature(bundle.signature)
    second = encode_dss_signature(r, ORDERS[key_type] - s)
    header, body = bundle.signed_parts
    sizes = [len(each).to_bytes(2, "big") for each in (header, second)]
    twin = wire.parse_bundle(sizes[0] + header + sizes[1] + second + body)
    assert twin.raw != bundle.raw
    assert is_good(one, twin, SignatureKind.BUNDLE)
    assert twin.has_same_content(bundle)
    assert bundle.has_same_content(twin)


def test_bundles_with_different_messages_are_not_the_same(one):
    assert not bundle_of(one).has_same_content(
        bundle_of(one, [("orders", b"otherwise"), ("", b"x")])
    )


def test_noncanonical_ed25519_signature_is_rejected():
    one = IDENTITIES["ed25519"]
    signature = sign(one)
    s = int.from_bytes(signature[32:], "little") + ORDERS["ed25519"]
    bad = signature[:32] + s.to_bytes(32, "little")
    assert not verify(one.public_key, one.signer.algorithm, PREFIX, b"header", b"body", bad)


def test_rsa_signature_must_have_modulus_length_and_be_below_it():
    one = IDENTITIES["rsa"]
    # About one signature in 200 starts with a zero byte. Without it, the number is the same.
    signature = next(each for each in iter(lambda: sign(one), None) if each[0] == 0)
    assert verify(one.public_key, one.signer.algorithm, PREFIX, b"header", b"body", signature)
    n = one.public_key.public_numbers().n
    for bad in (
        b"\0" + signature,
        signature[1:],
        (int.from_bytes(signature, "big") + n).to_bytes(257, "big"),
    ):
        assert not verify(one.public_key, one.signer.algorithm, PREFIX, b"header", b"body", bad)


@pytest.mark.parametrize(
    "scheme",
    [
        padding.PKCS1v15(),
        padding.PSS(padding.MGF1(hashes.SHA256()), salt_length=0),
        padding.PSS(padding.MGF1(hashes.SHA256()), salt_length=20),
        padding.PSS(padding.MGF1(hashes.SHA256()), salt_length=padding.PSS.MAX_LENGTH),
        padding.PSS(padding.MGF1(hashes.SHA1()), salt_length=32),
    ],
)
def test_rsa_requires_pss_with_sha256_and_a_32_byte_salt(scheme):
    one = IDENTITIES["rsa"]
    data = PREFIX + (6).to_bytes(4, "big") + b"header" + b"body"
    right = padding.PSS(padding.MGF1(hashes.SHA256()), salt_length=32)
    for each, good in ((right, True), (scheme, False)):
        signature = one.cert.key.sign(data, each, hashes.SHA256())
        assert (
            verify(one.public_key, one.signer.algorithm, PREFIX, b"header", b"body", signature)
            is good
        )


@pytest.mark.parametrize("bits", rest_slow([2048, 3072, 4096]))
def test_rsa_signature_of_every_allowed_size_fits_the_wire_limit(bits):
    one = identity(f"rsa{bits}")
    bundle = bundle_of(one)
    assert len(bundle.signature) == bits // 8 <= wire.MAX_SIGNATURE_BYTES
    assert is_good(one, wire.parse_bundle(bundle.raw), SignatureKind.BUNDLE)


# --- benchmark ------------------------------------------------------------------------------------


@pytest.mark.slow
def test_benchmark_reports_every_key_type(monkeypatch):
    monkeypatch.setattr(benchmark, "ROUND_S", 0.001)
    costs = [benchmark.measure(key_type, rounds=1) for key_type in benchmark.KEY_TYPES]
    text = benchmark.table(costs)
    for cost in costs:
        assert cost.key_type in text
        # A bundle has one signature, however many messages it contains.
        for count in benchmark.MESSAGES:
            assert cost.bytes[count] * count == pytest.approx(cost.bytes[1], abs=4)
