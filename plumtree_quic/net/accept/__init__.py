"""Unauthenticated traffic: the packet filter, QUIC Retry and handshake rate limits."""
