"""node/ and admin/ use the driver only through a small, shallow interface.

A path is a chain of attributes on a `Driver`, such as `driver.leave` or `driver.trust.is_trusted`.
Handing `driver.publisher` to the broadcaster is a single path, so a second limit counts operations:
every attribute that is used on the driver or on any of its components, however that was obtained.
"""

import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow  # mypy checks most of the package

SURVEY = Path(__file__).parents[1] / "rigs" / "attribute_paths.py"
UNTYPED = "<untyped>"  # how the survey ends a path that it cannot follow

PACKAGES = ("plumtree_quic.node", "plumtree_quic.admin")
MAX_PATHS = 40
MAX_OPERATIONS = 107
MAX_DEPTH = 2
INTERNALS = ("core", "endpoint", "admission", "signer", "keys", "dialer", "persistence")

# What the interface returns. Reading an attribute of one of these is not an operation.
DATA_CLASSES = (
    # Values and snapshots.
    "AppData Audience DriverSnapshot EngineChoice Intervals JoinProgress LinkSnapshot MemberState "
    "NodeId PlumtreeError Policy Record ScopeSnapshot StoredBundle TreeSnapshot "
    # Handles for one member, key, link, lease or transfer.
    "IncomingTransfer Lease LinkProtocol MemberInfo TopicKey"
)

PREAMBLE = """
from collections.abc import Callable
from typing import Any, cast

from plumtree_quic.driver.driver import Driver
from plumtree_quic.driver.publish.publisher import Publisher
from plumtree_quic.node.state import NodeState
"""
TOO_DEEP = "core.table.known_count is more than 2 levels deep"
# The source of a module, and the problem that it must cause.
VIOLATIONS = {
    "direct": ("def f(driver: Driver): driver.core.table.known_count()", TOO_DEEP),
    "call": ("def f(state: NodeState): state.driver().core.table.known_count()", TOO_DEEP),
    "variable": ("def f(d: Driver):\n c = d.core\n t = c.table\n t.known_count()", TOO_DEEP),
    "container": ("def f(d: Driver): [each.known_count() for each in [d.core.table]]", TOO_DEEP),
    "callback": ("def f(get: Callable[[], Driver]): get().core.table.known_count()", TOO_DEEP),
    "optional": ("def f(d: Driver | None): d and d.core.table.known_count()", TOO_DEEP),
    "attribute": (
        "class C:\n"
        " def __init__(self, d: Driver) -> None: self._x = d.core\n"
        " def f(self) -> int: return self._x.table.known_count()",
        TOO_DEEP,
    ),
    "result": (
        "def f(d: Driver): d.publisher.flow.window().is_writable(0)",
        "publisher.flow.window.is_writable is more than 2 levels deep",
    ),
    "core": ("def f(d: Driver): d.core.peers()", "core.peers is internal"),
    "value": ("def f(d: Driver): d.policy.allow.count", "policy.allow.count is more than 2"),
    "getattr": ("def f(d: Driver): getattr(d, 'core')", f"{UNTYPED} cannot be checked"),
    "cast": ("def f(d: Driver): cast(Any, d.drain)", f"drain.{UNTYPED} cannot be checked"),
    "any": ("def f(d: Driver):\n x: Any = d\n x.core.table", f"core.{UNTYPED} cannot be checked"),
    "too_many_paths": (
        "def f(d: Driver): d.perform, d.on_timer, d.pause_peer, d.schedule_turn",
        f"more than {MAX_PATHS} paths",
    ),
    "too_many_operations": (
        "def f(p: Publisher): p.flush, p.advance, p.restart, p.wake",
        f"more than {MAX_OPERATIONS} operations",
    ),
}


def survey():
    arguments = {
        "packages": PACKAGES,
        "extra_modules": {
            f"bad_{name}": PREAMBLE + source for name, (source, _) in VIOLATIONS.items()
        },
        "data_classes": DATA_CLASSES.split(),
    }
    output = subprocess.check_output(
        [sys.executable, "-P", SURVEY], input=json.dumps(arguments).encode()
    )
    return json.loads(output)


def problems(paths, operations):
    found = []
    for path, places in (*paths, *operations):
        name = ".".join(path)
        if UNTYPED in path:
            found.append(f"{name} cannot be checked: {places}")
        elif len(path) > MAX_DEPTH:
            found.append(f"{name} is more than {MAX_DEPTH} levels deep: {places}")
        elif path[0] in INTERNALS:
            found.append(f"{name} is internal: {places}")
    if len(paths) > MAX_PATHS:
        found.append(f"more than {MAX_PATHS} paths: {names_of(paths)}")
    if len(operations) > MAX_OPERATIONS:
        found.append(f"more than {MAX_OPERATIONS} operations: {names_of(operations)}")
    return found


def names_of(uses):
    return sorted(".".join(path) for path, _ in uses)


def test_node_and_admin_stay_within_the_interface_and_violations_are_detected():
    """This is a single test, because each worker would run a shared fixture again."""
    result = survey()
    # A type error could hide an access.
    assert result["errors"] == []
    assert problems(**result["alone"]) == []
    for name, (_, expected) in VIOLATIONS.items():
        found = problems(**result["with"][f"bad_{name}"])
        assert any(problem.startswith(expected) for problem in found), (name, found)
