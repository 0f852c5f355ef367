"""CRLs: which ones apply, the three statuses, and what survives a reload."""

import datetime
import re

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding

from plumtree_quic.errors import CredentialsError
from plumtree_quic.security.certs import DevCa
from plumtree_quic.security.pki import crl as crl_module
from plumtree_quic.security.pki import revocation as revocation_module
from plumtree_quic.security.pki.crl import CrlFile, read_crls
from plumtree_quic.security.pki.issuers import Signature
from plumtree_quic.security.pki.revocation import Revocation, RevocationStatus
from tests.rigs.pki import Pki, crl

NOW = datetime.datetime.now(datetime.UTC)


def days(number):
    return NOW + datetime.timedelta(days=number)


DISAPPEARED = "a CRL has disappeared; restore it (its revocations apply until a restart)"
TOMORROW, LAST_WEEK = days(1), days(-9)


def tlv(tag, content):
    size = len(content)
    head = bytes([tag, size]) if size < 128 else bytes([tag, 0x81, size])
    return head + content


def raw_crl(pki, cert, *, has_next_update=True, sha1=False):
    """Build a CRL that cryptography no longer can: signed with SHA-1, or without nextUpdate."""
    oid = "06072a8648ce3d0401" if sha1 else "06082a8648ce3d040302"
    algorithm = tlv(0x30, bytes.fromhex(oid))
    times = [LAST_WEEK, TOMORROW][: 1 + has_next_update]
    serial = cert.serial_number.to_bytes(cert.serial_number.bit_length() // 8 + 1)
    entry = tlv(0x30, tlv(0x02, serial) + tlv(0x17, f"{NOW:%y%m%d%H%M%SZ}".encode()))
    tbs = tlv(
        0x30,
        tlv(0x02, b"\x01")
        + algorithm
        + pki.ca.cert.subject.public_bytes()
        + b"".join(tlv(0x17, f"{each:%y%m%d%H%M%SZ}".encode()) for each in times)
        + tlv(0x30, entry),
    )
    signature = pki.ca.key.sign(tbs, ec.ECDSA(hashes.SHA1() if sha1 else hashes.SHA256()))
    return tlv(0x30, tbs + algorithm + tlv(0x03, b"\x00" + signature))


def load_files(contents, anchors, **options):
    return Revocation.load([CrlFile.parse(*each) for each in contents], anchors, **options)


def rejects(revocation, path, now):
    return revocation.check(path, now).is_rejected


def statuses(revocation, *certs):
    return [revocation.check([each], NOW).status.value for each in certs]


def load(pki, *contents, **options):
    named = [(f"crl{number}", content) for number, content in enumerate(contents)]
    return load_files(named, [pki.ca.cert], **options)


@pytest.mark.threat("revocation")
@pytest.mark.parametrize("encoding", [Encoding.PEM, Encoding.DER])
def test_only_listed_certificates_are_revoked(pki, encoding):
    """A certificate that a current CRL lists is rejected, and others from the same CA are
    accepted.
    """
    bad, good = pki.node("a").cert, pki.node("b").cert
    revocation = load(pki, crl(pki, bad, encoding=encoding))
    assert revocation.problems == ()
    assert rejects(revocation, [bad, pki.ca.cert], NOW)
    assert not rejects(revocation, [good, pki.ca.cert], NOW)


def test_crls_in_one_file_and_in_several_are_combined(pki):
    a, b, c = (pki.node(name).cert for name in "abc")
    revocation = load(pki, crl(pki, a) + b"# and\n" + crl(pki, b), crl(pki))
    assert [rejects(revocation, [each], NOW) for each in (a, b, c)] == [True, True, False]


def test_same_serial_from_another_ca_is_not_revoked(pki):
    other = Pki("test", common_name="another CA")
    mine = pki.node("a", serial=4711).cert
    theirs = other.node("a", serial=4711).cert
    revocation = load_files([("crl", crl(pki, mine))], [pki.ca.cert, other.ca.cert])
    assert rejects(revocation, [mine], NOW)
    assert not rejects(revocation, [theirs], NOW)


@pytest.mark.parametrize("on_stale", ["open", "closed"])
@pytest.mark.parametrize("fault", ["another key", "not a CRL", "empty"])
def test_invalid_crl_is_reported_and_handled_per_on_stale(pki, on_stale, fault):
    a = pki.node("a").cert
    content = {
        "another key": crl(pki, a, key=Pki("test").ca.key),
        "not a CRL": b"-----BEGIN X509 CRL-----\nnonsense\n-----END X509 CRL-----\n",
        "empty": b"",
    }[fault]
    revocation = load(pki, content, on_stale=on_stale)
    assert "crl0" in revocation.problems[0]
    assert revocation.check([a], NOW).status is RevocationStatus.UNKNOWN
    assert rejects(revocation, [a], NOW) is (on_stale == "closed")


def test_valid_crl_does_not_excuse_a_forged_one_when_closed(pki):
    foreign = crl(pki, key=Pki("test").ca.key)
    for on_stale in ("open", "closed"):
        revocation = load(pki, crl(pki), foreign, on_stale=on_stale)
        assert rejects(revocation, [pki.node("a").cert], NOW) is (on_stale == "closed")


@pytest.mark.threat("revocation")
@pytest.mark.parametrize("on_stale", ["open", "closed"])
def test_stale_crl_still_revokes_and_rejects_all_only_when_closed(pki, on_stale):
    """A stale CRL still revokes the certificates that it lists. The others are rejected only with
    `crl_on_stale="closed"`.
    """
    bad, good = pki.node("a").cert, pki.node("b").cert
    yesterday = NOW - datetime.timedelta(days=1)
    revocation = load(pki, crl(pki, bad, next_update=yesterday), on_stale=on_stale)
    assert revocation.stale_warnings(NOW)
    assert rejects(revocation, [bad], NOW)
    assert rejects(revocation, [good], NOW) is (on_stale == "closed")
    # It was current two days ago, and a newer CRL supersedes it.
    assert not rejects(revocation, [good], NOW - datetime.timedelta(days=2))
    both = load(pki, crl(pki, bad, next_update=yesterday), crl(pki), on_stale=on_stale)
    assert not rejects(both, [good], NOW)


def test_without_crls_open_accepts_and_closed_rejects_everything(pki):
    a = pki.node("a").cert
    assert load(pki).check([a], NOW).status is RevocationStatus.GOOD
    assert rejects(load(pki, on_stale="closed"), [a], NOW)


def test_directory_is_read_except_for_hidden_entries(pki, tmp_path):
    (tmp_path / "one.crl").write_bytes(crl(pki))
    (tmp_path / "two.pem").write_bytes(crl(pki))
    assert [each.name for each in read_crls(tmp_path)] == [
        str(tmp_path / "one.crl"), str(tmp_path / "two.pem")
    ]  # fmt: skip
    # Temporary files that another program renames once they are complete.
    (tmp_path / ".one.crl.5f3a").write_bytes(b"half")
    (tmp_path / "..2026").mkdir()
    assert len(read_crls(tmp_path)) == 2
    with pytest.raises(CredentialsError, match=r"missing\.crl \(crl_path\) does not exist"):
        read_crls(tmp_path / "missing.crl")


def test_directory_without_a_crl_is_an_error(tmp_path):
    with pytest.raises(CredentialsError, match="contains no CRL"):
        read_crls(tmp_path)


@pytest.mark.parametrize(
    ("name", "limit", "expected"),
    [
        ("MAX_CRL_FILE_BYTES", 10, "is larger than"),
        ("MAX_TOTAL_BYTES", 30, "contains more than"),
        ("MAX_FILES", 2, "contains more than 2 files"),
    ],
)
def test_size_and_number_of_crl_files_are_limited(tmp_path, monkeypatch, name, limit, expected):
    for each in "abc":
        (tmp_path / f"{each}.crl").write_bytes(b"x" * 11)
    assert len(read_crls(tmp_path)) == 3
    monkeypatch.setattr(crl_module, name, limit)
    with pytest.raises(CredentialsError, match=expected):
        read_crls(tmp_path)


# --- kinds of CRL ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("extension", "critical", "expected"),
    [
        (x509.DeltaCRLIndicator(3), True, "is a delta CRL"),
        (
            x509.IssuingDistributionPoint(
                full_name=None,
                relative_name=None,
                only_contains_user_certs=False,
                only_contains_ca_certs=False,
                only_some_reasons=None,
                indirect_crl=True,
                only_contains_attribute_certs=False,
            ),
            True,
            "is an indirect CRL",
        ),
        (
            x509.UnrecognizedExtension(x509.ObjectIdentifier("1.2.3.4"), b"\x05\x00"),
            True,
            r"unsupported critical extension \(1\.2\.3\.4\)",
        ),
        (x509.UnrecognizedExtension(x509.ObjectIdentifier("1.2.3.4"), b"\x05\x00"), False, None),
        (x509.CRLNumber(7), False, None),
    ],
    ids=["delta", "indirect", "unknown critical", "unknown", "number"],
)
def test_incomplete_crl_revokes_but_cannot_prove_good_status(pki, extension, critical, expected):
    a, b = pki.node("a").cert, pki.node("b").cert
    revocation = load(pki, crl(pki, a, extensions=[(extension, critical)]))
    assert statuses(revocation, a, b) == ["revoked", "good" if expected is None else "unknown"]
    assert re.search(expected, revocation.problems[0]) if expected else revocation.problems == ()


HOLD, REMOVE = x509.ReasonFlags.certificate_hold, x509.ReasonFlags.remove_from_crl
DELTA = [(x509.DeltaCRLIndicator(1), True)]


@pytest.mark.parametrize("reason", x509.ReasonFlags)
def test_every_reason_except_remove_from_crl_revokes(pki, reason):
    a = pki.node("a").cert
    expected = ["good" if reason is REMOVE else "revoked"]
    delta = crl(pki, a, reason=reason, extensions=DELTA)
    assert statuses(load(pki, crl(pki), delta), a) == expected
    assert statuses(load(pki, crl(pki, a, reason=reason)), a) == expected


@pytest.mark.parametrize("reason", [HOLD, x509.ReasonFlags.key_compromise])
def test_remove_from_crl_does_not_override_the_full_crl(pki, reason):
    a = pki.node("a").cert
    delta = crl(pki, a, reason=REMOVE, extensions=DELTA, last_update=days(-1))
    revocation = load(pki, crl(pki, a, reason=reason), delta)
    assert statuses(revocation, a) == ["revoked"]
    renewed = load(pki, crl(pki, last_update=days(-1)), delta, previous=revocation)
    assert statuses(renewed, a) == ["good"]


def test_remove_from_crl_alone_does_not_prove_good_status(pki):
    a = pki.node("a").cert
    assert statuses(load(pki, crl(pki, a, reason=REMOVE, extensions=DELTA)), a) == ["unknown"]


def test_hold_in_a_delta_crl_ends_only_with_a_newer_one_from_the_same_ca(pki):
    a, full = pki.node("a").cert, crl(pki)
    held = load(pki, full, crl(pki, a, reason=HOLD, extensions=DELTA, last_update=days(-2)))

    def status_after_release(**options):
        delta = crl(pki, a, reason=REMOVE, extensions=DELTA, **options)
        return statuses(load(pki, full, delta, previous=held), a)

    assert status_after_release(last_update=days(-1)) == ["good"]
    assert status_after_release(last_update=days(-3)) == ["revoked"]
    assert status_after_release(last_update=days(-1), key=Pki("test").ca.key) == ["revoked"]


def test_entry_with_an_unknown_reason_code_revokes(pki):
    a = pki.node("a").cert
    unassigned = x509.UnrecognizedExtension(x509.CRLReason.oid, b"\x0a\x01\x07")
    entry = x509.RevokedCertificateBuilder(a.serial_number, NOW).add_extension(unassigned, False)
    builder = x509.CertificateRevocationListBuilder(pki.ca.cert.subject, LAST_WEEK, TOMORROW)
    signed = builder.add_revoked_certificate(entry.build()).sign(pki.ca.key, hashes.SHA256())
    revocation = load(pki, signed.public_bytes(Encoding.DER))
    assert statuses(revocation, a) == ["revoked"]
    assert "cannot be parsed" in revocation.problems[0]


def test_development_ca_revokes_a_certificate_that_was_released_from_hold(tmp_path):
    ca = DevCa.create(tmp_path)
    ca.issue("a")
    a = x509.load_pem_x509_certificate((tmp_path / "a.crt").read_bytes())
    (tmp_path / "ca.crl").write_bytes(crl(None, a, ca=ca, key=ca._key, reason=REMOVE))
    assert statuses(Revocation.load(read_crls(ca.revoke("a")), [ca.cert]), a) == ["revoked"]


def test_sha1_crl_revokes_but_cannot_prove_good_status(pki):
    a, b = pki.node("a").cert, pki.node("b").cert
    assert statuses(load(pki, raw_crl(pki, a)), a, b) == ["revoked", "good"]
    revocation = load(pki, raw_crl(pki, a, sha1=True))
    assert statuses(revocation, a, b) == ["revoked", "unknown"]
    assert "is signed with a weak hash" in revocation.problems[0]


def test_crl_without_next_update_revokes_and_is_always_stale(pki):
    a, b = pki.node("a").cert, pki.node("b").cert
    for on_stale in ("open", "closed"):
        revocation = load(pki, raw_crl(pki, a, has_next_update=False), on_stale=on_stale)
        assert rejects(revocation, [a], NOW)
        assert rejects(revocation, [b], NOW) is (on_stale == "closed")
        assert "has no nextUpdate" in revocation.stale_warnings(NOW)[0]


def test_ca_without_crl_sign_revokes_but_cannot_prove_good_status():
    pki = Pki("test", key_usage=("key_cert_sign",))
    a, b = pki.node("a").cert, pki.node("b").cert
    revocation = load(pki, crl(pki, a))
    assert statuses(revocation, a, b) == ["revoked", "unknown"]
    assert "lacks cRLSign" in revocation.problems[0]


def test_crl_with_the_ca_key_under_another_name_still_revokes(pki):
    """cfssl reorders the attributes of the name, and drops those that it does not know."""
    a, b = pki.node("a").cert, pki.node("b").cert
    alias = pki.authority("alias", key=pki.ca.key)
    key_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(pki.ca.key.public_key())
    revocation = load(pki, crl(pki, a, ca=alias, extensions=[(key_id, False)]))
    assert statuses(revocation, a, b) == ["revoked", "unknown"]
    assert "differs from that of its CA 'CN=test CA'" in revocation.problems[0]


def test_crl_from_the_future_is_not_current(pki):
    a = pki.node("a").cert
    revocation = load(pki, crl(pki, last_update=days(1), next_update=days(3)))
    assert statuses(revocation, a) == ["unknown"]
    assert "not valid before" in revocation.stale_warnings(NOW)[0]
    assert (
        revocation.check([a], days(1) - datetime.timedelta(seconds=30)).status
        is RevocationStatus.GOOD
    )


def test_fresh_delta_or_forgery_does_not_hide_a_stale_full_crl(pki):
    delta = crl(pki, extensions=[(x509.DeltaCRLIndicator(1), True)])
    revocation = load(pki, crl(pki, next_update=days(-1)), delta, crl(pki, key=Pki("test").ca.key))
    assert [each.partition(":")[0] for each in revocation.stale_warnings(NOW)] == ["crl0"]


def partition(pki, number, *certs, **dates):
    name = [x509.UniformResourceIdentifier(f"urn:{number}")]
    point = x509.IssuingDistributionPoint(name, None, False, False, None, False, False)
    return crl(pki, *certs, extensions=[(point, True)], **dates)


def test_partitioned_crl_is_compared_only_with_its_predecessor(pki, monkeypatch):
    old, new = (
        b"".join(partition(pki, n, last_update=days(age)) for n in range(50)) for age in (-2, -1)
    )
    previous, compared = load(pki, old), []
    can_supersede = revocation_module._can_supersede
    monkeypatch.setattr(
        revocation_module,
        "_can_supersede",
        lambda *pair: compared.append(pair) or can_supersede(*pair),
    )
    renewed = load(pki, new, previous=previous)
    assert (len(renewed.crls), renewed.problems, renewed.stale_warnings(NOW)) == (50, (), ())
    assert len(compared) == 50


@pytest.mark.parametrize("damage", ["issuer is a bit string", "first line lost"])
def test_unparsable_crl_is_reported_and_other_files_still_apply(pki, damage):
    a, b = pki.node("a").cert, pki.node("b").cert
    content = crl(pki) + crl(pki, b).partition(b"\n")[2]
    if damage == "issuer is a bit string":
        content = crl(pki, encoding=Encoding.DER).replace(b"\x0c\x07test CA", b"\x03\x07\0est CA")
    revocation = load(pki, crl(pki, a), content)
    assert statuses(revocation, a, b) == ["revoked", "unknown"]
    assert "crl1: is not a valid CRL" in revocation.problems[0]


def test_subdirectory_and_dangling_symlink_are_reported(pki, tmp_path):
    (tmp_path / "ca.crl").write_bytes(crl(pki))
    (tmp_path / "newer").mkdir()
    [problem] = Revocation.load(read_crls(tmp_path), [pki.ca.cert]).problems
    assert "newer: contains no CRLs" in problem
    (tmp_path / "next.crl").symlink_to("nowhere")
    with pytest.raises(CredentialsError, match=r"next\.crl \(crl_path\) does not exist"):
        read_crls(tmp_path)


def test_loading_compares_each_crl_with_its_own_ca_only(pki, monkeypatch):
    cas = [pki.authority(f"CA {each}", issuer="self") for each in range(50)]
    contents = [("crls", b"".join(crl(pki, ca=each) for each in cas))]
    compared, names = set(), crl_module.Crl.matches_issuer
    monkeypatch.setattr(
        crl_module.Crl, "matches_issuer", lambda *pair: compared.add(pair) or names(*pair)
    )
    assert load_files(contents, [each.cert for each in cas]).problems == ()
    assert len(compared) == 50


def test_number_of_crls_is_limited(pki, tmp_path):
    for name in "ab":
        (tmp_path / name).write_bytes(crl(pki) * (crl_module.MAX_CRLS // 2))
    assert sum(len(each.crls) for each in read_crls(tmp_path)) == crl_module.MAX_CRLS
    (tmp_path / "c").write_bytes(crl(pki))
    with pytest.raises(CredentialsError, match="contains more than 1,024 CRLs"):
        read_crls(tmp_path)


# --- intermediate CAs -----------------------------------------------------------------------------


@pytest.fixture(scope="module")
def below(pki):
    return pki.authority("below", path_length=0)


def test_intermediate_crl_applies_to_its_leaves(pki, below):
    bad, good = pki.node("a", issuer=below).cert, pki.node("b", issuer=below).cert
    content = [("crl", crl(pki, bad, ca=below)), ("root", crl(pki))]
    revocation = load_files(content, [pki.ca.cert], intermediates=[below.cert])
    assert revocation.problems == ()
    assert rejects(revocation, [bad, below.cert, pki.ca.cert], NOW)
    assert not rejects(revocation, [good, below.cert, pki.ca.cert], NOW)


def test_revoked_intermediate_revokes_its_leaves(pki, below):
    leaf = pki.node("a", issuer=below).cert
    revocation = load(pki, crl(pki, below.cert))
    assert rejects(revocation, [leaf, below.cert, pki.ca.cert], NOW)


@pytest.mark.threat("revocation")
@pytest.mark.parametrize("missing", ["root", "below"])
def test_each_ca_on_the_path_needs_a_crl(pki, below, missing):
    """The CRL of the root or of an intermediate is missing. The status is unknown, which
    `crl_on_stale="closed"` rejects.
    """
    path = [pki.node("a", issuer=below).cert, below.cert, pki.ca.cert]
    contents = {"root": crl(pki), "below": crl(pki, ca=below)}
    name = {"root": "test CA", "below": "below"}[missing]
    del contents[missing]
    for on_stale in ("open", "closed"):
        revocation = load_files(
            contents.items(), [pki.ca.cert], intermediates=path[1:], on_stale=on_stale
        )
        result = revocation.check(path, NOW)
        assert (result.status, result.is_rejected) == (
            RevocationStatus.UNKNOWN,
            on_stale == "closed",
        )
        assert result.reason.startswith(f"no usable CRL from 'CN={name}'")
        assert revocation.problems == (result.reason,)


def test_trusted_intermediate_is_checked_unless_it_is_the_topmost_ca(pki, below):
    path = [pki.node("a", issuer=below).cert, below.cert]
    contents = [("below", crl(pki, ca=below)), ("root", crl(pki, below.cert))]
    assert (
        load_files(contents, [below.cert, pki.ca.cert]).check(path, NOW).status
        is RevocationStatus.REVOKED
    )
    assert load_files(contents[:1], [below.cert]).check(path, NOW).status is RevocationStatus.GOOD


def test_crl_signature_is_verified_once_per_ca(pki, below, monkeypatch):
    path = [pki.node("a", issuer=below).cert, below.cert, pki.ca.cert]
    revocation = load(pki, crl(pki), crl(pki, ca=below))
    assert revocation.check(path, NOW).status is RevocationStatus.GOOD
    monkeypatch.delattr(Signature, "_verify")
    path[0] = pki.node("b", issuer=below).cert
    assert revocation.check(path, NOW).status is RevocationStatus.GOOD


def test_forged_intermediate_crl_revokes_nothing(pki, below):
    a = pki.node("a", issuer=below).cert
    forged = crl(pki, a, ca=below, key=pki.node("evil").key)
    revocation = load_files([("crl", forged)], [pki.ca.cert], intermediates=[below.cert])
    assert not rejects(revocation, [a, below.cert, pki.ca.cert], NOW)
    assert "is not signed by the trusted CA 'CN=below'" in revocation.problems[0]


def test_crl_of_an_unknown_ca_is_reported_and_ignored(pki):
    other = Pki("test", common_name="another CA")
    foreign, a = crl(other), pki.node("a").cert
    for on_stale in ("open", "closed"):
        alone = load(pki, foreign, on_stale=on_stale)
        assert "its CA 'CN=another CA' is not in ca_path" in alone.problems[0]
        assert rejects(alone, [a, pki.ca.cert], NOW) is (on_stale == "closed")
        with_own = load(pki, foreign, crl(pki), on_stale=on_stale)
        assert len(with_own.problems) == 1
        assert not rejects(with_own, [a, pki.ca.cert], NOW)


def test_crl_of_the_previous_local_intermediate_still_applies(pki, below):
    bad, good = pki.node("a", issuer=below).cert, pki.node("b", issuer=below).cert
    fresh = pki.authority("fresh", path_length=0)
    content = [("crl", crl(pki, bad, ca=below)), ("root", crl(pki))]
    previous = load_files(content, [pki.ca.cert], intermediates=[below.cert], on_stale="closed")
    after = load_files(
        content, [pki.ca.cert], intermediates=[fresh.cert], on_stale="closed", previous=previous
    )
    assert rejects(after, [bad, below.cert, pki.ca.cert], NOW)
    assert not rejects(after, [good, below.cert, pki.ca.cert], NOW)
    assert rejects(after, [pki.node("c", issuer=fresh).cert, fresh.cert, pki.ca.cert], NOW)


# --- reloading ------------------------------------------------------------------------------------


@pytest.mark.threat("revocation")
@pytest.mark.parametrize("on_stale", ["open", "closed"])
@pytest.mark.parametrize("fault", ["half", "empty", "another CA's"])
def test_previous_crl_applies_while_its_file_is_damaged(pki, on_stale, fault):
    """A CRL file is truncated, emptied or replaced with a forgery. The previous CRL stays in
    effect.
    """
    bad, good = pki.node("a").cert, pki.node("b").cert
    content = crl(pki, bad)
    previous = load(pki, content)
    content = {
        "half": content[: len(content) // 2],
        "empty": b"",
        "another CA's": crl(pki, key=Pki("test").ca.key),
    }[fault]
    revocation = load(pki, content, on_stale=on_stale, previous=previous)
    for _ in range(3):
        assert len(revocation.problems) == 1
        assert len(revocation.crls) <= 2
        assert rejects(revocation, [bad], NOW)
        assert not rejects(revocation, [good], NOW)
        revocation = load(pki, content, on_stale=on_stale, previous=revocation)
    # It still becomes stale.
    assert rejects(revocation, [good], days(2)) is (on_stale == "closed")
    # It is dropped once the file is valid again.
    assert not rejects(load(pki, crl(pki), on_stale=on_stale, previous=revocation), [bad], NOW)


@pytest.mark.parametrize(
    ("remaining", "is_retained"),
    [
        ("another CA's CRL", True),
        ("an older one", True),
        ("the same one under another name", False),
        ("a newer one under another name", False),
    ],
)
def test_crl_removed_from_a_directory_still_revokes(pki, remaining, is_retained):
    bad, other = pki.node("a").cert, Pki("test", common_name="other CA")
    anchors = [pki.ca.cert, other.ca.cert]
    own, others = crl(pki, bad, last_update=days(-2)), crl(other)
    previous = load_files([("a.crl", own), ("b.crl", others)], anchors)
    name, content = {
        "another CA's CRL": ("b.crl", others),
        "an older one": ("c.crl", crl(pki, last_update=days(-3))),
        "the same one under another name": ("c.crl", own),
        "a newer one under another name": ("c.crl", crl(pki, bad, last_update=days(-1))),
    }[remaining]
    revocation = load_files([("b.crl", others), (name, content)], anchors, previous=previous)
    assert rejects(revocation, [bad], NOW)
    problems = [each for each in revocation.problems if each.startswith("a.crl: ")]
    assert len(problems) == is_retained
    # It is retained only while its CA is trusted.
    revocation = load_files([("b.crl", others)], anchors[1:], previous=previous)
    assert not rejects(revocation, [bad], NOW)


def test_crl_removed_from_a_shared_file_still_revokes(pki):
    bad, new = pki.node("a").cert, Pki("test", common_name="test CA")
    anchors, own, others = [pki.ca.cert, new.ca.cert], crl(pki, bad), crl(new)
    revocation = load_files([("crl", own + others)], anchors)
    for _ in range(2):
        revocation = load_files([("crl", others)], anchors, previous=revocation)
        assert rejects(revocation, [bad, pki.ca.cert], NOW)
        assert revocation.unusable == (f"crl: {DISAPPEARED}",)
    assert load_files([("crl", own + others)], anchors, previous=revocation).problems == ()


def test_removing_the_crl_of_an_unknown_ca_is_not_reported(pki):
    wrong = load(pki, crl(Pki("test", common_name="another CA")))
    assert load(pki, crl(pki), previous=wrong).problems == ()


def test_valid_crl_does_not_excuse_a_damaged_one_that_never_loaded(pki):
    other, a = Pki("test", common_name="another CA"), pki.node("a").cert
    anchors, whole = [pki.ca.cert, other.ca.cert], crl(other) + crl(pki)

    def read(content, previous):
        return load_files([("crl", content)], anchors, on_stale="closed", previous=previous)

    revocation = None
    for _ in range(2):
        revocation = read(whole[:-100], revocation)
        assert rejects(revocation, [a], NOW)
    revocation = read(whole, revocation)
    assert not rejects(revocation, [a], NOW)
    assert not rejects(read(whole[:-100], revocation), [a], NOW)


def test_removed_intermediate_crl_still_revokes(pki):
    below = pki.authority("below")
    bad = pki.node("a", issuer=below)
    contents = [("a.crl", crl(pki, bad.cert, ca=below)), ("b.crl", crl(pki))]
    path = [bad.cert, below.cert, pki.ca.cert]
    previous = load_files(contents, [pki.ca.cert])
    assert rejects(previous, path, NOW)
    revocation = load_files(contents[1:], [pki.ca.cert], previous=previous)
    assert rejects(revocation, path, NOW)
    assert revocation.problems == (f"a.crl: {DISAPPEARED}",)


def test_intermediates_with_the_same_name_have_separate_crls(pki):
    old, new = (pki.authority("below") for _ in range(2))
    bad = pki.node("a", issuer=old).cert

    def crl_of(ca, *certs, **dates):
        key_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(ca.key.public_key())
        return crl(pki, *certs, ca=ca, extensions=[(key_id, False)], **dates)

    contents = [("old", crl_of(old, bad, next_update=days(-1))), ("new", crl_of(new))]
    previous = load_files(contents, [pki.ca.cert])
    assert [each.partition(":")[0] for each in previous.stale_warnings(NOW)] == ["old"]
    revocation = load_files(contents[1:], [pki.ca.cert], previous=previous)
    assert rejects(revocation, [bad, old.cert, pki.ca.cert], NOW)


def test_crl_partition_does_not_replace_another_partition(pki):
    def part(uri, *certs):
        name = [x509.UniformResourceIdentifier(uri)]
        point = x509.IssuingDistributionPoint(name, None, False, False, None, False, False)
        return uri, crl(pki, *certs, extensions=[(point, True)])

    bad = pki.node("a").cert
    contents = [part("urn:one", bad), part("urn:two")]
    previous = load_files(contents, [pki.ca.cert])
    assert rejects(load_files(contents[1:], [pki.ca.cert], previous=previous), [bad], NOW)


@pytest.mark.parametrize("crl_first", [False, True])
@pytest.mark.parametrize("name", ["test CA", "new CA"])
def test_documented_ca_rotation_leaves_no_unusable_crl(pki, name, crl_first):
    new = Pki("test", common_name=name)
    old_ca, new_ca = [pki.ca.cert], [new.ca.cert]
    old_crl, new_crl = crl(pki, pki.node("a").cert), crl(new, new.node("a").cert)
    both = old_crl + new_crl
    steps = [
        (old_crl, old_ca),
        (both, old_ca) if crl_first else (old_crl, old_ca + new_ca),
        (both, old_ca + new_ca),
        (new_crl, old_ca + new_ca) if crl_first else (both, new_ca),
        (new_crl, new_ca),
    ]
    revocation = None
    for number, (content, anchors) in enumerate(steps):
        revocation = load_files([("crl", content)], anchors, previous=revocation)
        assert number % 2 or revocation.unusable == ()


def test_revocations_of_a_replaced_intermediate_still_apply(pki, below):
    bad = pki.node("a", issuer=below).cert
    previous = load(pki, crl(pki, bad, ca=below))
    revocation = load(pki, crl(pki, ca=pki.authority("fresh")), previous=previous)
    assert rejects(revocation, [bad, below.cert, pki.ca.cert], NOW)
    assert revocation.unusable == ()


def test_crl_with_another_scope_supersedes_if_it_has_all_revocations(pki):
    name, bad = [x509.UniformResourceIdentifier("urn:one")], pki.node("a").cert
    point = x509.IssuingDistributionPoint(name, None, False, False, None, False, False)
    previous = load(pki, crl(pki, bad, extensions=[(point, True)]))
    revocation = load(pki, crl(pki, bad), previous=previous)
    assert (revocation.problems, len(revocation.crls)) == ((), 1)


@pytest.mark.threat("revocation")
def test_rolled_back_crl_does_not_undo_revocations(pki):
    """A CRL is replaced with an older one. No revocation is undone."""
    first, second, third = (pki.node(name).cert for name in "abc")
    revocation = load(pki, crl(pki, first, second, last_update=days(-2)))
    for age in (-3, -4, -5):
        revocation = load(pki, crl(pki, third, last_update=days(age)), previous=revocation)
        assert "was rolled back" in revocation.problems[0]
        assert [rejects(revocation, [each], NOW) for each in (first, second, third)] == [True] * 3
        assert len(revocation.crls) == 2
    newer = load(pki, crl(pki, first, last_update=days(-1)), previous=revocation)
    assert newer.problems == ()
    assert [rejects(newer, [each], NOW) for each in (first, second)] == [True, False]


def test_crl_number_detects_a_rollback_within_one_second(pki):
    cert = pki.node("a").cert
    earlier = crl(pki, extensions=[(x509.CRLNumber(1), False)])
    later = crl(pki, cert, extensions=[(x509.CRLNumber(2), False)])
    revocation = load(pki, later, previous=load(pki, earlier))
    assert revocation.problems == ()
    revocation = load(pki, earlier, previous=revocation)
    assert rejects(revocation, [cert], NOW)
    assert "was rolled back" in revocation.problems[0]


def numbered(pki, number, *certs, age, **options):
    """Return a CRL that was issued `age` days ago. `number` can be None."""
    extensions = [] if number is None else [(x509.CRLNumber(number), False)]
    return crl(pki, *certs, last_update=days(-age), extensions=extensions, **options)


def reloaded(pki, *contents):
    """Return the state after one file has had each of `contents` in turn."""
    revocation = None
    for content in contents:
        revocation = load(pki, content, previous=revocation)
    return revocation


@pytest.mark.parametrize(("old", "new"), [(3, 2), (3, 3), (1, 0), (0, 0), (3, None)])
@pytest.mark.parametrize("age", [1, 2, 3], ids=["later", "same date", "earlier"])
def test_dropping_a_serial_without_a_higher_number_is_a_rollback(pki, old, new, age):
    a, b = (pki.node(name).cert for name in "ab")
    revocation = reloaded(pki, numbered(pki, old, a, age=2), numbered(pki, new, b, age=age))
    assert statuses(revocation, a, b) == ["revoked", "revoked"]
    (problem,) = revocation.unusable
    assert f"was rolled back, and no longer lists serial {a.serial_number:x};" in problem
    assert "revoke again at once" in problem


def test_putting_the_good_crl_back_names_what_the_restored_ca_has_revoked(pki):
    a, b = (pki.node(name).cert for name in "ab")
    good = numbered(pki, 4, a, age=2)
    revocation = reloaded(pki, good, numbered(pki, 2, b, age=1), good)
    assert statuses(revocation, a, b) == ["revoked", "revoked"]
    (problem,) = revocation.unusable
    assert f"no longer lists serial {b.serial_number:x};" in problem
    assert "until a restart or a later CRL" in problem


@pytest.mark.parametrize(("old", "new"), [(3, 4), (0, 1), (None, None), (None, 0)])
def test_later_crl_may_drop_a_serial_if_its_number_is_higher_or_there_was_none(pki, old, new):
    a = pki.node("a").cert
    revocation = reloaded(pki, numbered(pki, old, a, age=2), numbered(pki, new, age=1))
    assert (revocation.problems, statuses(revocation, a)) == ((), ["good"])


@pytest.mark.parametrize("new", [2, 3, None])
def test_later_crl_that_drops_nothing_needs_no_higher_number(pki, new):
    a = pki.node("a").cert
    revocation = reloaded(pki, numbered(pki, 3, a, age=2), numbered(pki, new, a, age=1))
    assert (revocation.problems, revocation.notices, len(revocation.crls)) == ((), (), 1)


def test_revocation_under_a_lower_number_warns_but_changes_no_decision(pki):
    a = pki.node("a").cert
    revocation = reloaded(pki, numbered(pki, 5, age=3), numbered(pki, 2, a, age=2))
    (problem,) = revocation.notices
    assert f"revokes serial {a.serial_number:x}, but its CRL number fell from 5 to 2" in problem
    assert (revocation.problems, statuses(revocation, a)) == ((), ["revoked"])
    revocation = load(pki, numbered(pki, 6, age=1), previous=revocation)
    assert (revocation.notices, statuses(revocation, a)) == ((), ["good"])


@pytest.mark.parametrize(("old", "new"), [(3, 4), (3, 3), (None, 0), (3, None)])
def test_revocation_does_not_warn_unless_the_number_fell(pki, old, new):
    a = pki.node("a").cert
    assert reloaded(pki, numbered(pki, old, age=2), numbered(pki, new, a, age=1)).notices == ()


def test_lower_number_from_another_ca_with_the_same_name_does_not_warn():
    old, new = Pki("test"), Pki("test")
    anchors = [old.ca.cert, new.ca.cert]
    files = [("old", numbered(old, 5, age=2))]
    previous = load_files(files, anchors)
    files.append(("new", numbered(new, 1, new.node("a").cert, age=1)))
    assert load_files(files, anchors, previous=previous).notices == ()


def test_rollback_lasts_until_the_number_passes_the_old_one(pki):
    a = pki.node("a").cert
    revocation = load(pki, numbered(pki, 5, a, age=9))
    for number in range(1, 6):
        revocation = load(pki, numbered(pki, number, age=9 - number), previous=revocation)
        assert (len(revocation.problems), len(revocation.crls)) == (1, 2)
        assert statuses(revocation, a) == ["revoked"]
    revocation = load(pki, numbered(pki, 6, age=1), previous=revocation)
    assert (revocation.problems, statuses(revocation, a)) == ((), ["good"])


@pytest.mark.parametrize("number", [2, 5, None])
@pytest.mark.parametrize("repair", ["restore", "revoke again"])
def test_both_repairs_end_a_rollback(pki, number, repair):
    a = pki.node("a").cert
    original = numbered(pki, 5, a, age=3)
    repaired = original if repair == "restore" else numbered(pki, 3, a, age=1)
    revocation = reloaded(pki, original, numbered(pki, number, age=2), repaired)
    assert (revocation.problems, len(revocation.crls)) == ((), 1)
    assert statuses(revocation, a) == ["revoked"]


def test_restoring_a_crl_keeps_what_a_copy_of_the_ca_revoked(pki):
    a, b = (pki.node(name).cert for name in "ab")
    original = numbered(pki, 5, a, age=3)
    revocation = reloaded(pki, original, numbered(pki, 2, b, age=2), original)
    assert statuses(revocation, a, b) == ["revoked", "revoked"]
    assert "was rolled back" in revocation.unusable[0]


@pytest.mark.parametrize("is_one_file", [False, True])
def test_rollback_is_reported_only_once_no_file_lists_the_serial(pki, is_one_file):
    a = pki.node("a").cert
    original, restored = numbered(pki, 3, a, age=2), numbered(pki, 2, age=1)
    contents = [original + restored] if is_one_file else [original, restored]
    revocation = None
    for _ in ("start", "reload"):
        revocation = load(pki, *contents, previous=revocation)
        assert (revocation.problems, statuses(revocation, a)) == ((), ["revoked"])
    revocation = load(pki, restored, previous=revocation)
    assert (len(revocation.unusable), statuses(revocation, a)) == (1, ["revoked"])


def test_rollback_of_an_unverified_crl_is_detected(pki, below):
    a = pki.node("a", issuer=below).cert
    contents = numbered(pki, 3, a, age=2, ca=below), numbered(pki, 2, age=1, ca=below)
    revocation = reloaded(pki, *contents)
    assert "was rolled back" in revocation.unusable[0]
    assert rejects(revocation, [a, below.cert, pki.ca.cert], NOW)


def test_repairing_a_damaged_serial_is_no_rollback(pki):
    a = pki.node("a", serial=0x123456789A).cert
    good = numbered(pki, 3, a, age=1, encoding=Encoding.DER)
    damaged = good.replace(bytes.fromhex("123456789a"), bytes.fromhex("123456789b"))
    revocation = reloaded(pki, good, damaged, good)
    assert (revocation.problems, len(revocation.crls)) == ((), 1)


def test_new_ca_with_the_same_name_has_its_own_crl_numbers(pki):
    new = Pki("test", common_name="test CA")
    old_crl, new_crl = numbered(pki, 9, pki.node("a").cert, age=2), numbered(new, 1, age=1)
    both = load_files([("crl", old_crl + new_crl)], [pki.ca.cert, new.ca.cert])
    alone = load_files([("crl", new_crl)], [new.ca.cert], previous=both)
    assert (both.problems, alone.problems) == ((), ())


def test_rollback_warning_names_at_most_ten_serials(pki):
    certs = [pki.node("a", serial=serial).cert for serial in range(1, 13)]
    revocation = reloaded(pki, numbered(pki, 3, *certs, age=2), numbered(pki, 2, age=1))
    assert "serial 1, 2, 3, 4, 5, 6, 7, 8, 9, a and 2 more;" in revocation.unusable[0]


def test_crl_with_a_corrupt_signature_is_unread_despite_a_valid_one(tmp_path):
    first, second = (DevCa.create(tmp_path / name) for name in ("first", "second"))
    damaged = bytearray(
        x509.load_pem_x509_crl(first.revoke().read_bytes()).public_bytes(Encoding.DER)
    )
    damaged[-1] ^= 1
    content = x509.load_der_x509_crl(bytes(damaged)).public_bytes(Encoding.PEM)
    good = second.revoke().read_bytes()
    assert load_files([("crl", content + good)], [first.cert, second.cert]).unread
    # The CRL of a CA that is no longer trusted does not count as damaged.
    assert not load_files([("crl", content + good)], [second.cert]).unread


def test_crl_with_a_wrong_version_is_damaged(pki):
    cert = pki.node("a").cert
    good = crl(pki, cert, encoding=Encoding.DER)
    revocation = load(
        pki, good.replace(b"\x02\x01\x01", b"\x02\x01\x00", 1), previous=load(pki, good)
    )
    assert "is not a valid CRL" in revocation.problems[0]
    assert rejects(revocation, [cert], NOW)


def test_older_crl_of_a_new_ca_with_the_same_name_is_no_rollback(pki):
    new = Pki("test", common_name="test CA")
    old_crl, new_crl = crl(pki, last_update=days(-1)), crl(new, last_update=days(-2))
    both = load_files([("crl", old_crl + new_crl)], [pki.ca.cert, new.ca.cert])
    alone = load_files([("crl", new_crl)], [new.ca.cert], previous=both)
    assert (both.problems, alone.problems) == ((), ())
    assert (len(both.crls), len(alone.crls)) == (2, 1)


# --- stale CRLs -----------------------------------------------------------------------------------


def test_stale_crl_does_not_affect_another_ca(pki):
    other = Pki("test", common_name="another CA")
    revocation = load_files(
        [("old", crl(pki, next_update=days(-1))), ("new", crl(other))],
        [pki.ca.cert, other.ca.cert],
        on_stale="closed",
    )
    assert rejects(revocation, [pki.node("a").cert, pki.ca.cert], NOW)
    assert not rejects(revocation, [other.node("a").cert, other.ca.cert], NOW)
    (warning,) = revocation.stale_warnings(NOW)
    assert warning == f"old: stale since {days(-1):%Y-%m-%d %H:%M:%S} UTC; renew it"


def test_fresh_crl_does_not_cover_another_ca_with_the_same_name(pki):
    new = Pki("test", common_name="test CA")
    contents = [("crl", crl(pki, next_update=days(-1)) + crl(new))]
    revocation = load_files(contents, [pki.ca.cert, new.ca.cert], on_stale="closed")
    assert rejects(revocation, [pki.node("a").cert, pki.ca.cert], NOW)
    assert not rejects(revocation, [new.node("a").cert, new.ca.cert], NOW)


def test_development_ca_accumulates_revocations(tmp_path):
    ca = DevCa.create(tmp_path)
    for name in "abc":
        ca.issue(name)
    certs = {
        name: x509.load_pem_x509_certificate((tmp_path / f"{name}.crt").read_bytes())
        for name in "abc"
    }
    for name in "ab":
        path = ca.revoke(name)
    revocation = Revocation.load(read_crls(path), [ca.cert])
    assert [rejects(revocation, [certs[name]], NOW) for name in "abc"] == [True, True, False]
    with pytest.raises(CredentialsError, match="cannot read"):
        ca.revoke("missing")
    (tmp_path / "x.crt").write_bytes(Pki("dev").node("x").cert_pem)
    with pytest.raises(CredentialsError, match="was not issued by this CA"):
        ca.revoke("x")
