"""Nothing depends on the task factory. `pytest --eager` runs any test under an eager one."""

import asyncio
import re
from pathlib import Path

import plumtree_quic
from plumtree_quic import Delegate
from plumtree_quic.testing import cluster
from tests.rigs.private import virtual

# Commands and simulations own their event loop, and the test helpers track no state in tasks.
EXEMPT = ("cli/", "sim/", "testing/", "concurrency/tasks.py")


def test_package_starts_its_tasks_with_spawn():
    root = Path(plumtree_quic.__file__).parent
    sources = {path.relative_to(root).as_posix(): path.read_text() for path in root.rglob("*.py")}
    pattern = re.compile(r"(asyncio|loop)\.(create_task|ensure_future)\((?!\))")
    found = [name for name, source in sources.items() if pattern.search(source)]
    assert [name for name in found if not name.startswith(EXEMPT)] == []


@virtual
async def test_task_of_a_delegate_callback_starts_after_the_callback():
    history = []
    tasks = []

    def factory(loop, coro, **options):
        history.append("created")
        return asyncio.eager_task_factory(loop, coro, **options)

    async def greet():
        history.append("started")
        return await host.broadcast(b"welcome", "greetings")

    class Greeter(Delegate):
        def on_member_joined(self, node_id):
            history.clear()
            tasks.append(asyncio.create_task(greet()))
            history.append("returned")

    async with cluster(0) as net, net.node("host", delegate=Greeter()) as host:
        asyncio.get_running_loop().set_task_factory(factory)
        async with net.node("guest") as guest:
            assert (await anext(guest.subscribe("greetings"))).payload == b"welcome"
        assert history[:3] == ["created", "returned", "started"]
        assert tasks[0].result().id.origin == host.id
        assert asyncio.get_running_loop().get_task_factory() is factory
