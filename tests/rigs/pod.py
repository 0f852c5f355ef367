"""Runs the CLI as a pod's main process, with DNS records controlled by the test.

`python -m tests.rigs.pod node` is `plumtree-quic node`, except that names are resolved from the
file at $DNS_FILE: a JSON object that maps each name to its addresses. Other names do not resolve.
The file is read on every lookup, so a test can change it while the process runs.
`python -m tests.rigs.pod FILE.py` runs a script in the same way.
"""

import json
import os
import runpy
import socket
import sys
from pathlib import Path

from plumtree_quic.cli.main import run

_real_getaddrinfo = socket.getaddrinfo


def getaddrinfo(host, *args, **kwargs):
    try:
        socket.inet_pton(socket.AF_INET6 if ":" in host else socket.AF_INET, host)
        addresses = [host]
    except OSError:
        addresses = json.loads(Path(os.environ["DNS_FILE"]).read_text()).get(host, [])
    if not addresses:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
    return [result for each in addresses for result in _real_getaddrinfo(each, *args, **kwargs)]


if __name__ == "__main__":
    socket.getaddrinfo = getaddrinfo
    if sys.argv[1].endswith(".py"):
        sys.path.insert(0, str(Path(sys.argv[1]).parent))  # as `python FILE.py` does
        runpy.run_path(sys.argv[1], run_name="__main__")
    else:
        sys.exit(run(sys.argv[1:]))
