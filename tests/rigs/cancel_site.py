"""A `KeeperSite` for canceling jobs, with gated workers and publishers that have a store."""

import asyncio
from pathlib import Path

import plumtree_quic
from plumtree_quic import Node
from plumtree_quic.admin.control_client import is_running, socket_path
from plumtree_quic.cli import main
from plumtree_quic.messages.job_stores import MAX_RANGES
from plumtree_quic.observe.losses import LOSSES
from tests.compat.conftest import BASE_ENVIRON, HERE
from tests.rigs import inside
from tests.rigs.keeper_site import GROUP, TOPIC, KeeperSite, confirm, job
from tests.rigs.waiting import until

# Runs the same code as this process, even if another checkout is installed.
CURRENT = BASE_ENVIRON | {"PYTHONPATH": str(Path(plumtree_quic.__file__).parents[1])}
# Canceling every second one leaves more ranges than fit in one offer.
MANY_JOBS = range(2 * MAX_RANGES + 200)
# `plumtree-quic node` with the pauses of `compare_often`.
KEEPER_PROGRAM = """
from plumtree_quic.__main__ import main

try:
    from plumtree_quic.queues.job_store import comparisons
except ModuleNotFoundError:  # the last release
    from plumtree_quic.node.keepers import comparisons

comparisons.INTERVAL_S = 0.2
comparisons.POLL_INTERVAL_S = 0.1
raise SystemExit(main())
"""


class CancelSite(KeeperSite):
    async def keeper_process(self, base_environ, instance, *seeds, **settings):
        environ = base_environ | self.keeper_environ(instance, *seeds, **settings)
        keeper = await self._spawn(("-c", KEEPER_PROGRAM, "node"), environ)
        await keeper.until(lambda: is_running(socket_path(environ["PLUMTREE_STATE_DIR"])))
        return keeper

    async def gated_worker(self, base_environ, seed):
        """Run gated_worker.py, which finishes no job before `open_gate`."""
        arguments = (HERE / "gated_worker.py", self.folder / "gate")
        return await self._spawn(arguments, base_environ | self.environ("billing", seed))

    def open_gate(self):
        (self.folder / "gate").touch()

    async def web_with_store(self, keeper, **settings):
        defaults = {"state_dir": self.disk("web"), "storage__enabled": "true"}
        environ = self.environ("web", keeper, **defaults | settings)
        web = await self._start(Node.from_env(environ))
        await until(web.peers)
        return web

    async def drain(self, keeper, *publishers):
        """Run a new worker until no node has jobs. Only `keeper` is a `Process`."""
        worker = await self.worker(keeper)

        def is_drained():
            groups = [each for node in publishers for each in inside.kept_group_stats(node)]
            states = [(each.replicas, each.pending) for each in groups]
            states.append((keeper.kept()["replicas"], keeper.kept()["pending"]))
            return states == [(1, 0)] * (len(publishers) + 1) and not backlog(worker)

        await keeper.until(is_drained)
        return worker


def backlog(worker):
    (group,) = inside.group_stats(worker)
    return group.backlog


async def leave(node):
    """Stop a node gracefully, so that no other has to wait until it counts as failed."""
    await node.leave()
    await node.shutdown()


async def publish_batch(web, numbers, copies):
    await confirm(await web.broadcast_many(list(map(job, numbers)), TOPIC), copies)


async def pending_ids(keeper):
    """Return the ID of each pending job by its number. `keeper` is a node or an `AsyncClient`."""
    ids = [each.id for each in await keeper.pending(GROUP)]
    return {int(each.payload): each.id for each in await keeper.read_jobs(GROUP, ids)}


async def run_command(capsys, name, state_dir, *words):
    """Run a command for GROUP in this process. Return its exit code, stdout and stderr."""
    capsys.readouterr()
    arguments = [name, "--state-dir", str(state_dir), GROUP, *map(str, words)]
    return await asyncio.to_thread(main.run, arguments), *capsys.readouterr()


def losses(stats):
    """Return the loss counters that are not zero."""
    return {name: stats[name] for name in LOSSES if stats.get(name)}
