"""A deterministic simulator: clusters of real drivers on a simulated network, in virtual time."""

import logging

# Simulated nodes log like real ones. Without a handler, Python would print their warnings.
logging.getLogger("plumtree_quic").addHandler(logging.NullHandler())
