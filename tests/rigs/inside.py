"""The one place through which tests reach into a running node.

When the classes of a node change, these functions change with them, and the tests stay.
"""

import asyncio


def driver(node):
    """Runs the node's socket and timer, and carries out what the core decides."""
    return node._lifecycle.parts.driver


def core(node):
    """Decides for the node."""
    return driver(node).core


def endpoint(node):
    """Holds the node's links."""
    return driver(node).endpoint


def links(node):
    return endpoint(node).links()


def link(node, peer):
    """The link on which the node sends to `peer` now, or None."""
    return endpoint(node).link(peer)


# --- parts of a node ----------------------------------------------------------------------------


def quic(node):
    """Credentials and cluster name."""
    return node._quic


def renewal(node):
    """Reads certificates and policies again when their files change."""
    return node._lifecycle._reloader


def store(node):
    return node._lifecycle.store


def readers(node):
    """The node's subscriptions."""
    return node._lifecycle.parts.delivery.subscriptions


def reading(node):
    """Hands messages to the subscriptions."""
    return node._lifecycle.parts.delivery


def events(node):
    """Tells the application what happens in the cluster."""
    return node._lifecycle.events


def peer_waiters(node):
    """Calls that wait for a link or for a member."""
    return node._lifecycle.peer_waiters.futures


def direct(node):
    """Sends messages to single peers, and waits for their replies."""
    return node._lifecycle.direct


def requests(node):
    """Asks the handlers of members."""
    return node._lifecycle.requests


def handlers(node):
    """Answers requests with the application's functions."""
    return node._lifecycle.handlers


def status(node):
    """Counts what went wrong lately, and judges the node's health by it."""
    return node._lifecycle.parts.status


# --- parts of a driver --------------------------------------------------------------------------


def publisher(node):
    """Numbers the node's messages and sends large ones piece by piece."""
    return driver(node).publisher


def pressure(node):
    """Knows which links are full, and which peers must wait for that."""
    return driver(node)._backpressure


def author(node):
    """Signs for the node, and knows its epoch."""
    return driver(node).signer


def keys(node):
    """What the node signs with, and verifies signatures of others with."""
    return driver(node).keys


def accounts(node):
    """Remembers what each peer has sent lately, and its strikes."""
    return driver(node).penalties.accounts


def may_return(node, other):
    """Whether the node would take a new link with the other one now."""
    return accounts(node).may_connect(other.id.identity, keys(other).signer.key_id, now(node))


def pardon(node):
    """End all bans of the node."""
    for record in accounts(node)._records.values():
        record.banned_until = now(node)


def policy(node):
    """Says who may join, relay and publish."""
    return driver(node).admission.policy


def dialler(node):
    """Finds and dials seeds and members, and knows why dials failed."""
    return driver(node).dialer


def names_sought(node):
    """The names that the node looks up now."""
    return driver(node).dialer._resolver._callers


def farewell(node):
    """Finds out which members have the node's messages."""
    return driver(node).drain


def reach(node):
    """Finds out whether members can be dialled at the addresses that they advertise."""
    return driver(node).reachability


# --- parts of an endpoint -----------------------------------------------------------------------


def pairs(endpoint):
    """The links with each peer, by peer."""
    return endpoint._peer_links.by_peer


def connector(endpoint):
    """Makes links."""
    return endpoint._connector


def greeter(endpoint):
    """Makes and judges hellos."""
    return endpoint._hello


def wishes(endpoint):
    """Knows which peers the node wants links with, and when to dial them again."""
    return endpoint._reconnector


def strangers(endpoint):
    """Holds links whose handshake is not complete."""
    return endpoint._acceptor


def trust(endpoint):
    """Judges links again when certificates or clocks change."""
    return endpoint._revalidator


def relief(endpoint):
    """Replaces links whose large packets do not arrive any more."""
    return endpoint._black_holes


def lane_out(link, lane):
    """The stream on which a link sends the frames of a lane."""
    return link._sending._lanes[lane]


# --- parts of a core ----------------------------------------------------------------------------


def swim(core):
    """Decides who is a member, and who is dead."""
    return core.swim


def tree(core):
    """Decides which peers get a message, and asks for missing ones."""
    return core.broadcasts


def records_behind(core):
    """Members that have said something newer than their record, which the node will fetch."""
    return core.swim.fetcher._stale


def accuse_nobody(core):
    """From now on the node of `core` accuses no member, however silent it is."""
    core.swim._states.suspect = lambda _key, _now: []


def overlay(core):
    """Chooses the node's neighbours."""
    return core.overlay


# --- what tests make a node do ------------------------------------------------------------------


def now(node):
    """The clock of the node's timers."""
    return driver(node)._loop.time()


def turn(node):
    """Let the node look soon at what it has to send."""
    driver(node)._schedule_turn()


def send(node, peer, message):
    """Send any message, whatever the core of the node thinks of it."""
    link(node, peer).send(message)
    turn(node)


def perform(node, effects):
    """Carry out effects as if the core had asked for them."""
    driver(node)._perform(effects, now(node))


def tell(node, effect):
    """Tell the node something that its core would tell it."""
    driver(node)._listener.core_event(effect)


def deafen(node):
    """The node reads no packet any more."""
    asyncio.get_running_loop().remove_reader(driver(node)._socket._socket.fileno())


def set_seeds(node, *addresses):
    """Replace the seeds of a node that has not started."""
    node._lifecycle.seeds = addresses
