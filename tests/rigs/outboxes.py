"""Publishers that share a state directory, with real sockets and SQLite files."""

import shutil

from plumtree_quic import Node, PlumtreeConfig, StorageConfig
from tests.rigs.site import Site
from tests.rigs.waiting import until

JOBS = 3


class Publishers(Site):
    """Makes the nodes of the identity "web", whose state directory is `state`."""

    def __init__(self, folder):
        super().__init__(folder, "web", "billing")
        self.state = folder / "the state"

    def web(self, instance=None, *, storage=True, declares=True, **options):
        store = StorageConfig(enabled=storage, synchronous="normal")
        config = PlumtreeConfig.lan(storage=store, shutdown_timeout=1.0)
        options = {"state_dir": self.state, "policy": self.policy, **options}
        node = Node(self.quic("web"), config, listen="127.0.0.1:0", instance=instance, **options)
        if storage and declares:
            node.keep_for("billing", topics="charges", replicas="/node/billing")
        return node

    def worker(self, function, **options):
        node = self.node("billing")
        node.subscriber("charges", group="billing", durable=True, **options)(function)
        return node

    async def leave_jobs(self, instance=None, count=JOBS):
        async with self.web(instance) as web:
            await publish(web, count)

    async def leave_killed(self, count=JOBS):
        """Leave the files of a running publisher, as a kill does."""
        running = self.folder / "running"
        async with self.web(state_dir=running) as web:
            await publish(web, count)
            await until(lambda: web.stats()["outbox_messages"] == count)
            await web._runtime.queues.job_store.save_now()
            shutil.copytree(running, self.state)
        assert (self.state / "messages.db-wal").stat().st_size


async def publish(web, count=JOBS):
    for number in range(count):
        await web.broadcast(b"%d" % number, "charges")


def store_files(directory):
    """Return the content of every file that belongs to a store."""
    return {path: path.read_bytes() for path in directory.rglob("messages.db*")}
