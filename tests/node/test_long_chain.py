"""A certificate chain that leaves too little room for a node's names, at startup or renewal."""

import pytest
from cryptography import x509

from plumtree_quic import ConfigError, HealthStatus
from tests.node.test_rotation import Site
from tests.rigs import inside
from tests.rigs.many_names import GROUPS, HANDLERS, add_groups, add_handlers, names_seen
from tests.rigs.nodes import running
from tests.rigs.waiting import until

# These make a certificate of about 4,000 bytes.
PADDING = [x509.DNSName(f"{number:050}.example") for number in range(58)]


def omissions(node):
    return [each for each in node.health().reasons if "does not advertise" in each]


@pytest.mark.parametrize("is_renewal", [False, True])
async def test_handlers_are_omitted_before_groups_and_maps(tmp_path, is_renewal):
    site = Site(tmp_path, "a", "b")
    if not is_renewal:
        site.issue("a", sans=PADDING)
    a, b = site.nodes()
    add_groups(add_handlers(a), GROUPS[:12])
    await a.describe(version=2)
    async with running(a, b):
        if is_renewal:
            assert omissions(a) == []
            site.issue("a", sans=PADDING)
            assert a.reload_credentials()
        with pytest.raises(ConfigError, match="chain leaves"):
            await a.describe(version=3)
        a.shared_map("flags")
        inside.handlers(a).pause()
        inside.handlers(a).resume()
        await until(lambda: names_seen(b, a) > {"map:flags"})
        seen = names_seen(b, a)
        count = len(seen.intersection(HANDLERS))
        assert 100 < count < 200
        assert len(seen.difference(HANDLERS[:count])) == 2 * 12 + 1
        assert a.health().status is HealthStatus.DEGRADED
        assert f"{200 - count} handlers (such as {HANDLERS[count]!r})" in omissions(a)[0]
        assert await b.request(a.id, b"", handler=HANDLERS[-1]) == HANDLERS[-1].encode()

        site.issue("a")
        assert a.reload_credentials()
        await until(lambda: names_seen(b, a).issuperset(HANDLERS))
        assert {"version": 2} in [each.data for each in b.members()]
        assert omissions(a) == []


async def test_groups_are_omitted_whole(tmp_path):
    site = Site(tmp_path, "a")
    site.issue("a", sans=PADDING)
    (a,) = site.nodes()
    add_groups(a, [f"{number:048}" for number in range(35)])
    async with a:
        names = inside.core(a).record.handlers
        assert [each.replace("group:", "keep:") for each in names[::2]] == list(names[1::2])
        assert f"{35 - len(names) // 2} groups" in omissions(a)[0]


async def test_running_node_rejects_what_would_not_fit(tmp_path):
    site = Site(tmp_path, "a")
    site.issue("a", sans=PADDING)
    async with site.nodes()[0] as a:
        with pytest.raises(ConfigError, match=r"chain leaves 3,\d\d\d bytes in its record"):
            add_handlers(a)
        assert 150 < len(inside.handlers(a).names) < 200
