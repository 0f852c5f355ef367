"""Serves the calls of local clients on the node's shared maps."""

import contextlib
import json
from typing import Any

from plumtree_quic.api.maps import TEXT_MARK, check_value_size
from plumtree_quic.client.protocol.frames import ClientFrame
from plumtree_quic.config.arguments import check_timeout
from plumtree_quic.errors import ConfigError, WireError, quote
from plumtree_quic.maps.copy import MapCopy
from plumtree_quic.messages.maps import MapItems
from plumtree_quic.node import Node
from plumtree_quic.node.node import runtime_of
from plumtree_quic.wire.maps import pack_items, read_items


def _copy_of(node: Node, fields: dict[str, Any]) -> MapCopy:
    if (sync := runtime_of(node).maps.by_name.get(fields["name"])) is None:
        raise ConfigError(
            f"the node has not opened map {quote(fields['name'])}: start it with --map, or call "
            "its shared_map()"
        )
    return sync.copy


async def get(node: Node, _number: int, fields: dict[str, Any], _payload: bytes) -> ClientFrame:
    """Return one value. With "wait", first wait that many seconds for the map to be ready."""
    copy = _copy_of(node, fields)
    if "wait" in fields:
        await copy.wait_ready(check_timeout(fields["wait"]))
    key = fields["key"]
    if (value := copy.values().get(key)) is None:
        return {"found": False}, b""
    return {"found": True, "author": copy.author_of(key), "time": copy.time_of(key)}, value


async def changes(node: Node, _number: int, fields: dict[str, Any], _payload: bytes) -> ClientFrame:
    """Return the page after "cursor". With "wait", wait that many seconds for a change."""
    copy = _copy_of(node, fields)
    cursor = fields.get("cursor", [])
    if "wait" not in fields:
        copy.values()  # raises MapNotReady
    page = await copy.changes(cursor, check_timeout(fields.get("wait", 0.0)))
    result = {"cursor": page.cursor, "reset": page.is_reset, "more": page.has_more}
    return result, pack_items(page.items)


def _read_items(payload: bytes) -> MapItems:
    try:
        return read_items(payload)
    except WireError as error:
        raise ConfigError(f"invalid map entries: {error}")


async def write(node: Node, _number: int, fields: dict[str, Any], payload: bytes) -> ClientFrame:
    """Apply the entries in the payload. The node assigns their versions."""
    values = {key: None if each.is_deleted else each.value for key, each in _read_items(payload)}
    await _copy_of(node, fields).write(values, fields.get("timeout", 10.0))
    return {}, b""


async def update(node: Node, _number: int, fields: dict[str, Any], payload: bytes) -> ClientFrame:
    """Apply all of the entries in the payload or none, as "mode" says. See docs/wire.md."""
    copy = _copy_of(node, fields)
    mode = fields["mode"]
    timeout_s = check_timeout(fields.get("timeout", 10.0))
    if mode not in ("put", "default", "replace", "rewrite"):
        raise ConfigError(f"unknown mode {mode!r:.40}")
    await copy.wait_ready(timeout_s)
    # Nothing yields from here until the copy has changed, so no other write comes in between.
    values: dict[str, bytes | None] = {}
    for key, entry in _read_items(payload):
        value = _as_typed(copy, key, entry.value) if entry.version == TEXT_MARK else entry.value
        values[key] = None if entry.is_deleted else value
    if mode == "replace":
        values |= {key: None for key in copy.values() if key not in values}
    elif mode == "rewrite":
        entries = copy.state.entries | copy.state.evicted.entries
        if missing := values.keys() - entries.keys():
            raise ConfigError(f"key {quote(min(missing))} is not set")
        values = {key: copy.values().get(key) for key in values or entries}
    await copy.write(values, timeout_s, is_default=mode == "default", is_rewrite=mode == "rewrite")
    return {"count": len(values)}, b""


def _as_typed(copy: MapCopy, key: str, text: bytes) -> bytes:
    """Return `text` as a JSON string, unless the map's type accepts it as it is."""
    if copy.types.error_of(key, text):
        with contextlib.suppress(UnicodeDecodeError):
            text = json.dumps(text.decode(), ensure_ascii=False).encode()
    return check_value_size(key, text)
