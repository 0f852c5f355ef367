"""Sans-I/O state machines for membership, overlay, broadcast and flow control."""
