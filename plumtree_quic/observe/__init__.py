"""The released name of `plumtree_quic.node.observe`, for programs that import it."""

import sys

from plumtree_quic.node.observe import measures

__all__ = ["measures"]

# `import plumtree_quic.observe.measures` finds the module here.
sys.modules[f"{__name__}.measures"] = measures
