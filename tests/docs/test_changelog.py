"""Each full release in the changelog has a date, and lists its sections in the standard order."""

import re
from datetime import date

import pytest

from tests.rigs.pages import ROOT, anchors

TEXT = (ROOT / "CHANGELOG.md").read_text()
_, *RELEASES, EARLIER = re.split(r"^(?=## )", TEXT, flags=re.MULTILINE)
SECTIONS = (
    "Incompatible changes",
    "Highlights",
    "Security",
    "Changed",
    "Added",
    "Fixed",
    "Upgrading",
)

each_release = pytest.mark.parametrize("release", RELEASES, ids=lambda text: text.split()[1])


def test_releases_are_listed_newest_first():
    versions = [tuple(map(int, release.split()[1].split("."))) for release in RELEASES]
    assert versions == sorted(set(versions), reverse=True)


def test_every_earlier_release_has_upgrade_steps_and_nothing_else():
    oldest_minor = int(RELEASES[-1].split()[1].split(".")[1])
    # The oldest full release has the steps from its predecessor.
    assert f"### Upgrading from 0.{oldest_minor - 1}.0" in RELEASES[-1]
    steps = [f"### Upgrading from 0.{minor}.0" for minor in range(oldest_minor - 2, 0, -1)]
    assert re.findall(r"^#.*", EARLIER, re.MULTILINE) == ["## Earlier releases", *steps]


@each_release
def test_incompatible_changes_come_first_and_sections_are_in_order(release):
    headings = re.findall(r"^### (.*?)(?: from [\d.]+)?$", release, re.MULTILINE)
    assert "Highlights" in headings
    assert ("Incompatible changes" in headings) == ("Upgrading" in headings or "#from-" in release)
    assert headings == [section for section in SECTIONS if section in headings]


def test_every_released_version_has_a_date():
    labels = [re.match(r"## [\d.]+ \((.+)\)\n", release)[1] for release in RELEASES]
    if labels[0] == "unreleased":
        del labels[0]
    dates = [date.fromisoformat(label) for label in labels]
    assert dates == sorted(dates, reverse=True)


@each_release
def test_fixes_are_grouped_by_kind(release):
    fixes = release.partition("### Fixed\n")[2].partition("\n#")[0]
    assert re.fullmatch(r"(\n\*\*.+\*\*\n\n(- .+\n)+)*\n?", fixes)


def test_links_point_to_existing_files_and_sections():
    for target, section in re.findall(r"\]\((?!http)([^)#]*)#?([^)]*)\)", TEXT):
        path = ROOT / (target or "CHANGELOG.md")
        assert path.exists(), target
        assert not section or section in anchors(path), f"{target}#{section}"
