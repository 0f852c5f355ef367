"""Configures and starts our nodes and clients, and has the roles that only run a node."""

from typing import Any

from opentelemetry.sdk.trace import TracerProvider

from benchmarks.matrix.run import Role, Run, resolve
from plumtree_quic import AsyncClient, BlockingNode, Client, Node

TRACER = TracerProvider().get_tracer("matrix")
POLICY = """\
private_topics = ["{private}"]
[[allow]]
identities = ["/node/*"]
may = ["join", "relay", "publish", "read"]
"""
DENY_RULE = '[[deny]]\nidentities = ["/node/*"]\nmay = ["publish"]\ntopics = ["x{0}.**"]\n'
POLICIES = {
    "private": POLICY.format(private="**"),
    "private-mixed": POLICY.format(private="t.0"),
    "policy": POLICY.format(private="secrets") + "".join(map(DENY_RULE.format, range(100))),
}


def store(synchronous: str) -> dict[str, str]:
    return {"STORAGE__ENABLED": "true", "STORAGE__SYNCHRONOUS": synchronous}


def environment(run: Run, identity: str, **settings: object) -> dict[str, str]:
    """Return the variables of this process's node. The first role is the seed."""
    row = run.row
    values = {
        "LISTEN": f"127.0.0.1:{run.ports[run.index]}",
        "SEEDS": f"127.0.0.1:{run.ports[0]}",
        "INSTANCE": run.index,
        "CERT": run.directory / f"{identity}.crt",
        "KEY": run.directory / f"{identity}.key",
        "CA": run.directory / "ca.crt",
        "MAX_MESSAGE_SIZE": max(65_536, row.size),
    }
    if row.feature in POLICIES:
        policy = run.directory / f"policy{run.index}.toml"
        policy.write_text(POLICIES[row.feature])
        values["POLICY"] = policy
    values |= row.settings | settings
    if row.has_state_dir or "STORAGE__ENABLED" in values:
        values.setdefault("STATE_DIR", run.directory / str(run.index))
    return {f"PLUMTREE_{name}": str(value) for name, value in values.items()}


async def start(run: Run, identity: str, interface: str = "node", **settings: object) -> Any:
    """Return a started node, or a client of the `local_node` with this identity."""
    if interface == "client":
        return Client(run.directory / identity)
    if interface == "aclient":
        return AsyncClient(run.directory / identity)
    kind = Node if interface == "node" else BlockingNode
    tracer = TRACER if run.row.feature.startswith("tracing") else None
    node = kind.from_env(environment(run, identity, **settings), join=True, tracer=tracer)
    await resolve(node.start())
    if run.index:
        await resolve(node.ready())
    return node


def local_node(identity: str) -> Role:
    """Return the role of a node that serves clients and commands."""

    async def serve_clients(run: Run) -> None:
        variables = environment(run, identity, STATE_DIR=run.directory / identity)
        node = Node.from_env(variables, join=True)
        if run.row.feature.startswith("map"):
            node.shared_map("m")
        async with node.lifespan(None):
            if run.index:
                await node.ready()
            await run.serve()

    return serve_clients


def keeper(synchronous: str) -> Role:
    async def keep_jobs(run: Run) -> None:
        await start(run, "keeper", KEEP_FOR="g:/node/worker:t.*:/node/caller", **store(synchronous))
        await run.serve()

    return keep_jobs


async def member(run: Run) -> None:
    await start(run, "worker")
    await run.serve()
