"""Shared maps: last-writer-wins maps, of which each member that opens one holds a copy."""
