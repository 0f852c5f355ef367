"""Limits, and the ACK and key update policies, shared by all QUIC engines."""

# Limits on unacknowledged data: bytes per stream, and packets per connection.
MAX_STREAM_BUFFER_BYTES = 4 * 1024 * 1024
MAX_SENT_PACKETS = 8_192
MAX_REASON_BYTES = 32  # maximum length of a close reason

# Keys are updated after this many packets or seconds, whichever comes first.
KEY_UPDATE_PACKETS = 1 << 20
KEY_UPDATE_S = 3_600.0

# Send an ACK immediately after this many packets or bytes, otherwise after ACK_DELAY_S. This saves
# wakeups at low rates and keeps the congestion window open at high rates (RFC 9000, section
# 13.2.2). The byte threshold is below the initial congestion window on loopback (two packets).
ACK_THRESHOLD_PACKETS = 8
ACK_THRESHOLD_BYTES = 24_000
# ACK_DELAY_S stays below the advertised max_ack_delay of 25 ms. If a packet arrives when an ACK is
# due within ACK_EARLY_S, that ACK is sent right away, which saves a separate wakeup.
ACK_DELAY_S = 0.023
ACK_EARLY_S = 0.009
# The same, if the node is awake for another link.
ACK_SWEEP_S = 0.002


def sanitize_reason(text: str) -> str:
    """Truncate a close reason and restrict it to printable ASCII, so it is safe to send and log."""
    return "".join(char if " " <= char <= "~" else "?" for char in text[:MAX_REASON_BYTES])
