"""Lists, retries and discards the failed jobs of all instances that share a state directory.

A node knows only its own jobs, but a client or a web server may have published through any of the
instances. This module asks each one through its control socket. It is synchronous and does not
import the node, so both `plumtree-quic failed` and a node that serves a client can use it.
"""

from collections.abc import Iterable
from pathlib import Path

import attrs

from plumtree_quic import structs
from plumtree_quic.admin.control_client import (
    RESPONSE_TIMEOUT_S,
    SOCKET_NAME,
    send_request,
    stream_results,
)
from plumtree_quic.admin.instances import ask_each, instance_sockets
from plumtree_quic.api.failed import FailedMessage
from plumtree_quic.client.protocol.failed_jobs import pack_ids, unpack_page
from plumtree_quic.errors import ConfigError, PlumtreeError, quote
from plumtree_quic.instance_dirs import MARKER_FILE

# A retry publishes each job again, and waits for backpressure.
_CHANGE_TIMEOUT_S = 3_600.0


@structs.define
class InstanceJobs:
    """The failed jobs of one group.

    Attributes:
        jobs: by state directory, for each running instance that declares the group.
        errors: by state directory, for each running instance that could not be asked or changed.
        stopped: the directories of instances that are not running, but may have jobs.
        counts: by state directory, how many jobs `change` has retried or discarded.
    """

    group: str
    jobs: dict[Path, list[FailedMessage]] = attrs.field(factory=dict)
    errors: dict[Path, PlumtreeError] = attrs.field(factory=dict)
    stopped: list[Path] = attrs.field(factory=list)
    counts: dict[Path, int] = attrs.field(factory=dict)

    @classmethod
    def fetch(cls, state_dir: str | Path, group: str, limit: int | None = None) -> "InstanceJobs":
        """Ask each instance for up to `limit` jobs.

        Raises:
            LinkError: no instance is running.
            ConfigError: no instance declares the group.
        """
        request = {"op": "failed", "group": group, "limit": limit, "times": True}

        def list_jobs(path: Path) -> list[FailedMessage]:
            pages = stream_results(path, request, timeout_s=RESPONSE_TIMEOUT_S)
            return [job for page in pages for job in unpack_page(page["jobs"])]

        paths = instance_sockets(state_dir, or_containing=(SOCKET_NAME, MARKER_FILE))
        survey = ask_each(paths, list_jobs)
        errors = {
            directory: error
            for directory, error in survey.errors.items()
            if not isinstance(error, ConfigError)  # that instance does not declare the group
        }
        if not survey.answers:
            raise next(iter((errors or survey.errors).values()))
        return cls(group, survey.answers, errors, survey.stopped)

    def change(self, op: str, ids: Iterable[str] | None) -> None:
        """Send "retry_failed" or "discard_failed" to the instances that have the jobs.

        Raises:
            ConfigError: no instance listed one of the IDs. Nothing was changed.
        """
        selections = dict.fromkeys(self.jobs) if ids is None else self._assign(ids)
        for directory, selected in selections.items():
            payload = b"" if selected is None else pack_ids(selected)
            request = {"op": op, "group": self.group, "all": selected is None}
            try:
                self.counts[directory] = send_request(
                    directory / SOCKET_NAME,
                    request | {"bytes": len(payload)},
                    payload,
                    timeout_s=_CHANGE_TIMEOUT_S,
                )["count"]
            except PlumtreeError as error:
                self.errors[directory] = error

    def _assign(self, ids: Iterable[str]) -> dict[Path, list[str]]:
        holders = {str(job.id): directory for directory, jobs in self.jobs.items() for job in jobs}
        selections: dict[Path, list[str]] = {}
        for job_id in ids:
            if job_id not in holders:
                self.raise_errors()  # that instance may have the job
                raise ConfigError(
                    f"group {self.group!r} has no failed job {quote(job_id)}; nothing was changed"
                )
            selections.setdefault(holders[job_id], []).append(job_id)
        return selections

    def raise_errors(self) -> None:
        """Raise the first of `errors`, if any, and say what has been changed nevertheless."""
        for directory, error in self.errors.items():
            text = f"the instance in {directory}: {error}"
            if len(self.errors) > 1:
                text += f" (instances with errors: {len(self.errors)})"
            if changed := sum(self.counts.values()):
                raise PlumtreeError(f"{text}; jobs changed on other instances: {changed:,}")
            raise error if len(self.jobs.keys() | self.errors) == 1 else PlumtreeError(text)
