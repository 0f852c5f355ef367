"""The service of docs/clients.md, "A cache in each worker", with the page's own commands."""

import json
import shlex

import pytest

from tests.rigs.gunicorn import Gunicorn, until
from tests.rigs.pages import ROOT, blocks
from tests.rigs.terminals import address_of, started

PAGE = blocks(ROOT / "docs" / "clients.md")
(APP,) = [each.text for each in PAGE if each.text.startswith("# app.py")]
(START,) = [each.text for each in PAGE if "gunicorn --workers" in each.text]
(ASK,) = [each.text for each in PAGE if "curl" in each.text]
WORKERS = 8


def path_of(command):
    """What a curl command of the page asks for."""
    assert command.startswith("$ curl ")
    return shlex.split(command)[-1].removeprefix("127.0.0.1:8000")


@pytest.mark.slow
def test_a_change_through_one_worker_reaches_the_caches_of_all(files):
    (files / "app.py").write_text(APP)
    install, start = START.splitlines()
    assert install.startswith("$ pip install ")
    change, nothing, read, shown = ASK.splitlines()
    with started(files, "a", "--state-dir", str(files / "run" / "shop")) as node:
        address_of(node)
        server = Gunicorn(files, shlex.split(start.removeprefix("$ ")))

        def all_have(price):
            """Ask until each worker has answered with this price."""
            workers = set()

            def ask():
                answer = json.loads(server.ask(path_of(read))[1])
                assert answer.keys() == json.loads(shown).keys()
                if answer["price"] == price:
                    workers.add(answer["worker"])
                return len(workers) == WORKERS

            until(ask)

        try:
            server.wait_for("Booting worker", WORKERS)
            all_have(None)
            assert json.loads(server.ask(path_of(change), "PUT")[1]) == json.loads(nothing)
            all_have(json.loads(shown)["price"])
            server.ask(path_of(change).replace("price=3", "price=4"), "PUT")
            all_have(4)
            assert server.end() == 0
            assert "Traceback" not in server.log
        finally:
            server.kill()
