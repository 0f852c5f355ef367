"""One process of a cluster with private topics.

    python private_member.py NAME [SEED]     (with the files of a `Site` in this directory)

It prints its address, and the origin, hop count, size and start of every stored or received
message. Everything that arrives on its streams is copied to NAME/frames. Commands on stdin:

    publish TOPIC SIZE WORD   broadcast the word, repeated, with the word as a header too
    say TOPIC WORD            broadcast the word once
    ignore NAME               ignore the bundles that this peer sends or announces
    health                    print the health status
    stats NAME...             print these counters
"""

import asyncio
import logging
import sys
from pathlib import Path

from plumtree_quic import Node, PlumtreeConfig, QuicConfig, StorageConfig, wire


def emit(*words: object) -> None:
    print(*words, flush=True)


def record_frames(path: Path) -> None:
    decode, file = wire.LinkDecoder.decode, path.open("ab", buffering=0)

    def record(decoder, lane, body):
        file.write(body)
        return decode(decoder, lane, body)

    wire.LinkDecoder.decode = record


def ignore(node: Node, name: str) -> None:
    runtime = getattr(node, "_runtime", None) or node._lifecycle  # in the last release
    admission = runtime.parts.driver.admission
    kinds = ("Gossip", "Chunk", "IHave", "Repair")
    admit = admission.admit_frame
    admission.admit_frame = lambda link, peer, frame, now: (
        () if peer.name == name and type(frame).__name__ in kinds else admit(link, peer, frame, now)
    )


async def listen(node: Node) -> None:
    async for message in node.subscribe(since=0):
        text = message.payload[:24].decode()
        logging.getLogger("application").info("received %s", text)
        emit("has", message.origin.name, message.hops, len(message.payload), text)


async def main(name: str, *seeds: str) -> None:
    loop, lines = asyncio.get_running_loop(), asyncio.StreamReader()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    state = Path(name)
    state.mkdir(exist_ok=True)
    logging.basicConfig(filename=state / "log", level=logging.DEBUG)
    record_frames(state / "frames")
    config = PlumtreeConfig.lan(max_message_size=1 << 20, storage=StorageConfig(enabled=True))
    quic = QuicConfig(f"{name}.crt", f"{name}.key", "ca.crt")
    options = {"state_dir": state, "policy": "policy.toml"}
    async with Node(quic, config, listen="127.0.0.1:0", **options) as node:
        if seeds:
            await node.join(seeds)
        emit("at", node.address)
        listening = asyncio.create_task(listen(node))
        while line := (await lines.readline()).decode().split():
            if line[0] == "publish":
                _, topic, size, word = line
                payload = (word.encode() * int(size))[: int(size)]
                await node.broadcast(payload, topic, headers={"word": word})
            elif line[0] == "say":
                await node.broadcast(line[2].encode(), line[1])
            elif line[0] == "health":
                emit("health", node.health().status.value)
            elif line[0] == "ignore":
                ignore(node, line[1])
            else:
                emit("stats", *(node.stats()[counter] for counter in line[1:]))
    await listening


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
