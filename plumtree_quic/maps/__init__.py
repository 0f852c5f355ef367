"""Connects shared maps (maps/protocol/) to a node's broadcasts, RPC and state directory."""
