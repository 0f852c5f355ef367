"""Connects queue groups (proto/groups/) to a node's subscriptions, RPC and member list."""
