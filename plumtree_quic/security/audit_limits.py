"""Rate limits for the security log. Every event is either released or counted in one that is.

Each source has its own limit for each kind of event. A source is something that a peer cannot vary
at will: the identity in its certificate or, until that is proven, its IP address. A revoked
certificate still proves an identity, and an IPv6 address counts as its /64. A rejected signature
counts against the peer that delivered it, because its signer is unproven.

A budget bounds the total. Authenticated and unauthenticated peers have separate budgets, and half
of each is reserved for events that are not repeats. Performs no I/O.
"""

import ipaddress
from collections.abc import Mapping
from functools import lru_cache
from itertools import takewhile

import attrs

from plumtree_quic import structs
from plumtree_quic.rates import TokenBucket

WINDOW_S = 60.0
RECORDS_PER_MINUTE = 10
# These occur once per frame, so ten records would all describe the same instant. They get one.
_PER_FRAME_KINDS = frozenset({"quota.throttled", "bundle.malformed"})
# Peers can share a source, so this many distinct events are released even beyond that limit.
DISTINCT_PER_MINUTE = 10
# (records per minute, burst). Each rate is above what one source can take from the reserved half.
AUTHENTICATED_BUDGET = (600, 4_000)
UNAUTHENTICATED_BUDGET = (40, 1_000)
ANY_SOURCE = "*"
"""The source of the node's own events, and of those from new sources once a budget is spent."""

# An event is a repeat if it agrees with an earlier one in these fields and in its IP address.
_DISTINGUISHING_FIELDS = (
    "peer",
    "origin",
    "signer",
    "leaf_sha256",
    "reason",
    "what",
    "topic",
    "handler",
)


@structs.frozen
class AuditEvent:
    """A security event. `suppressed` counts the other events from `source` that it stands for."""

    kind: str
    at_ms: int
    fields: Mapping[str, object]
    suppressed: int = 0
    source: str = ""


@structs.define
class _Window:
    """One minute of one kind of event from one source. `latest` is the last suppressed event."""

    ends_at: float
    released: int = 0
    fingerprints: set[int] = attrs.field(factory=set)
    suppressed: int = 0
    latest: AuditEvent | None = None


class _Pool:
    """The sources that share a budget."""

    def __init__(self, per_minute: int, burst: int) -> None:
        self._budget = TokenBucket(per_minute / WINDOW_S, burst)
        # By kind and source, in the order in which they end.
        self.windows: dict[tuple[str, str], _Window] = {}

    def admit(self, event: AuditEvent, source: str, now: float) -> AuditEvent | None:
        budget = self._budget
        budget.refill(now)
        is_full = budget.level < 1 or len(self.windows) >= budget.burst
        if is_full and (event.kind, source) not in self.windows:
            source = ANY_SOURCE
        key = (event.kind, source)
        window = self.windows.get(key)
        if window is None or window.ends_at <= now:
            suppressed = self.windows.pop(key).suppressed if window else 0
            return self._open_window(event, source, suppressed, now)
        fingerprint = _fingerprint(event)
        seen = window.fingerprints
        is_distinct = len(seen) < DISTINCT_PER_MINUTE and fingerprint not in seen
        required_level = 1 if is_distinct else budget.burst / 2
        has_budget = source == ANY_SOURCE or budget.level >= required_level
        limit = 1 if event.kind in _PER_FRAME_KINDS else RECORDS_PER_MINUTE
        if not (has_budget and (is_distinct or window.released < limit)):
            window.suppressed += 1
            window.latest = event
            return None
        window.released += 1
        seen.add(fingerprint)
        self._charge(source, now)
        return event

    def flush(self, now: float, *, is_final: bool) -> list[AuditEvent]:
        windows = self.windows
        events = []
        for key in list(takewhile(lambda key: is_final or windows[key].ends_at <= now, windows)):
            window = windows.pop(key)
            if window.latest is not None:
                _, source = key
                events.append(self._open_window(window.latest, source, window.suppressed - 1, now))
        return events

    def _open_window(
        self, event: AuditEvent, source: str, suppressed: int, now: float
    ) -> AuditEvent:
        """Release `event` as the first of a new window."""
        self._charge(source, now)
        # A count is released even if that overdraws the budget, but its source is then forgotten.
        if source == ANY_SOURCE or self._budget.level >= 0:
            window = _Window(now + WINDOW_S, released=1, fingerprints={_fingerprint(event)})
            self.windows[event.kind, source] = window
        return attrs.evolve(event, suppressed=suppressed, source=source)

    def _charge(self, source: str, now: float) -> None:
        if source != ANY_SOURCE:
            self._budget.spend(1, now)


class AuditLimiter:
    """Decides which events become records. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._authenticated = _Pool(*AUTHENTICATED_BUDGET)
        self._unauthenticated = _Pool(*UNAUTHENTICATED_BUDGET)

    def admit(self, event: AuditEvent, now: float) -> AuditEvent | None:
        """Return the event to record, or None if it is suppressed."""
        member = str(event.fields.get("peer") or event.fields.get("origin") or "")
        # An unknown origin is named by a hash instead of a URI, and that varies with its instance.
        if "://" in member:
            identity, _, _ = member.partition("#")
            return self._authenticated.admit(event, identity, now)
        # The peer in an identity conflict has authenticated, as this very node.
        if "address" in event.fields and event.kind != "identity.conflict":
            return self._unauthenticated.admit(event, _network_of(_host_of(event)), now)
        return self._authenticated.admit(event, ANY_SOURCE, now)

    @property
    def has_windows(self) -> bool:
        """Whether any source is being limited."""
        return bool(self._authenticated.windows or self._unauthenticated.windows)

    def flush(self, now: float, *, is_final: bool) -> list[AuditEvent]:
        """Return the last suppressed event of each window that has ended, or of all if final."""
        pools = (self._authenticated, self._unauthenticated)
        return [event for pool in pools for event in pool.flush(now, is_final=is_final)]


def _fingerprint(event: AuditEvent) -> int:
    return hash((_host_of(event), *map(event.fields.get, _DISTINGUISHING_FIELDS)))


def _host_of(event: AuditEvent) -> str:
    return str(event.fields.get("address", "")).rpartition(":")[0].strip("[]")


@lru_cache(maxsize=256)
def _network_of(host: str) -> str:
    """Return an IPv4 address itself, or the /64 of an IPv6 address: one host can use all of it."""
    try:
        address = ipaddress.IPv6Address(host)
    except ValueError:
        return host
    return str(address.ipv4_mapped or ipaddress.IPv6Network((int(address), 64), strict=False))
