"""One process of a mixed-version cluster.

    python member.py NAME [SEED]        (with ca/ in the working directory)

The variable ENGINE selects the packet engine.

It prints its address, and every stored or received message. Commands on stdin:

    publish WORD  broadcast the word in every form
    request       send a request to every other member
    fail          the same, but print the error of a request that makes the member raise
    links         print each link's key exchange group, packet engine and wire version

At EOF it leaves the cluster, and prints "ok" or the error counters that are not 0.
"""

import asyncio
import logging
import os
import sys
from pathlib import Path

from plumtree_quic import (
    CompressionConfig,
    Delegate,
    Node,
    PlumtreeConfig,
    QuicConfig,
    RemoteError,
    StorageConfig,
)

TRACE = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"
# Padding of "h" means that the origin sent headers.
HEADERS = {"content-type": "text/plain"}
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
        if payload == b"fail":
            raise KeyError("secret")
        return payload.upper()


async def listen(node: Node) -> None:
    async for message in node.subscribe(since=0, own=True):
        label, _, padding = message.payload.partition(b"|")
        form = label.decode().split()[1]
        is_intact = len(padding) == FORMS[form] and (message.trace == TRACE) == (form == "traced")
        is_intact &= message.headers == (HEADERS if padding[:1] == b"h" else {})
        emit("has" if is_intact else "damaged", message.origin.name, label.decode())


async def publish(node: Node, word: str, form: str) -> None:
    has_headers = form in ("headers", "chunked")
    headers = HEADERS if has_headers else None
    padding = (b"h" if has_headers else b"x") * FORMS[form]
    trace = TRACE if form == "traced" else None
    await node.broadcast(f"{word} {form}|".encode() + padding, trace=trace, headers=headers)


async def run_commands(node: Node, lines: asyncio.StreamReader) -> None:
    while line := (await lines.readline()).decode().split():
        if line[0] == "publish":
            await asyncio.gather(*(publish(node, line[1], form) for form in FORMS))
        for peer in node.peers() if line[0] == "links" else ():
            emit("group", peer.node_id.name, peer.key_exchange)
            emit("link", peer.node_id.name, peer.engine, peer.version)
        for each in node.members() if line[0] == "request" else ():
            if each.node_id != node.id and each.state.name == "ALIVE":
                reply = await node.request(each.node_id, b"ping")
                emit("reply", each.node_id.name, reply.decode())
        for peer in node.peers() if line[0] == "fail" else ():
            try:
                await node.request(peer.node_id, b"fail")
            except RemoteError as error:
                emit("error", peer.node_id.name, error.kind, error.text.split()[0])


async def main(name: str, *seeds: str) -> None:
    loop, lines = asyncio.get_running_loop(), asyncio.StreamReader()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    config = PlumtreeConfig.lan(
        engine=os.environ.get("ENGINE", "auto"),
        max_message_size=1 << 20,
        storage=StorageConfig(enabled=True),
        compression=CompressionConfig(enabled=name in "ad"),
    )
    state = Path(name)
    quic = QuicConfig(f"ca/{name}.crt", f"ca/{name}.key", "ca/ca.crt")
    state.mkdir(exist_ok=True)
    address_file = state / "address"
    address = address_file.read_text() if address_file.exists() else "127.0.0.1:0"
    options = {"listen": address, "state_dir": state, "delegate": Responder()}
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
    logging.basicConfig(format="E %(asctime)s " + sys.argv[1] + " %(message)s", level=30)
    asyncio.run(main(*sys.argv[1:]))
