"""CPU cost of a private topic, compared with a public one in the same cluster.

    python -m benchmarks.private                       about two minutes
    python -m benchmarks.private --system plumtree-1452 --cases 256B

One process publishes at full speed and seven subscribe. All seven are readers, so each decrypts
every message. Three workloads take short turns: a public topic, a private topic, and the two
strictly alternating. CPU is per delivery, over all processes.
"""

import argparse
import asyncio
from functools import partial

import attrs

from benchmarks.cleanup import clean_exit
from benchmarks.compare import report
from benchmarks.compare.__main__ import SYSTEMS
from benchmarks.compare.run import Case, Cluster, Result, broadcast, start_broadcasting, take_turns

POLICY = """
private_topics = ["private"]

[[allow]]
identities = ["/node/*"]
may = ["join", "relay", "publish"]

[[allow]]
identities = ["/node/reader*"]
may = ["read"]
topics = ["private"]
"""
TOPICS = {"public": ["public"], "private": ["private"], "alternating": ["public", "private"]}
CASES = {"256B": Case(256, 20_000), "16KiB": Case(16_384, 600)}


async def broadcast_on(case: Case, cluster: Cluster, topics: list[str]) -> Result:
    await cluster.members[0].call("topics", topics=topics)
    return await broadcast(case, cluster)


async def compare(options: argparse.Namespace) -> None:
    system = SYSTEMS[options.system]
    output = report.Report(options)
    system = attrs.evolve(system, options=system.options | {"policy": POLICY})
    async with start_broadcasting({options.system: system}, options.readers) as clusters:
        for case in map(CASES.get, options.cases):
            run = partial(broadcast_on, case, clusters[options.system])
            output.add(str(case), await take_turns(TOPICS, run, options.repeats))


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="benchmarks.private",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    engines = ("plumtree-turbo", "plumtree-1452")
    parser.add_argument("--system", choices=engines, default=engines[0])
    report.add_choices(parser, "--cases", CASES)
    parser.add_argument("--readers", type=report.positive, default=7)
    parser.add_argument("--repeats", type=report.positive, default=11, help="rounds per case")
    parser.set_defaults(against="public", json=None)
    asyncio.run(compare(parser.parse_args()))


if __name__ == "__main__":
    with clean_exit():
        main()
