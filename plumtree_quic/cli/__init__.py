"""The `plumtree-quic` command-line interface."""
