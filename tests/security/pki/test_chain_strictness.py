"""Collected intermediates never make a signature good that no single chain would."""

import itertools
import random
from contextlib import suppress

import attrs
import pytest
from cryptography import x509

from plumtree_quic.security.cert_cache import SignatureVerdict
from plumtree_quic.security.pki.identity import MAX_CHAIN_CERTIFICATES, CheckFailed, check_chain
from tests.rigs.pki import Pki, make_key, utc
from tests.security.pki.test_renewed_cas import OTHER_ROOT, below, issuing
from tests.security.test_cert_cache import GOOD, LOCAL, NOW, PKI, Cache, at, member, verdicts


def test_revoked_ca_in_the_ca_file_is_not_bypassed_by_an_offered_version():
    current, older = issuing(), issuing()
    one = member(issuer=older)
    cache = Cache(LOCAL, one, anchors=(PKI.ca.cert, current.cert))
    cache.revoke(current)
    assert verdicts(cache, one) == [SignatureVerdict.REVOKED] * 4


@pytest.mark.parametrize("first", [0, 1])
def test_root_is_denied_once_every_version_in_the_ca_file_is(first):
    roots = [PKI.ca, Pki("test", key=PKI.ca.key, not_before=utc(days=-30)).ca]
    one = member()
    cache = Cache(LOCAL, one, anchors=tuple(root.cert for root in roots))
    cache.revoke(roots.pop(first))
    assert verdicts(cache, one) == [GOOD] * 4
    cache.revoke(roots[0])
    assert verdicts(cache, one) == [SignatureVerdict.REVOKED] * 4


def test_two_chains_do_not_add_up_to_one_that_is_too_long():
    short_top = PKI.authority("top")
    long_top = PKI.authority("top", key=short_top.key, issuer=PKI.authority("above"))
    long_bottom = issuing(issuer=PKI.authority("middle", issuer=short_top))
    short_bottom = issuing(issuer=long_top)
    one = member(issuer=long_bottom)
    cache = Cache(LOCAL, one, below(short_bottom, one))
    cache.revoke(short_top)
    assert verdicts(cache, one) == [GOOD] * 4
    cache.revoke(short_bottom)
    assert verdicts(cache, one) == [SignatureVerdict.REVOKED] * 4


@pytest.mark.parametrize("limit", ["path length", "names"])
def test_constraints_hold_across_chains(limit):
    """The limited version of the upper CA allows one version of the issuing CA only."""
    # Name constraints also apply to the subjects of intermediates.
    middle_name = x509.Name.from_rfc4514_string("CN=middle")
    constraints = x509.NameConstraints(None, [x509.DirectoryName(middle_name)])
    options = (
        {"path_length": 1} if limit == "path length" else {"extensions": [(constraints, True)]}
    )
    unlimited = PKI.authority("upper")
    limited = PKI.authority("upper", key=unlimited.key, **options)
    direct = issuing(issuer=limited)
    one = member(issuer=issuing(issuer=PKI.authority("middle", issuer=unlimited)))
    cache = Cache(LOCAL, one, below(direct, one))
    cache.revoke(unlimited)
    assert verdicts(cache, one) == [GOOD] * 4
    cache.revoke(direct)
    assert verdicts(cache, one) == [SignatureVerdict.REVOKED] * 4


def has_good_chain(leaf, intermediates, revoked):
    for chain in itertools.permutations(intermediates, 2):
        with suppress(CheckFailed):
            path = check_chain(leaf, chain, LOCAL.anchors, NOW)
            if revoked.isdisjoint(cert.serial_number for cert in path):
                return True
    return False


@pytest.mark.parametrize("seed", range(20))
def test_any_mix_of_offers_needs_one_current_and_unrevoked_chain(seed):
    rng = random.Random(seed)
    periods = [{}, {}, {"not_after": at(seconds=-600)}, {"not_before": at(seconds=600)}]
    key = make_key()
    uppers = [
        root.authority("upper", key=key, **({"not_before": at(hours=-1)} | rng.choice(periods)))
        for root in (PKI, PKI, OTHER_ROOT)
    ]
    lowers = [
        issuing(issuer=uppers[0], **({"not_before": at(hours=-1)} | rng.choice(periods)))
        for _ in range(3)
    ]
    one = member(issuer=lowers[0])
    cache = Cache()
    offered = set()
    for _ in range(8):
        if rng.random() < 0.3:
            cache.revoke(rng.choice(uppers + lowers))
        chain = (rng.choice(lowers).cert, rng.choice(uppers).cert)
        offered.update(chain)
        cache.add_chain(attrs.evolve(one, cert=attrs.evolve(one.cert, chain=chain)).chain, 0.0)
        is_good = cache.check_bundle(one.bundle(), 0.0) is GOOD
        assert has_good_chain(one.cert.cert, offered, cache.revoked) or not is_good
        assert is_good or not has_good_chain(one.cert.cert, chain, cache.revoked)
        assert len(cache.chain(one.key_id) or ()) <= MAX_CHAIN_CERTIFICATES
