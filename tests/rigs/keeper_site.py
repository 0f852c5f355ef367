"""Named keepers that confirm jobs, with real sockets, certificates and SQLite files.

Every node is configured by its environment, so it can run in this process or in its own.
"""

import asyncio
import contextlib
import itertools
import shutil
import sqlite3
import sys
import time
from collections import Counter
from pathlib import Path

from plumtree_quic import GiveUp, Node
from plumtree_quic.admin.control_client import send_request, socket_path
from plumtree_quic.queues.job_store import comparisons
from tests.rigs.private import policy_text
from tests.rigs.site import Site
from tests.rigs.waiting import WAIT_S, until

GROUP = "billing"
TOPIC = "pay.eu"  # private
KEEPERS = "/node/keeper"
WITHOUT_PUBLISHERS = f"{GROUP}:/node/billing:{TOPIC}"
KEEP_FOR = f"{WITHOUT_PUBLISHERS}:/node/web"
LARGE_BYTES = 200_000
# Without -P, modules in the current or the script's directory would hide those of a release.
PYTHON = (sys.executable, "-P")
KEEPER_PROGRAM = ("-m", "plumtree_quic", "node")
CLIENT_PROGRAM = Path(__file__).with_name("keeper_site_client.py")


def compare_often(monkeypatch):
    """Shorten the pauses of the keepers in this process."""
    monkeypatch.setattr(comparisons, "INTERVAL_S", 0.2)
    monkeypatch.setattr(comparisons, "POLL_INTERVAL_S", 0.1)


def job(number, size=0):
    return (b"%d" % number).ljust(size)


async def confirm(receipt, copies=2):
    await receipt.kept_by(KEEPERS, group=GROUP, copies=copies, timeout=WAIT_S)


async def publish(web, numbers, copies=2):
    """Publish jobs, of which the last is large. Return their IDs once they are confirmed."""
    ids = []
    for number in numbers:
        receipt = await web.broadcast(job(number, LARGE_BYTES * (number == numbers[-1])), TOPIC)
        await confirm(receipt, copies)
        ids.append(receipt.id)
    return ids


class Process:
    """A node in its own process. `log` is the file with its stdout and stderr."""

    def __init__(self, process, log, state_dir):
        self._process = process
        self.log = log
        self._state_dir = state_dir
        self.address = None

    def numbers(self, prefix):
        """Return the number in each complete line that starts with `prefix`."""
        lines = self.log.read_text().split("\n")[:-1]
        return [int(line.removeprefix(prefix)) for line in lines if line.startswith(prefix)]

    async def until(self, condition):
        """Wait for a condition. Fail with the log if the process exits or the wait times out."""
        deadline = time.monotonic() + WAIT_S
        while not condition():
            assert self._process.returncode is None, self.log.read_text()
            assert time.monotonic() < deadline, self.log.read_text()
            await asyncio.sleep(0.05)

    async def wait_for_address(self):
        await self.until(lambda: "listens on " in self.log.read_text())
        self.address = self.log.read_text().partition("listens on ")[2].split()[0]

    def _status(self):
        return send_request(socket_path(self._state_dir), {"op": "status"}, timeout_s=WAIT_S)

    def stats(self):
        return self._status()["stats"]

    def kept(self):
        """Return a keeper's status for its only group."""
        (group,) = self._status()["kept_groups"]
        return group

    async def stop(self):
        self._process.terminate()
        assert await asyncio.wait_for(self._process.wait(), WAIT_S) == 0, self.log.read_text()

    async def kill(self):
        with contextlib.suppress(ProcessLookupError):
            self._process.kill()
        await self._process.wait()


class KeeperSite(Site):
    """Makes keepers, publishers without a store ("web") and workers ("billing").

    Leaving it as a context manager stops them all.

    Attributes:
        billed: the messages that workers in this process have handled.
        declined: the numbers of the jobs that those workers give up.
    """

    def __init__(self, folder):
        super().__init__(folder, "keeper", "web", "billing")
        self.policy.write_text(policy_text(["keeper", "billing"]))
        self.billed = []
        self.declined = set()
        self._numbers = itertools.count(1)
        self._stack = contextlib.AsyncExitStack()

    async def __aenter__(self):
        return self

    async def __aexit__(self, *_):
        await self._stack.aclose()

    @property
    def calls(self):
        """How often each job was billed."""
        return Counter(int(message.payload) for message in self.billed)

    def environ(self, name, *seeds, **settings):
        settings = {
            "cert": self.folder / f"{name}.crt",
            "key": self.folder / f"{name}.key",
            "ca": self.folder / "ca.crt",
            "crl": self.crl,
            "policy": self.policy,
            "listen": "127.0.0.1:0",
            "seeds": ",".join(str(each.address) for each in seeds),
            "instance": f"{name}{next(self._numbers)}",
            "preset": "lan",
            "max_message_size": 1 << 20,
            "shutdown_timeout": 2,
        } | settings
        return {f"PLUMTREE_{key.upper()}": str(value) for key, value in settings.items() if value}

    def keeper_environ(self, instance, *seeds, **settings):
        defaults = {
            "instance": instance,
            "state_dir": self.disk(instance),
            "storage__enabled": "true",
            "keep_for": KEEP_FOR,
        }
        return self.environ("keeper", *seeds, **defaults | settings)

    # --- disks ------------------------------------------------------------------------------------

    def disk(self, instance):
        return self.folder / f"disk-{instance}"

    def delete_disk(self, instance):
        shutil.rmtree(self.disk(instance))

    def rows(self, instance):
        """Return the rows in the outbox of a stopped keeper."""
        with contextlib.closing(sqlite3.connect(self.disk(instance) / "messages.db")) as db:
            return set(db.execute("SELECT origin, epoch, first, raw FROM outbox"))

    # --- nodes in this process --------------------------------------------------------------------

    async def _start(self, node):
        return await self._stack.enter_async_context(node)

    async def keeper(self, instance, *seeds, **settings):
        environ = self.keeper_environ(instance, *seeds, **settings)
        return await self._start(Node.from_env(environ))

    async def keepers(self, *instances, **settings):
        first = await self.keeper(instances[0], **settings)
        return [first, *[await self.keeper(each, first, **settings) for each in instances[1:]]]

    async def web(self, *keepers):
        """Start a publisher, and wait until it has links to these keepers."""
        web = await self._start(Node.from_env(self.environ("web", *keepers)))
        await until(lambda: len(web.peers()) >= len(keepers))
        return web

    async def worker(self, *seeds):
        node = Node.from_env(self.environ("billing", *seeds))

        @node.subscriber(TOPIC, group=GROUP, durable=True, keepers=KEEPERS)
        async def bill(message):
            if int(message.payload) in self.declined:
                raise GiveUp("declined")
            self.billed.append(message)

        return await self._start(node)

    # --- nodes in their own processes -------------------------------------------------------------

    async def _spawn(self, arguments, environ):
        log = self.folder / f"{environ['PLUMTREE_INSTANCE']}-{next(self._numbers)}.log"
        with log.open("w") as output:
            child = await asyncio.create_subprocess_exec(
                *PYTHON,
                *arguments,
                env=environ,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )
        process = Process(child, log, environ.get("PLUMTREE_STATE_DIR"))
        self._stack.push_async_callback(process.kill)
        await process.wait_for_address()
        return process

    async def keeper_process(self, base_environ, instance, *seeds, **settings):
        """Run `plumtree-quic node`. `base_environ` selects the release."""
        environ = base_environ | self.keeper_environ(instance, *seeds, **settings)
        return await self._spawn(KEEPER_PROGRAM, environ)

    async def client_process(self, base_environ, name, seed, *arguments):
        """Run keeper_site_client.py with the identity `name`."""
        environ = base_environ | self.environ(name, seed)
        return await self._spawn((CLIENT_PROGRAM, *map(str, arguments)), environ)
