"""Runs docs/service.md including its Prometheus steps, which test_pages.py skips."""

import re
import shutil
import subprocess
import sys
import time

import attrs
import pytest

from tests.rigs.pages import ROOT, Block, PageRunner, blocks
from tests.rigs.waiting import WAIT_S

PAGE = blocks(ROOT / "docs" / "service.md")
PROMETHEUS_MARK = "example: tests/docs/test_service_page.py runs it"


def run_with_retries(runner, block):
    deadline = time.monotonic() + 2 * WAIT_S
    while True:
        try:
            return runner.run(block)
        except AssertionError:
            if time.monotonic() > deadline:
                raise
            time.sleep(1)


def first_digest(*arguments):
    command = [sys.executable, "-m", "plumtree_quic", *arguments]
    printed = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    return re.search(r"SHA-256 +([0-9a-f]{8,})", printed)[1]


@pytest.mark.slow
def test_service_reloads_its_certificate_and_its_alert_fires_and_clears(tmp_path, monkeypatch):
    if shutil.which("prometheus") is None:
        pytest.skip("Prometheus is not installed (Debian's package prometheus has it)")
    monkeypatch.chdir(tmp_path)
    start, check_alert = [each for each in PAGE if each.mark == PROMETHEUS_MARK]
    query = check_alert.text.splitlines()[0].removeprefix("$ ")
    alert_fires = Block("bash", f"{query} | grep firing\n", "", 0)
    alert_clears = Block("bash", f'found=$({query})\ntest -z "$found"\n', "", 0)
    with PageRunner(tmp_path) as runner:
        for block in PAGE:
            if block is start:
                runner.run(attrs.evolve(block, mark="background prometheus"))
            elif block is check_alert:
                # Polling the query alone is much cheaper than retrying the whole block.
                run_with_retries(runner, alert_fires)
                run_with_retries(runner, attrs.evolve(block, mark=""))
            else:
                runner.run(block)

        run_with_retries(runner, alert_clears)
        in_use = first_digest("reload", "--state-dir", "state/north")
        assert first_digest("certs", "inspect", "certs/dev/north.crt").startswith(in_use)
