"""Connects the protocol of a queue group's replica to a node's subscriptions, RPC and tasks."""
