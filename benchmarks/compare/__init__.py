"""Runs the same broadcast workload on plumtree-quic and on other encrypted messaging systems."""
