"""Nodes of a release and of this version form one cluster, and can be upgraded in place."""

import asyncio
import contextlib
import itertools
import sys

import pytest

from plumtree_quic.security.certs import DevCa
from tests.compat.conftest import HERE, since
from tests.compat.member import FORMS
from tests.rigs.pki import Pki
from tests.rigs.waiting import WAIT_S

only_0_1_0 = pytest.mark.parametrize("release", ["0.1.0"], indirect=True)


class Process:
    """A running member.py and its output so far."""

    def __init__(self, process):
        self.process, self.lines = process, []

    @classmethod
    async def start(cls, directory, environ, name, *seeds):
        command = (sys.executable, HERE / "member.py", name, *seeds)
        pipes = dict.fromkeys(("stdin", "stdout"), asyncio.subprocess.PIPE)
        started = await asyncio.create_subprocess_exec(
            *command, cwd=directory, env=environ, **pipes
        )
        self = cls(started)
        self.address = (await self.until(lambda lines: lines))[0].split()[1]
        return self

    async def until(self, condition):
        async with asyncio.timeout(WAIT_S):
            while not condition(self.lines):
                line = await self.process.stdout.readline()
                assert line, f"the process exited: {self.lines[-3:]}"
                self.lines.append(line.decode().strip())
        return self.lines

    async def expect(self, expected):
        with contextlib.suppress(TimeoutError):
            await self.until(expected.issubset)
        assert expected - set(self.lines) == set()

    def send(self, line):
        self.process.stdin.write(f"{line}\n".encode())

    async def stop(self):
        self.process.stdin.close()
        lines = await self.until(lambda lines: lines[-1].startswith(("ok", "errors")))
        assert lines[-1] == "ok"
        assert await self.process.wait() == 0


@pytest.fixture
async def cluster(tmp_path):
    """Yield a function that starts processes, and kill the remaining ones afterward."""
    running = {}

    async def start(name, environ, *seeds):
        running[name] = await Process.start(tmp_path, environ, name, *seeds)
        return running[name]

    start.running = running
    yield start
    for each in running.values():
        with contextlib.suppress(ProcessLookupError):
            each.process.kill()
        await each.process.wait()


def delivery_lines(name, *words):
    return {f"has {name} {word} {form}" for word in words for form in FORMS}


@pytest.mark.slow
@since("0.1.0", ci=["0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.6.0"])
async def test_old_and_new_nodes_interoperate_through_a_rolling_upgrade(
    release, released, current, tmp_path, cluster
):
    ca = DevCa.create(tmp_path / "ca")
    for name in "abcd":
        ca.issue(name)
    running, published = cluster.running, set()

    async def publish_from_all(word):
        for name, each in running.items():
            each.send(f"publish {word}")
            published.update(delivery_lines(name, word))
        for each in running.values():
            await each.expect(published)

    async def upgrade(name):
        """Restart `name` with its state directory and address, and without a seed."""
        await publish_from_all(f"without-{name}")
        await cluster(name, current)
        await publish_from_all(f"with-new-{name}")

    seeds = ()
    # Each node joins through one of the other version.
    for name, environ in zip("abcd", (released, current) * 2, strict=True):
        seeds = ((await cluster(name, environ, *seeds)).address,)
    await publish_from_all("hello")
    for each in running.values():
        each.send("request")
    for name, other in itertools.permutations("abcd", 2):
        await running[name].expect({f"reply {other} PING"})
    # Links use the best key exchange of the release in both directions: b dialed a, and c dialed b.
    running["b"].send("groups")
    best = "X25519" if release in ("0.1.0", "0.2.0") else "X25519MLKEM768"
    await running["b"].expect({f"group a {best}", f"group c {best}", "group d X25519MLKEM768"})
    await running.pop("a").stop()
    await upgrade("a")
    killed = running.pop("c")
    killed.process.kill()
    await killed.process.wait()
    await upgrade("c")
    for name in "abcd":
        await running.pop(name).stop()


@pytest.mark.slow
@only_0_1_0
async def test_instances_are_hidden_from_old_nodes(released, current, tmp_path, cluster):
    ca = DevCa.create(tmp_path / "ca")
    for name in ("a", "b", "plain", "shop"):
        ca.issue(name)
    old = [await cluster("a", released)]
    old.append(await cluster("b", released, old[0].address))
    plain = await cluster("plain", current, old[0].address)
    instances = [await cluster(f"shop#{name}", current, plain.address) for name in ("one", "two")]
    for name, each in cluster.running.items():
        each.send("publish hello")
        published = delivery_lines(name, "hello")
        for other in cluster.running.values():
            if "#" not in name or other not in old:
                await other.expect(published)
    for each in instances:
        each.send("health")
        lines = await each.until(lambda lines: any(line.startswith("health") for line in lines))
        health = next(line for line in lines if line.startswith("health"))
        assert "node/a, spiffe" in health or "node/b, spiffe" in health
        assert "cannot receive from this node" in health
    # Even members without a link to the failed node detect the failure.
    killed = cluster.running.pop("b")
    killed.process.kill()
    await killed.process.wait()
    for each in cluster.running.values():
        await each.expect({"failed b"})
    # Once upgraded, the node receives from the instances.
    await cluster("b", current)
    for each in instances:
        each.send("publish again")
    await cluster.running["b"].expect(
        delivery_lines("shop#one", "again") | delivery_lines("shop#two", "again")
    )
    for name in list(cluster.running):
        await cluster.running.pop(name).stop()
    assert not [line for line in old[0].lines if "#" in line]


@pytest.mark.slow
@only_0_1_0
async def test_members_with_unsupported_keys_are_hidden_from_old_nodes(
    released, current, tmp_path, cluster
):
    pki, directory = Pki("dev"), tmp_path / "ca"
    directory.mkdir()
    (directory / "ca.crt").write_bytes(pki.ca_pem)
    for name, key_type in (("old", "p256"), ("plain", "p384"), ("wide", "p521")):
        pki.node(name, key_type=key_type).write(directory, name)
    old = await cluster("old", released)
    plain = await cluster("plain", current, old.address)
    wide = await cluster("wide", current, plain.address)
    for each in cluster.running.values():
        each.send("publish hello")
    await plain.expect(delivery_lines("old", "hello") | delivery_lines("wide", "hello"))
    await wide.expect(delivery_lines("old", "hello") | delivery_lines("plain", "hello"))
    await old.expect(delivery_lines("plain", "hello"))
    for name in list(cluster.running):
        await cluster.running.pop(name).stop()
    assert not [line for line in old.lines if "wide" in line]
