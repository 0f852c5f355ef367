"""Connects shared maps (proto/maps/) to a node's broadcasts, RPC and state directory."""
