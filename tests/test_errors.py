"""Errors share one base class and survive pickling between processes."""

import pickle

import pytest

import plumtree_quic
from plumtree_quic import NotCovered, PlumtreeError, QueueTimeout, RemoteError, TimedOut, errors


def test_all_errors_derive_from_plumtree_error():
    for name in errors.__all__:
        assert issubclass(getattr(errors, name), PlumtreeError)


def test_only_timeouts_are_timeout_errors():
    classes = [getattr(errors, name) for name in errors.__all__]
    timeouts = [each for each in classes if issubclass(each, TimedOut)]
    assert [each for each in classes if issubclass(each, TimeoutError)] == timeouts


def test_module_exports_every_error_that_the_package_exports():
    assert set(plumtree_quic.__all__) & vars(errors).keys() <= set(errors.__all__)


@pytest.mark.parametrize(
    "error",
    [
        TimedOut("no reply"),
        QueueTimeout("no slot"),
        NotCovered("1 of 2", ("spiffe://test/node/b",)),
        RemoteError("spiffe://test/node/b", "ValueError", "no such item"),
        RemoteError("spiffe://test/node/b", "ValueError", "no such item", "price"),
    ],
)
def test_error_survives_pickling(error):
    copy = pickle.loads(pickle.dumps(error))
    assert type(copy) is type(error)
    assert str(copy) == str(error)
    assert vars(copy) == vars(error)


@pytest.mark.parametrize(
    ("text", "escaped", "as_ascii"),
    [
        ("it's plain", "it's plain", "it's plain"),
        ("a\nb\x1b[2J", r"a\nb\x1b[2J", r"a\nb\x1b[2J"),
        ("\u202e\udc80", r"\u202e\udc80", r"\u202e\udc80"),
        ("é\\", "é\\", r"\xe9\\"),
    ],
)
def test_escape(text, escaped, as_ascii):
    assert errors.escape(text) == escaped
    assert errors.escape(text, ascii_only=True) == as_ascii
