"""CRLs: which ones apply, the three statuses, and what a reload keeps."""

import datetime
import re

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding

from plumtree_quic.errors import CredentialsError
from plumtree_quic.security import crl as crl_module
from plumtree_quic.security import revocation as revocation_module
from plumtree_quic.security.certs import DevCa
from plumtree_quic.security.crl import CrlFile, read_crls
from plumtree_quic.security.issuers import Signature
from plumtree_quic.security.revocation import Revocation, RevocationStatus
from tests.rigs.pki import Pki, crl

NOW = datetime.datetime.now(datetime.UTC)


def days(number):
    return NOW + datetime.timedelta(days=number)


GONE = "a CRL has disappeared; restore it (its revocations apply until a restart)"
TOMORROW, LAST_WEEK = days(1), days(-9)


def tlv(tag, content):
    size = len(content)
    head = bytes([tag, size]) if size < 128 else bytes([tag, 0x81, size])
    return head + content


def hand_made(pki, cert, *, has_next_update=True, sha1=False):
    """A list as no library makes it any more."""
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


def loaded(contents, anchors, **options):
    return Revocation.load([CrlFile.parse(*each) for each in contents], anchors, **options)


def rejects(revocation, path, now):
    return revocation.check(path, now).is_rejected


def statuses(revocation, *certs):
    return [revocation.check([each], NOW).status.value for each in certs]


def load(pki, *contents, **options):
    named = [(f"list{number}", content) for number, content in enumerate(contents)]
    return loaded(named, [pki.ca.cert], **options)


@pytest.mark.parametrize("encoding", [Encoding.PEM, Encoding.DER])
def test_a_certificate_on_the_list_is_revoked_and_no_other(pki, encoding):
    bad, good = pki.node("a").cert, pki.node("b").cert
    lists = load(pki, crl(pki, bad, encoding=encoding))
    assert lists.problems == ()
    assert rejects(lists, [bad, pki.ca.cert], NOW)
    assert not rejects(lists, [good, pki.ca.cert], NOW)


def test_several_lists_in_one_file_and_in_several_count_together(pki):
    a, b, c = (pki.node(name).cert for name in "abc")
    lists = load(pki, crl(pki, a) + b"# and\n" + crl(pki, b), crl(pki))
    assert [rejects(lists, [each], NOW) for each in (a, b, c)] == [True, True, False]


def test_the_same_serial_of_another_ca_is_not_revoked(pki):
    other = Pki("test", common_name="another CA")
    mine = pki.node("a", serial=4711).cert
    theirs = other.node("a", serial=4711).cert
    lists = loaded([("list", crl(pki, mine))], [pki.ca.cert, other.ca.cert])
    assert rejects(lists, [mine], NOW)
    assert not rejects(lists, [theirs], NOW)


@pytest.mark.parametrize("on_stale", ["open", "closed"])
@pytest.mark.parametrize("spoil", ["another key", "no list", "empty"])
def test_a_list_that_is_not_our_cas_is_a_problem_and_counts_as_the_operator_chose(
    pki, on_stale, spoil
):
    a = pki.node("a").cert
    content = {
        "another key": crl(pki, a, key=Pki("test").ca.key),
        "no list": b"-----BEGIN X509 CRL-----\nnonsense\n-----END X509 CRL-----\n",
        "empty": b"",
    }[spoil]
    lists = load(pki, content, on_stale=on_stale)
    assert "list0" in lists.problems[0]
    assert lists.check([a], NOW).status is RevocationStatus.UNKNOWN
    assert rejects(lists, [a], NOW) is (on_stale == "closed")


def test_a_good_list_does_not_make_up_for_one_that_is_no_good_where_that_was_chosen(pki):
    foreign = crl(pki, key=Pki("test").ca.key)
    for on_stale in ("open", "closed"):
        lists = load(pki, crl(pki), foreign, on_stale=on_stale)
        assert rejects(lists, [pki.node("a").cert], NOW) is (on_stale == "closed")


@pytest.mark.parametrize("on_stale", ["open", "closed"])
def test_a_stale_list_still_counts_and_refuses_everybody_only_when_chosen(pki, on_stale):
    bad, good = pki.node("a").cert, pki.node("b").cert
    yesterday = NOW - datetime.timedelta(days=1)
    lists = load(pki, crl(pki, bad, next_update=yesterday), on_stale=on_stale)
    assert lists.stale_warnings(NOW)
    assert rejects(lists, [bad], NOW)
    assert rejects(lists, [good], NOW) is (on_stale == "closed")
    # It was not stale two days ago, and a newer one heals it.
    assert not rejects(lists, [good], NOW - datetime.timedelta(days=2))
    both = load(pki, crl(pki, bad, next_update=yesterday), crl(pki), on_stale=on_stale)
    assert not rejects(both, [good], NOW)


def test_without_crls_nothing_is_checked_and_closed_rejects_everything(pki):
    a = pki.node("a").cert
    assert load(pki).check([a], NOW).status is RevocationStatus.GOOD
    assert rejects(load(pki, on_stale="closed"), [a], NOW)


def test_a_directory_is_read_whole_and_what_cannot_be_read_is_named(pki, tmp_path):
    (tmp_path / "one.crl").write_bytes(crl(pki))
    (tmp_path / "two.pem").write_bytes(crl(pki))
    assert [each.name for each in read_crls(tmp_path)] == [
        str(tmp_path / "one.crl"), str(tmp_path / "two.pem")
    ]  # fmt: skip
    # Another program writes these, and renames them when they are whole.
    (tmp_path / ".one.crl.5f3a").write_bytes(b"half")
    (tmp_path / "..2026").mkdir()
    assert len(read_crls(tmp_path)) == 2
    with pytest.raises(CredentialsError, match=r"missing\.crl \(crl_path\) does not exist"):
        read_crls(tmp_path / "missing.crl")


def test_a_directory_without_a_list_is_an_error_not_a_list_that_revokes_nobody(tmp_path):
    with pytest.raises(CredentialsError, match="holds no CRL"):
        read_crls(tmp_path)


@pytest.mark.parametrize(
    ("name", "most", "said"),
    [
        ("CRL_FILE_BYTES_MAX", 10, "is larger than"),
        ("TOTAL_BYTES_MAX", 30, "holds more than"),
        ("FILES_MAX", 2, "holds more than 2 files"),
    ],
)
def test_what_is_read_has_bounds(tmp_path, monkeypatch, name, most, said):
    for each in "abc":
        (tmp_path / each).write_bytes(b"x" * 11)
    assert len(read_crls(tmp_path)) == 3
    monkeypatch.setattr(crl_module, name, most)
    with pytest.raises(CredentialsError, match=said):
        read_crls(tmp_path)


# --- what a list may be -------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("extension", "critical", "said"),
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
def test_an_incomplete_crl_revokes_but_shows_nothing_to_be_good(pki, extension, critical, said):
    a, b = pki.node("a").cert, pki.node("b").cert
    lists = load(pki, crl(pki, a, extensions=[(extension, critical)]))
    assert statuses(lists, a, b) == ["revoked", "good" if said is None else "unknown"]
    assert re.search(said, lists.problems[0]) if said else lists.problems == ()


def test_a_crl_signed_with_sha1_revokes_but_shows_nothing_to_be_good(pki):
    a, b = pki.node("a").cert, pki.node("b").cert
    assert statuses(load(pki, hand_made(pki, a)), a, b) == ["revoked", "good"]
    lists = load(pki, hand_made(pki, a, sha1=True))
    assert statuses(lists, a, b) == ["revoked", "unknown"]
    assert "is signed with a weak hash" in lists.problems[0]


def test_a_list_that_does_not_say_when_it_ends_counts_and_is_stale_from_the_start(pki):
    a, b = pki.node("a").cert, pki.node("b").cert
    for on_stale in ("open", "closed"):
        lists = load(pki, hand_made(pki, a, has_next_update=False), on_stale=on_stale)
        assert rejects(lists, [a], NOW)
        assert rejects(lists, [b], NOW) is (on_stale == "closed")
        assert "has no nextUpdate" in lists.stale_warnings(NOW)[0]


def test_a_ca_without_crl_sign_revokes_but_shows_nothing_to_be_good():
    pki = Pki("test", key_usage=("key_cert_sign",))
    a, b = pki.node("a").cert, pki.node("b").cert
    lists = load(pki, crl(pki, a))
    assert statuses(lists, a, b) == ["revoked", "unknown"]
    assert "lacks cRLSign" in lists.problems[0]


def test_a_crl_signed_with_the_cas_key_under_another_name_still_revokes(pki):
    """cfssl reorders the attributes of the name, and drops those that it does not know."""
    a, b = pki.node("a").cert, pki.node("b").cert
    alias = pki.authority("alias", key=pki.ca.key)
    key_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(pki.ca.key.public_key())
    lists = load(pki, crl(pki, a, ca=alias, extensions=[(key_id, False)]))
    assert statuses(lists, a, b) == ["revoked", "unknown"]
    assert "differs from that of its CA 'CN=test CA'" in lists.problems[0]


def test_a_crl_from_the_future_is_not_current(pki):
    a = pki.node("a").cert
    lists = load(pki, crl(pki, last_update=days(1), next_update=days(3)))
    assert statuses(lists, a) == ["unknown"]
    assert "not valid before" in lists.stale_warnings(NOW)[0]
    assert (
        lists.check([a], days(1) - datetime.timedelta(seconds=30)).status is RevocationStatus.GOOD
    )


def test_a_fresh_delta_or_forgery_does_not_hide_that_the_full_crl_is_stale(pki):
    delta = crl(pki, extensions=[(x509.DeltaCRLIndicator(1), True)])
    lists = load(pki, crl(pki, next_update=days(-1)), delta, crl(pki, key=Pki("test").ca.key))
    assert [each.partition(":")[0] for each in lists.stale_warnings(NOW)] == ["list0"]


def partition(pki, number, *certs, **dates):
    name = [x509.UniformResourceIdentifier(f"urn:{number}")]
    point = x509.IssuingDistributionPoint(name, None, False, False, None, False, False)
    return crl(pki, *certs, extensions=[(point, True)], **dates)


def test_renewing_partitioned_crls_compares_each_with_its_own_predecessor(pki, monkeypatch):
    old, new = (
        b"".join(partition(pki, n, last_update=days(age)) for n in range(50)) for age in (-2, -1)
    )
    before, compared = load(pki, old), []
    succeeds = revocation_module._can_supersede
    monkeypatch.setattr(
        revocation_module, "_can_supersede", lambda *pair: compared.append(pair) or succeeds(*pair)
    )
    renewed = load(pki, new, before=before)
    assert (len(renewed.crls), renewed.problems, renewed.stale_warnings(NOW)) == (50, (), ())
    assert len(compared) == 50


@pytest.mark.parametrize("damage", ["issuer is a bit string", "first line lost"])
def test_a_crl_that_cannot_be_parsed_is_damage_and_hides_no_other_file(pki, damage):
    a, b = pki.node("a").cert, pki.node("b").cert
    content = crl(pki) + crl(pki, b).partition(b"\n")[2]
    if damage == "issuer is a bit string":
        content = crl(pki, encoding=Encoding.DER).replace(b"\x0c\x07test CA", b"\x03\x07\0est CA")
    lists = load(pki, crl(pki, a), content)
    assert statuses(lists, a, b) == ["revoked", "unknown"]
    assert "list1: is not a valid CRL" in lists.problems[0]


def test_a_subdirectory_and_a_dangling_link_are_not_ignored(pki, tmp_path):
    (tmp_path / "ca.crl").write_bytes(crl(pki))
    (tmp_path / "newer").mkdir()
    [problem] = Revocation.load(read_crls(tmp_path), [pki.ca.cert]).problems
    assert "newer: is not a file with CRLs" in problem
    (tmp_path / "next.crl").symlink_to("nowhere")
    with pytest.raises(CredentialsError, match=r"next\.crl \(crl_path\) does not exist"):
        read_crls(tmp_path)


def test_loading_compares_each_crl_with_its_own_ca_only(pki, monkeypatch):
    cas = [pki.authority(f"CA {each}", issuer="self") for each in range(50)]
    contents = [("crls", b"".join(crl(pki, ca=each) for each in cas))]
    compared, names = set(), crl_module.Crl.names_issuer
    monkeypatch.setattr(
        crl_module.Crl, "names_issuer", lambda *pair: compared.add(pair) or names(*pair)
    )
    assert loaded(contents, [each.cert for each in cas]).problems == ()
    assert len(compared) == 50


def test_the_number_of_crls_is_limited(pki, tmp_path):
    for name in "ab":
        (tmp_path / name).write_bytes(crl(pki) * (crl_module.CRLS_MAX // 2))
    assert sum(len(each.crls) for each in read_crls(tmp_path)) == crl_module.CRLS_MAX
    (tmp_path / "c").write_bytes(crl(pki))
    with pytest.raises(CredentialsError, match="holds more than 1,024 CRLs"):
        read_crls(tmp_path)


# --- CAs that are no anchors --------------------------------------------------------------------


@pytest.fixture(scope="module")
def below(pki):
    return pki.authority("below", path_length=0)


def test_a_list_of_an_intermediate_counts_for_whoever_sends_it_along(pki, below):
    bad, good = pki.node("a", issuer=below).cert, pki.node("b", issuer=below).cert
    content = [("list", crl(pki, bad, ca=below)), ("root", crl(pki))]
    lists = loaded(content, [pki.ca.cert], intermediates=[below.cert])
    assert lists.problems == ()
    assert rejects(lists, [bad, below.cert, pki.ca.cert], NOW)
    assert not rejects(lists, [good, below.cert, pki.ca.cert], NOW)


def test_an_intermediate_is_revoked_by_its_root_and_all_below_with_it(pki, below):
    leaf = pki.node("a", issuer=below).cert
    lists = load(pki, crl(pki, below.cert))
    assert rejects(lists, [leaf, below.cert, pki.ca.cert], NOW)


@pytest.mark.parametrize("missing", ["root", "below"])
def test_each_ca_on_the_path_needs_a_crl(pki, below, missing):
    path = [pki.node("a", issuer=below).cert, below.cert, pki.ca.cert]
    contents = {"root": crl(pki), "below": crl(pki, ca=below)}
    name = {"root": "test CA", "below": "below"}[missing]
    del contents[missing]
    for on_stale in ("open", "closed"):
        lists = loaded(contents.items(), [pki.ca.cert], intermediates=path[1:], on_stale=on_stale)
        result = lists.check(path, NOW)
        assert (result.status, result.is_rejected) == (
            RevocationStatus.UNKNOWN,
            on_stale == "closed",
        )
        assert result.reason.startswith(f"no usable CRL from 'CN={name}'")
        assert lists.problems == (result.reason,)


def test_a_trusted_intermediate_is_checked_unless_it_is_the_topmost_ca(pki, below):
    path = [pki.node("a", issuer=below).cert, below.cert]
    contents = [("below", crl(pki, ca=below)), ("root", crl(pki, below.cert))]
    assert (
        loaded(contents, [below.cert, pki.ca.cert]).check(path, NOW).status
        is RevocationStatus.REVOKED
    )
    assert loaded(contents[:1], [below.cert]).check(path, NOW).status is RevocationStatus.GOOD


def test_a_crl_is_verified_once_for_each_ca(pki, below, monkeypatch):
    path = [pki.node("a", issuer=below).cert, below.cert, pki.ca.cert]
    lists = load(pki, crl(pki), crl(pki, ca=below))
    assert lists.check(path, NOW).status is RevocationStatus.GOOD
    monkeypatch.delattr(Signature, "_verify")
    path[0] = pki.node("b", issuer=below).cert
    assert lists.check(path, NOW).status is RevocationStatus.GOOD


def test_a_list_signed_by_another_than_the_intermediate_on_the_path_says_nothing_of_it(pki, below):
    a = pki.node("a", issuer=below).cert
    forged = crl(pki, a, ca=below, key=pki.node("evil").key)
    lists = loaded([("list", forged)], [pki.ca.cert], intermediates=[below.cert])
    assert not rejects(lists, [a, below.cert, pki.ca.cert], NOW)
    assert "is not signed by the trusted CA 'CN=below'" in lists.problems[0]


def test_a_list_of_a_ca_that_nobody_here_has_is_told_and_when_alone_as_good_as_none(pki):
    other = Pki("test", common_name="another CA")
    foreign, a = crl(other), pki.node("a").cert
    for on_stale in ("open", "closed"):
        alone = load(pki, foreign, on_stale=on_stale)
        assert "its CA 'CN=another CA' is not in ca_path" in alone.problems[0]
        assert rejects(alone, [a, pki.ca.cert], NOW) is (on_stale == "closed")
        beside = load(pki, foreign, crl(pki), on_stale=on_stale)
        assert len(beside.problems) == 1
        assert not rejects(beside, [a, pki.ca.cert], NOW)


def test_when_our_own_intermediate_changes_the_lists_of_the_former_still_count(pki, below):
    bad, good = pki.node("a", issuer=below).cert, pki.node("b", issuer=below).cert
    fresh = pki.authority("fresh", path_length=0)
    content = [("list", crl(pki, bad, ca=below)), ("root", crl(pki))]
    before = loaded(content, [pki.ca.cert], intermediates=[below.cert], on_stale="closed")
    after = loaded(
        content, [pki.ca.cert], intermediates=[fresh.cert], on_stale="closed", before=before
    )
    assert rejects(after, [bad, below.cert, pki.ca.cert], NOW)
    assert not rejects(after, [good, below.cert, pki.ca.cert], NOW)
    assert rejects(after, [pki.node("c", issuer=fresh).cert, fresh.cert, pki.ca.cert], NOW)


# --- what counted before ------------------------------------------------------------------------


@pytest.mark.parametrize("on_stale", ["open", "closed"])
@pytest.mark.parametrize("spoil", ["half", "empty", "another CA's"])
def test_a_list_that_was_good_counts_on_while_its_file_is_damaged(pki, on_stale, spoil):
    bad, good = pki.node("a").cert, pki.node("b").cert
    content = crl(pki, bad)
    before = load(pki, content)
    content = {
        "half": content[: len(content) // 2],
        "empty": b"",
        "another CA's": crl(pki, key=Pki("test").ca.key),
    }[spoil]
    lists = load(pki, content, on_stale=on_stale, before=before)
    for _ in range(3):
        assert len(lists.problems) == 1
        assert len(lists.crls) <= 2
        assert rejects(lists, [bad], NOW)
        assert not rejects(lists, [good], NOW)
        lists = load(pki, content, on_stale=on_stale, before=lists)
    # Until it is stale.
    assert rejects(lists, [good], days(2)) is (on_stale == "closed")
    # And no longer than the file is damaged.
    assert not rejects(load(pki, crl(pki), on_stale=on_stale, before=lists), [bad], NOW)


@pytest.mark.parametrize(
    ("left", "is_kept"),
    [
        ("another CA's list", True),
        ("an older one", True),
        ("the same one under another name", False),
        ("a newer one under another name", False),
    ],
)
def test_a_list_that_vanishes_from_a_directory_takes_nothing_back(pki, left, is_kept):
    bad, other = pki.node("a").cert, Pki("test", common_name="other CA")
    anchors = [pki.ca.cert, other.ca.cert]
    own, others = crl(pki, bad, last_update=days(-2)), crl(other)
    before = loaded([("a.crl", own), ("b.crl", others)], anchors)
    name, content = {
        "another CA's list": ("b.crl", others),
        "an older one": ("c.crl", crl(pki, last_update=days(-3))),
        "the same one under another name": ("c.crl", own),
        "a newer one under another name": ("c.crl", crl(pki, bad, last_update=days(-1))),
    }[left]
    lists = loaded([("b.crl", others), (name, content)], anchors, before=before)
    assert rejects(lists, [bad], NOW)
    told = [each for each in lists.problems if each.startswith("a.crl: ")]
    assert len(told) == is_kept
    # As long as its CA is trusted.
    lists = loaded([("b.crl", others)], anchors[1:], before=before)
    assert not rejects(lists, [bad], NOW)


def test_a_list_that_vanishes_from_a_file_of_several_takes_nothing_back(pki):
    bad, new = pki.node("a").cert, Pki("test", common_name="test CA")
    anchors, own, others = [pki.ca.cert, new.ca.cert], crl(pki, bad), crl(new)
    lists = loaded([("crl", own + others)], anchors)
    for _ in range(2):
        lists = loaded([("crl", others)], anchors, before=lists)
        assert rejects(lists, [bad, pki.ca.cert], NOW)
        assert lists.unusable == (f"crl: {GONE}",)
    assert loaded([("crl", own + others)], anchors, before=lists).problems == ()


def test_the_list_of_an_unknown_ca_that_was_there_by_mistake_is_not_missed(pki):
    wrong = load(pki, crl(Pki("test", common_name="another CA")))
    assert load(pki, crl(pki), before=wrong).problems == ()


def test_a_good_list_does_not_make_up_for_a_damaged_one_in_its_file_that_was_never_read(pki):
    other, a = Pki("test", common_name="another CA"), pki.node("a").cert
    anchors, whole = [pki.ca.cert, other.ca.cert], crl(other) + crl(pki)

    def read(content, before):
        return loaded([("crl", content)], anchors, on_stale="closed", before=before)

    lists = None
    for _ in range(2):
        lists = read(whole[:-100], lists)
        assert rejects(lists, [a], NOW)
    lists = read(whole, lists)
    assert not rejects(lists, [a], NOW)
    assert not rejects(read(whole[:-100], lists), [a], NOW)


def test_the_list_of_an_intermediate_ca_that_vanishes_takes_nothing_back(pki):
    below = pki.authority("below")
    bad = pki.node("a", issuer=below)
    contents = [("a.crl", crl(pki, bad.cert, ca=below)), ("b.crl", crl(pki))]
    path = [bad.cert, below.cert, pki.ca.cert]
    before = loaded(contents, [pki.ca.cert])
    assert rejects(before, path, NOW)
    lists = loaded(contents[1:], [pki.ca.cert], before=before)
    assert rejects(lists, path, NOW)
    assert lists.problems == (f"a.crl: {GONE}",)


def test_two_intermediates_with_one_name_have_lists_of_their_own(pki):
    old, new = (pki.authority("below") for _ in range(2))
    bad = pki.node("a", issuer=old).cert

    def list_of(ca, *certs, **dates):
        key_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(ca.key.public_key())
        return crl(pki, *certs, ca=ca, extensions=[(key_id, False)], **dates)

    contents = [("old", list_of(old, bad, next_update=days(-1))), ("new", list_of(new))]
    before = loaded(contents, [pki.ca.cert])
    assert [each.partition(":")[0] for each in before.stale_warnings(NOW)] == ["old"]
    lists = loaded(contents[1:], [pki.ca.cert], before=before)
    assert rejects(lists, [bad, old.cert, pki.ca.cert], NOW)


def test_one_part_of_a_divided_list_does_not_replace_another(pki):
    def part(uri, *certs):
        name = [x509.UniformResourceIdentifier(uri)]
        point = x509.IssuingDistributionPoint(name, None, False, False, None, False, False)
        return uri, crl(pki, *certs, extensions=[(point, True)])

    bad = pki.node("a").cert
    contents = [part("urn:one", bad), part("urn:two")]
    before = loaded(contents, [pki.ca.cert])
    assert rejects(loaded(contents[1:], [pki.ca.cert], before=before), [bad], NOW)


@pytest.mark.parametrize("list_first", [False, True])
@pytest.mark.parametrize("name", ["test CA", "new CA"])
def test_a_ca_is_replaced_in_the_steps_of_the_manual_and_nothing_stays_unusable(
    pki, name, list_first
):
    new = Pki("test", common_name=name)
    old_ca, new_ca = [pki.ca.cert], [new.ca.cert]
    old_list, new_list = crl(pki, pki.node("a").cert), crl(new, new.node("a").cert)
    both = old_list + new_list
    steps = [
        (old_list, old_ca),
        (both, old_ca) if list_first else (old_list, old_ca + new_ca),
        (both, old_ca + new_ca),
        (new_list, old_ca + new_ca) if list_first else (both, new_ca),
        (new_list, new_ca),
    ]
    lists = None
    for number, (content, anchors) in enumerate(steps):
        lists = loaded([("crl", content)], anchors, before=lists)
        assert number % 2 or lists.unusable == ()


def test_an_intermediate_is_replaced_in_its_file_and_what_it_revoked_stays_revoked(pki, below):
    bad = pki.node("a", issuer=below).cert
    before = load(pki, crl(pki, bad, ca=below))
    lists = load(pki, crl(pki, ca=pki.authority("fresh")), before=before)
    assert rejects(lists, [bad, below.cert, pki.ca.cert], NOW)
    assert lists.unusable == ()


def test_a_list_that_names_another_place_replaces_one_whose_revocations_it_has(pki):
    name, bad = [x509.UniformResourceIdentifier("urn:one")], pki.node("a").cert
    point = x509.IssuingDistributionPoint(name, None, False, False, None, False, False)
    before = load(pki, crl(pki, bad, extensions=[(point, True)]))
    lists = load(pki, crl(pki, bad), before=before)
    assert (lists.problems, len(lists.crls)) == ((), 1)


def test_a_list_older_than_the_one_that_it_replaces_takes_nothing_back(pki):
    first, second, third = (pki.node(name).cert for name in "abc")
    lists = load(pki, crl(pki, first, second, last_update=days(-2)))
    for age in (-3, -4, -5):
        lists = load(pki, crl(pki, third, last_update=days(age)), before=lists)
        assert "is older than before" in lists.problems[0]
        assert [rejects(lists, [each], NOW) for each in (first, second, third)] == [True] * 3
        assert len(lists.crls) == 2
    newer = load(pki, crl(pki, first, last_update=days(-1)), before=lists)
    assert newer.problems == ()
    assert [rejects(newer, [each], NOW) for each in (first, second)] == [True, False]


def test_of_two_lists_from_one_second_that_with_the_lower_number_takes_nothing_back(pki):
    cert = pki.node("a").cert
    earlier = crl(pki, extensions=[(x509.CRLNumber(1), False)])
    later = crl(pki, cert, extensions=[(x509.CRLNumber(2), False)])
    lists = load(pki, later, before=load(pki, earlier))
    assert lists.problems == ()
    lists = load(pki, earlier, before=lists)
    assert rejects(lists, [cert], NOW)
    assert "is older than before" in lists.problems[0]


def test_closed_a_good_list_does_not_make_up_for_one_whose_signature_is_damaged(tmp_path):
    first, second = (DevCa.create(tmp_path / name) for name in ("first", "second"))
    damaged = bytearray(
        x509.load_pem_x509_crl(first.revoke().read_bytes()).public_bytes(Encoding.DER)
    )
    damaged[-1] ^= 1
    content = x509.load_der_x509_crl(bytes(damaged)).public_bytes(Encoding.PEM)
    good = second.revoke().read_bytes()
    assert loaded([("crl", content + good)], [first.cert, second.cert]).unread
    # The list of a CA that has been replaced is not damaged.
    assert not loaded([("crl", content + good)], [second.cert]).unread


def test_a_list_with_a_wrong_version_is_damaged(pki):
    cert = pki.node("a").cert
    good = crl(pki, cert, encoding=Encoding.DER)
    lists = load(pki, good.replace(b"\x02\x01\x01", b"\x02\x01\x00", 1), before=load(pki, good))
    assert "is not a valid CRL" in lists.problems[0]
    assert rejects(lists, [cert], NOW)


def test_the_list_of_a_new_ca_with_the_name_of_the_old_one_may_be_older(pki):
    new = Pki("test", common_name="test CA")
    old_list, new_list = crl(pki, last_update=days(-1)), crl(new, last_update=days(-2))
    both = loaded([("crl", old_list + new_list)], [pki.ca.cert, new.ca.cert])
    alone = loaded([("crl", new_list)], [new.ca.cert], before=both)
    assert (both.problems, alone.problems) == ((), ())
    assert (len(both.crls), len(alone.crls)) == (2, 1)


# --- stale --------------------------------------------------------------------------------------


def test_a_stale_list_says_nothing_of_another_cas_certificates(pki):
    other = Pki("test", common_name="another CA")
    lists = loaded(
        [("old", crl(pki, next_update=days(-1))), ("new", crl(other))],
        [pki.ca.cert, other.ca.cert],
        on_stale="closed",
    )
    assert rejects(lists, [pki.node("a").cert, pki.ca.cert], NOW)
    assert not rejects(lists, [other.node("a").cert, other.ca.cert], NOW)
    (sentence,) = lists.stale_warnings(NOW)
    assert sentence == f"old: stale since {days(-1):%Y-%m-%d %H:%M:%S} UTC; renew it"


def test_a_fresh_list_does_not_make_up_for_the_stale_one_of_another_ca_with_its_name(pki):
    new = Pki("test", common_name="test CA")
    contents = [("crl", crl(pki, next_update=days(-1)) + crl(new))]
    lists = loaded(contents, [pki.ca.cert, new.ca.cert], on_stale="closed")
    assert rejects(lists, [pki.node("a").cert, pki.ca.cert], NOW)
    assert not rejects(lists, [new.node("a").cert, new.ca.cert], NOW)


def test_the_development_ca_revokes_and_keeps_what_it_has_revoked(tmp_path):
    ca = DevCa.create(tmp_path)
    for name in "abc":
        ca.issue(name)
    certs = {
        name: x509.load_pem_x509_certificate((tmp_path / f"{name}.crt").read_bytes())
        for name in "abc"
    }
    for name in "ab":
        path = ca.revoke(name)
    lists = Revocation.load(read_crls(path), [ca.cert])
    assert [rejects(lists, [certs[name]], NOW) for name in "abc"] == [True, True, False]
    with pytest.raises(CredentialsError, match="cannot read"):
        ca.revoke("nobody")
    (tmp_path / "x.crt").write_bytes(Pki("dev").node("x").cert_pem)
    with pytest.raises(CredentialsError, match="not a certificate of this CA"):
        ca.revoke("x")
