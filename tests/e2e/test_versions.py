"""A cluster in the middle of an upgrade, with processes of two wire versions."""

import json
import sys

import pytest

from plumtree_quic import wire
from plumtree_quic.cli.main import run
from tests.rigs.terminals import PROGRAM, address_of, identity, terminal

NEWER = [sys.executable, "-m", "tests.rigs.future_version"]


@pytest.mark.slow
def test_processes_with_different_wire_versions_form_one_cluster(files, capsys):
    def started(name, program, *options):
        state = ("--state-dir", str(files / f"s{name}"))
        common = ("node", "--listen", "127.0.0.1:0", "--print", "--stdin")
        return terminal(*common, *state, *identity(files, name), *options, program=program)

    with started("a", PROGRAM) as a:
        seed = ("--seed", address_of(a))
        with started("b", NEWER, *seed) as b, started("c", NEWER, *seed) as c:
            nodes = {"a": a, "b": b, "c": c}
            for name, each in nodes.items():
                for other in nodes.keys() - name:
                    each.until(f"node/{other} joined")
            for name, each in nodes.items():
                each.type(f"hello from {name}")
                for other in nodes.keys() - name:
                    nodes[other].until(f"{name}: hello from {name}")
            negotiated = {}
            for name in nodes:
                assert run(("wait", "converged", "--state-dir", str(files / f"s{name}"))) == 0
                capsys.readouterr()
                run(("peers", "--json", "--state-dir", str(files / f"s{name}")))
                for link in json.loads(capsys.readouterr().out)["peers"]:
                    negotiated[name, link["node_id"][-1]] = link["wire"]
            ours = f"{wire.MAJOR}.{wire.MINOR}"
            assert negotiated == {
                ("a", "b"): ours, ("b", "a"): ours, ("a", "c"): ours, ("c", "a"): ours,
                ("b", "c"): "2.0", ("c", "b"): "2.0",
            }  # fmt: skip
            run(("status", "--json", "--state-dir", str(files / "sa")))
            stats = json.loads(capsys.readouterr().out)["stats"]
            assert stats["strikes"] == stats["errors"] == stats["links_down"] == 0
        a.until("node/b left")
        a.until("node/c left")
