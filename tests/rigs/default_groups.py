"""Helpers for tests of groups that pass neither `durable=` nor `keepers=`."""

import contextlib
from pathlib import Path
from tempfile import TemporaryDirectory

import attrs

from plumtree_quic import NotCovered, PlumtreeConfig
from plumtree_quic.testing import cluster
from tests.rigs import inside
from tests.rigs.durable import Shop
from tests.rigs.private import policy_text

LAN = PlumtreeConfig.lan()
# Arguments for `open_shop`.
KINDS = {
    "small": {},
    "private": {"topic": "pay.orders", "readers": ["billing"]},
    "large": {"padding": 70_000},
}


class DefaultShop(Shop):
    """A `Shop` whose group has the default options, and whose publishers have no store."""

    def __init__(self, net, padding=0, **options):
        super().__init__(net, **{"durable": None, "key": None, "order": None} | options)
        self.padding = padding

    async def open(self, name="web", **options):
        return await super().open(name, **{"store": None} | options)

    async def publish(self, count, **options):
        return await super().publish(count, **{"padding": self.padding} | options)

    async def stop_web(self):
        """Leave the publisher's `async with`, and return its error as text, or ""."""
        try:
            await self.web.__aexit__(None, None, None)
        except NotCovered as error:
            return str(error)
        return ""

    async def run_script(self, count, name="cron", *, awaits_ready=True, **options):
        """Run a publisher that exits at once. Return its error as text, or ""."""
        try:
            async with self.node(name, **options) as node:
                if awaits_ready:
                    await node.ready()
                if count:
                    await self.publish(count, interval_s=0, node=node)
        except NotCovered as error:
            return str(error)
        return ""


@contextlib.asynccontextmanager
async def open_shop(*, config=LAN, readers=(), **options):
    """Yield a shop in a cluster that has only the seed "a". `readers` may read pay.**."""
    config = attrs.evolve(config, max_message_size=100_000)
    with TemporaryDirectory() as folder:
        policy = Path(folder, "policy.toml")
        policy.write_text(policy_text(readers))
        async with cluster(1, config=config, policy=policy if readers else None) as net:
            yield DefaultShop(net, **options)


def kept_names(node):
    return [each.name for each in inside.kept_group_stats(node)]
