"""The tables of `plumtree-quic status` and `members`, including untrusted member data."""

import json
from collections import defaultdict

import pytest
from rich.console import Console

from plumtree_quic.cli import status as views
from plumtree_quic.cli.main import run
from plumtree_quic.cli.status import show_status, stdout_console

MEMBER = {
    "zone": "",
    "addresses": ["x:1"],
    "epoch": 1,
    "incarnation": 0,
    "state": "alive",
    "replaced": False,
    "seed": False,
    "handlers": [],
    "policy_digest": "",
    "data": {},
}
PEER = {"zone": "", "address": "x:1", "undialable": "", "key_exchange": "X25519"}


def shown(capsys, members, peers=(), reasons=(), console=None, **more):
    response = {
        "node_id": "a",
        "address": "x:1",
        "health": "healthy",
        "engine": {"name": "aioquic"},
        "reasons": reasons,
        "members": [MEMBER | each for each in members],
        "peers": [PEER | each for each in peers],
        **more,
    }
    show_status(console or Console(), defaultdict(list, response))
    return capsys.readouterr().out


@pytest.mark.threat("disclosure")
@pytest.mark.parametrize(
    ("zone", "address"),
    [("[red]eu[/]", "x:1"), ("", "[/x]:1"), ("", "[link=http://evil]x:1"), ("", "[fd00::bee:1]:1")],
)
def test_zones_and_addresses_are_not_parsed_as_markup(capsys, monkeypatch, zone, address):
    """A member puts markup in its zone or address. The terminal shows it as text."""
    monkeypatch.setenv("COLUMNS", "120")
    printed = shown(capsys, [{"node_id": "a", "zone": zone, "addresses": [address]}])
    assert zone in printed
    assert address in printed


def test_dead_member_shows_no_link_even_if_it_is_still_open(capsys):
    members = [{"node_id": "b"}, {"node_id": "c", "state": "dead"}]
    links = [{"node_id": each["node_id"], "eager": False, "rtt_ms": 7.0} for each in members]
    *_, alive, dead = shown(capsys, members, links).splitlines()
    assert alive.split() == ["b", "alive", "x:1", "lazy", "7.0"]
    assert dead.split() == ["c", "dead", "x:1", "-"]


def test_peer_with_an_undialable_address_is_marked(capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "120")
    links = [
        {"node_id": "b", "eager": False, "rtt_ms": 7.0, "undialable": "x:1"},
        {"node_id": "c", "eager": False, "rtt_ms": 7.0, "undialable": ""},
    ]
    *_, wrong, right = shown(capsys, [{"node_id": "b"}, {"node_id": "c"}], links).splitlines()
    assert "x:1 (cannot be dialed)" in wrong
    assert "cannot" not in right


def test_status_and_peers_show_the_key_exchange(capsys):
    common = PEER | {"eager": False, "rtt_ms": 7.0}
    groups = {"b": "X25519", "c": "X25519MLKEM768", "d": "X25519MLKEM768"}
    links = [{**common, "node_id": name, "key_exchange": group} for name, group in groups.items()]
    Console().print(views.link_table(links, str))
    _, *rows = capsys.readouterr().out.splitlines()
    assert [row.split()[-1] for row in rows] == list(groups.values())
    status = shown(capsys, [{"node_id": name} for name in groups], links)
    assert "links by key exchange: X25519MLKEM768 (2), X25519 (1)\n" in status


def test_wrapped_reason_stays_indented(capsys):
    _, *reason, _, _ = shown(capsys, [{"node_id": "a"}], reasons=["many words " * 9]).splitlines()
    assert len(reason) > 1
    assert all(line.startswith("  ") for line in reason)


def test_status_shows_why_a_node_is_not_ready(capsys):
    lines = shown(capsys, [{"node_id": "a"}], not_ready=["draining"]).splitlines()
    assert lines[1] == "  not ready: draining"


PODS = [f"spiffe://t/ns/prod/sa/orders-and-invoices-eu-west-1-{n}" for n in (3, 13, 113)]


def test_piped_output_is_neither_elided_nor_wrapped(capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "40")
    members = [{"node_id": each, "zone": "eu-west-1"} for each in PODS]
    reason = "a certificate that expires soon, " * 9 + "and more"
    lines = shown(capsys, members, reasons=[reason], console=stdout_console()).splitlines()
    assert lines[1] == f"  {reason}"
    assert [line.split()[0] for line in lines[3:]] == [
        f"orders-and-invoices-eu-west-1-{n}" for n in (3, 13, 113)
    ]


def test_narrow_terminal_keeps_the_distinguishing_end_of_names(capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "50")
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("NO_COLOR", "1")
    members = [{"node_id": each} for each in PODS]
    table = shown(capsys, members, console=stdout_console()).splitlines()[-3:]
    assert max(map(len, table)) <= 50
    assert [line.split()[0][-4:] for line in table] == ["-1-3", "1-13", "-113"]
    assert all("…" in line.split()[0] for line in table)


# --- members ------------------------------------------------------------------------------------

POD = "api-" + "7d9f8b6c5d-" * 4 + "x2k4j"
WORKERS = [f"spiffe://shop/api#{each}" for each in ("10.0.0.5-7946", "10.0.0.5-7947", POD)]


@pytest.fixture
def members(capsys, monkeypatch):
    """Run `members` against a fake node that knows the given members."""

    def members(node_ids, *arguments):
        found = [MEMBER | {"node_id": each, "addresses": ["10.0.0.5:7946"]} for each in node_ids]
        response = {"members": found, "update_order": list(node_ids)}
        monkeypatch.setattr(
            views, "send_request", lambda _path, request: {request["op"]: response[request["op"]]}
        )
        assert run(("members", "--state-dir", "state", *arguments)) == 0
        return capsys.readouterr().out.splitlines()

    return members


def test_instance_column_appears_only_if_there_are_instances(members):
    title, *lines = members(["spiffe://shop/web", *WORKERS])
    assert title.split()[:3] == ["member", "instance", "state"]
    assert [line.split()[:2] for line in lines] == [
        ["web", "alive"],
        ["api", "10.0.0.5-7946"],
        ["api", "10.0.0.5-7947"],
        ["api", POD],
    ]
    assert members(["spiffe://shop/web"])[0].split()[:2] == ["member", "state"]


def test_built_in_handlers_are_hidden(monkeypatch, capsys):
    handlers = ["group:g:1281a8b4", "keep:g:1281a8b4"]
    member = MEMBER | {"node_id": "spiffe://shop/web", "handlers": handlers}
    monkeypatch.setattr(views, "send_request", lambda *_: {"members": [member]})
    assert run(("members", "--state-dir", "state")) == 0
    assert "handlers" not in capsys.readouterr().out
    member["handlers"].append("price")
    assert run(("members", "--state-dir", "state")) == 0
    title, row = capsys.readouterr().out.splitlines()
    assert row[title.index("handlers") :].strip() == "price"


def test_identity_option_filters_members(members):
    everyone = ["spiffe://shop/web", *WORKERS, "spiffe://shop/api2"]
    option = ("--identity", "spiffe://shop/api")
    assert members(everyone, "--update-order", *option) == WORKERS
    (line,) = members(everyone, "--json", *option)
    assert [each["node_id"] for each in json.loads(line)["members"]] == WORKERS
    assert len(members(everyone, *option)) == 1 + len(WORKERS)


def test_long_instance_name_is_elided_to_one_line(members, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("NO_COLOR", "1")
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    _, *lines = members(WORKERS)
    assert len(lines) == len(WORKERS)
    assert max(map(len, lines)) <= 80
    shown = lines[-1].split()[1]
    assert "…" in shown
    assert shown.endswith("x2k4j")


def test_instances_of_one_identity_are_labeled_by_instance():
    name = views.name_shortener(WORKERS)
    assert name(WORKERS[0]) == "10.0.0.5-7946"
    assert views.name_shortener(["spiffe://shop/api", *WORKERS])(WORKERS[0]) == "api#10.0.0.5-7946"
