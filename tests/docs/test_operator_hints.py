"""The log events, metrics, commands and pages named in messages, alerts and docs all exist."""

import re
from functools import cache

import attrs
import pytest

import plumtree_quic
from plumtree_quic.config import PROTOCOL_PATHS, NodeSettings
from tests.docs.test_monitoring_page import first_column
from tests.rigs.pages import ROOT, anchors, page_id
from tests.rigs.source import PACKAGE, flags_of, metrics, scan

FILES = [*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md"), *(ROOT / "deploy").rglob("*.*")]
SOURCE = "source code"
LOCATIONS = [
    *sorted(page_id(path) for path in FILES if path.suffix in (".md", ".yaml", ".service", ".env")),
    SOURCE,
]
DOTTED_NAME = re.compile(r"`([a-z_]+\.[a-z_]+)`")
SETTINGS = {
    "settings.node",
    *PROTOCOL_PATHS,
    *(f"node.{field.name}" for field in attrs.fields(NodeSettings)),
}
FILENAME = re.compile(r"\.(py|md|ya?ml|json|toml|env|crt|key|pem|db|log|service|txt|sock|css|js)$")


@cache
def text_at(location):
    if location != SOURCE:
        return (ROOT / location).read_text()
    # Docstrings also refer to attributes, such as `link.context`, which look like events.
    docstrings = DOTTED_NAME.sub(
        lambda match: "" if match[1] in scan().attributes else match[0],
        "\n".join(scan().docstrings),
    )
    return "\n".join([*scan().strings, docstrings])


def looks_like_event(word):
    """Return whether `word` has an event's prefix and is not a module, method, setting or file."""
    prefix, _, name = word.partition(".")
    if not any(event.partition(".")[0] == prefix for event in scan().events):
        return False
    path = PACKAGE.joinpath(*word.split("."))
    is_attribute = hasattr(getattr(plumtree_quic, prefix.capitalize(), None), name)
    is_module = path.is_dir() or path.with_suffix(".py").exists()
    return not (is_attribute or is_module or word in SETTINGS or FILENAME.search(word))


def unknown_events(text):
    """Return the log events that `text` names but the source never logs."""
    return set(filter(looks_like_event, set(DOTTED_NAME.findall(text)) - scan().events))


@pytest.mark.parametrize("location", LOCATIONS)
def test_named_log_events_exist(location):
    assert unknown_events(text_at(location)) == set()


def test_unknown_log_event_is_detected():
    assert unknown_events("see `store.failing` and `store.bogus` in its log") == {"store.bogus"}


def test_metrics_page_lists_every_log_event():
    named = first_column(text_at("docs/metrics.md").partition("\n## Log events\n")[2])
    assert len(named) == len(set(named))
    assert set(named) == scan().events


@pytest.mark.parametrize("location", LOCATIONS)
def test_named_commands_and_flags_exist(location):
    for name, rest in re.findall(r"`plumtree-quic ([a-z-]+)([^`\n]*)`", text_at(location)):
        assert set(re.findall(r"(?<!\S)--[a-z-]+", rest)) <= flags_of(name), (name, rest)


@pytest.mark.parametrize("name", ["alerts.yaml", "alerts_test.yaml", "dashboard.json"])
def test_metrics_and_pages_named_in_alerts_exist(name):
    def base_names(names):
        return {re.sub(r"_(bucket|sum|count)$", "", name) for name in names}

    text = text_at(f"deploy/monitoring/{name}")
    assert base_names(re.findall(r"plumtree_\w+", text)) <= base_names(metrics())
    for page, anchor in re.findall(r"\b((?:docs|deploy)/[\w/.]+\w)#?([\w-]*)", text):
        assert (ROOT / page).exists(), page
        assert not anchor or anchor in anchors(ROOT / page), (page, anchor)
