"""Creates connections: `dial` for the client side and `accept` for the server side."""

from typing import Any

from aioquic import tls
from aioquic.quic import connection as quic
from aioquic.quic.configuration import QuicConfiguration
from cryptography import x509

from plumtree_quic.net.engine import (
    CONNECTION_ID_BYTES,
    HANDSHAKE_PACKET_BYTES,
    EngineSettings,
    HandshakePolicy,
    SelectEngine,
)
from plumtree_quic.net.engine.aioquic import congestion
from plumtree_quic.net.engine.aioquic.engine import AioquicEngine
from plumtree_quic.net.engine.aioquic.handshake import Handshake
from plumtree_quic.net.engine.aioquic.tls import ALPN, ALPN_INSPECT
from plumtree_quic.security.pki.credentials import Credentials


def dial(
    policy: HandshakePolicy, *, settings: EngineSettings, select_engine: SelectEngine | None = None
) -> AioquicEngine:
    """Create the client side of a connection. Call `connect` on it next.

    `select_engine` is called when the handshake completes. Without it, aioquic is used.
    """
    configuration = _configuration(policy.credentials, settings, is_client=True)
    return _create(select_engine, configuration=configuration, settings=settings, policy=policy)


def accept(
    policy: HandshakePolicy,
    *,
    settings: EngineSettings,
    original_destination_cid: bytes,
    retry_source_cid: bytes | None,
    select_engine: SelectEngine | None = None,
) -> AioquicEngine:
    """Create the server side of a connection, after a Retry has validated the client's address."""
    return _create(
        select_engine,
        configuration=_configuration(policy.credentials, settings, is_client=False),
        settings=settings,
        policy=policy,
        original_destination_connection_id=original_destination_cid,
        retry_source_connection_id=retry_source_cid,
    )


def _create(select_engine: SelectEngine | None, **kwargs: Any) -> AioquicEngine:
    return (
        AioquicEngine(**kwargs)
        if select_engine is None
        else Handshake(select_engine=select_engine, **kwargs)
    )


def _configuration(
    credentials: Credentials, settings: EngineSettings, *, is_client: bool
) -> QuicConfiguration:
    protocols = [ALPN, ALPN_INSPECT]
    if is_client:
        protocols.remove(ALPN if settings.inspect_only else ALPN_INSPECT)
    return QuicConfiguration(
        is_client=is_client,
        alpn_protocols=protocols,
        certificate=credentials.leaf,
        certificate_chain=[x509.load_der_x509_certificate(der) for der in credentials.chain_der],
        private_key=credentials.key,
        connection_id_length=CONNECTION_ID_BYTES,
        idle_timeout=settings.idle_timeout_s,
        initial_rtt=settings.initial_rtt_s,
        max_data=settings.connection_window_bytes,
        max_stream_data=settings.stream_window_bytes,
        max_datagram_size=HANDSHAKE_PACKET_BYTES,
        congestion_control_algorithm=congestion.NAME,
        max_datagram_frame_size=65_535,
        cipher_suites=[
            tls.CipherSuite.TLS_AES_128_GCM_SHA256,
            tls.CipherSuite.TLS_AES_256_GCM_SHA384,
            tls.CipherSuite.TLS_CHACHA20_POLY1305_SHA256,
        ],
        supported_versions=[quic.QuicProtocolVersion.VERSION_1],
        migrate_to_preferred_address=False,
        # SNI would reveal the peer's name in cleartext, and the certificate check does not need it.
        server_name=None,
        quic_logger=None,
        secrets_log_file=None,
    )
