"""Every row of the threat model in docs/security.md cites a test that exists."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs" / "security.md").read_text()


def rows():
    for line in PAGE.splitlines():
        if line.startswith("| ") and not line.startswith(
            ("| ---", "| they try", "| it tries", "| what ")
        ):
            yield line


def citations():
    return re.findall(r"`(tests/[\w/]+\.py)::(test_\w+)`", PAGE)


def test_every_threat_model_row_cites_a_test():
    found = list(rows())
    assert len(found) > 30
    assert [line for line in found if "::test_" not in line] == []


def test_tests_cited_by_the_threat_model_exist():
    missing = [
        f"{path}::{name}"
        for path, name in citations()
        if f"def {name}(" not in (ROOT / path).read_text()
    ]
    assert missing == []


def test_page_opens_with_the_warning_that_topics_are_not_private():
    assert "Every member can read every topic" in PAGE[:200]
