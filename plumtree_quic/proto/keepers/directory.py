"""Decides which durable groups a keeper has ledgers for, and which members speak for each.

Any member can advertise any group. Each identity therefore gets a ledger of its own, and shares one
only with an identity that it admits as a replica and that admits it in turn. If the group is
declared, both or neither must also match the declaration.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from enum import IntEnum

import attrs

from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.builtin_names import subject_of
from plumtree_quic.messages.groups import Process
from plumtree_quic.messages.keepers import Declaration, SavedLedger, Shape
from plumtree_quic.proto.groups.forwarder import MAX_BACKLOG_AGE_S
from plumtree_quic.proto.groups.sets import SeqSets
from plumtree_quic.proto.keepers.declared import DeclaredGroup
from plumtree_quic.proto.keepers.kept_group import KeptGroup
from plumtree_quic.proto.keepers.ledger import Ledger, admits

MAX_LEDGERS = 1_024
MAX_LEDGERS_PER_IDENTITY = 64

Advertisers = dict[str, dict[Process, NodeId]]
"""The live members that advertise each `keep:` handler."""
Candidate = tuple[str, NodeId]
"""A handler, and an identity that advertises it."""


class _Priority(IntEnum):
    REMEMBERED = 0
    LIVE = 1
    DECLARED = 2


@attrs.define(eq=False, repr=False)
class Directory:
    """A keeper's groups. Call `update` after any other change.

    Attributes:
        declared: the groups that this node has declared, by name.
        lost: the losses of all ledgers, by reason.
        unknown: the candidates that have no ledger because they have yet to describe their group.
        refused: those that have none because of the limits.
        remembered: the groups that get a ledger without a greeting; see notice_table.py.
        keepers_with_publishers: by group name, the live members that declare it with `publishers`.
        to_greet: the replicas that must be asked for their shape, by candidate.
    """

    _local_key: MemberKey
    groups: list[KeptGroup] = attrs.field(factory=list)
    declared: dict[str, DeclaredGroup] = attrs.field(factory=dict)
    lost: Counter[str] = attrs.field(factory=Counter)
    advertisers: Advertisers = attrs.field(factory=dict)
    unknown: set[Candidate] = attrs.field(factory=set)
    refused: set[Candidate] = attrs.field(factory=set)
    remembered: dict[Candidate, Shape] = attrs.field(factory=dict)
    keepers_with_publishers: dict[str, list[NodeId]] = attrs.field(factory=dict)
    to_greet: dict[Candidate, dict[Process, NodeId]] = attrs.field(factory=dict)
    _greeted: dict[tuple[Candidate, Process], Shape] = attrs.field(factory=dict)
    # Replicas differ during a rolling update. The newest live one speaks for its identity.
    _shapes: dict[Candidate, Shape] = attrs.field(factory=dict)
    # The groups that were opened from `remembered` and have had no replica since, so they yield to
    # a newer notice.
    _unconfirmed: set[KeptGroup] = attrs.field(factory=set)

    def named(self, name: str) -> list[KeptGroup]:
        """Return the groups with this name. They differ in their topics or identities."""
        return [group for group in self.groups if group.ledger.name == name]

    def by_name(self) -> defaultdict[str, list[KeptGroup]]:
        """Return the result of `named` for all names."""
        by_name = defaultdict(list)
        for group in self.groups:
            by_name[group.ledger.name].append(group)
        return by_name

    def serving(self, declared: DeclaredGroup) -> list[KeptGroup]:
        """Return the groups whose replicas may finish the work of a declared group."""
        return [group for group in self.groups if group.ledger.declared is declared]

    def is_named(self, declared: DeclaredGroup) -> bool:
        """Whether a declared group's live replicas name this node in `keepers`, if it has any."""
        served = [each.ledger for each in self.serving(declared) if each.replicas]
        return not served or any(each.shape.is_named for each in served)

    def has_moved(self, declared: DeclaredGroup) -> bool:
        """Whether a publisher has no jobs left for a group, which named keepers now declare."""
        if declared.has_publishers or declared.pending or declared.failed or not declared.is_loaded:
            return False
        keepers = self.keepers_with_publishers.get(declared.name, ())
        return any(ledger.names(each) for ledger in declared.ledgers for each in keepers)

    def ungreeted(self, declared: DeclaredGroup) -> list[NodeId]:
        """Return the identities of a declared group's replicas that have yet to get a ledger."""
        return sorted(
            identity
            for handler, identity in self.unknown
            if self._declared_for(subject_of(handler), identity) is declared
        )

    def clear_told(self, declared: DeclaredGroup) -> None:
        """Forget a group's untold jobs once its replicas have dropped them."""
        served = [each.ledger for each in self.serving(declared) if each.replicas]
        if declared.untold and served and not any(each.untold for each in served):
            declared.on_told()

    def restore(
        self, saved: SavedLedger, now: float, sets: Sequence[Mapping[Process, Intervals]] = ()
    ) -> None:
        """Add a ledger from the store. `sets` has all of its done and dropped messages."""
        self.groups.append(KeptGroup(Ledger.restore(saved, self.lost, sets), self._local_key, now))

    def add_copy(self, original: Ledger, now: float) -> KeptGroup:
        """Add a ledger with the finished messages of another keeper's."""
        ledger = Ledger(original.handler, original.identity, original.shape, self.lost)
        for stream, seqs in original.done.items():
            ranges = seqs.ranges()
            ledger.finish(stream, ranges, original.dropped.inside(stream, ranges))
        self.groups.append(KeptGroup(ledger, self._local_key, now))
        self.link()
        return self.groups[-1]

    def declare(self, declaration: Declaration) -> None:
        """Add a declared group, or change its topics and replicas."""
        known = self.declared.get(declaration.name)
        if known is None:
            self.declared[declaration.name] = DeclaredGroup(declaration)
        elif known.declaration != declaration:
            self.declared[declaration.name] = known.redeclared(declaration)
            # Their work now belongs to other identities, so they would wait for it in vain.
            for group in self.serving(known):
                if not (group.replicas or admits(declaration.replicas, group.ledger.identity)):
                    self.remove(group)

    def on_shape(self, handler: str, process: Process, member: NodeId, shape: Shape) -> None:
        """Note how a replica has described its group."""
        self._greeted[(handler, member.identity), process] = shape

    def update(self, now: float) -> list[KeptGroup]:
        """Assign the advertisers to ledgers. Return the groups whose replicas have changed."""
        live: defaultdict[Candidate, dict[Process, NodeId]] = defaultdict(dict)
        for handler, members in self.advertisers.items():
            for process, member in members.items():
                live[handler, member.identity][process] = member
        self._update_shapes(live)
        self._unconfirmed &= {each for each in self.groups if not each.replicas}
        for group in list(self.groups):
            self._refresh(group, live)
        self._add_ledgers(live, now)
        self.link()
        shared = Counter(handler for handler, _ in live)
        self.to_greet = {}
        for key, members in live.items():
            shape = self._shapes.get(key)
            # A replica must know its named keepers, and a change of `replicas` must be noticed.
            needs_all = shared[key[0]] > 1 or (shape is not None and shape.is_named)
            new = {at: each for at, each in members.items() if (key, at) not in self._greeted}
            if new and (key in self.unknown or needs_all) and key not in self.refused:
                self.to_greet[key] = new
        return [each for each in self.groups if each.set_replicas(self._replicas(each), now)]

    def _update_shapes(self, live: dict[Candidate, dict[Process, NodeId]]) -> None:
        self._greeted = {
            (key, process): self._greeted[key, process]
            for key, members in live.items()
            for process in sorted(members, key=lambda each: each[::-1])
            if (key, process) in self._greeted
        }
        self._shapes = {key: shape for (key, _), shape in self._greeted.items()}

    def link(self) -> None:
        """Connect each ledger to its other versions, and to its declared group."""
        by_name: defaultdict[str, list[Ledger]] = defaultdict(list)
        for group in self.groups:
            ledger = group.ledger
            by_name[ledger.name].append(ledger)
            declared = self._declared_for(ledger.name, ledger.identity)
            # A ledger must have as pending whatever its declared group has.
            ledger.is_loaded &= declared in (ledger.declared, None)
            if declared is not ledger.declared:
                ledger.untold = SeqSets() if declared is None else declared.untold.clone()
            ledger.declared = declared
            has_publishers = declared is not None and declared.has_publishers
            keepers = () if has_publishers else self.keepers_with_publishers.get(ledger.name, ())
            ledger.has_keeper_with_publishers = any(map(ledger.names, keepers))
        for ledgers in by_name.values():
            for ledger in ledgers:
                ledger.versions = [
                    other
                    for other in ledgers
                    if other is not ledger and other.declared is ledger.declared
                    if ledger.declared or ledger.believes(other.identity, other.shape)
                ]
        for name, declared in self.declared.items():
            declared.ledgers = [each for each in by_name[name] if each.declared is declared]

    def _declared_for(self, name: str, identity: NodeId) -> DeclaredGroup | None:
        declared = self.declared.get(name)
        return declared if declared is not None and declared.admits(identity) else None

    def _believes(self, ledger: Ledger, identity: NodeId) -> bool:
        declared = self._declared_for(ledger.name, identity)
        if declared is not self._declared_for(ledger.name, ledger.identity):
            return False
        key = (ledger.handler, identity)
        return ledger.believes(identity, self._shapes.get(key) or self.remembered.get(key))

    def _replicas(self, group: KeptGroup) -> dict[Process, NodeId]:
        members = self.advertisers.get(group.ledger.handler, {})
        identities = {each.identity for each in members.values()}
        believed = {each for each in identities if self._believes(group.ledger, each)}
        return {process: each for process, each in members.items() if each.identity in believed}

    def _refresh(self, group: KeptGroup, live: dict[Candidate, dict[Process, NodeId]]) -> None:
        """Update a ledger's shape. If its identity is gone, one that shares it inherits it."""
        ledger = group.ledger
        key = (ledger.handler, ledger.identity)
        if key not in live and (heirs := self._replicas(group)):
            key = (ledger.handler, min(heirs.values()).identity)
            if any((each.ledger.handler, each.ledger.identity) == key for each in self.groups):
                self.groups.remove(group)
                return
        newer = self.remembered.get(key) if group in self._unconfirmed else None
        shape = self._shapes.get(key) or newer or ledger.shape
        if (key[1], shape) != (ledger.identity, ledger.shape):
            ledger.is_loaded &= shape.is_named <= ledger.shape.is_named
            ledger.identity = key[1]
            ledger.shape = attrs.evolve(shape, topics=ledger.shape.topics)
            ledger.is_changed = True

    def _add_ledgers(self, live: dict[Candidate, dict[Process, NodeId]], now: float) -> None:
        # A ledger competes with those of its own priority and above, so that groups which are only
        # remembered cannot crowd out live ones, and neither can crowd out declared ones.
        counts: Counter[tuple[_Priority, NodeId | None]] = Counter()

        def count(priority: _Priority, identity: NodeId, *, is_open: bool) -> None:
            for each in _Priority:
                counts[each, identity] += each <= priority
                counts[each, None] += is_open and each <= priority

        for group in self.groups:
            ledger = group.ledger
            priority = self._priority(ledger.name, ledger.identity, group not in self._unconfirmed)
            count(priority, ledger.identity, is_open=True)
        self.unknown = set()
        self.refused = set()
        by_name = self.by_name()
        shapes = self.remembered | self._shapes
        candidates = sorted(live, key=lambda key: (key not in shapes, key))
        for key in candidates + sorted(self.remembered.keys() - live.keys()):
            handler, identity = key
            name = subject_of(handler)
            ledgers = (each.ledger for each in by_name[name] if each.ledger.handler == handler)
            if any(self._believes(each, identity) for each in ledgers):
                continue
            priority = self._priority(name, identity, key in live)
            if name in self.declared and priority is _Priority.REMEMBERED:
                continue  # the declaration has moved the group to other identities
            # A group with new topics needs a second ledger, or its first is never replaced.
            spare = int(any(each.ledger.identity == identity for each in by_name[name]))
            is_refused = (
                counts[priority, identity] >= MAX_LEDGERS_PER_IDENTITY + spare
                or counts[priority, None] >= MAX_LEDGERS + spare
            )
            count(priority, identity, is_open=key in shapes and not is_refused)
            if is_refused:
                self.refused.add(key)
            elif key in shapes:
                ledger = Ledger(handler, identity, shapes[key], self.lost)
                self.groups.append(KeptGroup(ledger, self._local_key, now))
                by_name[name].append(self.groups[-1])
                if key not in live:
                    self._unconfirmed.add(self.groups[-1])
            else:
                self.unknown.add(key)

    def _priority(self, name: str, identity: NodeId, has_been_live: bool) -> _Priority:
        if self._declared_for(name, identity) is not None:
            return _Priority.DECLARED
        return _Priority.LIVE if has_been_live else _Priority.REMEMBERED

    def retire(self, now: float) -> Iterator[tuple[KeptGroup, int]]:
        """Remove the groups that were replaced, or have had no replica for a day.

        Yields each, with the number of its pending messages that no other group will handle.
        """
        served = {each.ledger for each in self.groups if each.replicas and each.ledger.is_loaded}
        for group in [each for each in self.groups if not each.replicas]:
            is_replaced = not served.isdisjoint(group.ledger.versions)
            if group in self._unconfirmed and not self._is_remembered(group.ledger):
                versions = group.ledger.versions
                is_replaced |= any(self._is_remembered(each) for each in versions if each.is_loaded)
            # Its marks are needed for as long as declared work waits.
            is_owed = group.ledger.declared is not None and bool(group.ledger.declared.pending)
            if is_replaced or (now - group.seen_at > MAX_BACKLOG_AGE_S and not is_owed):
                yield group, self.remove(group)

    def _is_remembered(self, ledger: Ledger) -> bool:
        return (ledger.handler, ledger.identity) in self.remembered or any(
            handler == ledger.handler and ledger.believes(identity, shape)
            for (handler, identity), shape in self.remembered.items()
        )

    def remove(self, group: KeptGroup) -> int:
        """Delete a ledger. Count and return the pending messages that no other version has."""
        ledger = group.ledger
        self.groups.remove(group)
        pending = list(ledger.pending.items())
        return sum(ledger.give_up(stream, seqs.ranges(), "abandoned") for stream, seqs in pending)

    def remove_declared(self, name: str) -> int:
        """Delete a declared group, after its ledgers. Count and return its jobs."""
        if (declared := self.declared.pop(name, None)) is None:
            return 0
        lost_count = declared.pending.size() + declared.failed.size()
        self.lost["abandoned"] += lost_count
        return lost_count
