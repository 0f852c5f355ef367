"""Keepers that declare a group with `publishers`, beside a `Shop`."""

import asyncio

from plumtree_quic import GiveUp, MemoryStore, NotCovered
from plumtree_quic.rpc.requests import OutgoingRequest
from plumtree_quic.store.contract import Committed
from tests.rigs import inside
from tests.rigs.durable import Shop, kept, number_of

KEEPER = "/node/keeper"
DECLARATION = {"topics": "orders", "replicas": "/node/billing", "publishers": "/node/web"}


class Disk(MemoryStore):
    """Reports its commits only while it is not stalled."""

    durable = True
    _is_stalled = False

    def attach(self, post, on_commit):
        self._post = post
        super().attach(post, lambda commit: self._is_stalled or on_commit(commit))

    def _next_ticket(self):
        ticket = super()._next_ticket()
        if self._on_commit is not None:
            self._post(lambda: self._on_commit and self._on_commit(Committed(ticket)))
        return ticket

    def stall(self):
        self._is_stalled = True

    def resume(self):
        self._is_stalled = False
        self._next_ticket()


class Vault(Shop):
    """`keepers` and `disks` are by instance name. The jobs in `declined` fail."""

    def __init__(self, net, **options):
        super().__init__(net, keepers=KEEPER, **options)
        self.keepers, self.disks, self.declined = {}, {}, set()
        self.before_call = self._decline

    async def _decline(self, _worker, message):
        if number_of(message) in self.declined:
            raise GiveUp("declined")

    async def keeper(self, name, disk=None, *, node_options=None, **declaration):
        """Start or restart a keeper, with its previous disk unless another is given."""
        if name in self.keepers:
            await self.keepers.pop(name).shutdown()
        self.disks[name] = disk or self.disks.get(name) or Disk()
        node = self.node(f"keeper#{name}", store=self.disks[name], **node_options or {})
        node.keep_for("g", **DECLARATION | declaration)
        await node.start()
        self.keepers[name] = node
        return node

    async def open_all(self, names="abc", **limits):
        """Start keepers, and a publisher without a store."""
        for name in names:
            await self.keeper(name, Disk(**limits))
        await self.open("web#1", store=None)
        await asyncio.sleep(3)
        return self

    def kill(self, *names):
        """Kill keepers. Their disks remain."""
        for name in names:
            self.net.crash(self.keepers.pop(name))

    async def confirm(self, count, *, copies=2, **options):
        """Publish jobs, and wait for each one's confirmation."""
        for _ in range(count):
            receipt = await self.publish(1, interval_s=0, **options)
            await receipt.kept_by(KEEPER, group="g", copies=copies)
        return receipt

    async def confirm_beside(self, topic, copies):
        """Confirm a job that shares its bundle with a message on another topic."""
        payload = b"%d" % self.sent
        self.sent += 1
        sending = (self.web.broadcast(payload, each) for each in (topic, topic, self.topic))
        *_, receipt = await asyncio.gather(*sending)  # an idle node sends the first alone
        await receipt.kept_by(KEEPER, group="g", copies=copies)
        disk = next(iter(self.disks.values()))
        assert (row := disk._outbox.contents().rows[-1]).last > row.first

    async def refusal(self, receipt=None, **options):
        """Return why `kept_by` fails for a receipt or a new job, or ""."""
        receipt = receipt or await self.publish(1)
        try:
            await receipt.kept_by(KEEPER, **{"group": "g", "timeout": 3} | options)
        except NotCovered as error:
            return str(error)
        return ""

    def counts(self, field):
        """Return a field of each running keeper's `KeptGroupStats`."""
        return [getattr(kept(node), field) for _, node in sorted(self.keepers.items())]


def record_of(node):
    """Return a keeper's `DeclaredGroup`."""
    return node._runtime.queues.job_store.directory.declared["g"]


def epoch_of(node):
    return inside.signer(node).epoch


async def call(sender, receiver, handler, payload):
    """Call a built-in handler."""
    request = OutgoingRequest(handler, payload, b"", 5.0)
    return await sender._runtime.rpc.requests.request(receiver.id, request)
