"""`plumtree-quic failed`: lists, retries and discards the failed jobs of a declared group."""

import json
import sys
import time

import click

from plumtree_quic.admin.failed_instances import InstanceJobs
from plumtree_quic.api.work import check_group_name
from plumtree_quic.cli.control import state_dir_option
from plumtree_quic.cli.lines import read_lines
from plumtree_quic.client.protocol.failed_jobs import pack_ids
from plumtree_quic.errors import ConfigError, PlumtreeError, escape
from plumtree_quic.observe.expiry import format_remaining


@click.command()
@state_dir_option
@click.argument("group")
@click.argument("ids", metavar="[ID]...", nargs=-1)
@click.option("--retry", is_flag=True, help="Publish the jobs again, for this group only.")
@click.option("--discard", is_flag=True, help="Delete the jobs. This cannot be undone.")
@click.option("--all", "is_all", is_flag=True, help="Retry or discard every failed job.")
@click.option(
    "--limit",
    type=click.IntRange(min=1),
    metavar="N",
    help="List only the oldest N jobs of each instance. Default: all.",
)
@click.option(
    "--json", "as_json", is_flag=True, help="Print one JSON object per job, or the count as JSON."
)
def failed(
    state_dir: str,
    group: str,
    ids: tuple[str, ...],
    retry: bool,
    discard: bool,
    is_all: bool,
    limit: int | None,
    as_json: bool,
) -> None:
    """List, retry or discard the failed jobs of GROUP, a group declared with keep_for.

    Prints the ID, topic and age of each job, oldest first. To learn why one has failed, search the
    logs of the workers, the publisher and any named keepers for its ID.

    --retry and --discard need --all or IDs, and only the node's own user and root may use them.
    With '-' as the ID, the command reads the first word of each line of stdin.

    Publishers keep the jobs, so run this on each publisher's host. It covers all running instances
    that share the state directory. If the group's keepers declare publishers, run it on one keeper
    only: each lists all jobs, and a retry on two of them can run a job twice.

    Exits with 1 if the group or an ID is unknown, in which case nothing is changed, or if an
    instance does not respond.
    """
    check_group_name(group)
    if retry and discard:
        raise click.UsageError("use either --retry or --discard")
    if not (retry or discard) and (is_all or ids):
        raise click.UsageError("--all and IDs need --retry or --discard")
    if (retry or discard) and is_all == bool(ids):
        raise click.UsageError("select the jobs with either --all or IDs")
    if (retry or discard) and limit is not None:
        raise click.UsageError("--limit applies only to the list")
    if ids == ("-",):
        ids = tuple(line.split(maxsplit=1)[0] for line in read_lines(sys.stdin) if line.strip())
    pack_ids(ids)  # raises if an ID is malformed
    try:
        result = InstanceJobs.fetch(state_dir, group, 0 if is_all else limit)
        if retry or discard:
            result.change("retry_failed" if retry else "discard_failed", None if is_all else ids)
    except ConfigError as error:
        raise PlumtreeError(str(error))  # not a usage error
    if retry or discard:
        _print_count(result, "retried" if retry else "discarded", as_json=as_json)
    else:
        _print_jobs(result, as_json=as_json)
    for directory in result.stopped:
        click.echo(
            f"warning: the instance in {escape(str(directory))} is not running, so its jobs are "
            "left out until it restarts or another instance adopts them",
            err=True,
        )
    result.raise_errors()


def _print_count(result: InstanceJobs, verb: str, *, as_json: bool) -> None:
    if result.errors and not result.counts:
        return  # a count of 0 could be wrong
    count = sum(result.counts.values())
    summary = f"failed jobs of group {result.group!r} {verb}: {count:,}"
    click.echo(json.dumps({verb: count}) if as_json else summary)


def _print_jobs(result: InstanceJobs, *, as_json: bool) -> None:
    now = time.time()
    for directory, jobs in result.jobs.items():
        for job in jobs:
            age_s = None if job.published_at is None else round(max(0.0, now - job.published_at), 3)
            age = "unknown" if age_s is None else format_remaining(age_s)
            row = {"id": str(job.id), "topic": job.topic, "state_dir": str(directory)}
            text = escape(f"{job.id} [{job.topic}] age {age}")
            line = json.dumps(row | {"age_s": age_s}) if as_json else text
            sys.stdout.write(f"{line}\n")  # click.echo would flush each line
    sys.stdout.flush()
    for directory, jobs in result.jobs.items():
        place = f" in {escape(str(directory))}" if len(result.jobs) > 1 else ""
        click.echo(f"failed jobs of group {result.group!r} listed{place}: {len(jobs):,}", err=True)
