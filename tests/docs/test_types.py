"""The programs on the pages about work queues and payloads pass `mypy --strict`."""

import re
import subprocess
import sys

import pytest

from tests.rigs.pages import ROOT, blocks


@pytest.mark.slow
def test_programs_are_strictly_typed_and_need_their_decorators(tmp_path):
    for page in ("workers", "keepers", "publisher-queues", "payloads", "production"):
        prefix = "production_" if page == "production" else ""  # it reuses other pages' names
        for block in blocks(ROOT / "docs" / f"{page}.md"):
            if name := re.match(r"# (\w+\.py)\n", block.text):
                (tmp_path / f"{prefix}{name[1]}").write_text(block.text)
    worker = (tmp_path / "tax.py").read_text()
    (tmp_path / "forgot.py").write_text(worker.replace("@typed", ""))
    command = [sys.executable, "-m", "mypy", "--strict", *tmp_path.glob("*.py")]
    output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False).stdout
    errors = re.findall(r"(\w+\.py):\d+: error", output)
    assert errors == ["forgot.py"] * worker.count("@typed"), output
