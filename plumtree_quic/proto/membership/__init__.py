"""Cluster membership and failure detection: SWIM with the Lifeguard extensions."""
