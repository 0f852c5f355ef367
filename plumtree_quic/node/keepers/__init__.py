"""Connects keepers (proto/keepers/) to a node's store, RPC and member list."""
