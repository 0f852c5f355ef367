"""`plumtree-quic failed`: lists, retries and discards the failed jobs of a queue group."""

import click

from plumtree_quic.api.work import check_group_name
from plumtree_quic.cli import jobs
from plumtree_quic.cli.control import state_dir_option


@click.command()
@state_dir_option
@click.argument("group")
@click.argument("ids", metavar="[ID]...", nargs=-1)
@click.option("--retry", is_flag=True, help="Publish the jobs again, for this group only.")
@click.option("--discard", is_flag=True, help="Delete the jobs. This cannot be undone.")
@click.option("--all", "is_all", is_flag=True, help="Retry or discard every failed job.")
@jobs.limit_option
@jobs.payloads_option
@jobs.json_option
def failed(
    state_dir: str,
    group: str,
    ids: tuple[str, ...],
    retry: bool,
    discard: bool,
    is_all: bool,
    limit: int | None,
    payloads: bool,
    as_json: bool,
) -> None:
    """List, retry or discard the failed jobs of GROUP, a durable queue group.

    Prints the ID, topic and age of each job, oldest first. To learn why one has failed, search the
    logs of the workers, the publisher and any named keepers for its ID. Unless the group is
    declared with keep_for, failed jobs expire, and can be evicted from a full outbox.
    If a job was dead-lettered, retry it or replay its letter, never both.

    --retry and --discard need --all or IDs. With '-' as the ID, the command reads the first word of
    each line of stdin, and refuses a line with several IDs. Only the node's own user and root may
    use them, or --payloads. On a named keeper, --retry --all leaves out the jobs of a revoked or
    denied publisher.

    Publishers keep the jobs, so run this on each publisher's host. It covers all running instances
    that share the state directory. If the group's keepers declare publishers, run it on one keeper
    only: each lists all jobs, and a retry on two of them can run a job twice.

    Exits with 1 if the group or an ID is unknown, in which case nothing is changed, if an
    instance does not respond, if a job cannot be read or retried, or if the list is empty on a node
    that is the wrong one to ask.
    """
    check_group_name(group)
    if retry and discard:
        raise click.UsageError("use either --retry or --discard")
    if not (retry or discard):
        if is_all or ids:
            raise click.UsageError("--all and IDs need --retry or --discard")
        jobs.list_jobs(state_dir, group, "failed", limit, payloads=payloads, as_json=as_json)
    elif limit is not None or payloads:
        raise click.UsageError(
            f"{'--payloads' if payloads else '--limit'} applies only to the list"
        )
    else:
        op = "retry_failed" if retry else "discard_failed"
        jobs.change_jobs(state_dir, group, op, ids, is_all=is_all, as_json=as_json)
