"""Signing, admission of received frames, quotas and penalties."""
