"""The header of a delayed job. Groups honor it, and other subscribers get the job at once."""

import re
from collections.abc import Mapping

DUE_HEADER = "job.due"
"""The Unix time in milliseconds before which no group starts the job."""
MAX_DELAY_S = 7 * 86_400.0
"""The longest delay, and the longest `retry_for`."""
_MILLISECONDS = re.compile(r"[0-9]{1,15}")


def due_ms_of(headers: Mapping[str, str]) -> int:
    """Return when a job is due, or 0 if it has no delay."""
    text = headers.get(DUE_HEADER, "")
    return int(text) if _MILLISECONDS.fullmatch(text) else 0
