"""Reads a security log, and the page that documents it."""

import json
import re

from tests.rigs.pages import ROOT

PAGE = (ROOT / "docs/security-log.md").read_text()


def rows(heading):
    """Return the cells of the table rows in a section."""
    section = PAGE.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    return [line.split("|")[1:-1] for line in section.splitlines() if line.startswith("| `")]


def names(cell):
    return set(re.findall("`([^`]+)`", cell))


COMMON = {name for row in rows("Common fields") for name in names(row[0])}
FIELDS = {row[0].strip(" `"): names(row[2]) for row in rows("Events")}
REQUIRED = {row[0].strip(" `"): names(row[2].partition("(")[0]) for row in rows("Events")}


def read(path, kind):
    """Return the records of one kind, after checking that all have their documented fields."""
    records = [json.loads(line) for line in path.read_text().splitlines()]
    for each in records:
        assert REQUIRED[each["kind"]] <= each.keys() - COMMON <= FIELDS[each["kind"]], each
    return [each for each in records if each["kind"] == kind]
