"""A rolling update under steady load loses no job, repeats none, and raises no alarm."""

import asyncio
import json
import sys
from collections import Counter

import pytest

from tests.compat.conftest import HERE
from tests.compat.rolling_member import LETTERS, TOPIC, fails
from tests.compat.test_private_topics import Member
from tests.rigs.marks import sweep
from tests.rigs.site import Site
from tests.rigs.waiting import WAIT_S, until

pytestmark = pytest.mark.slow
KEEPERS = "/node/keeper"
# Other warnings, such as that of a blocked event loop, depend on the machine's load.
JOB_WORDS = ("group", "job", "keeper", "outbox", "loss", "lost")


class Fleet:
    """The running processes of rolling_member.py, by name."""

    def __init__(self, folder):
        self.folder = folder
        self.members = {}
        self.roles = {}
        Site(folder, "web", "shop", "worker", "keeper", "reader")
        (folder / "events").touch()

    async def start(self, environ, name, **role):
        """Start a process. Its role defaults to that of its previous process."""
        self.roles[name] = role or self.roles[name]
        seeds = [each.address for each in self.members.values()]
        command = (HERE / "rolling_member.py", name, json.dumps(self.roles[name]), *seeds)
        pipes = dict.fromkeys(("stdin", "stdout"), asyncio.subprocess.PIPE)
        process = await asyncio.create_subprocess_exec(
            sys.executable, *command, cwd=self.folder, env=environ, **pipes
        )
        member = self.members[name] = Member(process)
        ((member.address,),) = await member.expect("at")

    async def stop(self, name):
        process = self.members[name].process
        process.stdin.close()
        assert await asyncio.wait_for(process.wait(), WAIT_S) == 0
        await self.members.pop(name).kill()

    async def update(self, environ, *names):
        """Restart these processes in turn, and let each publish or run some jobs."""
        for name in names:
            await self.stop(name)
            await self.start(environ, name)
            await self.until_busy(name)

    async def until_busy(self, name):
        def count():
            events = (*self.events("ran"), *self.events("published"))
            return sum(is_idle or process.startswith(f"{name}@") for process, _ in events)

        is_idle = not self.roles[name].keys() & {"work", "publish"}
        target = count() + 10
        await until(lambda: count() >= target)

    async def state(self, name):
        self.members[name].send("state")
        return json.loads(" ".join((await self.members[name].expect("state"))[0]))

    async def finish(self):
        """Stop publishing, and stop every process once no job is pending. Return their states."""
        for member in self.members.values():
            member.send("pause")
            await member.expect("paused")
        await until(lambda: self.jobs("published").keys() <= self.jobs("ran").keys())
        states = {}
        async with asyncio.timeout(WAIT_S):
            for name in self.members:
                while (state := await self.state(name))["pending"]:
                    await asyncio.sleep(0.05)
                states[name] = state
        for name in sorted(self.members, key=lambda each: "publish" not in self.roles[each]):
            await self.stop(name)
        return states

    def events(self, kind):
        """Return (process, text) for each event of a kind."""
        lines = (self.folder / "events").read_text().split("\n")[:-1]
        rows = (line.split(maxsplit=2) for line in lines)
        return [(process, text) for each, process, text in rows if each == kind]

    def jobs(self, kind):
        return Counter(job for _, job in self.events(kind))

    def alarms(self):
        warnings = (*self.events("logged"), *self.events("unhealthy"))
        about_jobs = [each for each in warnings if any(word in each[1] for word in JOB_WORDS)]
        return self.events("counted") + about_jobs


@pytest.fixture
async def fleet(tmp_path):
    fleet = Fleet(tmp_path)
    yield fleet
    for member in fleet.members.values():
        await member.kill()


@pytest.mark.parametrize(
    "old_work", sweep([{}, {"durable": False}], ci=[{}]), ids=["same", "plain"]
)
async def test_group_is_replaced_by_a_default_one(fleet, released, current, old_work):
    await fleet.start(released, "worker#old", work=old_work)
    for version, environ in {"old": released, "new": current}.items():
        await fleet.start(environ, f"web#{version}", publish=True)
        await fleet.start(environ, f"shop#{version}", publish=True, store=True)
    await fleet.until_busy("shop#new")
    await fleet.start(current, "worker#new", work={})
    await fleet.until_busy("worker#new")
    await fleet.stop("worker#old")
    await fleet.update(current, "shop#old")
    await fleet.finish()
    assert fleet.jobs("ran") == fleet.jobs("published")
    assert fleet.alarms() == []


async def test_group_with_keepers_and_dead_letters(fleet, released, current):
    work = {"durable": True, "keepers": KEEPERS, "dead_letter": LETTERS}
    kept_by = {"keepers": KEEPERS, "copies": 1}
    for name in ("keeper#a", "keeper#b"):
        await fleet.start(released, name, store=True, keep_for={"publishers": "/node/web"})
    await fleet.start(released, "worker#old", work=work)
    await fleet.start(released, "web#old", publish=True, kept_by=kept_by, letters=True)
    await fleet.update(current, "keeper#a")
    await fleet.start(current, "worker#new", work=work)
    await fleet.start(current, "web#new", publish=True, kept_by=kept_by)
    await fleet.until_busy("web#new")
    await fleet.stop("worker#old")
    await fleet.update(current, "keeper#b")
    await fleet.until_busy("web#new")
    states = await fleet.finish()

    published = fleet.jobs("published")
    assert fleet.jobs("ran") == published
    assert fleet.jobs("letter") == Counter(filter(fails, published))
    # No group reads the letters, so their jobs are listed as failed.
    assert set(states["keeper#a"]["failed"]) == fleet.jobs("letter").keys()
    assert [each for each in fleet.alarms() if "retry or discard" not in each[1]] == []


async def test_version_with_another_topic_waits_for_a_released_worker(fleet, released, current):
    await fleet.start(released, "worker#old", work={"durable": True})
    await fleet.start(current, "web#new", publish=True)
    await fleet.until_busy("worker#old")
    await fleet.start(current, "worker#new", work={"durable": True}, topics=[TOPIC, "refunds"])
    await fleet.until_busy("worker#old")
    assert not any(process.startswith("worker#new") for process, _ in fleet.events("ran"))
    await fleet.stop("worker#old")
    await fleet.until_busy("worker#new")
    await fleet.finish()
    assert fleet.jobs("ran") == fleet.jobs("published")
