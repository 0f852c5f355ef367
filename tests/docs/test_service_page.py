"""docs/service.md with the Prometheus that tests/docs/test_pages.py leaves out."""

import re
import shutil
import subprocess
import sys
import time

import attrs
import pytest

from tests.rigs.pages import ROOT, Block, Reader, blocks
from tests.rigs.waiting import WAIT_S

PAGE = blocks(ROOT / "docs" / "service.md")
OURS = "example: tests/docs/test_service_page.py runs it"


def read_until_it_holds(reader, block):
    deadline = time.monotonic() + 2 * WAIT_S
    while True:
        try:
            return reader.read(block)
        except AssertionError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.5)


def first_digest(*arguments):
    command = [sys.executable, "-m", "plumtree_quic", *arguments]
    printed = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    return re.search(r"SHA-256 +([0-9a-f]{8,})", printed)[1]


@pytest.mark.slow
def test_the_service_takes_a_new_certificate_and_its_alert_fires_and_ends(tmp_path, monkeypatch):
    if shutil.which("prometheus") is None:
        pytest.skip("Prometheus is not installed (Debian's package prometheus has it)")
    monkeypatch.chdir(tmp_path)
    start, ask = [each for each in PAGE if each.mark == OURS]
    with Reader(tmp_path) as reader:
        for block in PAGE:
            if block is start:
                reader.read(attrs.evolve(block, mark="background prometheus"))
            elif block is ask:
                read_until_it_holds(reader, attrs.evolve(block, mark=""))
            else:
                reader.read(block)

        query = ask.text.splitlines()[0].removeprefix("$ ")
        read_until_it_holds(reader, Block("bash", f'found=$({query})\ntest -z "$found"\n', "", 0))
        in_use = first_digest("reload", "--state-dir", "state/north")
        assert first_digest("certs", "inspect", "certs/dev/north.crt").startswith(in_use)
