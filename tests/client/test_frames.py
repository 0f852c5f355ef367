"""Errors that cross the socket between a node and a program, and how a program finds the socket."""

import json
from pathlib import Path

import pytest

from plumtree_quic import errors
from plumtree_quic.client.frames import control_socket_path, pack_error, sockets_in, unpack_error
from plumtree_quic.config.arguments import NegativeTimeout

MADE = {
    "NotCovered": errors.NotCovered("1 of 2 had it", ("spiffe://test/node/b",)),
    "RemoteError": errors.RemoteError("spiffe://test/node/b", "ValueError", "no", "price"),
}


@pytest.mark.parametrize("name", errors.__all__)
def test_a_program_gets_the_error_that_the_node_raised(name):
    error = MADE.get(name) or getattr(errors, name)("what happened")
    got = unpack_error(json.loads(json.dumps(pack_error(error))))
    assert type(got) is type(error)
    assert (str(got), vars(got)) == (str(error), vars(error))


def test_an_error_without_a_public_class_comes_as_the_nearest_one():
    assert type(unpack_error(pack_error(NegativeTimeout("late")))) is errors.TimedOut
    assert type(unpack_error(pack_error(KeyError("handler")))) is errors.ConfigError
    assert type(unpack_error(["OfALaterVersion", "what"])) is errors.PlumtreeError
    assert type(unpack_error(["RemoteError", "other", "arguments"])) is errors.PlumtreeError


def test_a_state_directory_that_vanishes_while_it_is_searched_has_no_more_sockets(
    tmp_path, monkeypatch
):
    def vanish(_self, _pattern):
        raise FileNotFoundError
        yield

    monkeypatch.setattr(Path, "glob", vanish)
    assert sockets_in(tmp_path) == [control_socket_path(tmp_path)]
