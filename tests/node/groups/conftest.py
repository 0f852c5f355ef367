"""Fixtures for the tests of queue groups."""

import pytest

from tests.rigs.workers import Worker

OPTIONS = {"plain": {"durable": False}, "default": {}, "durable": {"durable": True}}


@pytest.fixture(params=["plain", "default"])
def group_kind(request, monkeypatch):
    """Run a test with each kind of group as the default for `Worker`.

    A default group alone would hide the replicas' faults, since publishers offer a lost job again.
    """
    monkeypatch.setattr(Worker, "defaults", Worker.defaults | OPTIONS[request.param])
    return request.param
