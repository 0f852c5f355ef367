"""The programs on the pages about work queues and payloads pass `mypy --strict`."""

import re
import subprocess
import sys

import pytest

from tests.rigs.pages import ROOT, blocks


@pytest.mark.slow
def test_programs_are_strictly_typed_and_need_their_decorators(tmp_path):
    for page in ("workers", "queues", "publisher-queues", "payloads", "production"):
        for block in blocks(ROOT / "docs" / f"{page}.md"):
            if name := re.match(r"# (\w+\.py)\n", block.text):
                path = tmp_path / name[1]
                if path.exists():  # an earlier page has a program of that name
                    path = path.with_stem(f"{page}_{path.stem}")
                path.write_text(block.text)
    worker = (tmp_path / "tax.py").read_text()
    (tmp_path / "forgot.py").write_text(worker.replace("@typed", ""))
    command = [sys.executable, "-m", "mypy", "--strict", *tmp_path.glob("*.py")]
    output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False).stdout
    errors = re.findall(r"(\w+\.py):\d+: error", output)
    assert errors == ["forgot.py"] * worker.count("@typed"), output
