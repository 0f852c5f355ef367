"""The nftables rules in docs/deployment.md drop floods, but not the traffic of established links.

The test runs `main` of this file in a network namespace of its own.
"""

import asyncio
import re
import shutil
import socket
import subprocess

import pytest

from tests.rigs.nodes import collect, node, running
from tests.rigs.pages import ROOT, blocks
from tests.rigs.pki import Pki
from tests.rigs.systems import AS_ROOT, NATIVE, python


@pytest.mark.slow
@pytest.mark.linux
@pytest.mark.skipif(not shutil.which("nft"), reason="needs nftables")
def test_documented_rules_drop_floods_and_pass_cluster_traffic():
    python(NATIVE, __file__, prefix=("unshare", "--net", *AS_ROOT))


def rules_that_dropped():
    """Return, for the source filter and the QUIC and HTTP limits, whether it dropped a packet."""
    ruleset = subprocess.check_output(["nft", "list", "ruleset"], text=True)
    return [count != "0" for count in re.findall(r"counter packets (\d+)", ruleset)]


def flood(source, first_byte):
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.bind((source, 0))
        for _ in range(5_000):
            sock.sendto(bytes([first_byte]) * 50, ("127.0.0.1", 7946))


async def main():
    (rules,) = [b.text for b in blocks(ROOT / "docs" / "deployment.md") if "table inet" in b.text]
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    rules = rules.replace("10.0.0.0/16", "127.0.0.0/16")
    subprocess.run(["nft", "-f", "-"], input=rules, text=True, check=True)
    pki = Pki("test")
    async with running(node(pki, "a", listen="127.0.0.1:7946"), node(pki, "b")) as (a, b):
        flood("127.0.0.1", 0x40)  # short headers, as on an established link
        assert rules_that_dropped() == [False, False, False]
        flood("127.1.0.1", 0x40)
        assert rules_that_dropped() == [True, False, False]
        flood("127.0.0.1", 0xC0)  # long headers, from the address that b uses too
        assert rules_that_dropped() == [True, True, False]
        messages = a.subscribe()
        await b.broadcast_many([bytes(1_000)] * 1_000)
        await collect(messages, 1_000)
    for _ in range(1_000):
        with socket.socket() as sock:
            sock.setblocking(False)
            sock.connect_ex(("127.0.0.1", 9464))
    assert rules_that_dropped() == [True, True, True]


if __name__ == "__main__":
    asyncio.run(main())
