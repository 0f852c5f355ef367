"""One process of a mixed-version cluster. It uses the API of 0.1.0, plus headers if available.

    python member.py NAME [SEED]        (with ca/ in the working directory)

It prints its address, every stored or received message, and every failed member. NAME#INSTANCE
shares the certificate of NAME, which 0.1.0 does not support. Commands on stdin:

    publish WORD  broadcast the word in every form
    request       send a request to every other member
    health        print this node's health
    groups        print each link's key exchange group (since 0.3.0)

At EOF it leaves the cluster, and prints "ok" or the error counters that are not 0.
"""

import asyncio
import inspect
import sys
from pathlib import Path

from plumtree_quic import (
    CompressionConfig,
    Delegate,
    Node,
    PlumtreeConfig,
    QuicConfig,
    StorageConfig,
)

TRACE = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"
# Headers exist since 0.2.0. Padding of "h" means that the origin sent headers.
HEADERS = {"content-type": "text/plain"}
SUPPORTS_HEADERS = "headers" in inspect.signature(Node.broadcast).parameters
# The padding length for each way that a message can travel: alone in a bundle, batched, with a
# trace, with headers, compressed, and in chunks.
FORMS = {
    "alone": 0,
    "one": 1,
    "two": 2,
    "traced": 3,
    "headers": 4,
    "compressed": 30_000,
    "chunked": 150_000,
}
ERROR_COUNTERS = [
    "bundles_malformed",
    "delegate_errors",
    "errors",
    "gate_refused",
    "keys_bad_signature",
    "strikes",
    "links_down_protocol_error",
    "links_down_version",
    "net_refused_protocol",
    "net_refused_version",
]


def emit(*words: object) -> None:
    print(*words, flush=True)


class Responder(Delegate):
    def on_request(self, sender: object, payload: bytes) -> bytes:
        return payload.upper()

    def on_member_failed(self, node_id: object) -> None:
        emit("failed", node_id.name)


async def listen(node: Node) -> None:
    async for message in node.subscribe(since=0, own=True):
        label, _, padding = message.payload.partition(b"|")
        form = label.decode().split()[1]
        is_intact = len(padding) == FORMS[form] and (message.trace == TRACE) == (form == "traced")
        if SUPPORTS_HEADERS:
            is_intact &= message.headers == (HEADERS if padding[:1] == b"h" else {})
        emit("has" if is_intact else "damaged", message.origin.name, label.decode())


async def publish(node: Node, word: str, form: str) -> None:
    has_headers = SUPPORTS_HEADERS and form in ("headers", "chunked")
    options = {"headers": HEADERS} if has_headers else {}
    padding = (b"h" if has_headers else b"x") * FORMS[form]
    trace = TRACE if form == "traced" else None
    await node.broadcast(f"{word} {form}|".encode() + padding, trace=trace, **options)


async def run_commands(node: Node, lines: asyncio.StreamReader) -> None:
    while line := (await lines.readline()).decode().split():
        if line[0] == "publish":
            await asyncio.gather(*(publish(node, line[1], form) for form in FORMS))
        if line[0] == "health":
            emit("health", *node.health().reasons)
        for peer in node.peers() if line[0] == "groups" else ():
            emit("group", peer.node_id.name, peer.key_exchange)
        for each in node.members() if line[0] == "request" else ():
            if each.node_id != node.id and each.state.name == "ALIVE":
                reply = await node.request(each.node_id, b"ping")
                emit("reply", each.node_id.name, reply.decode())


async def main(name: str, *seeds: str) -> None:
    loop, lines = asyncio.get_running_loop(), asyncio.StreamReader()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    config = PlumtreeConfig.lan(
        max_message_size=1 << 20,
        storage=StorageConfig(enabled=True),
        compression=CompressionConfig(enabled=name in "ad"),
    )
    identity, _, instance = name.partition("#")
    options = {"instance": instance} if instance else {}
    state, quic = Path(name), QuicConfig(f"ca/{identity}.crt", f"ca/{identity}.key", "ca/ca.crt")
    state.mkdir(exist_ok=True)
    address_file = state / "address"
    address = address_file.read_text() if address_file.exists() else "127.0.0.1:0"
    options |= {"listen": address, "state_dir": state, "delegate": Responder()}
    async with Node(quic, config, **options) as node:
        address_file.write_text(node.address)
        listening = asyncio.create_task(listen(node))
        if seeds:
            await node.join(seeds)
        emit("at", node.address)
        await run_commands(node, lines)
        errors = [each for each in ERROR_COUNTERS if node.stats()[each]]
    await listening
    emit("errors", *errors) if errors else emit("ok")


if __name__ == "__main__":
    import logging

    logging.basicConfig(format="E %(asctime)s " + sys.argv[1] + " %(message)s", level=30)
    asyncio.run(main(*sys.argv[1:]))
