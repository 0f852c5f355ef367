"""Exchanges the keys of private topics with peers."""
