"""End-to-end flow control and coverage: how far each receiver has got."""
