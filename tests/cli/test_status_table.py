"""What `plumtree-quic status` prints, whatever members say of themselves."""

import json

import pytest
from rich.console import Console

from plumtree_quic.cli import status as views
from plumtree_quic.cli.main import run
from plumtree_quic.cli.status import show_status, stdout_console


def shown(capsys, members, peers=(), reasons=(), console=None, **more):
    common = {"zone": "", "addresses": ["x:1"], "epoch": 1, "incarnation": 0, "state": "alive"}
    answer = {
        "node_id": "a",
        "address": "x:1",
        "health": "healthy",
        "reasons": reasons,
        "members": [{**common, **each} for each in members],
        "peers": peers,
        **more,
    }
    show_status(console or Console(), answer)
    return capsys.readouterr().out


@pytest.mark.parametrize(
    ("zone", "address"),
    [("[red]eu[/]", "x:1"), ("", "[/x]:1"), ("", "[link=http://evil]x:1"), ("", "[fd00::bee:1]:1")],
)
def test_zones_and_addresses_are_shown_as_they_are(capsys, monkeypatch, zone, address):
    monkeypatch.setenv("COLUMNS", "120")
    printed = shown(capsys, [{"node_id": "a", "zone": zone, "addresses": [address]}])
    assert zone in printed
    assert address in printed


def test_a_member_that_failed_has_no_link_though_its_end_is_yet_to_come(capsys):
    members = [{"node_id": "b"}, {"node_id": "c", "state": "dead"}]
    links = [{"node_id": each["node_id"], "eager": False, "rtt_ms": 7.0} for each in members]
    *_, alive, dead = shown(capsys, members, links).splitlines()
    assert alive.split() == ["b", "alive", "x:1", "lazy", "7.0"]
    assert dead.split() == ["c", "dead", "x:1", "-"]


def test_a_peer_that_cannot_be_dialled_where_it_says_is_marked(capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "120")
    links = [
        {"node_id": "b", "eager": False, "rtt_ms": 7.0, "undialable": "x:1"},
        {"node_id": "c", "eager": False, "rtt_ms": 7.0, "undialable": ""},
    ]
    *_, wrong, right = shown(capsys, [{"node_id": "b"}, {"node_id": "c"}], links).splitlines()
    assert "x:1 (cannot be dialled)" in wrong
    assert "cannot" not in right


def test_status_and_peers_show_the_key_exchange(capsys):
    common = {"zone": "", "address": "x:1", "eager": False, "rtt_ms": 7.0}
    groups = {"b": "X25519", "c": "X25519MLKEM768", "d": "X25519MLKEM768"}
    links = [{**common, "node_id": name, "key_exchange": group} for name, group in groups.items()]
    Console().print(views.link_table(links, str))
    _, *rows = capsys.readouterr().out.splitlines()
    assert [row.split()[-1] for row in rows] == list(groups.values())
    status = shown(capsys, [{"node_id": name} for name in groups], links)
    assert "links by key exchange: X25519MLKEM768 (2), X25519 (1)\n" in status


def test_a_long_reason_stays_indented(capsys):
    _, *reason, _, _ = shown(capsys, [{"node_id": "a"}], reasons=["many words " * 9]).splitlines()
    assert len(reason) > 1
    assert all(line.startswith("  ") for line in reason)


def test_status_says_why_a_node_is_not_ready(capsys):
    lines = shown(capsys, [{"node_id": "a"}], not_ready=["it drains"]).splitlines()
    assert lines[1] == "  not ready: it drains"


PODS = [f"spiffe://t/ns/prod/sa/orders-and-invoices-eu-west-1-{n}" for n in (3, 13, 113)]


def test_in_a_pipe_every_name_and_every_reason_is_whole_and_on_one_line(capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "40")
    members = [{"node_id": each, "zone": "eu-west-1"} for each in PODS]
    reason = "a certificate that ends soon, " * 9 + "and more"
    lines = shown(capsys, members, reasons=[reason], console=stdout_console()).splitlines()
    assert lines[1] == f"  {reason}"
    assert [line.split()[0] for line in lines[3:]] == [
        f"orders-and-invoices-eu-west-1-{n}" for n in (3, 13, 113)
    ]


def test_on_a_narrow_terminal_names_keep_the_end_in_which_they_differ(capsys, monkeypatch):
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
    """What the command prints of a node that knows these members."""

    def members(node_ids, *arguments):
        common = {"zone": "", "addresses": ["10.0.0.5:7946"], "epoch": 1, "seed": False}
        found = [{**common, "node_id": each, "state": "alive"} for each in node_ids]
        answer = {"members": found, "update_order": list(node_ids)}
        monkeypatch.setattr(
            views, "send_request", lambda _path, asked: {asked["op"]: answer[asked["op"]]}
        )
        assert run(("members", "--state-dir", "state", *arguments)) == 0
        return capsys.readouterr().out.splitlines()

    return members


def test_instances_have_a_column_only_where_there_are_some(members):
    title, *lines = members(["spiffe://shop/web", *WORKERS])
    assert title.split()[:3] == ["member", "instance", "state"]
    assert [line.split()[:2] for line in lines] == [
        ["web", "alive"],
        ["api", "10.0.0.5-7946"],
        ["api", "10.0.0.5-7947"],
        ["api", POD],
    ]
    assert members(["spiffe://shop/web"])[0].split()[:2] == ["member", "state"]


def test_members_of_one_identity_are_listed_alone(members):
    everybody = ["spiffe://shop/web", *WORKERS, "spiffe://shop/api2"]
    wanted = ("--identity", "spiffe://shop/api")
    assert members(everybody, "--update-order", *wanted) == WORKERS
    (line,) = members(everybody, "--json", *wanted)
    assert [each["node_id"] for each in json.loads(line)["members"]] == WORKERS
    assert len(members(everybody, *wanted)) == 1 + len(WORKERS)


def test_a_long_instance_is_shortened_and_takes_one_line(members, monkeypatch):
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


def test_links_with_instances_of_one_identity_are_named_by_the_instance():
    name = views.name_shortener(WORKERS)
    assert name(WORKERS[0]) == "10.0.0.5-7946"
    assert views.name_shortener(["spiffe://shop/api", *WORKERS])(WORKERS[0]) == "api#10.0.0.5-7946"
