"""node/ and admin/ use none of the driver's internals. This checks names, not types."""

import ast
from pathlib import Path

import pytest

PACKAGE = Path(__file__).parents[2] / "plumtree_quic"
INTERNALS = {"core", "endpoint", "admission", "signer", "keys", "dialer", "persistence"}
# Other objects have these attributes too, so they count only on something that is named "driver".
COMMON_NAMES = {"keys", "signer"}


def internals_in(source):
    return [
        ast.unparse(node)
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Attribute)
        and node.attr in INTERNALS
        and (node.attr not in COMMON_NAMES or is_driver(node.value))
    ]


def is_driver(node):
    return ast.unparse(node).removesuffix("()").endswith("driver")


@pytest.mark.slow
@pytest.mark.parametrize("package", ["node", "queues", "maps", "pubsub", "rpc", "runtime", "admin"])
def test_package_uses_no_internals_of_the_driver(package):
    uses = {path: internals_in(path.read_text()) for path in (PACKAGE / package).rglob("*.py")}
    assert uses
    assert {path: found for path, found in uses.items() if found} == {}


@pytest.mark.parametrize("source", ["alias.core", "self._driver.keys", "state.driver().signer"])
def test_use_of_an_internal_is_detected(source):
    assert internals_in(source) == [source]
