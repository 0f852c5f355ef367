"""Keepers: nodes that retain messages for durable groups, and record which of them are done."""
