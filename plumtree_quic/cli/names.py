"""Finds members by the short names that the tables of this command line show."""

from pathlib import Path

from plumtree_quic.admin.control_client import ask
from plumtree_quic.errors import ConfigError
from plumtree_quic.ids import NodeId


def has_name(node_id: str, name: str) -> bool:
    """Whether `name` is all of an identity, or its end after a "/" or "#"."""
    return node_id == name or (name != "" and node_id.endswith((f"/{name}", f"#{name}")))


def find_member(path: Path, name: str) -> str:
    """Return the identity of the member `name`, as the node at `path` knows it.

    Raises:
        ConfigError: no member has this name, or several have it.
    """
    if "://" in name:
        return NodeId.parse(name)
    members = [NodeId(each["node_id"]) for each in ask(path, {"op": "members"})["members"]]
    found = [each for each in members if has_name(each, name)]
    # All workers of a service have its name, and one may be alone.
    found = found or [each for each in members if has_name(each.identity, name)]
    if len(found) == 1:
        return str(found[0])
    if found:
        raise ConfigError(f"{name!r} may be {' or '.join(found[:5])}; give the whole identity")
    raise ConfigError(f"no member is called {name!r}; `plumtree-quic members` lists all")
