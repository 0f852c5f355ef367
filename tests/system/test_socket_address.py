"""Unix sockets whose absolute path exceeds the size of sun_path."""

import os
import socket
from pathlib import Path

import pytest

from plumtree_quic import system


@pytest.fixture(params=["native", "portable"])
def deep(request, tmp_path, monkeypatch):
    if request.param == "portable":
        monkeypatch.setattr(system, "_IS_LINUX", False)
    monkeypatch.setattr(os, "chdir", None)
    directory = tmp_path / ("d" * 120)
    directory.mkdir()
    return directory


def test_long_path_can_be_bound_and_connected(deep):
    path = deep / "a.sock"
    with socket.socket(socket.AF_UNIX) as server, socket.socket(socket.AF_UNIX) as client:
        with system.socket_address(path) as address:
            server.bind(address)
        server.listen()
        with system.socket_address(path) as address:
            client.connect(address)
    assert not os.path.lexists(Path(address).parent)
    assert path.is_socket()


@pytest.mark.parametrize("name", ["a.sock", "missing/a.sock"])
def test_missing_socket_raises_the_usual_error(deep, name):
    with (
        socket.socket(socket.AF_UNIX) as client,
        pytest.raises(FileNotFoundError),
        system.socket_address(deep / name) as address,
    ):
        client.connect(address)


def test_short_path_is_its_own_address():
    with system.socket_address(Path("/run/node/a.sock")) as address:
        assert address == "/run/node/a.sock"
