"""A running node warns of a revocation that was made in an old copy of its CA."""

import shutil

import pytest

from plumtree_quic.security.certs import DevCa
from tests.rigs.site import Site
from tests.rigs.waiting import until


@pytest.mark.slow
async def test_node_logs_a_revocation_under_a_lower_crl_number(tmp_path, tmp_path_factory):
    site = Site(tmp_path, "hub", "laptop")
    copy = shutil.copytree(tmp_path, tmp_path_factory.mktemp("copy") / "ca")
    for _ in range(3):
        site.ca.revoke()

    def reasons():
        return [event["reason"] for event in site.watches["hub"].of("crl.unusable")]

    async with site.node("hub"):
        DevCa.open(copy).revoke("laptop").replace(site.crl)
        await until(reasons)
    assert sum("its CRL number fell" in reason for reason in reasons()) == 1
