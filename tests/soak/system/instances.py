"""Two instances of one publisher, which share a state directory, so that one can adopt.

The locks and marker files are real. Only each directory's SQLite file is replaced, by a `Disk`.
"""

import asyncio
from unittest import mock

import attrs

from plumtree_quic.config import StorageConfig
from plumtree_quic.node import lifecycle
from plumtree_quic.queues.adoption import adoption
from plumtree_quic.runtime.instance import InstanceSlot
from plumtree_quic.runtime.state_dir import StateDir
from tests.soak.system.history import Event
from tests.soak.system.keepers import sibling_of
from tests.soak.system.plan import INSTANCES

POLL_INTERVAL_S = 0.05


class Instances:
    """Gives each instance the same directory at every start.

    Attributes:
        storage: the arguments of an instance's `Node`.
    """

    def __init__(self, deployment):
        self._deployment = deployment
        root = deployment.directory / "instances"
        config = attrs.evolve(deployment.plan.config, storage=StorageConfig(enabled=True))
        self.storage = {"config": config, "state_dir": root}
        self._paths = dict(zip(INSTANCES, (root, root / "worker-2"), strict=True))
        self._slots = {}
        self._loop = asyncio.get_running_loop()
        root.mkdir(mode=0o700)
        deployment.before_start.append(self._hand_over_slot)
        deployment.before_crash.append(self._freeze_adopted_disk)
        for module, make_store in ((lifecycle, self._own_disk), (adoption, self._adopted_disk)):
            deployment.patches.enter_context(mock.patch.object(module, "make_store", make_store))

    async def lock_directory(self, name):
        """Wait until the directory is free. A simulated node does not claim one itself."""
        directory = StateDir(self._paths[name], "test", "")
        while (lock_fd := directory.try_lock()) is None:
            await asyncio.sleep(POLL_INTERVAL_S)
        self._slots[name] = InstanceSlot(None, directory, None, lock_fd)

    def _hand_over_slot(self, process, node):
        if process.name in INSTANCES:
            node._runtime.state.slot = self._slots.pop(process.name)

    def _name_of(self, directory):
        return next(name for name, path in self._paths.items() if path == directory)

    def _own_disk(self, _config, directory):
        return self._deployment.stores[self._name_of(directory)]

    def _adopted_disk(self, config, directory):
        deployment = self._deployment
        name = self._name_of(directory)
        now = deployment.now()
        deployment.history.adoptions.append(Event("adoption", [name], now, now))
        deployment.log(f"{sibling_of(name)} opens the store of {name}")
        deployment.announce("adoption", deployment.process(sibling_of(name)))
        return self._own_disk(config, directory)

    def _freeze_adopted_disk(self, process, _node):
        if process.name in INSTANCES:
            sibling = self._deployment.process(sibling_of(process.name))
            if sibling not in self._deployment.nodes:
                self._deployment.stores[sibling.name].crash()
