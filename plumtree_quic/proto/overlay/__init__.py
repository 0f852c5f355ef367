"""Neighbor selection: which members a node keeps links to."""
