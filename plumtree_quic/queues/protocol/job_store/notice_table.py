"""The notices that a node holds, from which it learns of durable groups that have no replica.

A replica signs a description of its group, and members pass it on. They cannot alter or prolong it,
so it says no more than its signer could by advertising the group. The rules:

1. The newest description of a group replaces the others. Identities count as one group only if they
   would share a ledger.
2. A notice expires when its group would end; see lifetime.py. Live replicas sign a new one every
   hour, or more often for a young default group.
3. A description is obsolete once the group's only live replicas are unable to replace it, because
   they are not durable. A default group that returns after that is a new one.
4. A retirement hides a description from the identity that signed the retirement. If that
   identity may be a replica, it hides the description from everyone, and ends the group.
5. A replica that has signed before it heard of its group's age still takes that age from the
   description that it has replaced.
6. A description that names the running keepers outranks one that omits them. Its replicas sign
   again to restore it, and the others leave it in place until it is due for renewal.

Times are Unix milliseconds. Callers verify the signatures.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import attrs

from plumtree_quic import structs
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.builtin_names import subject_of
from plumtree_quic.messages.job_stores import ANCIENT, MAX_KEPT_S, Age, Shape
from plumtree_quic.messages.notices import Notice
from plumtree_quic.queues.protocol.job_store.directory import (
    MAX_LEDGERS,
    MAX_LEDGERS_PER_IDENTITY,
    Candidate,
)
from plumtree_quic.queues.protocol.job_store.ledger import admits
from plumtree_quic.queues.protocol.job_store.lifetime import kept_for_s

# How far a signer's clock may be ahead, as for other signed messages.
MAX_SKEW_MS = 60_000
LIFETIME_MS = int(1000 * MAX_KEPT_S)
REFRESH_INTERVAL_MS = 3_600_000
# A default group's replicas can outlive its last notice by one interval, so the group is kept for
# up to two intervals too long. An interval is this share of its age, within these limits.
REFRESH_SHARE = 1 / 32
MIN_REFRESH_INTERVAL_MS = 120_000
# Spreads the replicas' deadlines, so that the first to sign relieves the others.
REFRESH_JITTER_MS = 60_000
# Replicas that cannot see each other must not replace each other's descriptions without a pause.
MIN_SIGNING_INTERVAL_MS = 5_000
# A new description can arrive before the member record that advertises its group.
RECORD_DELAY_MS = 5_000


class LiveReplica(NamedTuple):
    """A live member of a queue group. `handler` is its `keep:` handler, or "" if it has none."""

    node_id: NodeId
    epoch: int
    handler: str


@structs.define(eq=False)
class _Entry:
    notice: Notice
    settled_at: int
    is_obsolete: bool = False


@attrs.define(eq=False, repr=False)
class NoticeTable:
    """Holds as many descriptions as a job store has ledgers, and as many retirements."""

    _local_id: NodeId
    _entries: dict[bytes, _Entry] = attrs.field(factory=dict)
    _by_name: dict[str, dict[bytes, Notice]] = attrs.field(factory=dict)
    _replicas: Mapping[str, Sequence[LiveReplica]] = attrs.field(factory=dict)
    _predecessors: dict[str, Notice] = attrs.field(factory=dict)  # by name; see rule 5

    # --- notices ----------------------------------------------------------------------------------

    def __contains__(self, notice: Notice) -> bool:
        return notice.digest in self._entries

    def is_news(self, notice: Notice, now: int) -> bool:
        """Whether a notice is valid and unknown, and is the newest or has an earlier age."""
        if notice in self or not _is_valid(notice, now):
            return False
        return self._is_newest(notice) or self._is_predecessor(notice)

    def _is_newest(self, notice: Notice) -> bool:
        return all(_order(each) < _order(notice) for each in self._versions_of(notice))

    def _is_predecessor(self, notice: Notice) -> bool:
        known = self._versions_of(notice)
        if (predecessor := self._predecessors.get(notice.name)) is not None:
            known.append(predecessor)
        is_earliest = all(_started_at(notice) < _started_at(each) for each in known)
        return is_earliest and _admits_member(notice, self._local_id)

    def add(self, notice: Notice, now: int) -> None:
        """Add a notice, unless it is no news."""
        if not self.is_news(notice, now):
            return
        if not self._is_newest(notice):
            self._predecessors[notice.name] = notice
            return
        for each in self._versions_of(notice):
            self._remove(each)
        self._by_name.setdefault(notice.name, {})[notice.digest] = notice
        self._entries[notice.digest] = _Entry(notice, min(now, notice.signed_at) + RECORD_DELAY_MS)
        self._evict(is_retirement=notice.shape is None)

    def _remove(self, notice: Notice) -> None:
        del self._entries[notice.digest]
        del self._by_name[notice.name][notice.digest]
        if not self._by_name[notice.name]:
            del self._by_name[notice.name]
            self._predecessors.pop(notice.name, None)

    def _versions_of(self, notice: Notice) -> list[Notice]:
        notices = self._by_name.get(notice.name, {}).values()
        return [each for each in notices if _describe_one_group(each, notice)]

    def _evict(self, *, is_retirement: bool) -> None:
        """Evict from the identity that has the most, so that it cannot crowd out the others."""
        by_identity: defaultdict[NodeId, list[Notice]] = defaultdict(list)
        for entry in self._entries.values():
            if (entry.notice.shape is None) == is_retirement:
                by_identity[entry.notice.signer.identity].append(entry.notice)
        most = max(by_identity.values(), key=len)
        total = sum(map(len, by_identity.values()))
        if total > MAX_LEDGERS or (len(most) > MAX_LEDGERS_PER_IDENTITY and not is_retirement):
            self._remove(min(most, key=_order))

    def expire(self, now: int) -> None:
        """Remove the notices that are too old, or that date from before the clock was set back."""
        for entry in list(self._entries.values()):
            if not _is_valid(entry.notice, now):
                self._remove(entry.notice)

    def current(self) -> list[Notice]:
        """Return the notices to pass on. Retirements come before what they hide."""
        notices = (each.notice for each in self._entries.values() if not each.is_obsolete)
        return sorted(notices, key=lambda each: each.shape is not None)

    # --- replicas ---------------------------------------------------------------------------------

    def set_replicas(self, replicas: Mapping[str, Sequence[LiveReplica]]) -> None:
        """Set the live replicas of all queue groups, by name."""
        self._replicas = replicas
        for entry in self._entries.values():
            if live := self._replicas_of(entry.notice):
                # Its age would make publishers offer the jobs that the plain replicas have run.
                is_final = entry.is_obsolete and is_default(entry.notice)
                entry.is_obsolete = not any(
                    each.handler and (not is_final or _has_signed(each, entry.notice))
                    for each in live
                )

    def _replicas_of(self, notice: Notice) -> list[LiveReplica]:
        named = self._replicas.get(notice.name, ())
        return [each for each in named if _admits_member(notice, each.node_id)]

    def renewal_time(self, own: Notice, now: int, keepers: Sequence[NodeId] = ()) -> int | None:
        """Return the timestamp for this replica's next description, or None if none is due.

        `keepers` are the live members that declare the group with `publishers`.
        """
        if not _is_valid(own, now):
            return now
        if 0 <= now - own.signed_at < MIN_SIGNING_INTERVAL_MS:
            return None
        newest = max([own, *self._versions_of(own)], key=_order)
        interval_ms = _refresh_interval_ms(newest) - own.epoch % REFRESH_JITTER_MS
        is_old = now - newest.signed_at > interval_ms
        # A signer that has gone may have been a canary with other topics, or have been revoked.
        is_outdated = _claims(newest) != _claims(own) and not any(
            _has_signed(each, newest) for each in self._replicas_of(newest)
        )
        names_keepers = _names_any(own, keepers)
        if newest.handler == own.handler and names_keepers != _names_any(newest, keepers):
            is_outdated = names_keepers
        is_outdated |= _started_at(own) < _started_at(newest) or self._is_retired(newest)
        return max(now, newest.signed_at + 1) if is_old or is_outdated else None

    def earliest_age(self, handler: str, shape: Shape) -> Age:
        """Return the age of this node's default group, given what earlier replicas have said."""
        assert shape.age is not None
        started_at, changed_at = shape.age
        name = subject_of(handler)
        held = self._by_name.get(name, {})
        notices = [each for each in held.values() if not self._entries[each.digest].is_obsolete]
        if name in self._predecessors:
            notices.append(self._predecessors[name])
        for notice in notices:
            is_same_group = _admits_member(notice, self._local_id) and (
                notice.signer.identity == self._local_id.identity
                or admits(shape.replicas, notice.signer.identity)
            )
            if notice.shape is not None and is_same_group and not self._is_retired(notice):
                age = notice.shape.age or ANCIENT
                started_at = min(started_at, age.started_at)
                if notice.handler == handler:
                    changed_at = min(changed_at, age.changed_at)
        return Age(started_at, changed_at)

    # --- job stores -------------------------------------------------------------------------------

    def described(self) -> Iterator[Notice]:
        """Yield the descriptions that apply to this node."""
        for notice in self.current():
            if notice.shape is not None:
                is_hidden = self._local_id.identity in self._retirers(notice)
                if not (is_hidden or self._is_retired(notice)):
                    yield notice

    def _retirers(self, notice: Notice) -> list[NodeId]:
        others = self._by_name.get(notice.name, {}).values()
        return [each.signer.identity for each in others if each.retires == notice.digest]

    def _is_retired(self, notice: Notice) -> bool:
        return any(_admits_member(notice, each) for each in self._retirers(notice))

    def has_retirement(self, name: str) -> bool:
        """Whether anyone has retired a group with this name."""
        return any(each.shape is None for each in self._by_name.get(name, {}).values())

    def retired(self) -> dict[Candidate, Shape]:
        """Return the groups that their own identity has retired since a replica last signed."""
        return {
            (notice.handler, notice.signer.identity): notice.shape
            for notices in self._by_name.values()
            if len(notices) > 1
            for notice in notices.values()
            if notice.shape is not None and self._is_retired(notice)
        }

    def to_keep(self, now: int, *, includes_live: bool = False) -> dict[Candidate, Shape]:
        """Return the groups without replicas, as they would describe themselves to this node.

        `includes_live` adds those whose replicas are still listed as members. Default groups are
        always included, so that a publisher calls only those that have its jobs.
        """
        groups = {}
        for notice in self.described():
            assert notice.shape is not None
            handlers = {each.handler for each in self._replicas_of(notice)}
            if includes_live or is_default(notice):
                is_wanted = not handlers or notice.handler in handlers
            else:
                is_wanted = not handlers and now >= self._entries[notice.digest].settled_at
            if is_wanted:
                is_named = admits(notice.shape.keepers, self._local_id.identity)
                key = (notice.handler, notice.signer.identity)
                groups[key] = attrs.evolve(notice.shape, is_named=is_named)
        return groups

    def to_retire(self, name: str) -> list[Notice]:
        """Return the descriptions that `forget_group` must retire: those without live replicas."""
        return [
            notice
            for notice in self.described()
            if notice.name == name
            and all(each.handler != notice.handler for each in self._replicas_of(notice))
        ]


def is_default(notice: Notice) -> bool:
    """Whether a notice describes a group that has neither `durable=True` nor `keepers=`."""
    return notice.shape is not None and notice.shape.age is not None


def _names_any(notice: Notice, keepers: Sequence[NodeId]) -> bool:
    patterns = () if notice.shape is None else notice.shape.keepers
    return any(admits(patterns, each.identity) for each in keepers)


def _has_signed(replica: LiveReplica, notice: Notice) -> bool:
    return (replica.node_id, replica.epoch) == (notice.signer, notice.epoch)


def _is_valid(notice: Notice, now: int) -> bool:
    lifetime_ms = LIFETIME_MS
    if notice.shape is not None and notice.shape.age is not None:
        interval_ms = _refresh_interval_ms(notice)
        kept_s = kept_for_s(notice.shape.age, (notice.signed_at + interval_ms) / 1000)
        lifetime_ms = min(lifetime_ms, interval_ms + int(1000 * kept_s))
    return -MAX_SKEW_MS <= now - notice.signed_at <= lifetime_ms


def _started_at(notice: Notice) -> int:
    return ((notice.shape and notice.shape.age) or ANCIENT).started_at


def _refresh_interval_ms(notice: Notice) -> int:
    if not is_default(notice):
        return REFRESH_INTERVAL_MS
    interval_ms = int(REFRESH_SHARE * (notice.signed_at - _started_at(notice)))
    return min(REFRESH_INTERVAL_MS, max(MIN_REFRESH_INTERVAL_MS, interval_ms))


def _order(notice: Notice) -> tuple[int, bytes]:
    return notice.signed_at, notice.digest


def _claims(notice: Notice) -> tuple[object, ...]:
    return notice.handler, notice.shape, notice.key_id


def _admits_member(notice: Notice, member: NodeId) -> bool:
    if notice.shape is None:
        return False
    identity = member.identity
    return identity == notice.signer.identity or admits(notice.shape.replicas, identity)


def _describe_one_group(one: Notice, other: Notice) -> bool:
    return (
        one.name == other.name
        and _admits_member(one, other.signer)
        and _admits_member(other, one.signer)
    )
