"""Every name in the right-hand column of the migration tables exists."""

import inspect
import re

import pytest

import plumtree_quic
from plumtree_quic import Node, QuicConfig
from plumtree_quic.config.protocol import PROTOCOL_PATHS
from tests.rigs.pages import ROOT, prose
from tests.rigs.source import metrics

PAGE = prose(ROOT / "docs" / "migrating.md")
EXAMPLE_TOPICS = {"orders.*", "orders.**"}


def known_names():
    """Return the settings, keyword arguments, metrics and metric labels."""
    names = {*PROTOCOL_PATHS, *metrics()}
    for function in (Node, QuicConfig, Node.broadcast, Node.subscribe, Node.subscriber):
        names |= set(inspect.signature(function).parameters)
    return names | {label for _, labels in metrics().values() for label in labels}


def exists(code):
    """Check inline code such as `Node.join()`, `Node(quic, seeds=...)` or `own=True`."""
    name, _, arguments = code.replace("@node.", "Node.").removesuffix(")").partition("(")
    if name[0].islower():
        return name.partition("=")[0] in known_names()
    target = plumtree_quic
    for part in name.split("."):
        if not hasattr(target, part):
            return False
        target = getattr(target, part)
    return all(
        argument in inspect.signature(target).parameters
        for argument in re.findall(r"\w+", arguments)
    )


def test_our_names_exist():
    cells = re.findall(r"^\| .* \| (.*) \|$", PAGE, re.MULTILINE)
    codes = set(re.findall(r"`([^`]+)`", " ".join(cells))) - EXAMPLE_TOPICS
    assert len(codes) > 40
    assert sorted(code for code in codes if not exists(code)) == []


@pytest.mark.parametrize("code", ["Nod", "Node.publish()", "Node(servers=...)", "sync.window"])
def test_unknown_name_is_detected(code):
    assert not exists(code)
