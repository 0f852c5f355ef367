"""Renewed CAs against `openssl verify -crl_check_all`, over seeded random PKIs."""

import collections
import shutil
import subprocess
from random import Random

import pytest

from tests.rigs.ca_files import Judge, presenting
from tests.rigs.marks import sweep
from tests.rigs.pki import make_key, utc
from tests.security.test_cert_cache import A, Member

ORDERS = 3
# The first and last day of a version.
CURRENT = (-30, 30)
UNUSABLE = ((-900, -400), (-400, -1), (1, 400), (20, 900))


def make_cas(rng, pki):
    """Return the versions of a root and of up to three intermediates. The first is valid now."""
    levels = []
    for depth in range(rng.randint(1, 4)):
        key = make_key()
        issuer = levels[-1][0] if levels else "self"
        levels.append(
            [
                pki.authority(
                    f"CA {depth}",
                    key=key,
                    issuer=issuer,
                    not_before=utc(days=first),
                    not_after=utc(days=last),
                )
                for first, last in (CURRENT, *rng.sample(UNUSABLE, rng.randint(0, 3)))
            ]
        )
    return levels


def make_crls(rng, levels, leaf):
    """Return what each CA revokes. Some CAs have no CRL."""
    crls = {}
    for (ca, *_), (current, *unusable) in zip(levels, [*levels[1:], [leaf]], strict=True):
        if rng.random() < 0.95:
            crls[ca] = [each for each in unusable if rng.random() < 0.4]
            crls[ca] += [current] if rng.random() < 0.2 else []
    return crls


def openssl_accepts(folder, leaf):
    (folder / "chain.pem").write_bytes(leaf.cert_pem)
    command = ["openssl", "verify", "-crl_check_all", "-no-CApath", "-no-CAstore"]
    command += ["-CAfile", "ca.crt", "-CRLfile", "crls.pem", "-untrusted", "chain.pem", "chain.pem"]
    process = subprocess.run(command, cwd=folder, capture_output=True, text=True)
    assert process.returncode == 0 or "verification failed" in process.stderr, process.stderr
    return process.returncode == 0


@pytest.mark.threat("revocation")
@pytest.mark.slow
@pytest.mark.skipif(shutil.which("openssl") is None, reason="needs openssl")
@pytest.mark.parametrize("pki_count", sweep([30, 100], ci=[30]))
def test_renewed_cas_agree_with_openssl_in_any_order(pki, tmp_path, pki_count):
    """For generated PKIs with expired and future versions of their CAs, handshakes, links,
    signatures and stores agree with `openssl verify -crl_check_all`, in any order of the CA file.
    """
    outcomes = collections.Counter()
    for seed in range(pki_count):
        rng = Random(seed)
        levels = make_cas(rng, pki)
        leaf = pki.node("a", issuer=levels[-1][0])
        crls = make_crls(rng, levels, leaf)
        # OpenSSL never returns from the CA file to the peer's chain, so the file has the top CAs.
        split = rng.randint(1, len(levels))
        anchors = [ca for versions in levels[:split] for ca in versions]
        presented = [versions[0] for versions in levels[split:]]
        spare = [ca for versions in levels[1:] for ca in versions if ca not in presented]
        presented += rng.sample(spare, min(len(spare), 3 - len(presented)))
        theirs = None
        for _ in range(ORDERS):
            rng.shuffle(anchors)
            rng.shuffle(presented)
            one = Member(presenting(leaf, *presented), A)
            judge = Judge(tmp_path, anchors, crls)
            ours = [judge.keeps_link(one), judge.accepts_record(one)]
            ours.append(not judge.check_stored(one).is_rejected)
            if theirs is None:
                theirs = openssl_accepts(tmp_path, one.cert)
                ours.append(judge.accepts_handshake(one.cert))
            assert set(ours) == {theirs}, (seed, ours)
        outcomes[theirs] += 1
    assert min(outcomes[True], outcomes[False]) >= pki_count // 4
