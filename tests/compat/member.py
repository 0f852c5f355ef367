"""One process of a cluster of several versions. It uses what 0.1.0 has, and headers if it can.

    python member.py NAME [SEED]        (with ca/ in the working directory)

It prints its address, each message that its store or its cluster has, and who has failed. On
standard input, `say WORD` broadcasts that word in every form, `ask` asks every other member, and
`health` asks for its own. `groups` prints the key exchange of each link (since 0.3.0). When the
input ends it leaves, and prints what went wrong between the versions. NAME#INSTANCE shares the
certificate of NAME, which 0.1.0 cannot do.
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
# Versions since 0.2.0 have headers. "h" in a payload says that its origin is one of them.
HEADERS = {"content-type": "text/plain"}
KNOWS_HEADERS = "headers" in inspect.signature(Node.broadcast).parameters
# How each message travels: alone in a bundle, with others, with a trace, with headers, compressed,
# in pieces.
FORMS = {
    "alone": 0,
    "one": 1,
    "two": 2,
    "traced": 3,
    "headed": 4,
    "packed": 30_000,
    "pieces": 150_000,
}
NEVER = [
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


def say(*words: object) -> None:
    print(*words, flush=True)


class Answering(Delegate):
    def on_request(self, sender: object, payload: bytes) -> bytes:
        return payload.upper()

    def on_member_failed(self, node_id: object) -> None:
        say("failed", node_id.name)


async def listen(node: Node) -> None:
    async for message in node.subscribe(since=0, own=True):
        words, _, rest = message.payload.partition(b"|")
        form = words.decode().split()[1]
        is_whole = len(rest) == FORMS[form] and (message.trace == TRACE) == (form == "traced")
        if KNOWS_HEADERS:
            is_whole &= message.headers == (HEADERS if rest[:1] == b"h" else {})
        say("has" if is_whole else "damaged", message.origin.name, words.decode())


async def say_it(node: Node, word: str, form: str) -> None:
    has_headers = KNOWS_HEADERS and form in ("headed", "pieces")
    more = {"headers": HEADERS} if has_headers else {}
    rest = (b"h" if has_headers else b"x") * FORMS[form]
    trace = TRACE if form == "traced" else None
    await node.broadcast(f"{word} {form}|".encode() + rest, trace=trace, **more)


async def obey(node: Node, lines: asyncio.StreamReader) -> None:
    while line := (await lines.readline()).decode().split():
        if line[0] == "say":
            await asyncio.gather(*(say_it(node, line[1], form) for form in FORMS))
        if line[0] == "health":
            say("health", *node.health().reasons)
        for peer in node.peers() if line[0] == "groups" else ():
            say("group", peer.node_id.name, peer.key_exchange)
        for each in node.members() if line[0] == "ask" else ():
            if each.node_id != node.id and each.state.name == "ALIVE":
                answer = await node.request(each.node_id, b"well?")
                say("answered", each.node_id.name, answer.decode())


async def main(name: str, *seeds: str) -> None:
    loop, lines = asyncio.get_running_loop(), asyncio.StreamReader()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    config = PlumtreeConfig.lan(
        max_message_size=1 << 20,
        storage=StorageConfig(enabled=True),
        compression=CompressionConfig(enabled=name in "ad"),
    )
    own, _, instance = name.partition("#")
    options = {"instance": instance} if instance else {}
    state, quic = Path(name), QuicConfig(f"ca/{own}.crt", f"ca/{own}.key", "ca/ca.crt")
    state.mkdir(exist_ok=True)
    at = state / "address"
    where = at.read_text() if at.exists() else "127.0.0.1:0"
    options |= {"listen": where, "state_dir": state, "delegate": Answering()}
    async with Node(quic, config, **options) as node:
        at.write_text(node.address)
        listening = asyncio.create_task(listen(node))
        if seeds:
            await node.join(seeds)
        say("at", node.address)
        await obey(node, lines)
        wrong = [each for each in NEVER if node.stats()[each]]
    await listening
    say("wrong", *wrong) if wrong else say("well")


if __name__ == "__main__":
    import logging

    logging.basicConfig(format="E %(asctime)s " + sys.argv[1] + " %(message)s", level=30)
    asyncio.run(main(*sys.argv[1:]))
