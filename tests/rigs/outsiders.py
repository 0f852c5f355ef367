"""A process of another user, to see what a node lets it do.

Only root can start one. For other users it is a process of their own, which the node takes for
another user's.
"""

import asyncio
import json
import os
import sys

from plumtree_quic.admin import permissions as rights
from tests.rigs.waiting import WAIT_S

IS_ROOT = os.geteuid() == 0
UID = 61_001
# Groups that the tests' user can give files to. No other process here has the first one.
GROUP = 61_002 if IS_ROOT else os.getegid()
OTHER = 61_003

# Python and the package may lie where others cannot read them. So the process loads all first.
_PRELUDE = """
import asyncio, json, os, sys
import plumtree_quic.client.asynchronous, plumtree_quic.client.subscribers, plumtree_quic.node
from plumtree_quic import Client
from plumtree_quic.admin.control_client import ask, socket_path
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

    It can use `state_dir`, `Client`, `ask`, `socket_path` and `outcome`.
    """
    if not IS_ROOT:
        peer = rights.PeerUser(os.getuid() + 1, frozenset((group, *groups)))
        monkeypatch.setattr(rights, "get_peer_user", lambda _connection: peer)
    argument = json.dumps([str(state_dir), UID if IS_ROOT else 0, group, *groups])
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", _PRELUDE + code, argument, stdout=asyncio.subprocess.PIPE
    )
    printed, _ = await asyncio.wait_for(process.communicate(), WAIT_S)
    return json.loads(printed)
