"""The manual describes the current release. Only the pages about compatibility name releases."""

import re

import pytest

from tests.rigs.pages import PAGES, page_id

COMPATIBILITY_PAGES = {"upgrading.md", "protocol.md"}
GENERATED_PAGES = {"api.md", "evidence.md", "metrics.md"}
CHECKED_PAGES = [page for page in PAGES if page.name not in COMPATIBILITY_PAGES | GENERATED_PAGES]
# Matches 0.3.0, but not part of an IP address or of another project's version, such as 2.9.10.
RELEASE = re.compile(r"(?<![\d.])0\.\d+\.\d+(?!\.?\d)")


@pytest.mark.parametrize("page", CHECKED_PAGES, ids=page_id)
def test_page_names_no_release(page):
    assert RELEASE.findall(page.read_text()) == [], "move this to docs/upgrading.md"


def test_releases_are_told_apart_from_other_numbers():
    text = "Before 0.3.0, 10.0.0.5 and 0.0.0.0 waited 0.5 s for NATS 2.10.0.1. Use v0.12.1."
    assert RELEASE.findall(text) == ["0.3.0", "0.12.1"]
