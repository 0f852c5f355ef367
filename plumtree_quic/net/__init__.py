"""QUIC transport: mutually authenticated links to peers over one UDP socket."""
