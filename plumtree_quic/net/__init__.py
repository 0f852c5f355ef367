"""QUIC transport: mutually authenticated links to peers over one UDP socket.

Throughout this package, `now` is monotonic time in seconds.
"""
