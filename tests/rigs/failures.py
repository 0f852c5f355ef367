"""A default group that nobody declares, and whose workers give up on chosen jobs."""

import asyncio
import contextlib

from plumtree_quic import PlumtreeConfig
from plumtree_quic.testing import cluster
from tests.rigs import inside
from tests.rigs.copies import Vault
from tests.rigs.durable import Shop, number_of
from tests.rigs.instances import stop

DEFAULT_GROUP = {"durable": None, "key": None, "order": None}
EVERY_JOB = range(1 << 30)
# Covers the sweeps after which a publisher lists or reports a job.
SETTLED_S = 30


class Failing(Vault):
    """Like `Vault`, but the group names keepers only if `keepers` is passed."""

    def __init__(self, net, **options):
        Shop.__init__(self, net, **DEFAULT_GROUP | options)
        self.options = {key: each for key, each in self.options.items() if each is not None}
        self.keepers, self.disks, self.declined = {}, {}, EVERY_JOB
        self.before_call = self._decline

    async def begin(self, workers=1, **web_options):
        """Start the publisher, without a store unless one is passed, and then the workers."""
        await self.open(**{"store": None} | web_options)
        await self.add(workers)
        await asyncio.sleep(5)

    async def fail(self, count, **options):
        """Publish jobs, and wait until their results are known."""
        receipt = await self.publish(count, **options)
        await asyncio.sleep(SETTLED_S)
        return receipt

    def counts(self, field):
        """Like `Vault.counts`, but the keepers may know other groups too."""
        groups = (each for node in self.keepers.values() for each in inside.kept_group_stats(node))
        return [getattr(each, field) for each in groups if each.name == "g"]

    async def restart(self, store, *, crashes=False):
        """Replace the publisher."""
        if crashes:
            self.net.crash(self.web)
        else:
            await stop(self.web)
        await asyncio.sleep(1)
        await self.open(store=store)
        await asyncio.sleep(SETTLED_S)


@contextlib.asynccontextmanager
async def failing(policy=None, **options):
    config = PlumtreeConfig.lan(max_message_size=1 << 20)
    async with cluster(0, config=config, policy=policy) as net:
        yield Failing(net, **options)


async def listed(node, group="g"):
    """Return the numbers of a node's failed jobs, by reading them."""
    ids = [job.id for job in await node.failed(group)]
    numbers = sorted(map(number_of, await node.read_jobs(group, ids)))
    assert len(numbers) == len(ids)
    return numbers
