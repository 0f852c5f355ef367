"""Modules of release 0.1.0 that have moved are found by their old names."""

import importlib
import sys

import pytest

import plumtree_quic

NAMES = {
    "delegate": "ClusterEvent Delegate",
    "losses": "Loss LossWatch",
    "receipt": "Coverage Receipt",
    "renewal": "Renewal",
    "subscription": "Message Gap Subscription OrderedSubscription",
    "tracing": "Published Spans find_exporter make_provider flush",
    "views": "Member Peer Branch",
}


@pytest.mark.parametrize("module", NAMES)
def test_a_moved_module_has_its_released_names_and_says_where_it_is_now(module):
    name = f"plumtree_quic.{module}"
    sys.modules.pop(name, None)
    with pytest.warns(DeprecationWarning, match=f"{name} has moved to plumtree_quic") as told:
        found = importlib.import_module(name)
    assert all(hasattr(found, each) for each in NAMES[module].split())
    assert len(told) == 1


def test_the_driver_package_has_the_names_of_the_released_module():
    from plumtree_quic.driver import Counters, Driver, Sink, advertised_address

    assert all(map(callable, (Counters, Driver, Sink, advertised_address)))


def test_moved_names_are_the_public_ones():
    sys.modules.pop("plumtree_quic.subscription", None)
    with pytest.warns(DeprecationWarning, match="has moved"):
        found = importlib.import_module("plumtree_quic.subscription")
    assert found.Message is plumtree_quic.Message


def test_a_module_that_never_was_is_still_missing():
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("plumtree_quic.drivers")
