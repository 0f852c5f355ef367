"""Which version of a CA counts: in handshakes, on links, for signatures and for stored messages."""

import itertools

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes

from plumtree_quic import CredentialsError, QuicConfig
from plumtree_quic.cli.main import run
from plumtree_quic.security.cert_cache import SignatureVerdict
from plumtree_quic.security.pki import known_versions
from plumtree_quic.security.pki.crl import CrlFile
from plumtree_quic.security.pki.identity import paths_of
from plumtree_quic.security.pki.revocation import Revocation, RevocationStatus
from tests.rigs.ca_files import Judge, pem, presenting
from tests.rigs.pki import Pki, crl, make_key, utc
from tests.security.test_cert_cache import GOOD, LOCAL, PKI, A, Cache, Member, at, ms, verdicts

ROOT = PKI.ca
KEYS = {name: make_key() for name in ("regional", "issuing")} | {"test CA": ROOT.key}
CURRENT = {"not_before": at(hours=-2), "not_after": at(hours=48)}
EXPIRED = {"not_before": at(hours=-200), "not_after": at(hours=-1)}
FUTURE = {"not_before": at(hours=24), "not_after": at(hours=96)}
RENEWED = {"not_before": at(seconds=-5), "not_after": at(hours=96)}
BACKDATED_MS = ms(at(hours=-3))
REVOKED = SignatureVerdict.REVOKED


def version(name, issuer=ROOT, dates=CURRENT, **options):
    return PKI.authority(name, key=KEYS[name], issuer=issuer, **dates, **options)


def root(dates=CURRENT, **options):
    return version("test CA", "self", dates, **options)


def node(issuer, *presented, **options):
    leaf = PKI.node("a", issuer=issuer, **{"not_before": at(hours=-100)} | options)
    return Member(presenting(leaf, *presented), A)


def excluding(domain):
    constraints = x509.NameConstraints(None, [x509.UniformResourceIdentifier(domain)])
    return {"extensions": [(constraints, True)]}


def deny(*cas):
    digests = [ca.cert.fingerprint(hashes.SHA256()).hex() for ca in cas]
    return f"[deny_certificates]\nsha256 = {digests}\n"


@pytest.fixture
def is_accepted(tmp_path):
    """Return the verdict on which all checks agree, in several orders of the CA file."""

    def check(one, anchors, revoked, **options):
        results = set()
        rotations = (anchors[at:] + anchors[:at] for at in range(len(anchors)))
        for number, order in enumerate((*rotations, anchors[::-1])):
            judge = Judge(tmp_path, order, revoked, **options)
            results |= {judge.keeps_link(one), judge.accepts_record(one)}
            if number == 0:
                results.add(judge.accepts_handshake(one.cert))
        (result,) = results
        return result

    return check


# --- revocation -----------------------------------------------------------------------------------

UNUSABLE = {
    "expired": {"dates": EXPIRED},
    "future": {"dates": FUTURE},
    "no keyCertSign": {"key_usage": ("crl_sign",)},
    "path too long": {"path_length": 0},
    "other names": excluding("test"),
    "for mail": {"eku": (x509.ExtendedKeyUsageOID.EMAIL_PROTECTION,)},
}


@pytest.mark.slow
@pytest.mark.threat("revocation")
@pytest.mark.parametrize("place", ["above the anchor", "anchor", "presented"])
@pytest.mark.parametrize("defect", UNUSABLE)
def test_unusable_version_does_not_hide_a_revocation(is_accepted, place, defect):
    """A CA is revoked, but an expired, future or otherwise unusable version of it is not. The
    nodes below it are rejected, whatever the order of the CA file.
    """
    current = version("regional")
    unusable = version("regional", **UNUSABLE[defect])
    issuing = version("issuing", current)
    in_file, presented = {
        "above the anchor": ([unusable, current, issuing], []),
        "anchor": ([unusable, current], [issuing]),
        "presented": ([], [issuing, unusable, current]),
    }[place]
    one = node(issuing, *presented)
    for listed, expected in (([], True), ([unusable], True), ([current], False)):
        crls = {ROOT: listed, current: [], issuing: []}
        assert is_accepted(one, [ROOT, *in_file], crls) == expected


@pytest.mark.slow
@pytest.mark.parametrize("place", ["above the anchor", "anchor", "presented"])
@pytest.mark.parametrize("first", [0, 1])
def test_any_valid_version_suffices_until_each_is_revoked_or_denied(is_accepted, place, first):
    cas = [version("regional"), version("regional", dates=RENEWED)]
    issuing = version("issuing", cas[0])
    in_file, presented = {
        "above the anchor": ([*cas, issuing], []),
        "anchor": (cas, [issuing]),
        "presented": ([], [issuing, *cas]),
    }[place]
    one = node(issuing, *presented)
    anchors = [ROOT, *in_file]
    crls = {ROOT: [cas[first]], cas[0]: [], issuing: []}
    assert is_accepted(one, anchors, crls)
    assert not is_accepted(one, anchors, crls, policy=deny(cas[1 - first]))


@pytest.mark.parametrize("listed", ["expired", "current"])
def test_presented_version_counts_above_an_anchor_if_the_files_has_expired(is_accepted, listed):
    cas = {"expired": version("regional", dates=EXPIRED), "current": version("regional")}
    issuing = version("issuing", cas["current"])
    one = node(issuing, issuing, cas["current"])
    crls = {ROOT: [cas[listed]], cas["current"]: [], issuing: []}
    assert is_accepted(one, [ROOT, cas["expired"], issuing], crls) == (listed == "expired")


@pytest.mark.parametrize(
    ("listed", "expected"), [(None, True), (0, True), (1, False), (2, False)], ids=str
)
def test_without_a_valid_version_above_the_anchor_the_last_and_the_next_count(
    is_accepted, listed, expected
):
    ancient = EXPIRED | {"not_after": at(hours=-100)}
    cas = [version("regional", dates=dates) for dates in (ancient, EXPIRED, FUTURE)]
    issuing = version("issuing", cas[0])
    crls = {ROOT: [] if listed is None else [cas[listed]], cas[0]: [], issuing: []}
    assert is_accepted(node(issuing), [ROOT, *cas, issuing], crls) == expected


def test_version_below_an_expired_root_does_not_hide_a_revocation(is_accepted):
    old_root = Pki("test", common_name="old root", **EXPIRED).ca
    old, new = version("issuing", old_root), version("issuing")
    crls = {ROOT: [new], new: []}
    assert not is_accepted(node(new), [ROOT, old_root, old, new], crls, on_stale="open")


# --- an attacker with the key of a revoked CA -----------------------------------------------------


def forged_versions(revoked):
    """Return lists of intermediates that need no key but the revoked CA's and the attacker's."""
    subordinate = PKI.authority("subordinate", issuer=revoked)
    false_root = Pki("test").ca
    leaf = PKI.node("accomplice")
    return {
        "self-signed": [version("issuing", "self")],
        "through a subordinate": [version("issuing", subordinate), subordinate],
        "false root": [version("issuing", false_root), false_root],
        "cross-signed root": [version("issuing", false_root), version("test CA", revoked)],
        "issued by a node": [version("issuing", leaf), leaf],
    }


@pytest.mark.slow
@pytest.mark.threat("revocation")
@pytest.mark.parametrize("on_stale", ["open", "closed"])
@pytest.mark.parametrize("is_in_file", [False, True])
@pytest.mark.parametrize("forgery", forged_versions(version("issuing")))
def test_revoked_ca_cannot_issue_itself_a_new_version(is_accepted, forgery, is_in_file, on_stale):
    """An attacker has the key of a revoked CA, and presents a self-signed or cross-signed version
    of it. The chain is rejected.
    """
    revoked = version("issuing")
    forged = forged_versions(revoked)[forgery]
    anchors = [ROOT, revoked] if is_in_file else [ROOT]
    crls = {ROOT: [revoked], revoked: []}
    for presented in (forged, [*forged, revoked], [revoked, *forged]):
        assert not is_accepted(node(revoked, *presented), anchors, crls, on_stale=on_stale)


def test_ca_is_never_on_a_path_twice():
    ca = version("issuing")
    presented = [each.cert for each in (ca, *forged_versions(ca)["through a subordinate"])]
    (path,) = paths_of(node(ca).cert.cert, presented, LOCAL.anchors)
    assert path.certificates[1:] == (ca.cert, ROOT.cert)


@pytest.mark.slow
def test_forged_version_does_not_lift_a_constraint(is_accepted):
    limited = version("issuing", **excluding("test"))
    for forged in forged_versions(limited).values():
        assert not is_accepted(node(limited, *forged, limited), [ROOT], {}, on_stale="open")


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, excluding("test")], ids=["same", "narrower"])
def test_presented_version_does_not_override_the_revoked_one_in_the_file(is_accepted, options):
    in_file, presented = version("issuing", **options), version("issuing")
    one = node(presented, presented)
    assert is_accepted(one, [ROOT, in_file], {ROOT: [], in_file: []})
    assert not is_accepted(one, [ROOT, in_file], {ROOT: [in_file], in_file: []})


@pytest.mark.threat("revocation")
@pytest.mark.parametrize("source", ["CA file", "same chain", "another node's chain"])
@pytest.mark.parametrize("options", [{}, excluding("test")], ids=["same", "narrower"])
def test_backdating_to_an_expired_version_does_not_evade_a_revocation(tmp_path, source, options):
    """An attacker has the key of a revoked CA, and backdates a signature to when an earlier version
    of the CA was valid. A node that has seen the revoked version rejects the signature.
    """
    expired, current = version("issuing", dates=EXPIRED), version("issuing", **options)
    one = node(expired, expired, current) if source == "same chain" else node(expired, expired)
    for listed in ([], [current]):
        anchors = [ROOT, current] if source == "CA file" else [ROOT]
        judge = Judge(tmp_path, anchors, {ROOT: listed, current: []})
        if source == "another node's chain":
            # The narrower version is valid only for a name that its constraints permit.
            other = PKI.node(
                "b", issuer=current, uris=["spiffe://elsewhere/b"] if options else None
            )
            paths = paths_of(other.cert, other.chain, [ROOT.cert])
            judge.keys.verifier._known_versions.add(paths)
        assert judge.accepts_record(one, BACKDATED_MS) == (not listed)
        assert judge.check_stored(one).is_rejected == bool(listed)


@pytest.mark.slow
def test_subordinates_do_not_crowd_out_the_revoked_version():
    expired, current = version("issuing", dates=EXPIRED), version("issuing")
    cache = Cache(LOCAL, node(current, current))
    cache.revoke(current)
    keys = make_key(), make_key()
    for days in range(12, 0, -1):
        dates = {"not_before": at(hours=-100), "not_after": at(hours=24 * days)}
        upper = PKI.authority("upper", key=keys[0], issuer=expired, **dates)
        lower = PKI.authority("lower", key=keys[1], issuer=upper, **dates)
        one = node(lower, lower, upper, expired)
        assert cache.check_record(one.record(BACKDATED_MS), 0.0) is REVOKED


def test_longest_chain_does_not_put_the_revoked_version_out_of_reach():
    expired, current = version("issuing", dates=EXPIRED), version("issuing")
    cache = Cache(LOCAL, node(current, current), anchors=(ROOT.cert, expired.cert))
    cas = [expired]
    for number in range(3):
        cas.insert(0, PKI.authority(f"CA {number}", issuer=cas[0], **CURRENT))
    record = node(cas[0], *cas[:3]).record(BACKDATED_MS)
    assert cache.check_record(record, 0.0) is GOOD
    cache.revoke(current)
    assert cache.check_record(record, 0.0) is REVOKED


def test_many_subordinates_do_not_evict_the_revoked_version(monkeypatch):
    monkeypatch.setattr(known_versions, "MAX_CAS", 3)
    expired, current = version("issuing", dates=EXPIRED), version("issuing")
    cache = Cache(LOCAL, node(current, current), anchors=(ROOT.cert, expired.cert))
    cache.revoke(current)
    for number in range(6):
        ca = PKI.authority(f"CA {number}", issuer=expired, **CURRENT)
        assert cache.check_record(node(ca, ca).record(BACKDATED_MS), 0.0) is REVOKED


def test_cross_certificate_does_not_override_the_revoked_version_in_the_file(is_accepted):
    old_root = Pki("test", common_name="old root", **EXPIRED).ca
    in_file, cross = version("issuing", old_root), version("issuing")
    for listed in ([], [in_file]):
        crls = {ROOT: [], old_root: listed, cross: []}
        assert is_accepted(node(cross, cross), [ROOT, old_root, in_file], crls) == (not listed)


def test_revoked_future_version_is_not_blamed_for_a_signature_that_nothing_covers():
    expired, future = version("issuing", dates=EXPIRED), version("issuing", dates=FUTURE)
    cache = Cache()
    cache.revoke(future)
    record = node(expired, expired, future).record()
    assert cache.check_record(record, 0.0) is SignatureVerdict.UNTRUSTED


def test_cross_certificates_do_not_displace_the_known_renewal():
    old, new = version("issuing"), version("issuing", dates=RENEWED)
    cache = Cache(LOCAL, node(new, new))
    rogue = PKI.authority("rogue", not_after=at(hours=1000))
    for _ in range(3 * known_versions.MAX_VERSIONS_PER_CA):
        cross = version("issuing", rogue, {"not_after": at(hours=1000)})
        assert cache.add_chain(node(cross, cross, rogue).chain, 0.0)
    cache.revoke(rogue)
    cache.revoke(old)
    assert cache.check_record(node(old, old).record(), 0.0) is GOOD


def test_known_versions_are_bounded(monkeypatch):
    monkeypatch.setattr(known_versions, "MAX_CAS", 3)
    cas = [PKI.authority(f"CA {number}") for number in range(5)]
    cas += [version("issuing") for _ in range(9)]
    cache = Cache(LOCAL, *(node(ca, ca) for ca in cas))
    sizes = [len(versions) for versions in cache._known_versions._versions.values()]
    assert sizes == [1, 1, known_versions.MAX_VERSIONS_PER_CA]


def test_future_version_covers_nothing_until_it_begins():
    ca = version("issuing", dates={"not_before": at(hours=1)})
    one = node(ca, ca)
    cache = Cache()
    assert cache.check_record(one.record(), 0.0) is SignatureVerdict.UNTRUSTED
    cache.wall = ms(at(hours=1))
    assert cache.check_record(one.record(), 0.0) is GOOD


def test_cached_verdict_ends_when_the_unrevoked_version_expires():
    old, new = version("issuing", dates=CURRENT | {"not_after": at(hours=1)}), version("issuing")
    one = node(old, old, new)
    cache = Cache(LOCAL, one, retention_s=86_400)
    cache.revoke(new)
    assert verdicts(cache, one) == [GOOD] * 4
    cache.wall = ms(at(hours=2))
    assert verdicts(cache, one) == [REVOKED] * 4


# --- past signatures ------------------------------------------------------------------------------


@pytest.mark.parametrize("renewed", ["root", "intermediate", "root above an expired intermediate"])
@pytest.mark.parametrize("has_leaf_expired", [False, True])
def test_signature_is_good_under_a_version_that_begins_later(tmp_path, renewed, has_leaf_expired):
    anchor = ROOT if renewed == "intermediate" else root(RENEWED)
    dates = {"root": CURRENT, "intermediate": RENEWED}.get(renewed, EXPIRED)
    ca = version("issuing", dates=dates)
    one = node(ca, ca, not_after=at(hours=-2.5 if has_leaf_expired else 9))
    judge = Judge(tmp_path, [anchor], {ROOT: [], ca: []})
    assert judge.accepts_record(one, BACKDATED_MS)
    assert judge.check_stored(one).status is RevocationStatus.GOOD
    is_valid_now = not has_leaf_expired and dates is not EXPIRED
    assert judge.accepts_record(one) == judge.accepts_handshake(one.cert) == is_valid_now
    assert not judge.accepts_record(node(ca, ca, not_before=at(hours=-2)), BACKDATED_MS)


@pytest.mark.parametrize("is_renewal_first", [False, True])
def test_renewal_in_another_nodes_chain_preserves_the_history_of_a_departed_one(is_renewal_first):
    old, new = version("issuing"), version("issuing", dates=RENEWED)
    departed = node(old, old)
    members = [departed, node(new, new)]
    cache = Cache(LOCAL, *(members[::-1] if is_renewal_first else members))
    cache.revoke(old)
    assert verdicts(cache, departed) == [GOOD] * 4
    assert cache.chain(departed.key_id)[1] == new.der
    cache.revoke(new)
    assert verdicts(cache, departed) == [REVOKED] * 4


def test_stored_message_waits_if_the_unrevoked_version_has_an_unknown_status(tmp_path):
    other_root = Pki("test", common_name="other root").ca
    revoked, unknown = version("issuing", dates=RENEWED), version("issuing", other_root)
    judge = Judge(tmp_path, [ROOT, other_root], {ROOT: [revoked], revoked: []})
    result = judge.check_stored(node(revoked, revoked, unknown))
    assert (result.status, result.is_rejected) == (RevocationStatus.UNKNOWN, True)


@pytest.mark.parametrize("listed", [[], [0], [1], [0, 1]], ids=str)
def test_every_version_counts_in_the_stored_chain_of_a_removed_root(tmp_path, listed):
    cas = [version("issuing"), version("issuing")]
    judge = Judge(tmp_path, [], {ROOT: [cas[each] for each in listed]}, on_stale="open")
    assert judge.check_stored(node(cas[0], *cas)).is_rejected == bool(listed)


# --- CRLs and reports -----------------------------------------------------------------------------


@pytest.mark.parametrize("make", [root, lambda dates: version("issuing", dates=dates)])
def test_renewal_does_not_lift_the_revocations_of_a_crl_that_disappears(make):
    old, new = make(CURRENT), make(RENEWED)
    leaf = node(old).cert.cert
    files = [CrlFile.parse("crl", crl(None, leaf, ca=old))]
    previous = Revocation.load(files, [old.cert])
    revocation = Revocation.load([CrlFile.parse("crl", b"")], [new.cert], previous=previous)
    assert revocation.check([leaf], utc()).status is RevocationStatus.REVOKED
    empty = Revocation.load([CrlFile.parse("crl", crl(None, ca=old))], [old.cert])
    revocation = Revocation.load([CrlFile.parse("other", b"")], [new.cert], previous=empty)
    assert "a CRL has disappeared" in revocation.unusable[0]


def test_version_that_cannot_sign_crls_causes_no_warning():
    cas = [root(EXPIRED, key_usage=("key_cert_sign",)).cert, ROOT.cert]
    for anchors in itertools.permutations(cas):
        assert Revocation.load([CrlFile.parse("crl", crl(PKI))], anchors).problems == ()


@pytest.mark.parametrize(("starts_in_days", "is_warned"), [(-1, False), (1, False), (3, True)])
def test_config_check_does_not_warn_about_a_renewed_ca(tmp_path, capsys, starts_in_days, is_warned):
    old = root({"not_after": utc(days=2)})
    new = root({"not_before": utc(days=starts_in_days), "not_after": utc(days=900)})
    cert, key = PKI.node("a", not_after=utc(days=90)).write(tmp_path, "a")
    (tmp_path / "ca.crt").write_bytes(pem(old, new))
    files = ["--cert", str(cert), "--key", str(key), "--ca", str(tmp_path / "ca.crt")]
    run(["config", "check", *files, "--listen", "127.0.0.1:0"])
    output = " ".join(capsys.readouterr().out.split())
    assert "contains CN=test CA" in output
    assert ("1 days left" in output) == is_warned


def test_error_names_the_defect_of_the_valid_version():
    cas = [version("issuing", dates=EXPIRED), version("issuing", **excluding("test"))]
    leaf = node(cas[0]).cert
    for order in itertools.permutations(cas):
        with pytest.raises(CredentialsError, match="name constraints"):
            QuicConfig.from_pem(cert=leaf.cert_pem, key=leaf.key_pem, ca=pem(*order))
