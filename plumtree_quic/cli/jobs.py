"""What the commands `pending` and `failed` have in common."""

import base64
import io
import json
import re
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, cast

import click

from plumtree_quic.admin.instance_jobs import InstanceJobs
from plumtree_quic.api.failed import JobInfo
from plumtree_quic.api.message import Message
from plumtree_quic.cli.control import escape_payload
from plumtree_quic.cli.lines import read_lines
from plumtree_quic.client.protocol.jobs import READ_SIZE, pack_ids
from plumtree_quic.errors import (
    ConfigError,
    MessageTooLarge,
    NotAllowed,
    PlumtreeError,
    escape,
    quote,
)
from plumtree_quic.observe.expiry import format_remaining

limit_option = click.option(
    "--limit",
    type=click.IntRange(min=1),
    metavar="N",
    help="List only the oldest N jobs of each instance. Default: all.",
)
payloads_option = click.option(
    "--payloads", is_flag=True, help="Also print headers and payloads. With --json, in base64."
)
json_option = click.option(
    "--json", "as_json", is_flag=True, help="Print one JSON object per job, or the count as JSON."
)
_VERBS = {"retry_failed": "retried", "discard_failed": "discarded", "cancel_pending": "canceled"}
_GONE = "it has finished meanwhile"
# The end of an ID. Its epoch is a Unix time in milliseconds, which tells it from a date.
_ID_END = r"/\d{10,}/\d+"
_ANY_ID = re.compile(_ID_END)
# After the ID in a line of the list. Its headers and payload can mention other jobs.
_LIST_COLUMNS = re.compile(r"\[.*?\] age ")
_LISTED_ID = re.compile(rf"{_ID_END} \[[^]]{{0,255}}\] age ")


def change_jobs(
    state_dir: str, group: str, op: str, ids: Sequence[str], *, is_all: bool, as_json: bool
) -> None:
    """Retry, discard or cancel the jobs that a command line selects, and print their number."""
    if is_all == bool(ids):
        raise click.UsageError("select the jobs with either --all or IDs")
    if ids == ("-",):
        ids = _read_ids()
    pack_ids(ids)  # raises if an ID is malformed
    state = "pending" if op == "cancel_pending" else "failed"
    needs_list = state == "failed" and not is_all
    try:
        result = InstanceJobs.fetch(state_dir, group, None if needs_list else 0, op)
        _print_referral(result)
        result.change(op, None if is_all else ids)
    except ConfigError as error:
        raise PlumtreeError(str(error))  # not a usage error
    if result.counts or not result.errors:  # otherwise, a count of 0 could be wrong
        count = sum(result.counts.values())
        summary = f"{state} jobs of group {group!r} {_VERBS[op]}: {count:,}"
        click.echo(json.dumps({_VERBS[op]: count}) if as_json else summary)
        if not result.errors and (skipped_count := len(set(ids)) - count) > 0:
            reason = "not failed" if state == "failed" else "neither pending nor failed"
            click.echo(
                f"IDs that were skipped, because they are {reason}: {skipped_count:,}", err=True
            )
    _report_problems(result)


def _read_ids() -> list[str]:
    """Return the first word of each line of stdin. Raises ConfigError if a line has more IDs."""
    cast(io.TextIOWrapper, sys.stdin).reconfigure(encoding="utf-8-sig", newline=None)
    ids = []
    for number, line in enumerate(read_lines(sys.stdin), 1):
        words = line.split(maxsplit=1)
        rest = "".join(words[1:])
        if (_LISTED_ID if _LIST_COLUMNS.match(rest) else _ANY_ID).search(rest):
            raise ConfigError(
                f"line {number:,} of stdin has more IDs after {quote(words[0])}; put each ID on "
                "its own line; nothing was changed"
            )
        ids += words[:1]
    return ids


def list_jobs(
    state_dir: str, group: str, state: str, limit: int | None, *, payloads: bool, as_json: bool
) -> None:
    """Print the "pending" or "failed" jobs."""
    try:
        result = InstanceJobs.fetch(state_dir, group, limit, state)
    except ConfigError as error:
        raise PlumtreeError(str(error))  # not a usage error
    if result.referral and not any(result.jobs.values()):
        _report_problems(result)
        raise PlumtreeError(f"no {state} jobs are listed here, because {escape(result.referral)}")
    now = time.time()
    unreadable_count = 0
    for directory, jobs in result.jobs.items():
        contents = _read(result, directory, jobs) if payloads else ((job, None) for job in jobs)
        for job, content in contents:
            unreadable_count += isinstance(content, str) and content != _GONE
            row = _row(job, directory, now, content)
            line = json.dumps(row) if as_json else _text(row, content)
            sys.stdout.write(f"{line}\n")  # click.echo would flush each line
    sys.stdout.flush()
    for directory, jobs in result.jobs.items():
        place = f" in {escape(str(directory))}" if len(result.jobs) > 1 else ""
        click.echo(f"{state} jobs of group {group!r} listed{place}: {len(jobs):,}", err=True)
    _print_referral(result)
    _report_problems(result)
    if unreadable_count:
        raise PlumtreeError(f"jobs that cannot be read: {unreadable_count:,}; their lines say why")


def _read(
    result: InstanceJobs, directory: Path, jobs: Sequence[JobInfo], batch_size: int = READ_SIZE
) -> Iterator[tuple[JobInfo, Message | str]]:
    """Yield each job with its message, or with the reason why there is none."""
    for start in range(0, len(jobs), batch_size):
        batch = jobs[start : start + batch_size]
        try:
            found = {each.id: each for each in result.read(directory, [job.id for job in batch])}
        except (MessageTooLarge, NotAllowed) as error:
            result.read(directory, [])  # raises if this user may not read any job
            if len(batch) > 1:
                yield from _read(result, directory, batch, batch_size=1)
            else:
                yield batch[0], str(error)
        else:
            yield from ((job, found.get(job.id, _GONE)) for job in batch)


def _row(
    job: JobInfo, directory: Path, now: float, content: Message | str | None
) -> dict[str, Any]:
    assert job.published_at is not None
    age_s = round(max(0.0, now - job.published_at), 3)
    row = {"id": str(job.id), "topic": job.topic, "state_dir": str(directory), "age_s": age_s}
    if job.due_at is not None:
        row["due_in_s"] = round(job.due_at - now, 3)
    if isinstance(content, Message):
        payload = base64.b64encode(content.payload).decode()
        return row | {"headers": dict(content.headers), "payload": payload}
    return row if content is None else row | {"error": content}


def _text(row: dict[str, Any], content: Message | str | None) -> str:
    age = format_remaining(row["age_s"])
    text = escape(f"{row['id']} [{row['topic']}] age {age}")
    if (due_in_s := row.get("due_in_s")) is not None:
        duration = format_remaining(abs(due_in_s))
        text += f" due in {duration}" if due_in_s > 0 else f" due {duration} ago"
    if isinstance(content, Message):
        headers = escape(json.dumps(row["headers"], ensure_ascii=False))
        return f"{text} headers {headers} payload {escape_payload(content.payload)}"
    return text if content is None else f"{text} not shown: {escape(content)}"


def _print_referral(result: InstanceJobs) -> None:
    if result.referral:
        click.echo(f"warning: jobs can be missing, because {escape(result.referral)}", err=True)


def _report_problems(result: InstanceJobs) -> None:
    for directory in result.stopped:
        click.echo(
            f"warning: the instance in {escape(str(directory))} is not running, so its jobs are "
            "left out until it restarts or another instance adopts them",
            err=True,
        )
    result.raise_errors()
