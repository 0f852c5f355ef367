"""Finding the ports of a process, with which `config check` recognizes a running node's own."""

import os
import socket
from unittest import mock

import pytest

from plumtree_quic.system import listening_ports

pytestmark = pytest.mark.linux


@pytest.mark.parametrize("is_hidden", [False, True])
def test_only_listening_sockets_count(monkeypatch, is_hidden):
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as client,
        monkeypatch.context() as patch,
    ):
        if is_hidden:
            patch.setattr(os, "readlink", mock.Mock(side_effect=PermissionError))
        ports = listening_ports(os.getpid(), "tcp")
        assert server.getsockname()[1] in ports
        assert client.getsockname()[1] not in ports


def test_unknown_process_has_no_ports():
    assert listening_ports(0, "udp") == set()
