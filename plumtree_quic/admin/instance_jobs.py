"""Lists, reads and changes the jobs of all instances that share a state directory.

A node knows only its own jobs, but a client or a web server may have published through any of the
instances. This module asks each one through its control socket. It is synchronous and does not
import the node, so both the commands and a node that serves a client can use it.
"""

import contextlib
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import cast

import attrs

from plumtree_quic import structs
from plumtree_quic.admin.control_client import (
    RESPONSE_TIMEOUT_S,
    SOCKET_NAME,
    send_request,
    stream_results,
)
from plumtree_quic.admin.instances import ask_each, instance_sockets
from plumtree_quic.api.failed import JobInfo
from plumtree_quic.api.message import Message
from plumtree_quic.client.protocol.jobs import pack_ids, unpack_job, unpack_page
from plumtree_quic.concurrency.threads import DaemonThreadPool
from plumtree_quic.errors import ConfigError, NotCovered, PlumtreeError, quote
from plumtree_quic.ids import MessageId, unique_text
from plumtree_quic.instance_dirs import MARKER_FILE

# A retry publishes each job again, and waits for backpressure.
_CHANGE_TIMEOUT_S = 3_600.0


def _list_jobs(path: Path, op: str, group: str, limit: int | None) -> tuple[list[JobInfo], str]:
    """Return an instance's jobs, and its referral or ""."""
    request = {"op": op, "group": group, "limit": limit, "times": True}
    jobs = []
    referral = ""
    for page in stream_results(path, request, timeout_s=RESPONSE_TIMEOUT_S):
        jobs += unpack_page(page["jobs"], JobInfo)
        referral = page.get("referral", referral)
    return jobs, referral


def _texts(job: JobInfo) -> tuple[str, str]:
    return str(job.id), unique_text(job.id)


@structs.define
class InstanceJobs:
    """The pending or failed jobs of one group.

    Attributes:
        jobs: by state directory, for each running instance that knows the group.
        errors: by state directory, for each running instance that could not be asked or changed.
        stopped: the directories of instances that are not running, but may have jobs.
        referral: where to ask instead, unless one of the instances is the right one to ask.
        counts: by state directory, how many jobs `change` has retried, discarded or canceled.
    """

    group: str
    jobs: dict[Path, list[JobInfo]] = attrs.field(factory=dict)
    errors: dict[Path, PlumtreeError] = attrs.field(factory=dict)
    stopped: list[Path] = attrs.field(factory=list)
    referral: str = ""
    counts: dict[Path, int] = attrs.field(factory=dict)

    @classmethod
    def fetch(
        cls, state_dir: str | Path, group: str, limit: int | None = None, op: str = "failed"
    ) -> "InstanceJobs":
        """Ask each instance for up to `limit` of the jobs that an op is about.

        Raises:
            LinkError: no instance is running.
            ConfigError: no instance knows the group.
        """
        list_op = "pending" if op in ("pending", "cancel_pending") else "failed"
        paths = instance_sockets(state_dir, or_containing=(SOCKET_NAME, MARKER_FILE))
        survey = ask_each(paths, lambda path: _list_jobs(path, list_op, group, limit))
        errors = {
            directory: error
            for directory, error in survey.errors.items()
            if not isinstance(error, ConfigError)  # that instance does not know the group
        }
        if not survey.answers:
            raise next(iter((errors or survey.errors).values()))
        jobs = {directory: listed for directory, (listed, _) in survey.answers.items()}
        referrals = [referral for _, referral in survey.answers.values()]
        return cls(group, jobs, errors, survey.stopped, referrals[0] if all(referrals) else "")

    def read(self, directory: Path, ids: Iterable[MessageId | str]) -> list[Message]:
        """Return the contents of one instance's jobs. See `Node.read_jobs`."""
        payload = pack_ids(ids)
        request = {"op": "read_jobs", "group": self.group, "bytes": len(payload)}
        path = directory / SOCKET_NAME
        results = stream_results(path, request, payload, timeout_s=RESPONSE_TIMEOUT_S)
        return [unpack_job(each["job"]) for each in results]

    def change(self, op: str, ids: Sequence[str] | None) -> None:
        """Send "retry_failed", "discard_failed" or "cancel_pending" to the instances.

        Raises:
            ConfigError: no instance listed one of the IDs of failed jobs, or none has declared the
                group whose jobs are to be canceled. Nothing was changed.
        """
        if op == "cancel_pending":
            self._cancel(ids)
            return
        selections = dict.fromkeys(self.jobs) if ids is None else self._assign(ids)
        for directory, selected in selections.items():
            self._send(directory, op, selected)

    def _cancel(self, ids: Sequence[str] | None) -> None:
        # Concurrently, because an instance's jobs keep running until it is asked.
        pool = DaemonThreadPool(len(self.jobs), "plumtree-quic cancel")
        try:
            for call in [pool.submit(self._send, at, "cancel_pending", ids) for at in self.jobs]:
                call.result()
        finally:
            pool.shutdown()
        refusing = (at for at, error in self.errors.items() if isinstance(error, ConfigError))
        undeclared = [each for each in refusing if not self._declares(each)]
        if len(undeclared) == len(self.jobs.keys() | self.errors):
            raise self.errors[min(undeclared)]
        # Their refusal matters only if they have one of the jobs.
        for directory in undeclared:
            with contextlib.suppress(PlumtreeError):  # its refusal is reported instead
                if not self._has_any(directory, ids):
                    del self.errors[directory]

    def _declares(self, directory: Path) -> bool:
        """Canceling no job at all needs a declaration too."""
        probe = InstanceJobs(self.group)
        probe._send(directory, "cancel_pending", ())
        return not isinstance(probe.errors.get(directory), ConfigError)

    def _has_any(self, directory: Path, ids: Sequence[str] | None) -> bool:
        path = directory / SOCKET_NAME
        if ids is None:
            return bool(_list_jobs(path, "pending", self.group, 1)[0])
        lists = (_list_jobs(path, op, self.group, None)[0] for op in ("pending", "failed"))
        return not set(ids).isdisjoint(
            text for jobs in lists for job in jobs for text in _texts(job)
        )

    def _send(self, directory: Path, op: str, ids: Sequence[str] | None) -> None:
        payload = b"" if ids is None else pack_ids(ids)
        request = {"op": op, "group": self.group, "all": ids is None, "bytes": len(payload)}
        path = directory / SOCKET_NAME
        try:
            response = send_request(path, request, payload, timeout_s=_CHANGE_TIMEOUT_S)
        except PlumtreeError as error:
            self.errors[directory] = error
        else:
            self.counts[directory] = response["count"]

    def _assign(self, ids: Iterable[str]) -> dict[Path, list[str]]:
        holders = {
            text: directory
            for directory, jobs in self.jobs.items()
            for job in jobs
            for text in _texts(job)
        }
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
                text += f"; jobs changed on other instances: {changed:,}"
            if len(self.jobs.keys() | self.errors) == 1:
                raise error
            if all(isinstance(each, NotCovered) for each in self.errors.values()):
                raise NotCovered(text, cast(NotCovered, error).missing)
            raise PlumtreeError(text)
