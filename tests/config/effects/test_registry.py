"""Every setting has a test that shows its effect."""

import importlib
from pathlib import Path

import attrs

from plumtree_quic.config import PROTOCOL_PATHS, NodeSettings
from tests.rigs.effects import SHOWN

TESTS = Path(__file__).parents[2]

for path in TESTS.rglob("test_*.py"):
    if "\n@shows_effect_of(" in path.read_text():
        importlib.import_module(".".join(("tests", *path.relative_to(TESTS).with_suffix("").parts)))


def settings():
    return [*PROTOCOL_PATHS, *(f"node.{field.name}" for field in attrs.fields(NodeSettings))]


def test_every_setting_has_an_effect_test():
    assert set(settings()) - set(SHOWN) == set()


def test_every_effect_test_names_an_existing_setting():
    assert set(SHOWN) - set(settings()) == set()
