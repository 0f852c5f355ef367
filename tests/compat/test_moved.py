"""Modules that have moved since release 0.1.0 can still be imported by their old names."""

import importlib
import pickle
import sys
import typing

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
def test_moved_module_keeps_its_names_and_warns_with_the_new_path(module):
    name = f"plumtree_quic.{module}"
    sys.modules.pop(name, None)
    with pytest.warns(DeprecationWarning, match=f"{name} has moved to plumtree_quic") as warnings:
        found = importlib.import_module(name)
    assert [each for each in NAMES[module].split() if not hasattr(found, each)] == []
    assert len(warnings) == 1


def test_driver_package_exports_the_released_modules_names():
    from plumtree_quic.driver import Counters, Driver, Sink, advertised_address

    assert all(map(callable, (Counters, Driver, Sink, advertised_address)))


def test_moved_names_are_the_public_objects():
    sys.modules.pop("plumtree_quic.subscription", None)
    with pytest.warns(DeprecationWarning, match="has moved"):
        found = importlib.import_module("plumtree_quic.subscription")
    assert found.Message is plumtree_quic.Message


def test_request_that_was_pickled_in_its_old_module_still_loads():
    request = plumtree_quic.Request(b"coffee", headers={"size": "large"})
    # Protocol 2 has no length prefix before a module name.
    pickled = pickle.dumps(request, 2).replace(b".api.request\n", b".node.rpc.jobs\n")
    assert b".node.rpc.jobs" in pickled
    loaded = pickle.loads(pickled)
    assert (loaded, loaded.time_left) == (request, request.time_left)
    assert typing.get_type_hints(type(loaded))["origin"] is plumtree_quic.NodeId


def test_unknown_module_still_fails_to_import():
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("plumtree_quic.drivers")
