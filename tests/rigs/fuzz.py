"""Hostile frames: random bytes, and valid frames with small mutations."""

import argparse
import random
from collections import Counter
from collections.abc import Iterator

from plumtree_quic.errors import WireError
from plumtree_quic.messages.broadcast import Chunk, Gossip, Repair
from plumtree_quic.messages.keys import KeyReply, RelayedGrant, RelayedKeyRequest
from plumtree_quic.messages.link import Lane
from plumtree_quic.security.private import key_wrap
from plumtree_quic.security.private.decryption import DecryptionKey
from plumtree_quic.wire import LinkDecoder, decode_datagram, open_bundle, open_chunk, open_sealed
from plumtree_quic.wire.keys import read_grant
from tests.rigs.wire_examples import KEY_REQUEST, REQUESTER_KEY, TOPIC_KEY, golden

INTERESTING = (0x00, 0x01, 0x3F, 0x40, 0x7F, 0x80, 0x90, 0xC0, 0xC1, 0xC4, 0xC6, 0xC9, 0xD9, 0xDD)
INTERESTING = (*INTERESTING, 0xDE, 0xDF, 0xFE, 0xFF)


def hostile_frames(seed: int) -> Iterator[bytes]:
    """Yield an endless sequence of frames, determined by the seed."""
    rng = random.Random(seed)
    seeds = [body for bodies in golden().values() for body in bodies]
    while True:
        if rng.random() < 0.1:
            yield rng.randbytes(rng.choice((0, 1, 2, 9, 40, 400)))
            continue
        body = bytearray(rng.choice(seeds))
        for _ in range(rng.choice((1, 1, 1, 2, 4, 16))):
            mutate(rng, body, seeds)
        yield bytes(body)


def mutate(rng: random.Random, body: bytearray, seeds: list[bytes]) -> None:
    at = rng.randrange(len(body) + 1)
    match rng.randrange(7):
        case 0 if body:
            body[at % len(body)] ^= 1 << rng.randrange(8)
        case 1 if body:
            body[at % len(body)] = rng.choice(INTERESTING)
        case 2:
            del body[at:]
        case 3:
            body[at:at] = rng.randbytes(rng.choice((1, 2, 4, 8)))
        case 4:
            del body[at : at + rng.choice((1, 2, 4, 16))]
        case 5:
            other = rng.choice(seeds)
            body[at:] = other[rng.randrange(len(other) + 1) :]
        case _:
            body[at : at + 8] = b"\xff" * rng.choice((1, 2, 4, 8))


def fuzz(seed: int, count: int) -> Counter[str]:
    """Decode `count` hostile frames, keeping each decoder until its first error.

    Returns a count per outcome. Any exception other than WireError propagates.
    """
    outcomes: Counter[str] = Counter()
    decoder = LinkDecoder()
    stream = hostile_frames(seed)
    for _ in range(count):
        body = next(stream)
        # The peer chooses the lane. Use the one that matches the type, where there is one.
        lane = Lane((body[0] >> 4) % 7 if body else 0)
        try:
            message = decode_datagram(body) if body[:1] >= b"\x70" else decoder.decode(lane, body)
            if isinstance(message, KeyReply) and message.grant:
                read_grant(message.grant)
            elif isinstance(message, RelayedKeyRequest):
                key_wrap.wrap(b"grant", message.request, message.request.origin)
            elif isinstance(message, RelayedGrant):
                key_wrap.unwrap(message.ciphertext, KEY_REQUEST, message.holder, REQUESTER_KEY)
            elif isinstance(message, Gossip | Chunk | Repair) and message.bundle.topic_key_ids:
                open_sealed(message.bundle, {"pay": DecryptionKey(TOPIC_KEY)})
            elif isinstance(message, Gossip | Chunk | Repair):
                open_bundle(message.bundle)
                if message.bundle.is_chunk:
                    open_chunk(message.bundle)
        except WireError:
            outcomes["rejected"] += 1
            decoder = LinkDecoder()
        else:
            outcomes[type(message).__name__] += 1
    return outcomes


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        description="Decode hostile frames; the seed reproduces a crash."
    )
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--count", type=int, default=1_000_000)
    options = parser.parse_args()
    print(dict(fuzz(options.seed, options.count)))
