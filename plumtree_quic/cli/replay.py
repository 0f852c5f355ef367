"""`plumtree-quic replay`: publishes dead letters again, through a running node."""

import json
from collections import Counter

import click

from plumtree_quic.admin.control_client import stream_results
from plumtree_quic.admin.instances import first_socket
from plumtree_quic.cli.control import parse_since, state_dir_option
from plumtree_quic.config.pattern_lint import lint_subscription
from plumtree_quic.errors import PlumtreeError, escape


@click.command()
@state_dir_option
@click.argument("source", metavar="DEAD_LETTER_TOPIC")
@click.option(
    "--topics",
    required=True,
    multiple=True,
    metavar="PATTERN",
    help="Replay only to original topics that match, such as 'orders.*'. May be repeated.",
)
@click.option(
    "--since",
    "max_age",
    required=True,
    metavar="DURATION",
    help="Replay the letters up to this age (e.g. 30s, 2h, 1d), or 'all' for any age.",
)
@click.option("--dry-run", is_flag=True, help="Check and list the letters, but publish nothing.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per letter.")
def replay(
    state_dir: str, source: str, topics: tuple[str, ...], max_age: str, dry_run: bool, as_json: bool
) -> None:
    """Publish the dead letters in a node's store to their original topics.

    Every subscriber of those topics receives them again. A message with several letters is
    published once. Letters stay in the store, so a second run publishes them again.

    Warns if the store does not reach back as far as --since. Exits with 1 if a letter cannot be
    replayed.
    """
    for warning in lint_subscription(topics):
        click.echo(f"warning: {warning}", err=True)
    request = {
        "op": "replay",
        "source": source,
        "topics": topics,
        "since": parse_since(max_age),
        "dry_run": dry_run,
    }
    counts: Counter[str] = Counter()
    for result in stream_results(first_socket(state_dir), request):
        if "warning" in result:
            click.echo(f"warning: {escape(result['warning'])}", err=True)
            continue
        counts[result["outcome"]] += 1
        topic = "" if result["topic"] is None else f" [{result['topic']}]"
        reason = f": {result['reason']}" if "reason" in result else ""
        line = escape(f"{result['letter']}{topic} {result['outcome']}{reason}")
        click.echo(json.dumps(result) if as_json else line)
    summary = ", ".join(f"{count:,} {outcome}" for outcome, count in counts.items())
    if counts["failed"]:
        raise PlumtreeError(f"not all dead letters can be replayed: {summary}")
    click.echo(summary or f"no dead letters on {source!r} in this node's store", err=True)
