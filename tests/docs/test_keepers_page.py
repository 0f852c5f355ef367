"""Runs the loop for long retries in docs/keepers.md against a real keeper, with a faster clock."""

import re
import sys
import time
from types import SimpleNamespace

import pytest

from plumtree_quic import Client
from tests.rigs.pages import ROOT, PageRunner, blocks
from tests.rigs.relay import free_port
from tests.rigs.waiting import SPARE_HOST, WAIT_S

(LOOP,) = [
    block.text
    for block in blocks(ROOT / "docs" / "keepers.md")
    if block.text.startswith("# retry_later.py")
]
WORKER = """
from plumtree_quic import GiveUp, Node

node = Node.from_env()


@node.subscriber("charges", group="billing", keepers="/node/keeper")
async def bill(message):
    raise GiveUp


node.run()
"""
PUBLISHER = """
from plumtree_quic import Node

node = Node.from_env()


async def main():
    await node.ready()
    receipt = await node.broadcast(b"420", "charges")
    await receipt.kept_by("/node/keeper", group="billing", copies=1, timeout=60)


node.run(main)
"""
KEEPER = (
    "PLUMTREE_KEEP_FOR=billing:/node/billing:charges:/node/web "
    "plumtree-quic node --instance 1 --state-dir state --set storage.enabled=true"
)


class Finished(Exception):
    """Ends the loop."""


def settings(name, address, seed):
    return (
        f"PLUMTREE_CERT=pki/{name}.crt PLUMTREE_KEY=pki/{name}.key PLUMTREE_CA=pki/ca.crt "
        f"PLUMTREE_CRL=pki/ca.crl PLUMTREE_LISTEN={address} PLUMTREE_SEEDS={seed}"
    )


def until(condition):
    deadline = time.monotonic() + WAIT_S
    while not (result := condition()):
        assert time.monotonic() < deadline
        time.sleep(0.05)
    return result


def retries_so_far(client):
    """Wait until the only job has failed, and return how often it was retried."""
    (job,) = until(lambda: client.failed("billing"))
    (message,) = client.read_jobs("billing", [job.id])
    return int(message.headers.get("replay.count", 0))


def run_loop(client, digest, ages_s):
    """Run one round for each age of the failed job. Return the count of retries after each."""
    counts = []

    def now():
        (job,) = client.failed("billing")
        return job.published_at + ages_s[len(counts)]

    def sleep(_):
        counts.append(retries_so_far(client))
        if len(counts) == len(ages_s):
            raise Finished

    names = {"time": SimpleNamespace(time=now, sleep=sleep)}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "argv", ["retry_later.py", digest])
        patch.setenv("PLUMTREE_STATE_DIR", "state")
        try:
            with pytest.raises(Finished):
                exec(LOOP.replace("import time\n", ""), names)
        finally:
            names["client"].close()
    return counts


def policy_digest(runner):
    members = runner.shell("plumtree-quic members --state-dir state")
    return re.search(r"keeper .* ([0-9a-f]{8})\b", members)[1]


@pytest.mark.slow
def test_loop_retries_five_times_after_an_hour_but_not_after_a_revocation(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "worker.py").write_text(WORKER)
    (tmp_path / "web.py").write_text(PUBLISHER)
    seed = f"{SPARE_HOST}:{free_port(SPARE_HOST)}"
    with PageRunner(tmp_path) as runner, Client("state") as client:
        runner.shell("plumtree-quic certs --out pki keeper billing web")
        runner.shell("plumtree-quic certs renew --crl --out pki")
        runner.start("keeper", f"{settings('keeper', seed, seed)} {KEEPER}", "... listens on")
        runner.start("worker", f"{settings('billing', '127.0.0.1:0', seed)} python worker.py")
        runner.shell("plumtree-quic wait peers=1 --state-dir state --timeout 60s")
        runner.shell(f"{settings('web', '127.0.0.1:0', seed)} python web.py")
        assert retries_so_far(client) == 0

        reviewed = policy_digest(runner)
        runner.shell("plumtree-quic certs revoke web --out pki")
        until(lambda: policy_digest(runner) != reviewed)
        with pytest.raises(SystemExit, match="forged jobs"):
            run_loop(client, reviewed, [3601])
        assert retries_so_far(client) == 0

        ages_s = [3599, 3601, 60, 3601, 3601, 3601, 3601, 3601, 86_400]
        assert run_loop(client, policy_digest(runner), ages_s) == [0, 1, 1, 2, 3, 4, 5, 5, 5]
