"""Lists the private aioquic methods that our engine overrides or calls.

If a new aioquic release renames one, our override would silently stop running; these tests fail
instead.
"""

import pytest
from aioquic import tls
from aioquic._crypto import HeaderProtection
from aioquic.quic.connection import QuicConnection
from aioquic.quic.crypto import CryptoPair
from aioquic.quic.recovery import QuicPacketRecovery
from aioquic.quic.stream import QuicStreamReceiver

from plumtree_quic.net.engine.aioquic.connection import GuardedConnection
from plumtree_quic.net.engine.aioquic.engine import AioquicEngine
from plumtree_quic.net.engine.aioquic.handshake import Handshake
from plumtree_quic.net.engine.aioquic.keys import PacketKeys
from plumtree_quic.net.engine.aioquic.reassembly import Reassembly
from plumtree_quic.net.engine.aioquic.recovery import Recovery
from plumtree_quic.net.engine.aioquic.tls import MutualTlsContext

pytestmark = pytest.mark.aioquic

METHODS = {
    tls.Context: """
        handle_message _handle_reassembled_message _check_certificate_verify_signature
        _client_handle_hello _client_handle_certificate_request _client_handle_certificate
        _client_handle_finished _server_handle_certificate _server_handle_finished _set_state
        _server_handle_hello _signature_algorithms_for_private_key
    """,
    QuicConnection: """
        _initialize _handle_ack_frame _handle_connection_close_frame _handle_crypto_frame
        _on_connection_limit_delivery _on_max_stream_data_delivery _get_or_create_stream
        _get_or_create_stream_for_send _parse_transport_parameters _receive_retry_packet
        _apply_transport_parameters _idle_timeout _payload_received
        _write_application _on_ack_delivery _update_traffic_key _replenish_connection_ids
        _confirm_handshake _flush_builder
    """,
    CryptoPair: "_update_key",
    HeaderProtection: "_mask",
    QuicPacketRecovery: """
        on_ack_received on_first_flight_rejected _detect_loss _in_persistent_congestion
        _on_packets_lost
    """,
    QuicStreamReceiver: "handle_frame",
}
OURS = {
    MutualTlsContext: tls.Context,
    GuardedConnection: QuicConnection,
    AioquicEngine: QuicConnection,
    Handshake: QuicConnection,
    PacketKeys: CryptoPair,
    Recovery: QuicPacketRecovery,
    Reassembly: QuicStreamReceiver,
}


@pytest.mark.parametrize(
    ("owner", "name"),
    [(owner, name) for owner, names in METHODS.items() for name in names.split()],
)
def test_required_aioquic_method_exists(owner, name):
    assert callable(getattr(owner, name))


@pytest.mark.parametrize(("ours", "parent"), OURS.items())
def test_every_overridden_private_method_is_listed(ours, parent):
    overridden = {
        name
        for name, method in vars(parent).items()
        if name in vars(ours) and name[0] == "_" != name[1] and callable(method)
    }
    assert overridden <= set(METHODS[parent].split())
