"""Resolves the short member names shown in CLI tables to node IDs."""

from pathlib import Path

from plumtree_quic.admin.control_client import send_request
from plumtree_quic.errors import ConfigError
from plumtree_quic.ids import NodeId


def matches_name(node_id: str, name: str) -> bool:
    """Return whether `name` is all of `node_id`, or everything after a "/" or "#" in it."""
    return node_id == name or (name != "" and node_id.endswith((f"/{name}", f"#{name}")))


def find_member(path: Path, name: str) -> str:
    """Resolve `name` to a member's node ID by asking the node whose control socket is at `path`.

    Raises:
        ConfigError: the name is unknown or ambiguous.
    """
    if "://" in name:
        return NodeId.parse(name)
    response = send_request(path, {"op": "members"})
    members = [NodeId(member["node_id"]) for member in response["members"]]
    matches = [member for member in members if matches_name(member, name)]
    # If nothing matches, compare again without the "#instance" suffix that distinguishes processes
    # that share a certificate.
    matches = matches or [member for member in members if matches_name(member.identity, name)]
    if len(matches) == 1:
        return str(matches[0])
    if matches:
        raise ConfigError(f"{name!r} is ambiguous ({', '.join(matches[:5])}); use the full node ID")
    raise ConfigError(f"no member is named {name!r}; see `plumtree-quic members`")
