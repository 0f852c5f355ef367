"""The syntax of the `keep_for` setting."""

import pytest

from plumtree_quic import ConfigError
from plumtree_quic.cli.main import run
from plumtree_quic.config import Settings
from plumtree_quic.config.keep_for import KeepFor, parse_keep_for

BILLING = KeepFor("billing", ("/node/billing",), ("charges", "eu:refunds"))
MAIL = KeepFor("mail", ("/node/mail-*", "/ops/**"), ("emails.**",))
ENTRIES = ("billing:/node/billing:charges,eu:refunds", "mail:/node/mail-*,/ops/**:emails.**")


def read(value):
    return parse_keep_for(Settings.read({"PLUMTREE_KEEP_FOR": value}).node.keep_for)


@pytest.mark.parametrize(
    "template",
    ["{} {}", "{};{};", "'{} {}'\r", '["{}", "{}"]', "['{}','{}']", "{0} {1} {0}", "{}\n{}"],
)
def test_entries_are_split(template):
    assert read(template.format(*ENTRIES)) == [BILLING, MAIL]


def test_publishers_are_an_optional_fourth_part():
    (entry,) = read(f"{ENTRIES[0]}:/node/web,/shop/*")
    assert (entry.topics, entry.publishers) == (BILLING.topics, ("/node/web", "/shop/*"))


def test_spaces_may_follow_commas():
    assert read("billing:/node/billing:charges, eu:refunds") == [BILLING]


@pytest.mark.parametrize(
    ("value", "advice"),
    [
        ("billing", "must be GROUP:REPLICAS:TOPICS"),
        ("billing:/node/billing", "must be GROUP:REPLICAS:TOPICS"),
        ("billing:/node/billing:", "must be GROUP:REPLICAS:TOPICS"),
        (":/node/billing:charges", "must be GROUP:REPLICAS:TOPICS"),
        ("billing:/node/billing:charges refunds", "topics with commas"),
        ("billing:/node/billing:charges,mail:/node/mail:emails", "separate groups with spaces"),
        ("billing:/node/billing::/node/web", "must be GROUP:REPLICAS:TOPICS"),
        ("billing:/node/billing:charges:/node/web,node/api", "each publisher"),
        ("billing:/node/billing:charges:/node/web:/node/shop", "must be GROUP:REPLICAS:TOPICS"),
        ("billing:charges:/node/billing", "replicas come second"),
        ("billing:spiffe://shop/node/billing:charges", "without spiffe://"),
        ("billing:/node/billing:token=hunter2", "in code"),
        ("billing:/node/billing:$(TOPIC)", "was not expanded"),
        ("billing:/node/a:charges billing:/node/b:charges", "twice"),
    ],
)
def test_malformed_value_names_its_source_and_the_fix(value, advice):
    with pytest.raises(ConfigError, match="PLUMTREE_KEEP_FOR") as raised:
        read(value)
    assert advice in str(raised.value)
    assert "hunter2" not in str(raised.value)


def test_config_show_prints_a_file_with_the_same_declarations(tmp_path, capsys):
    assert run(["config", "show", "--keep-for", ENTRIES[0], "--keep-for", ENTRIES[1]]) == 0
    (path := tmp_path / "node.toml").write_text(capsys.readouterr().out)
    assert Settings.read({"PLUMTREE_CONFIG": str(path)}).node.keep_for == ENTRIES


@pytest.mark.parametrize(
    ("topics", "suspect"),
    [
        ("charges:node/web", "charges:node/web"),
        ("refunds,charges:node/web,/node/api", "charges:node/web"),
        ("eu:refunds,charges/eu", None),
        ("eu:charges/cards:/node/web", None),
    ],
)
def test_topic_that_looks_like_a_publisher_is_accepted_with_a_warning(topics, suspect):
    warnings = Settings.read({"PLUMTREE_KEEP_FOR": f"billing:/node/billing:{topics}"}).warnings
    expected = f"PLUMTREE_KEEP_FOR: group 'billing' has the topic '{suspect}' and no publishers"
    assert [each.partition(";")[0] for each in warnings] == ([expected] if suspect else [])
