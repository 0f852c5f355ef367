"""The `--http` and `--http-probes` options of `plumtree-quic node`."""

import json
import socket
import subprocess
import urllib.error
import urllib.request

import pytest

from plumtree_quic.system import install_hint
from tests.rigs.terminals import (
    PROGRAM,
    identity,
    patched_program,
    silent_address,
    started,
    word_after,
)
from tests.rigs.waiting import WAIT_S

pytestmark = pytest.mark.slow


def get(url):
    with urllib.request.urlopen(url, timeout=WAIT_S) as response:
        return response.read()


def test_page_and_probes_are_served_at_separate_addresses(files):
    with started(files, "a", "--http", ":0", env={"PLUMTREE_HTTP_PROBES": "127.0.0.1:0"}) as node:
        page = word_after(node, "live page at ")
        probes = word_after(node, "health and metrics at ")
        assert page.startswith("http://127.0.0.1:")
        assert b"<title>plumtree-quic</title>" in get(page)
        assert json.loads(get(f"{probes}/readyz"))["ready"] is True
        with pytest.raises(urllib.error.HTTPError, match="404") as refusal:
            get(f"{probes}/status")
        refusal.value.close()
        assert "WARNING" not in node.text
        assert node.end() == 0


def test_http_port_in_use_is_a_transient_failure(files):
    with socket.create_server(("127.0.0.1", 0)) as listener, silent_address() as seed:
        taken = "{}:{}".format(*listener.getsockname())
        # Exit code 1, as for a UDP port: systemd restarts after 1, but not after 2.
        error = failed_start(files, "--http", taken, "--seed", seed, status=1)
    # No join failure is logged after the error.
    assert error.splitlines()[-1].endswith(
        f" ERROR node.failed: cannot serve HTTP at {taken}: Address already in use; "
        "choose a local address and a free port"
    )


def test_invalid_address_is_reported_before_the_node_starts(files):
    error = failed_start(files, "--http-probes", "9464")
    assert error.startswith("error: --http-probes: '9464' is not host:port")
    assert "listens on" not in error


@pytest.mark.parametrize("module", ["aiohttp", "prometheus_client"])
def test_missing_package_error_names_the_extra(files, module):
    program = patched_program(f"import sys; sys.modules[{module!r}] = None")
    error = failed_start(files, "--http", ":0", program=program)
    assert error == f"error: HTTP needs {module}, which is not installed; {install_hint('admin')}\n"


def failed_start(files, *arguments, program=PROGRAM, status=2):
    done = subprocess.run(
        [*program, "node", "--listen", "127.0.0.1:0", *arguments, *identity(files, "b")],
        capture_output=True,
        text=True,
        timeout=WAIT_S,
        check=False,
    )
    assert done.returncode == status, done.stderr
    return done.stderr
