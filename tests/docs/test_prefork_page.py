"""Runs the "A cache in each worker" example of docs/clients.md with the page's own commands."""

import json
import shlex

import pytest

from tests.rigs.gunicorn import Gunicorn, until
from tests.rigs.pages import ROOT, blocks
from tests.rigs.terminals import address_of, started

PAGE = blocks(ROOT / "docs" / "clients.md")
(APP,) = [each.text for each in PAGE if each.text.startswith("# app.py")]
(START,) = [each.text for each in PAGE if "gunicorn --workers" in each.text]
(REQUESTS,) = [each.text for each in PAGE if "curl" in each.text]
WORKERS = 8


def path_of(command):
    """Return the URL path of a curl command."""
    assert command.startswith("$ curl ")
    return shlex.split(command)[-1].removeprefix("127.0.0.1:8000")


@pytest.mark.slow
def test_update_through_one_worker_reaches_every_cache(files):
    (files / "app.py").write_text(APP)
    install, start = START.splitlines()
    assert install.startswith("$ pip install ")
    update, update_output, read, read_output = REQUESTS.splitlines()
    with started(files, "a", "--state-dir", str(files / "run" / "shop")) as node:
        address_of(node)
        server = Gunicorn(files, shlex.split(start.removeprefix("$ ")))

        def wait_for_price(price):
            """Poll until every worker has returned this price."""
            workers = set()

            def poll():
                response = json.loads(server.ask(path_of(read))[1])
                assert response.keys() == json.loads(read_output).keys()
                if response["price"] == price:
                    workers.add(response["worker"])
                return len(workers) == WORKERS

            until(poll)

        try:
            server.wait_for("Booting worker", WORKERS)
            wait_for_price(None)
            assert json.loads(server.ask(path_of(update), "PUT")[1]) == json.loads(update_output)
            wait_for_price(json.loads(read_output)["price"])
            server.ask(path_of(update).replace("price=3", "price=4"), "PUT")
            wait_for_price(4)
            assert server.end() == 0
            assert "Traceback" not in server.log
        finally:
            server.kill()
