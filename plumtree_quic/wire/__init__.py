"""The wire codec: encodes and strictly validates the frames defined in `messages`.

A frame body is a type byte followed by that type's fields. Infrequent frames are msgpack arrays,
while bundles and announcements have custom layouts. Decoders check the type, range and count of
every field and raise `WireError` on a violation. Fields appended by a newer minor version are
ignored, but signed objects keep them in `raw` so that relays forward them.

Layout of signed objects (lengths are big-endian)::

    bundle   u16 header length | header (msgpack array) | u16 signature length | signature | body
    record   msgpack [ signed part (bin), signature (bin) ]
    update   same as a record

A bundle's body holds ``varint topic index | varint length | payload`` for each message, optionally
compressed as one zstd frame. Varints are QUIC's (RFC 9000, section 16).
"""

from plumtree_quic.config.arguments import TOPIC_BYTES_MAX
from plumtree_quic.ids import check_text
from plumtree_quic.wire.bundles import (
    TOPICS_MAX,
    build_bundle,
    headers_of,
    open_bundle,
    open_chunk,
    parse_bundle,
)
from plumtree_quic.wire.calls import (
    CALL_SECONDS_MAX,
    HANDLER_BYTES_MAX,
    HANDLERS_BYTES_MAX,
    PIECE_BYTES,
    CallPayload,
    check_handler_name,
    pack_call,
    pack_large,
    pack_refusal,
    read_call,
    read_large,
    read_refusal,
)
from plumtree_quic.wire.frames import (
    CERTIFICATES_FRAME_BYTES_MAX,
    CERTIFICATES_PER_REQUEST_MAX,
    COVERAGE_KEYS_MAX,
    COVERAGE_MS_MAX,
    COVERAGE_ROUND_MAX,
    HELLO_BYTES_MAX,
    RECORDS_FRAME_BYTES_MAX,
    decode,
    decode_datagram,
    encode,
    pack_failure,
    read_failure,
)
from plumtree_quic.wire.headers import (
    HEADERS_BYTES_MAX,
    RUN_BYTES,
    HeaderRun,
    pack_headers,
    read_headers,
)
from plumtree_quic.wire.member_data import pack_data, read_data
from plumtree_quic.wire.origins import ORIGINS_PER_LINK_MAX, LinkDecoder, LinkEncoder
from plumtree_quic.wire.signed import (
    CERTIFICATE_BYTES_MAX,
    RECORD_BYTES_MAX,
    UPDATE_BYTES_MAX,
    SigningArgs,
    build_record,
    build_update,
    pack_record,
    parse_record,
)
from plumtree_quic.wire.traces import (
    TRACE_BYTES,
    TRACE_SAMPLED,
    is_sampled,
    pack_trace,
    traceparent,
    traces_of,
)
from plumtree_quic.wire.values import (
    BUNDLE_BYTES_MAX,
    BUNDLE_MESSAGES_MAX,
    CHUNKS_MAX,
    EPOCH_MAX,
    FRAME_BYTES_MAX,
    INCARNATION_MAX,
    ITEMS_MAX,
    MAJOR,
    MESSAGE_BYTES_MAX,
    MILLISECONDS_MAX,
    MINOR,
    NESTING_MAX,
    PAYLOAD_BYTES_MAX,
    RANGES_MAX,
    SEQ_MAX,
    SIGNATURE_BYTES_MAX,
    VERSIONS,
    varint,
)

__all__ = [
    "BUNDLE_BYTES_MAX",
    "BUNDLE_MESSAGES_MAX",
    "CALL_SECONDS_MAX",
    "CERTIFICATES_FRAME_BYTES_MAX",
    "CERTIFICATES_PER_REQUEST_MAX",
    "CERTIFICATE_BYTES_MAX",
    "CHUNKS_MAX",
    "COVERAGE_KEYS_MAX",
    "COVERAGE_MS_MAX",
    "COVERAGE_ROUND_MAX",
    "EPOCH_MAX",
    "FRAME_BYTES_MAX",
    "HANDLERS_BYTES_MAX",
    "HANDLER_BYTES_MAX",
    "HEADERS_BYTES_MAX",
    "HELLO_BYTES_MAX",
    "INCARNATION_MAX",
    "ITEMS_MAX",
    "MAJOR",
    "MESSAGE_BYTES_MAX",
    "MILLISECONDS_MAX",
    "MINOR",
    "NESTING_MAX",
    "ORIGINS_PER_LINK_MAX",
    "PAYLOAD_BYTES_MAX",
    "PIECE_BYTES",
    "RANGES_MAX",
    "RECORDS_FRAME_BYTES_MAX",
    "RECORD_BYTES_MAX",
    "RUN_BYTES",
    "SEQ_MAX",
    "SIGNATURE_BYTES_MAX",
    "TOPICS_MAX",
    "TOPIC_BYTES_MAX",
    "TRACE_BYTES",
    "TRACE_SAMPLED",
    "UPDATE_BYTES_MAX",
    "VERSIONS",
    "CallPayload",
    "HeaderRun",
    "LinkDecoder",
    "LinkEncoder",
    "SigningArgs",
    "build_bundle",
    "build_record",
    "build_update",
    "check_handler_name",
    "check_text",
    "decode",
    "decode_datagram",
    "encode",
    "headers_of",
    "is_sampled",
    "open_bundle",
    "open_chunk",
    "pack_call",
    "pack_data",
    "pack_failure",
    "pack_headers",
    "pack_large",
    "pack_record",
    "pack_refusal",
    "pack_trace",
    "parse_bundle",
    "parse_record",
    "read_call",
    "read_data",
    "read_failure",
    "read_headers",
    "read_large",
    "read_refusal",
    "traceparent",
    "traces_of",
    "varint",
]
