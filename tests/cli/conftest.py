"""Fixtures for the command-line tests."""

import socket

import pytest

from tests.rigs import dns


@pytest.fixture(autouse=True)
def _no_dns_queries(monkeypatch):
    monkeypatch.setattr(socket, "getaddrinfo", dns.getaddrinfo)
