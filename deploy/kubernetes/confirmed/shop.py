"""The queue that the API and the workers share. It must match the keepers' PLUMTREE_KEEP_FOR."""

import os

from plumtree_quic import Queue

NODES = f"/{os.environ['POD_NAMESPACE']}/node"

CHARGES = Queue(
    "charges",
    bytes,
    publishers=f"{NODES}/web",
    workers=f"{NODES}/billing",
    keepers=f"{NODES}/keeper",
    group="billing",
)
