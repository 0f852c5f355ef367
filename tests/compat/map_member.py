"""One process with a copy of a shared map.

    python map_member.py NAME MAP

It prints its address, and keeps its files in the directory NAME. Commands on stdin:

    join ADDRESS       join that member
    put KEY VALUE      write a value
    delete KEY         delete a key
    churn COUNT        delete that many keys, as if the broadcasts were lost
    root               print the root hash
    await KEY=VALUE... wait until the map has exactly these values
    authors            print each key's author
    stop_comparing     from now on, learn only from broadcasts
    health             print the health status
"""

import asyncio
import sys

from plumtree_quic import Node, PlumtreeConfig, QuicConfig
from plumtree_quic.messages.maps import Attribution
from plumtree_quic.wire.maps import read_comparison


async def do_nothing(*_: object) -> None:
    pass


async def main(name: str, map_name: str) -> None:
    loop, lines = asyncio.get_running_loop(), asyncio.StreamReader()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    quic = QuicConfig(f"{name}.crt", f"{name}.key", "ca.crt")
    options = {"listen": "127.0.0.1:0", "state_dir": name, "policy": "policy.toml"}
    async with Node(quic, PlumtreeConfig.lan(), **options) as node:
        shared = node.shared_map(map_name)
        await shared.ready()
        runtime = getattr(node, "_runtime", None) or node._lifecycle  # in the last release
        sync = runtime.maps.by_name[map_name]
        copy = sync.copy
        print("at", node.address, flush=True)
        while line := (await lines.readline()).decode().split():
            words = []
            match line:
                case ["join", address]:
                    await node.join([address])
                case ["put", key, value]:
                    await shared.put(key, value.encode())
                case ["delete", key]:
                    await shared.delete(key)
                case ["churn", count]:
                    keys = dict.fromkeys(f"{number:05}" for number in range(int(count)))
                    copy.state.write(keys, copy.wall_us(), Attribution(node.id, copy.audience()))
                case ["root"]:
                    request = read_comparison(bytes(8) + b"\xff")
                    words = [str(copy.state.answer(request, (), is_ready=True).root)]
                case ["await", *pairs]:
                    while {f"{key}={value.decode()}" for key, value in shared.items()} != {*pairs}:
                        await asyncio.sleep(0.02)
                case ["authors"]:
                    authors = {key: shared.entry(key).author for key in sorted(shared)}
                    words = [f"{key}={author and author.name}" for key, author in authors.items()]
                case ["stop_comparing"]:
                    assert hasattr(type(sync), "_compare")
                    type(sync)._compare = do_nothing
                case ["health"]:
                    words = [node.health().status.value, *node.health().reasons]
            print("done", *words, flush=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
