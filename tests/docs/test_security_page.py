"""The threat model is backed by marked tests, which docs/internals/evidence.md lists."""

import re

import pytest

from tests.docs.test_site import load
from tests.rigs.pages import ROOT

PAGE = ROOT / "docs" / "security.md"
evidence = load("evidence")


def test_page_opens_with_the_warning_that_topics_are_not_private():
    assert "**Every member can read a topic unless" in PAGE.read_text()[:300]


def test_every_attacker_in_the_threat_model_has_evidence():
    sections = dict(re.findall(r"^## (.*)\n\n((?:.+\n)*)", evidence.PAGE.read_text(), re.MULTILINE))
    assert list(sections) == list(evidence.CATEGORIES.values())
    assert [heading for heading, text in sections.items() if "::test_" not in text] == []
    attackers = PAGE.read_text().partition("\n## Attackers\n")[2].partition("\n## ")[0]
    headings = re.findall(r"^### (.*)", attackers, re.MULTILINE)
    assert len(headings) > 4
    assert set(headings) <= set(sections)


@pytest.mark.slow
def test_every_marker_is_listed():
    """The generator would miss a marker on a method or in `pytestmark`."""
    marker = re.compile(r"""^[^"'\n]*\bmark\.threat\b""", re.MULTILINE)
    markers = sum(len(marker.findall(path.read_text())) for path in ROOT.glob("tests/**/*.py"))
    assert markers == evidence.PAGE.read_text().count("::test_") > 140


def test_claim_is_the_first_paragraph_of_the_docstring():
    source = '@pytest.mark.threat("http")\nasync def test_a():\n    """One\n    two.\n\n    No."""'
    assert list(evidence.marked_tests(source, "a.py")) == [("http", "a.py::test_a", "One two.")]


@pytest.mark.parametrize(
    ("arguments", "body", "error"),
    [
        ('("nobody")', '"Text."', "unknown category 'nobody'"),
        ("", '"Text."', "unknown category ''"),
        ('("member")', "pass", "has no docstring"),
    ],
)
def test_incomplete_evidence_is_an_error(arguments, body, error):
    source = f"@pytest.mark.threat{arguments}\ndef test_a(): {body}"
    with pytest.raises(ValueError, match=f"a.py::test_a.* {error}"):
        list(evidence.marked_tests(source, "a.py"))
