"""Converts typed payloads to and from JSON, and rejects values that would not arrive intact."""
