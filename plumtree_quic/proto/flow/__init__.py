"""End-to-end flow control (backpressure) and coverage (which members have a message)."""
