"""A revoked member is not missing, so it suggests neither a partition nor a lossy link."""

import asyncio
import re

import pytest

from tests.rigs import inside
from tests.rigs.nodes import running
from tests.rigs.private import virtual
from tests.rigs.site import ALLOW_ALL, Site

pytestmark = pytest.mark.slow

DETECTED_S = 70.0


def deny_identities(site):
    site.rule('[deny_certificates]\nidentities = ["spiffe://test/node/c", "spiffe://test/node/d"]')


def deny_joining(site):
    site.rule('[[deny]]\nidentities = ["/node/c", "/node/d"]\nmay = ["join"]')


def omit_from_allow_rule(site):
    site.policy.write_text(ALLOW_ALL.replace('"/node/*"', '"/node/a", "/node/b"'))


@pytest.mark.parametrize("has_crashed", [False, True])
@pytest.mark.parametrize(
    ("reject", "missing_count"),
    [(deny_identities, 0), (deny_joining, 0), (omit_from_allow_rule, 2)],
)
@virtual
async def test_only_deliberate_rejection_explains_the_loss_of_half_the_cluster(
    tmp_path, caplog, reject, missing_count, has_crashed
):
    site = Site(tmp_path, *"abcd")
    async with running(*map(site.node, "abcd")) as (a, b, *others):
        await asyncio.sleep(5.0)
        if has_crashed:
            for node in others:
                inside.abort(node)
            await asyncio.sleep(DETECTED_S)
            assert a.stats()["members_missing"] == 2
        reject(site)
        for node in (a, b):
            node.reload_policy()
        await asyncio.sleep(DETECTED_S)
        for node in (a, b):
            assert node.peer_count() == 1
            assert node.stats()["members_missing"] == missing_count
            assert bool(node.health().reasons) == bool(missing_count)
        is_logged = bool(re.search(r"has lost 2 of 4 .*/node/c", caplog.text))
        assert is_logged == (has_crashed or bool(missing_count))


@virtual
async def test_rejected_repair_is_not_a_failed_repair_request(tmp_path):
    site = Site(tmp_path, *"abc")
    async with running(*map(site.node, "abc")) as (a, _, c):
        await asyncio.sleep(5.0)
        # Simulated certificates ignore the CRL. Only a knows of this revocation.
        inside.driver(a).keys.verifier.revoked.add(inside.driver(c).trust.own_key_id)
        await c.broadcast(b"only b accepts this")
        await asyncio.sleep(DETECTED_S)
        stats = a.stats()
        assert stats["copies_repair"] > 0
        assert stats["gate_refused"] > 0
        assert stats["grafts_failed"] == 0


async def test_member_is_recognized_as_revoked_by_its_cached_certificate(tmp_path):
    site = Site(tmp_path, "a", "b")
    async with running(*map(site.node, "ab")) as (a, b):
        trust = inside.driver(a).trust
        record = inside.core(b).record
        assert not trust.is_revoked(record)
        site.ca.revoke("b")
        a.reload_credentials()
        assert trust.is_revoked(record)
        assert not trust.is_revoked(inside.core(a).record)
