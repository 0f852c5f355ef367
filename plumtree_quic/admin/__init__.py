"""Operator access to a running node: Unix sockets, HTTP server and metrics."""
