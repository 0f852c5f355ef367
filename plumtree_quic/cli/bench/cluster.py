"""`plumtree-quic cluster`: benchmarks a cluster of node processes on loopback."""

import asyncio
import json
import sys
import time
from typing import IO, Any

import attrs
import click

from plumtree_quic.cli.bench.local import measure, warm_up
from plumtree_quic.cli.bench.merge import merge_reports
from plumtree_quic.cli.bench.options import apply_store, read_workload, workload_options
from plumtree_quic.cli.bench.participant import changed_settings
from plumtree_quic.cli.bench.plot import check_plot_path, draw
from plumtree_quic.cli.bench.processes import local_cluster
from plumtree_quic.cli.bench.summary import print_summary
from plumtree_quic.cli.bench.workload import Workload
from plumtree_quic.cli.flags import json_option, read_settings, set_option
from plumtree_quic.cli.lines import read_lines
from plumtree_quic.config import PRESETS, Settings
from plumtree_quic.errors import ConfigError
from plumtree_quic.security.certs import KEY_TYPES

_BAR_WIDTH = 30


@click.command()
@click.option(
    "--nodes", type=click.IntRange(2, 64), default=5, show_default=True, help="Number of nodes."
)
@workload_options
@click.option(
    "--kill",
    type=click.IntRange(min=0),
    default=0,
    help="Kill this many nodes with SIGKILL once 30% of the messages are sent. Default: none.",
)
@click.option("--restart", is_flag=True, help="Restart the killed nodes.")
@click.option(
    "--preset",
    type=click.Choice(PRESETS),
    default="lan",
    show_default=True,
    help="Protocol settings tuned for a type of network.",
)
@set_option
@click.option(
    "--key-type",
    type=click.Choice(KEY_TYPES),
    default="p256",
    show_default=True,
    help="The type of key with which nodes authenticate and sign.",
)
@json_option
@click.option("--merge", is_flag=True, help="Combine cluster-member reports instead of running.")
@click.argument("reports", metavar="[FILE...]", nargs=-1, type=click.File(errors="replace"))
def cluster(
    as_json: bool, plot: str | None, merge: bool, reports: tuple[IO[str], ...], **flags: Any
) -> None:
    """Benchmark a cluster of node processes on this machine.

    Reports throughput, latency, CPU time and memory. Exits with 1 if a message was lost or
    delivered twice, or if a node failed. PLUMTREE_* environment variables are ignored.

    Without --rate, nodes publish at full speed, which gives the highest throughput and the lowest
    CPU time per delivery. To measure latency, set --rate. Latency then counts from the time when
    each message was due.

    --kill never picks a publisher. Killed nodes are left out of the results, so the messages that
    they miss do not count as lost.

    With --merge, each FILE holds the output of one or more `plumtree-quic cluster-member`
    processes, and - means stdin. All other options except --json and --plot are ignored.
    """
    if reports and not merge:
        raise ConfigError(f"{reports[0].name}: FILE arguments require --merge")
    if plot is not None:
        check_plot_path(plot)
    lines = (line for file in reports for line in read_lines(file))
    result = merge_reports(lines) if merge else _run(**flags)
    if as_json:
        click.echo(json.dumps({key: value for key, value in result.items() if key != "curves"}))
    else:
        print_summary(result)
    if plot is not None:
        draw(result, plot)
        click.echo(f"Wrote {plot}", err=True)
    if result["lost"] or result["duplicates"]:
        sys.exit(1)


def _run(nodes: int, kill: int, restart: bool, key_type: str, **flags: Any) -> dict[str, Any]:
    """Check the options, and run the benchmark."""
    settings = apply_store(flags, read_settings(flags, environ={}))
    workload, sample = read_workload(flags, settings.config)
    if workload.publishers > nodes - kill:
        raise ConfigError(
            f"--publishers {workload.publishers} with --nodes {nodes} and --kill {kill}: "
            "publishers are never killed, so their number cannot exceed --nodes minus --kill"
        )
    if restart and not kill:
        raise ConfigError("--restart requires --kill")
    if kill and nodes - kill < 2:
        raise ConfigError(f"--kill {kill} with --nodes {nodes}: at least two nodes must survive")
    if settings.config.require_private and not workload.private:
        raise ConfigError("--set require_private requires --private")
    workload = attrs.evolve(workload, kill=kill, restart=restart)
    return asyncio.run(
        _benchmark(nodes, workload, settings, sample, key_type=key_type, on_disk=flags["store"])
    )


async def _benchmark(
    nodes: int, workload: Workload, settings: Settings, sample: bytes, **options: Any
) -> dict[str, Any]:
    started_at = time.monotonic()
    receivers = 1 if workload.requests else nodes - workload.kill - 1
    expected = (workload.messages or 0) * receivers

    def print_progress(delivered: int) -> None:
        text = f"{delivered:,}"
        if expected:
            bar = "#" * (_BAR_WIDTH * delivered // expected)
            text = f"[{bar:.<{_BAR_WIDTH}}] {text} of {expected:,}"
        click.echo(f"{text} {'replies' if workload.requests else 'deliveries'}", err=True)

    async with local_cluster(settings.preset) as cluster:
        click.echo(f"Starting {nodes} node processes...", err=True)
        # Copy the sample, because it may have come from a pipe.
        sample_path = cluster.directory / "sample"
        sample_path.write_bytes(sample)
        await cluster.start(
            nodes,
            settings=changed_settings(settings),
            private=workload.private,
            requests=workload.requests,
            sample_path=str(sample_path),
            **options,
        )
        startup_s = time.monotonic() - started_at
        await warm_up(cluster, workload)
        text = f"All nodes connected over QUIC with mutual TLS in {startup_s:.1f} s, and warmed up."
        result = await measure(
            cluster, workload, lambda: click.echo(text, err=True), print_progress
        )
        print_progress(result["delivered"])
        click.echo(err=True)
    return result | {"startup_s": round(startup_s, 3)}
