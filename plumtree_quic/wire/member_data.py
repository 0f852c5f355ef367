"""Encodes and decodes member data: application metadata, stored as JSON in a member's record."""

import json
import math
from collections.abc import Mapping
from typing import Any, NoReturn

from plumtree_quic.errors import ConfigError
from plumtree_quic.wire.signed import MAX_META_BYTES


def pack_data(data: Mapping[str, object]) -> bytes:
    """Encode `data` as a JSON object, or as b"" if it is empty.

    Raises:
        ConfigError: a value is not JSON-serializable, or the result exceeds MAX_META_BYTES.
    """
    if not data:
        return b""
    parts = []
    for name, value in data.items():
        try:
            item = {name: value}
            part = json.dumps(item, ensure_ascii=False, allow_nan=False, separators=(",", ":"))
            parts.append(part.encode()[1:-1])
        except (TypeError, ValueError, RecursionError) as error:
            raise ConfigError(f"member data {name!r:.80} cannot be written as JSON: {error}")
    packed = b"{" + b",".join(parts) + b"}"
    if len(packed) > MAX_META_BYTES:
        raise ConfigError(
            f"member data is {len(packed)} bytes of JSON, the limit is {MAX_META_BYTES}: "
            "set a value to None to remove it, or publish large values as messages"
        )
    return packed


def read_data(packed: bytes) -> dict[str, Any]:
    """Decode the output of `pack_data`, or return {} if it is malformed. Never raises."""
    if not packed:
        return {}
    try:
        data = json.loads(
            packed.decode(), parse_constant=_reject_constant, parse_float=_parse_finite
        )
    except ValueError, RecursionError:
        return {}
    return data if isinstance(data, dict) else {}


def _reject_constant(name: str) -> NoReturn:
    # Python accepts NaN and Infinity, but they are not valid JSON and browsers reject them.
    raise ValueError(f"{name} is not valid JSON")


def _parse_finite(text: str) -> float:
    number = float(text)
    return number if math.isfinite(number) else _reject_constant(text)
