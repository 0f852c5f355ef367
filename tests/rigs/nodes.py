"""Real nodes on loopback, alone or in a fully connected cluster."""

import asyncio
import contextlib
import socket

from plumtree_quic import Delegate, Node, PlumtreeConfig, QuicConfig
from tests.rigs.relay import free_port
from tests.rigs.waiting import SPARE_HOST, WAIT_S, linked


def quic(pki, name="a", cert=None, **options):
    """Return credentials with `cert`, or with a new valid certificate for `name`."""
    cert = cert or pki.node(name)
    return QuicConfig.from_pem(cert=cert.cert_pem, key=cert.key_pem, ca=pki.ca_pem, **options)


def node(pki, name="a", config=None, delegate=None, listen="127.0.0.1:0", *, cert=None, **options):
    """Create a node without starting it."""
    config = config or PlumtreeConfig.lan()
    return Node(quic(pki, name, cert), config, listen=listen, delegate=delegate, **options)


def behind_relay(relay, pki, names, config=None):
    """Create nodes that can reach each other only through `relay`, without starting them."""
    real = {name: f"{SPARE_HOST}:{free_port(SPARE_HOST)}" for name in names}
    return [
        node(pki, name, config, listen=address, advertise=relay.add(name, address))
        for name, address in real.items()
    ]


async def joined(*nodes):
    """Join running nodes through the first one, and wait until all are connected."""
    for each in nodes[1:]:
        await each.join([nodes[0].address])
    await linked(nodes)


@contextlib.asynccontextmanager
async def running(*nodes):
    """Start these nodes as one cluster."""
    async with contextlib.AsyncExitStack() as stack:
        for each in nodes:
            await stack.enter_async_context(each)
        await joined(*nodes)
        yield nodes


def cluster(pki, names, config=None, delegates=None, **options):
    """Start a cluster with one node for each name. `names` is usually a string of letters."""
    delegates = delegates or {}
    return running(*(node(pki, name, config, delegates.get(name), **options) for name in names))


async def collect(subscription, count):
    """Return the next `count` messages or gaps."""
    received = []
    async with asyncio.timeout(WAIT_S):
        while len(received) < count:
            received.append(await anext(subscription))
    return received


class RecordingDelegate(Delegate):
    """Records security events, and members that failed or left."""

    def __init__(self):
        self.events, self.failed, self.left = [], [], []

    def on_security_event(self, kind, fields):
        self.events.append((kind, dict(fields)))

    def on_member_failed(self, node_id):
        self.failed.append(node_id)

    def on_member_left(self, node_id):
        self.left.append(node_id)

    def of(self, kind):
        return [fields for name, fields in self.events if name == kind]


@contextlib.contextmanager
def silent_address(host="127.0.0.1", port=0):
    """Bind a UDP socket that never responds, and yield its address."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as bound:
        bound.bind((host, port))
        yield f"{host}:{bound.getsockname()[1]}"
