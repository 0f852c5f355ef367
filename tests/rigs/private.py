"""Policies and helpers for tests of private topics."""

import asyncio
import functools
import json
from types import SimpleNamespace

from plumtree_quic import PlumtreeConfig
from plumtree_quic.messages.keys import KeyReply
from plumtree_quic.testing import run_in_virtual_time
from tests.rigs import inside
from tests.rigs.site import ALLOW_ALL

# Stands in for the `Sealer` of a node whose policy has no private topics.
NO_PRIVATE_TOPICS = SimpleNamespace(has_private_topics=False, is_private=lambda _: False)


def read_rule(names, topics="pay.**", kind="allow"):
    """Return a rule for `read`. `names` is usually a string of letters."""
    identities = json.dumps([f"/node/{name}" for name in names])
    return f'[[{kind}]]\nidentities = {identities}\nmay = ["read"]\ntopics = ["{topics}"]\n'


def policy_text(readers, more=""):
    """Return a policy in which `readers` may read the private topics pay.**."""
    rule = read_rule(readers) if readers else ""
    return f'private_topics = ["pay.**", "hr.**"]\n{ALLOW_ALL}{rule}{more}'


def quiet_config(**settings):
    """Return a configuration with few probes, so that the lifetime of a key passes quickly."""
    return PlumtreeConfig.lan(
        probe_interval=10, suspicion_timeout=10, maintenance_interval=0, **settings
    )


def virtual(test):
    """Run an async test in virtual time."""

    @functools.wraps(test)
    def run(*arguments, **fixtures):
        run_in_virtual_time(test(*arguments, **fixtures))

    return run


def filter_frames(node, accept):
    """Drop a frame unless `accept(peer, frame)`. Return a function that undoes this."""
    admission = inside.driver(node).admission
    admit = admission.admit_frame
    admission.admit_frame = lambda link, peer, frame, now: (
        admit(link, peer, frame, now) if accept(peer, frame) else ()
    )
    return lambda: setattr(admission, "admit_frame", admit)


def drop_keys(node):
    """Keep all keys from reaching `node`. Return a function that undoes this."""
    return filter_frames(node, lambda _, frame: type(frame) is not KeyReply)


async def take_all(subscription, seconds=1.0):
    """Return what a subscription has received after `seconds`."""
    await asyncio.sleep(seconds)
    return [await anext(subscription) for _ in range(subscription.pending)]


def payloads(items):
    """Return each message's payload, and each gap's (first, last)."""
    return [getattr(item, "payload", None) or (item.first, item.last) for item in items]
