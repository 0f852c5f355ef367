"""Nodes of a release and of this version are one cluster, and the old ones can be replaced."""

import asyncio
import contextlib
import itertools
import sys

import pytest

from plumtree_quic.security.certs import DevCa
from tests.compat.conftest import HERE
from tests.compat.member import FORMS
from tests.rigs.pki import Pki
from tests.rigs.waiting import WAIT_S

only_0_1_0 = pytest.mark.parametrize("release", ["0.1.0"], indirect=True)


class Process:
    """A member.py that runs, and all that it has printed."""

    def __init__(self, process):
        self.process, self.lines = process, []

    @classmethod
    async def start(cls, where, environ, name, *seeds):
        command = (sys.executable, HERE / "member.py", name, *seeds)
        pipes = dict.fromkeys(("stdin", "stdout"), asyncio.subprocess.PIPE)
        started = await asyncio.create_subprocess_exec(*command, cwd=where, env=environ, **pipes)
        self = cls(started)
        self.at = (await self.until(lambda lines: lines))[0].split()[1]
        return self

    async def until(self, holds):
        async with asyncio.timeout(WAIT_S):
            while not holds(self.lines):
                line = await self.process.stdout.readline()
                assert line, f"it has ended: {self.lines[-3:]}"
                self.lines.append(line.decode().strip())
        return self.lines

    async def has(self, wanted):
        with contextlib.suppress(TimeoutError):
            await self.until(wanted.issubset)
        assert wanted - set(self.lines) == set()

    def order(self, line):
        self.process.stdin.write(f"{line}\n".encode())

    async def end(self):
        self.process.stdin.close()
        lines = await self.until(lambda lines: lines[-1].startswith(("well", "wrong")))
        assert lines[-1] == "well"
        assert await self.process.wait() == 0


@pytest.fixture
async def cluster(tmp_path):
    """Starts processes, and ends those that still run when the test is over."""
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


def of(name, *words):
    return {f"has {name} {word} {form}" for word in words for form in FORMS}


async def test_old_and_new_nodes_understand_each_other_through_a_rolling_update(
    released, current, tmp_path, cluster
):
    ca = DevCa.create(tmp_path / "ca")
    for name in "abcd":
        ca.issue(name)
    running, said = cluster.running, set()

    async def everybody_says(word):
        for name, each in running.items():
            each.order(f"say {word}")
            said.update(of(name, word))
        for each in running.values():
            await each.has(said)

    async def update(name):
        """With its files and its address, and without a seed."""
        await everybody_says(f"without-{name}")
        await cluster(name, current)
        await everybody_says(f"with-new-{name}")

    seeds = ()
    # New through old, old through new, new through old.
    for name, environ in zip("abcd", (released, current) * 2, strict=True):
        seeds = ((await cluster(name, environ, *seeds)).at,)
    await everybody_says("hello")
    for each in running.values():
        each.order("ask")
    for name, other in itertools.permutations("abcd", 2):
        await running[name].has({f"answered {other} WELL?"})
    await running.pop("a").end()
    await update("a")
    killed = running.pop("c")
    killed.process.kill()
    await killed.process.wait()
    await update("c")
    for name in "abcd":
        await running.pop(name).end()


@pytest.mark.parametrize("dialer", ["old", "new"])
async def test_links_with_a_release_fall_back_to_x25519_in_both_directions(
    released, current, tmp_path, cluster, dialer
):
    ca = DevCa.create(tmp_path / "ca")
    for name in ("old", "new", "other"):
        ca.issue(name)
    if dialer == "old":
        new = await cluster("new", current)
        await cluster("old", released, new.at)
    else:
        old = await cluster("old", released)
        new = await cluster("new", current, old.at)
    await cluster("other", current, new.at)
    for name in ("old", "other"):
        cluster.running[name].order("say hello")
        await new.has(of(name, "hello"))
    new.order("groups")
    await new.has({"group old X25519", "group other X25519MLKEM768"})


@only_0_1_0
async def test_old_nodes_see_the_cluster_without_its_instances(
    released, current, tmp_path, cluster
):
    ca = DevCa.create(tmp_path / "ca")
    for name in ("a", "b", "plain", "shop"):
        ca.issue(name)
    old = [await cluster("a", released)]
    old.append(await cluster("b", released, old[0].at))
    plain = await cluster("plain", current, old[0].at)
    instances = [await cluster(f"shop#{name}", current, plain.at) for name in ("one", "two")]
    for name, each in cluster.running.items():
        each.order("say hello")
        said = of(name, "hello")
        for other in cluster.running.values():
            if "#" not in name or other not in old:
                await other.has(said)
    for each in instances:
        each.order("health")
        lines = await each.until(lambda lines: any(line.startswith("health") for line in lines))
        told = next(line for line in lines if line.startswith("health"))
        assert "node/a, spiffe" in told or "node/b, spiffe" in told
        assert "cannot hear this node" in told
    # A failure is noticed by members that have no link with the one that failed.
    killed = cluster.running.pop("b")
    killed.process.kill()
    await killed.process.wait()
    for each in cluster.running.values():
        await each.has({"failed b"})
    # Whoever is upgraded hears the instances.
    await cluster("b", current)
    for each in instances:
        each.order("say again")
    await cluster.running["b"].has(of("shop#one", "again") | of("shop#two", "again"))
    for name in list(cluster.running):
        await cluster.running.pop(name).end()
    assert not [line for line in old[0].lines if "#" in line]


@only_0_1_0
async def test_old_nodes_see_the_cluster_without_members_whose_keys_they_cannot_use(
    released, current, tmp_path, cluster
):
    pki, folder = Pki("dev"), tmp_path / "ca"
    folder.mkdir()
    (folder / "ca.crt").write_bytes(pki.ca_pem)
    for name, key_type in (("old", "p256"), ("plain", "p384"), ("wide", "p521")):
        pki.node(name, key_type=key_type).write(folder, name)
    old = await cluster("old", released)
    plain = await cluster("plain", current, old.at)
    wide = await cluster("wide", current, plain.at)
    for each in cluster.running.values():
        each.order("say hello")
    await plain.has(of("old", "hello") | of("wide", "hello"))
    await wide.has(of("old", "hello") | of("plain", "hello"))
    await old.has(of("plain", "hello"))
    for name in list(cluster.running):
        await cluster.running.pop(name).end()
    assert not [line for line in old.lines if "wide" in line]
