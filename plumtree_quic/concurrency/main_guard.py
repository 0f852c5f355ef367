"""Keeps the processes of a `multiprocessing` pool from starting their parent's node again.

With the start methods "forkserver" (the default) and "spawn", a child imports the main module. An
unguarded node would join under the service's identity, and take its requests and jobs.
"""

import sys

from plumtree_quic.errors import LocalProtocolError

_CHILD_MAIN = "__mp_main__"


def check_not_importing_main() -> None:
    """Raise LocalProtocolError, in any thread, while multiprocessing imports the main module."""
    # The copy becomes `__main__` once it is imported. In the parent, the name is only an alias.
    copy = sys.modules.get(_CHILD_MAIN)
    if getattr(copy, "__name__", None) == _CHILD_MAIN and copy is not sys.modules.get("__main__"):
        raise LocalProtocolError(
            "multiprocessing is importing this program in a child process, which would start a "
            'second node; put the code that starts the node under `if __name__ == "__main__":`'
        )
