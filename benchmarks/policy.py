"""CPU time to reload a large policy in a running node, and to authorize a new topic.

    python -m benchmarks.policy

Each service has three allow rules: for membership, for its own topics and for a shared topic. A
reload blocks the event loop, so it must take less than `probe_timeout`. Each figure is a median.
"""

import argparse
import asyncio
import statistics
import time
from pathlib import Path

from benchmarks.cleanup import clean_exit
from plumtree_quic import Node, Policy, QuicConfig
from plumtree_quic.security.certs import DevCa

TOPICS = 1_000


def policy_text(allow_count: int, deny_count: int) -> str:
    rules = []
    for number in range(allow_count):
        service, kind = divmod(number, 3)
        grant = (
            'may = ["join", "relay"]',
            f'may = ["publish"]\ntopics = ["s{service}.**"]',
            'may = ["publish"]\ntopics = ["audit"]',
        )[kind]
        rules.append(f'[[allow]]\nidentities = ["/node/s{service}"]\n{grant}\n')
    for number in range(deny_count):
        denial = f'may = ["publish"]\ntopics = ["s{number}.admin.**"]'
        rules.append(f'[[deny]]\nidentities = ["/node/s{number}"]\n{denial}\n')
    return "".join(rules)


async def measure(folder: Path, text: str, rounds: int) -> tuple[float, float]:
    """Return the seconds per reload, and per decision."""
    path = folder / "policy.toml"
    path.write_text(text)
    quic = QuicConfig(folder / "s0.crt", folder / "s0.key", folder / "ca.crt")
    policy = Policy.from_toml(text, path.name, quic.node_id)
    reloads = []
    decisions = []
    async with Node(quic, listen="127.0.0.1:0", policy=path) as node:
        for number in range(rounds):
            path.write_text(f"{text}# {number}")
            started_at = time.process_time()
            node.reload_policy()
            reloads.append(time.process_time() - started_at)
            started_at = time.process_time()
            for order in range(TOPICS):
                policy.may_publish(node.id, [f"other.{number}.{order}"])  # no rule ends the search
            decisions.append((time.process_time() - started_at) / TOPICS)
    return statistics.median(reloads), statistics.median(decisions)


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="benchmarks.policy",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--rounds", type=int, default=9)
    rounds = parser.parse_args().rounds
    with clean_exit() as folder:
        DevCa.create(folder).issue("s0")
        for counts in ((30, 0), (1_024, 0), (30, 30), (1_024, 1_024)):
            reload_s, decision_s = asyncio.run(measure(folder, policy_text(*counts), rounds))
            print(
                f"{counts[0]:,} allow and {counts[1]:,} deny rules: "
                f"{1e3 * reload_s:.0f} ms per reload, {1e6 * decision_s:.0f} µs per decision"
            )


if __name__ == "__main__":
    main()
