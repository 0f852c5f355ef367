"""Point-to-point frames, and large payloads sent in pieces."""
