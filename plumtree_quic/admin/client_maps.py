"""Serves the calls of local clients on the node's shared maps."""

from typing import Any

from plumtree_quic.client.frames import ClientFrame
from plumtree_quic.config.arguments import check_timeout
from plumtree_quic.errors import ConfigError, WireError, quote
from plumtree_quic.node import Node
from plumtree_quic.node.maps.copy import MapCopy
from plumtree_quic.node.node import map_copies_of
from plumtree_quic.wire.maps import pack_items, read_items


def _copy_of(node: Node, fields: dict[str, Any]) -> MapCopy:
    if (copy := map_copies_of(node).get(fields["name"])) is None:
        raise ConfigError(
            f"the node has not opened map {quote(fields['name'])}: start it with --map, or call "
            "its shared_map()"
        )
    return copy


async def get(node: Node, _number: int, fields: dict[str, Any], _payload: bytes) -> ClientFrame:
    """Return one value. With "wait", first wait that many seconds for the map to be ready."""
    copy = _copy_of(node, fields)
    if "wait" in fields:
        await copy.wait_ready(check_timeout(fields["wait"]))
    value = copy.values().get(fields["key"])
    return {"found": value is not None}, value or b""


async def changes(node: Node, _number: int, fields: dict[str, Any], _payload: bytes) -> ClientFrame:
    """Return the page after "cursor". With "wait", wait that many seconds for a change."""
    copy, cursor = _copy_of(node, fields), fields.get("cursor", [])
    if "wait" not in fields:
        copy.values()  # raises MapNotReady
    page = await copy.changes(cursor, check_timeout(fields.get("wait", 0.0)))
    result = {"cursor": page.cursor, "reset": page.is_reset, "more": page.has_more}
    return result, pack_items(page.items)


async def write(node: Node, _number: int, fields: dict[str, Any], payload: bytes) -> ClientFrame:
    """Apply the entries in the payload. The node assigns their versions."""
    try:
        items = read_items(payload)
    except WireError as error:
        raise ConfigError(f"invalid map entries: {error}")
    values = {key: None if entry.is_deleted else entry.value for key, entry in items}
    await _copy_of(node, fields).write(values, fields.get("timeout", 10.0))
    return {}, b""
