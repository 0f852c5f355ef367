"""Runs a process as another user, to test what a node allows it to do.

Only root can switch users. Otherwise the process runs as the current user, and the node is patched
to see a different one.
"""

import asyncio
import json
import os
import sys

from plumtree_quic.admin import permissions
from tests.rigs.waiting import WAIT_S

IS_ROOT = os.geteuid() == 0
UID = 61_001
# GROUP is one that the current user can assign files to. Under root, no other process has it.
GROUP = 61_002 if IS_ROOT else os.getegid()
OTHER = 61_003

# The other user may be unable to read Python or the checkout. So import all that clients load on
# demand, and then disable imports, which makes the outcome the same wherever the checkout is.
_PRELUDE = """
import asyncio, importlib, json, os, pkgutil, sys
import plumtree_quic.api, plumtree_quic.client, plumtree_quic.observe.health
from plumtree_quic import Client
from plumtree_quic.admin.control_client import send_request, socket_path
for package in (plumtree_quic.api, plumtree_quic.client):
    for module in pkgutil.walk_packages(package.__path__, package.__name__ + "."):
        importlib.import_module(module.name)
sys.meta_path[:] = [importlib.machinery.BuiltinImporter, importlib.machinery.FrozenImporter]
state_dir, uid, *gids = json.loads(sys.argv[1])
if uid:
    os.setgroups(gids[1:])
    os.setgid(gids[0])
    os.setuid(uid)

def outcome(call, *arguments, **options):
    try:
        call(*arguments, **options)
    except Exception as error:
        return f"{type(error).__name__}: {error}"
    return "done"

"""


async def run(monkeypatch, code, state_dir, *, group=UID, groups=()):
    """Run code as another user with these groups. Return the JSON that it prints.

    The code can use `state_dir`, `Client`, `send_request`, `socket_path` and `outcome`.
    """
    if not IS_ROOT:
        peer = permissions.PeerUser(os.getuid() + 1, frozenset((group, *groups)))
        monkeypatch.setattr(permissions, "get_peer_user", lambda _connection: peer)
    argument = json.dumps([str(state_dir), UID if IS_ROOT else 0, group, *groups])
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", _PRELUDE + code, argument, stdout=asyncio.subprocess.PIPE
    )
    printed, _ = await asyncio.wait_for(process.communicate(), WAIT_S)
    return json.loads(printed)
