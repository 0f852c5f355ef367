"""Plumtree broadcast: one spanning tree per origin, with lazy repair and anti-entropy."""
