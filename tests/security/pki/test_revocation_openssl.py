"""crl_on_stale="closed" against `openssl verify -crl_check_all`, over seeded random PKIs."""

import collections
import datetime
import re
import shutil
import subprocess
from itertools import pairwise
from random import Random

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ed25519
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.name import _ASN1Type

from plumtree_quic.security.pki.crl import read_crls
from plumtree_quic.security.pki.identity import check_chain
from plumtree_quic.security.pki.revocation import Revocation
from tests.rigs.marks import sweep
from tests.rigs.pki import crl, make_key, utc

REVOKED = 23  # X509_V_ERR_CERT_REVOKED
STRING_TYPES = (_ASN1Type.UTF8String, _ASN1Type.PrintableString, _ASN1Type.BMPString)
SPELLINGS = (str, str, str, str.upper, lambda text: text.replace(" ", "  "))
UNKNOWN_EXTENSION = x509.UnrecognizedExtension(x509.ObjectIdentifier("1.2.3.4"), b"\x05\x00")
COMPROMISE = frozenset({x509.ReasonFlags.key_compromise})
# Possible faults of a CRL, with their weights.
FAULTS = {
    "": 40,
    "stale": 3,
    "future": 1,
    "forged": 1,
    "other name": 1,
    "other key id": 1,
    "delta": 1,
    "critical": 1,
    "critical entry": 1,
}


def name(rng, text, spell=str):
    return x509.Name(
        x509.NameAttribute(oid, spell(value), rng.choice(STRING_TYPES))
        for oid, value in (
            (x509.NameOID.ORGANIZATION_NAME, "Example Org"),
            (x509.NameOID.COMMON_NAME, text),
        )
    )


def uri(number):
    return [x509.UniformResourceIdentifier(f"http://crl.example/{number}")]


def make_chain(rng, factory):
    """Return a leaf, up to two intermediates and their root."""
    chain = []
    levels = ["root CA", "upper CA", "lower CA"][: rng.randint(1, 3)]
    for number, text in enumerate([*levels, "a"]):
        options = {
            "subject": name(rng, text),
            "key": make_key(rng.choice(["p256", "p256", "p384", "ed25519", "rsa"]), number),
            "issuer": chain[0] if chain else "self",
            # Small serial numbers collide between CAs, as those of `openssl ca` do.
            "serial": rng.randint(1, 6) if chain else 99,
        }
        if chain and rng.random() < 0.5:
            reasons = COMPROMISE if rng.random() < 0.05 else None
            point = x509.DistributionPoint(uri(1), None, reasons, None)
            options["extensions"] = [(x509.CRLDistributionPoints([point]), False)]
        if text != "a" and rng.random() < 0.03:
            options["key_usage"] = ("key_cert_sign",)
        chain.insert(0, (factory.node if text == "a" else factory.authority)(text, **options))
    return chain


def make_scope(rng):
    kind = rng.choices(
        ["point", "other", "users", "CAs", "reasons", "indirect"], [6, 2, 3, 3, 1, 1]
    )
    return x509.IssuingDistributionPoint(
        {"point": uri(1), "other": uri(2)}.get(kind[0]),
        None,
        only_contains_user_certs=kind == ["users"],
        only_contains_ca_certs=kind == ["CAs"],
        only_some_reasons=COMPROMISE if kind == ["reasons"] else None,
        indirect_crl=kind == ["indirect"],
        only_contains_attribute_certs=False,
    )


def make_crl(rng, ca, serials, fault, age_days):
    text = ca.cert.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)[0].value
    issued = utc(days=1 if fault == "future" else -age_days)
    builder = x509.CertificateRevocationListBuilder(
        name(rng, "other CA" if fault == "other name" else text, rng.choice(SPELLINGS)),
        issued,
        utc(days=-1 if fault == "stale" else 9),
    ).add_extension(x509.CRLNumber(100 - age_days), False)
    if fault == "other key id":
        builder = builder.add_extension(x509.AuthorityKeyIdentifier(bytes(20), None, None), False)
    elif rng.random() < 0.7:
        key_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(ca.key.public_key())
        builder = builder.add_extension(key_id, False)
    if rng.random() < 0.2:
        builder = builder.add_extension(make_scope(rng), True)
    if fault == "delta":
        builder = builder.add_extension(x509.DeltaCRLIndicator(1), True)
    if fault == "critical" or rng.random() < 0.1:
        builder = builder.add_extension(UNKNOWN_EXTENSION, fault == "critical")
    for serial in [*serials, 1000]:
        entry = x509.RevokedCertificateBuilder(serial, issued)
        if fault == "critical entry":
            entry = entry.add_extension(UNKNOWN_EXTENSION, True)
        elif rng.random() < 0.3:
            entry = entry.add_extension(x509.CRLReason(x509.ReasonFlags.key_compromise), False)
        builder = builder.add_revoked_certificate(entry.build())
    key = make_key() if fault == "forged" else ca.key
    return builder.sign(
        key, None if isinstance(key, ed25519.Ed25519PrivateKey) else hashes.SHA256()
    )


def make_crls(rng, chain):
    """Return the CRLs, and whether they are of a kind on which we are stricter than OpenSSL.

    OpenSSL picks one CRL of each CA, where we use all of them. It also accepts a delta alone.
    """
    crls, may_differ = [], False
    for certificate, ca in pairwise(chain):
        listings = set()
        for age_days in rng.choices([(), (2,), (2, 3)], [1, 12, 4])[0]:
            serials = [each for each in range(1, 7) if rng.random() < 0.12]
            [fault] = rng.choices(list(FAULTS), list(FAULTS.values()))
            crls.append(make_crl(rng, ca, serials, fault, age_days))
            may_differ |= fault == "delta"
            listings.add(
                "forged" if fault == "forged" else certificate.cert.serial_number in serials
            )
        may_differ |= len(listings) > 1
    rng.shuffle(crls)
    return crls, may_differ


def write(path, items):
    path.write_bytes(b"".join(each.public_bytes(Encoding.PEM) for each in items))
    return path


def openssl_status(folder, path, anchors, crls):
    command = ["openssl", "verify", "-crl_check_all", "-no-CApath", "-no-CAstore"]
    command += ["-CAfile", write(folder / "ca.pem", anchors)]
    command += ["-untrusted", write(folder / "chain.pem", path)]
    command += ["-CRLfile", folder / "crls.pem"] if crls else []
    # Without the root, the topmost intermediate is the trust anchor.
    is_partial = path[-1] not in anchors
    command += ["-partial_chain"] if is_partial else []
    process = subprocess.run([*command, folder / "chain.pem"], capture_output=True, text=True)
    errors = re.findall(r"^error (\d+) at (\d+) depth", process.stderr, re.M)
    assert errors or process.returncode == 0, process.stderr
    # OpenSSL demands a CRL for the trust anchor, too. We do not.
    top = max(map(path.index, anchors))
    codes = {int(code) for code, depth in errors if int(depth) < top}
    return "revoked" if REVOKED in codes else "unknown" if codes else "good"


@pytest.mark.threat("revocation")
@pytest.mark.slow
@pytest.mark.skipif(shutil.which("openssl") is None, reason="needs openssl")
@pytest.mark.parametrize("pki_count", sweep([200, 800], ci=[200]))
def test_closed_agrees_with_openssl_or_is_stricter(pki, tmp_path, pki_count):
    """For generated PKIs, `crl_on_stale="closed"` agrees with `openssl verify -crl_check_all`
    or is stricter, except that the topmost CA needs no CRL.
    """
    outcomes = collections.Counter()
    for seed in range(pki_count):
        rng = Random(seed)
        chain = make_chain(rng, pki)
        path = [each.cert for each in chain]
        anchors = rng.choice([path[-1:], path[-1:], path[1:], path[-2:], path[1:2]])
        anchors = [each for each in anchors if each != path[0]]
        crls, may_differ = make_crls(rng, chain[: 1 + max(map(path.index, anchors))])
        files = read_crls(write(tmp_path / "crls.pem", crls))
        theirs = openssl_status(tmp_path, path, anchors, crls)
        now = datetime.datetime.now(datetime.UTC)
        validated = check_chain(path[0], path[1:-1], anchors, now)
        revocation = Revocation.load(files, anchors, intermediates=validated[1:], on_stale="closed")
        result = revocation.check(validated, now)
        ours = result.status.value
        assert result.is_rejected == (ours != "good")
        if theirs == "good":
            assert ours == "good" or may_differ, (seed, result)
        else:
            assert ours in ("revoked", theirs), (seed, result)
        outcomes[theirs, ours] += 1
    print(f"(openssl, ours): {dict(outcomes)}")
    same = [outcomes[each, each] for each in ("good", "revoked", "unknown")]
    assert sum(same) >= pki_count * 5 / 8
    assert min(same) >= pki_count / 16


@pytest.mark.skipif(shutil.which("openssl") is None, reason="needs openssl")
@pytest.mark.parametrize("reason", x509.ReasonFlags)
@pytest.mark.parametrize("has_delta", [False, True])
def test_reason_codes_agree_with_openssl(pki, tmp_path, reason, has_delta):
    """Without -use_deltas, OpenSSL does not let a delta CRL of the same date lift a hold either."""
    leaf, anchors = pki.node("a").cert, [pki.ca.cert]
    # OpenSSL picks the newest CRL, and would use the delta alone if it were a second newer.
    issued = utc(days=-9)
    content = crl(pki, leaf, reason=reason, last_update=issued)
    if has_delta:
        delta = [(x509.DeltaCRLIndicator(1), True)]
        removal = x509.ReasonFlags.remove_from_crl
        content += crl(pki, leaf, reason=removal, extensions=delta, last_update=issued)
    (tmp_path / "crls.pem").write_bytes(content)
    revocation = Revocation.load(read_crls(tmp_path / "crls.pem"), anchors, on_stale="closed")
    ours = revocation.check([leaf], datetime.datetime.now(datetime.UTC)).status.value
    assert ours == openssl_status(tmp_path, [leaf, *anchors], anchors, content)
