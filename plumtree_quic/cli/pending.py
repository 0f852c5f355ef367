"""`plumtree-quic pending`: lists and cancels the pending jobs of a queue group."""

import click

from plumtree_quic.api.work import check_group_name
from plumtree_quic.cli import jobs
from plumtree_quic.cli.control import state_dir_option


@click.command()
@state_dir_option
@click.argument("group")
@click.argument("ids", metavar="[ID]...", nargs=-1)
@click.option("--cancel", is_flag=True, help="Delete the jobs. This cannot be undone.")
@click.option("--all", "is_all", is_flag=True, help="Cancel every pending job.")
@jobs.limit_option
@jobs.payloads_option
@jobs.json_option
def pending(
    state_dir: str,
    group: str,
    ids: tuple[str, ...],
    cancel: bool,
    is_all: bool,
    limit: int | None,
    payloads: bool,
    as_json: bool,
) -> None:
    """List or cancel the pending jobs of GROUP, a durable queue group.

    Prints the ID, topic and age of each job that waits or runs, oldest first. For a job that
    was delayed, or waits for an attempt of retry_for, it also prints when that is due.

    --cancel needs --all or IDs. A job that is named by its ID is canceled even if it has failed
    meanwhile, and skipped if it has finished. A keeper waits for the jobs that it has not received
    yet. --all leaves the failed jobs. With '-' as the ID, the command reads the first word of each
    line of stdin. If an ID is malformed, or a line has several, nothing is canceled. A job that has
    started is not interrupted. Only the node's own user and root may use --cancel and --payloads.
    Only a node that has declared the group with keep_for can cancel jobs.

    Publishers keep the jobs, so run this on each publisher's host. It covers all running instances
    that share the state directory. If the group's keepers declare publishers, run it on one keeper.

    Exits with 1 if the group is unknown, an instance does not respond, a job cannot be read, or the
    list is empty on a node that is the wrong one to ask. --cancel also exits with 1 if, within
    30 s, a keeper has not received a job, or the workers or other keepers have not been told.
    """
    check_group_name(group)
    if not cancel:
        if is_all or ids:
            raise click.UsageError("--all and IDs need --cancel")
        jobs.list_jobs(state_dir, group, "pending", limit, payloads=payloads, as_json=as_json)
    elif limit is not None or payloads:
        raise click.UsageError(
            f"{'--payloads' if payloads else '--limit'} applies only to the list"
        )
    else:
        jobs.change_jobs(state_dir, group, "cancel_pending", ids, is_all=is_all, as_json=as_json)
