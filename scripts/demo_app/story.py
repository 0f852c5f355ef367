"""`scripts/demo`: a short tour of a cluster of real processes, which checks what it claims.

To add a step, write a function that narrates with `_say` and raises PlumtreeError if it fails, and
list it in `STEPS`.
"""

import asyncio
import contextlib
import itertools
import logging
import os
import random
import shlex
import shutil
import signal
import sys
import textwrap
import time
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from pathlib import Path
from typing import Any

import click

from plumtree_quic import (
    AsyncClient,
    JoinError,
    MemberState,
    Message,
    Node,
    NotAllowed,
    PlumtreeError,
    QuicConfig,
)
from plumtree_quic.cli.bench.summary import format_share
from plumtree_quic.security.certs import DevCa

from .cluster import (
    POLL_INTERVAL_S,
    TIMEOUT_S,
    TRUST_DOMAIN,
    DemoCluster,
    DemoError,
    demo_cluster,
    free_tcp_address,
)
from .service import PRICES

SEED = "berlin"
PUBLISHER = "lisbon"
OTHERS = ("oslo", "paris", "rome")
NAMES = (SEED, PUBLISHER, *OTHERS)
ORDERS = 500
ORDERS_PER_S = 100
ORDERS_BEFORE_KILL = 100
MAX_KIOSK_STARTS = 20
# A message that has not arrived this long after the last one was published counts as lost.
DELIVERY_TIMEOUT_S = 10.0


async def _form_cluster(cluster: DemoCluster) -> None:
    seed = await cluster.start(SEED)
    await _concurrently(*(cluster.start(name, seeds=seed.address) for name in NAMES[1:]))
    for node, other in itertools.permutations(cluster.nodes.values(), 2):
        await node.wait_until_sees(other, MemberState.ALIVE)
    _say("Each node is a separate process with its own certificate:")
    for name in NAMES:
        node = cluster.nodes[name]
        click.echo(f"     {node.id:<27}{node.address:<17}pid {node.process.pid}")
    _say(
        f"They joined through {SEED} and now talk to each other directly, over QUIC with mutual "
        "TLS. There is no broker."
    )


async def _publish_message(cluster: DemoCluster) -> None:
    payload = b"2 coffees"
    topic = "orders.new"
    async with _expect_delivery(cluster, (SEED, *OTHERS), [payload]) as received:
        _say(f'{PUBLISHER} publishes "{payload.decode()}" to the topic {topic}.')
        await cluster.nodes[PUBLISHER].client.broadcast(payload, topic)
    for name, (message,) in received.items():
        click.echo(f'     {name:<7}received "{message.payload.decode()}" from {message.origin}')
    _say("Each receiver verified the sender's identity from the message's signature.")


async def _send_request(cluster: DemoCluster) -> None:
    caller = cluster.nodes["oslo"]
    others = [node.id for node in cluster.nodes.values() if node is not caller]
    _say('oslo sends "coffee" to the RPC handler "price" on any other node.')
    reply = await caller.client.request_any_reply(b"coffee", handler="price", among=others)
    _say(f'{reply.origin.name} replies "{reply.payload.decode()}".')


async def _relay_private_message(cluster: DemoCluster) -> None:
    card = b"card 4111"
    topic = "payments.card"
    relay = cluster.nodes["oslo"]
    _say(
        f"The policy makes {topic} private, and only paris may read it. A kiosk joins through "
        f'oslo, and publishes "{card.decode()}" to it.'
    )
    issued = cluster.ca.issue("kiosk")
    quic = QuicConfig(issued.cert_path, issued.key_path, cluster.ca.directory / "ca.crt")
    options: dict[str, Any] = {"policy": cluster.policy, "seeds": [relay.address]}
    async with cluster.nodes["paris"].client.subscribe(topic) as messages:
        # Now and then, the kiosk connects to paris in time to send the message directly.
        for _ in range(MAX_KIOSK_STARTS):
            async with Node(quic, listen="127.0.0.1:0", **options) as kiosk:
                await kiosk.broadcast(card, topic)
                try:
                    message = await asyncio.wait_for(anext(messages), DELIVERY_TIMEOUT_S)
                except TimeoutError:
                    raise DemoError("paris did not receive the private message")
            if message.hops > 1:
                break
        else:
            raise DemoError("the private message was never relayed")
    _say(f'paris receives "{message.payload.decode()}" after {message.hops} hops.')
    for name in set(NAMES) - {"paris"}:
        with contextlib.suppress(NotAllowed):
            async with cluster.nodes[name].client.subscribe(topic):
                raise DemoError(f"{name} can subscribe to the private topic")
    _say("The other nodes only relay its ciphertext, and cannot subscribe.", fg="green")


async def _reject_foreign_node(cluster: DemoCluster) -> None:
    _say(
        "An intruder tries to join. Its certificate looks like the others, but was issued by a "
        "foreign certificate authority (CA)."
    )
    # This CA has the same name and trust domain as the cluster's CA, but a different private key.
    foreign_ca = DevCa.create(cluster.directory / "foreign", trust_domain=TRUST_DOMAIN)
    foreign_ca.issue("intruder")
    cert = foreign_ca.directory / "intruder.crt"
    key = cert.with_suffix(".key")
    ca = cert.with_name("trusted.crt")
    # The intruder also trusts the cluster's CA, so the rejection must come from the cluster.
    ca.write_bytes(cluster.ca.pem + foreign_ca.pem)
    seed = cluster.nodes[SEED]
    deadline = time.monotonic() + TIMEOUT_S
    async with Node(QuicConfig(cert, key, ca), listen="127.0.0.1:0") as intruder:
        while True:
            try:
                await intruder.join([seed.address], timeout=0.5)
            except JoinError as error:
                if "rejected this node with TLS alert 48 (unknown_ca)" in str(error):
                    break
                if time.monotonic() > deadline:  # a timeout alone does not prove a rejection
                    raise
            else:
                raise DemoError(f"{SEED} accepted the foreign certificate")
    if await seed.client.members(identity=intruder.id):
        raise DemoError(f"{SEED} lists the intruder as a member")
    _say(f"As it should, {SEED} rejects it during the TLS handshake (unknown CA).", fg="green")


async def _kill_node(cluster: DemoCluster) -> None:
    victim = cluster.nodes[SEED]
    publisher = cluster.nodes[PUBLISHER]
    orders = [f"order {number}".encode() for number in range(1, ORDERS + 1)]

    async def publish(payloads: Sequence[bytes]) -> None:
        started_at = time.monotonic()
        for index, payload in enumerate(payloads):
            await asyncio.sleep(started_at + index / ORDERS_PER_S - time.monotonic())
            await publisher.client.broadcast(payload, "orders.new")

    async with _expect_delivery(cluster, OTHERS, orders):
        _say(f"{PUBLISHER} starts publishing {ORDERS} orders.")
        await publish(orders[:ORDERS_BEFORE_KILL])
        victim.process.kill()
        _say(
            f"After order {ORDERS_BEFORE_KILL}, we kill {SEED} with SIGKILL. It is the node that "
            "all the others joined through."
        )
        await publish(orders[ORDERS_BEFORE_KILL:])
        for node in cluster.running():
            await node.wait_until_sees(victim, MemberState.DEAD)
        _say(f"The others keep going, and detect on their own that {SEED} has failed.")
    _say(f"oslo, paris and rome each received all {ORDERS} orders. Nothing was lost.", fg="green")


STEPS: list[tuple[str, Callable[[DemoCluster], Awaitable[None]]]] = [
    ("Five nodes form a cluster", _form_cluster),
    ("A message reaches every subscriber", _publish_message),
    ("A request gets a reply", _send_request),
    ("A relay forwards a private message that it cannot read", _relay_private_message),
    ("A foreign certificate is rejected", _reject_foreign_node),
    ("A node is killed while messages flow", _kill_node),
]


async def _tell_story(cluster: DemoCluster) -> bool:
    """Run the steps up to the first failure, print the verdict, and return whether all passed."""
    for number, (title, step) in enumerate(STEPS, 1):
        click.secho(f"{number}. {title}", bold=True)
        try:
            await step(cluster)
        except PlumtreeError as error:
            click.echo()
            _say(f"FAILED in step {number}: {error}", indent="", fg="red", bold=True)
            return False
        click.echo()
    _say("PASSED: 100% delivered, no duplicates, intruder rejected.", "", fg="green", bold=True)
    return True


async def _keep_running(cluster: DemoCluster) -> None:
    """Restart the killed node with the live page enabled, and generate traffic until cancelled."""
    if old := cluster.nodes.pop(SEED, None):  # still running if an earlier step failed
        old.process.kill()
        old.process.wait()
    address = free_tcp_address()
    seeds = ",".join(node.address for node in cluster.running())
    node = await cluster.start(SEED, seeds=seeds, http=address)
    click.echo()
    _say(
        f"{SEED} has restarted, and the nodes are now exchanging sample traffic. The subscriber to "
        'prices.* is slow, and the handler "charge" sometimes fails, both on purpose.',
        indent="",
    )
    click.secho(f"\nLive page: http://{address}/", bold=True)
    command = _command()
    state_dir = shlex.quote(str(node.state_dir))
    click.echo(
        "\nTry this in another terminal:\n"
        f"  export PLUMTREE_STATE_DIR={state_dir}\n"
        f"  {command} subscribe --topic 'orders.*'\n"
        f"  {command} request --all --handler price tea\n"
        "\nPress Ctrl-C to stop."
    )
    await _concurrently(*(_generate_traffic(each.client) for each in cluster.running()))


async def _generate_traffic(client: AsyncClient) -> None:
    for number in itertools.count(1):
        await asyncio.sleep(random.uniform(0.1, 0.6))
        item = random.choice(list(PRICES))
        order = f"order {number}: {item}".encode()
        # "charge" fails on purpose, and the user may stop or kill nodes.
        with contextlib.suppress(PlumtreeError):
            await client.request_any(item.encode(), handler="price")
            await client.broadcast(order, "orders.new")
            await client.request_any(order, handler="charge")
            await client.broadcast(order, "orders.paid")
            if random.random() < 0.3:
                await client.broadcast(f"{item} is running low".encode(), "stock.low")
            if random.random() < 0.02:
                changes = [f"item {index} is on sale".encode() for index in range(30)]
                await client.broadcast_many(changes, "prices.changed")


@contextlib.asynccontextmanager
async def _expect_delivery(
    cluster: DemoCluster, names: Sequence[str], payloads: Sequence[bytes]
) -> AsyncIterator[dict[str, list[Message]]]:
    """Collect the orders that reach `names`. On exit, check that each got `payloads` once."""
    received: dict[str, list[Message]] = {name: [] for name in names}
    expected = len(names) * len(payloads)

    async def collect(name: str, messages: AsyncIterable[Message]) -> None:
        with contextlib.suppress(PlumtreeError):  # whatever the node misses counts as lost
            async for message in messages:
                received[name].append(message)

    def count_delivered() -> int:
        return sum(len({m.payload for m in each} & {*payloads}) for each in received.values())

    async with contextlib.AsyncExitStack() as stack:
        for name in names:
            subscription = cluster.nodes[name].client.subscribe("orders.new")
            task = asyncio.create_task(collect(name, await stack.enter_async_context(subscription)))
            stack.callback(task.cancel)
        yield received
        deadline = time.monotonic() + DELIVERY_TIMEOUT_S
        while count_delivered() < expected and time.monotonic() < deadline:
            await asyncio.sleep(POLL_INTERVAL_S)
    delivered = count_delivered()
    if delivered < expected:
        share = format_share(delivered, expected)
        raise DemoError(f"only {share} delivered ({delivered:,} of {expected:,})")
    if extra := sum(map(len, received.values())) - delivered:
        raise DemoError(f"duplicate or unexpected deliveries: {extra:,}")


async def _concurrently(*coroutines: Coroutine[Any, Any, object]) -> None:
    """Like `asyncio.gather`, but cancel the others when one fails."""
    try:
        async with asyncio.TaskGroup() as group:
            for coroutine in coroutines:
                group.create_task(coroutine)
    except ExceptionGroup as errors:
        raise errors.exceptions[0]


def _say(text: str, indent: str = "   ", **style: Any) -> None:
    width = min(shutil.get_terminal_size().columns, 80) - 1
    lines = textwrap.fill(text, width, initial_indent=indent, subsequent_indent=indent)
    click.secho(lines, **style)


def _command() -> str:
    """Return how to run `plumtree-quic` from the current directory, without activating .venv."""
    path = Path(sys.executable).with_name("plumtree-quic")
    is_below_cwd = path.parent.parent.is_relative_to(Path.cwd())
    return shlex.quote(os.path.relpath(path) if is_below_cwd else str(path))


async def _demo(*, keep_running: bool) -> int:
    loop = asyncio.get_running_loop()
    task = asyncio.current_task()
    assert task is not None
    exit_code: int | None = None

    def stop(signum: int) -> None:
        nonlocal exit_code
        if exit_code is None:  # there is no verdict yet
            exit_code = 128 + signum
        if not task.cancelling():  # timeout(1) signals twice
            task.cancel()

    for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(signum) is not signal.SIG_IGN:  # under nohup, SIGHUP stays ignored
            loop.add_signal_handler(signum, stop, signum)
    with contextlib.suppress(asyncio.CancelledError):
        async with demo_cluster() as cluster:
            exit_code = 0 if await _tell_story(cluster) else 1
            if keep_running:
                await _keep_running(cluster)
            elif exit_code == 0:
                click.echo(
                    "\nWhat to try next:\n"
                    "  Watch this cluster live:  scripts/demo --keep-running\n"
                    "  Write your own service:   docs/quickstart.md\n"
                    f"  Run a benchmark:          {_command()} cluster"
                )
    return 1 if exit_code is None else exit_code


def main() -> int:
    """Run the demo and return its exit code. scripts/demo has already checked the arguments."""
    # The intruder and the clients run in this process. Their warnings would interrupt the story.
    logging.getLogger("plumtree_quic").addHandler(logging.NullHandler())
    try:
        return asyncio.run(_demo(keep_running="--keep-running" in sys.argv[1:]))
    except BrokenPipeError:  # as in `scripts/demo | head`; the flush at exit must not fail too
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    except (PlumtreeError, OSError) as error:
        click.echo(f"error: {error}", err=True)
    return 1


if __name__ == "__main__":
    sys.exit(main())
