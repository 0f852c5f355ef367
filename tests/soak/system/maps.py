"""A shared map on the publishers, readers and replicas, whose clocks differ by up to 30 s.

Within 60 s of healing, every copy must equal the newest entries that the writers hold. With odd
seeds, only the publishers write, and only the others restart from old files: a reader keeps a write
that all writers have lost. Copies compare over direct links, so a hub is a writer too.

Every entry that a copy holds is recorded, for `checks.check_map_entries`.
"""

import asyncio
import contextlib
import itertools
import re
import time
from functools import partial

from plumtree_quic import MapNotReady, NodeClosed, NotAllowed, TimedOut
from plumtree_quic.messages.direct import Direct
from tests.rigs import inside
from tests.soak.system.history import Event, MapWrite
from tests.soak.system.policies import MAP, PRIVATE_MAP, STEADY_READERS, has_read_only_copies
from tests.soak.system.workload import SECRET

KEYS = [f"key.{number}" for number in range(12)]
HEALING_S = 60.0
POLICY_POLL_S = 0.2
# A copy updates audiences within this time of loading, or of a policy change.
AUDIENCE_UPDATE_S = 2.0


class PublicMap:
    name = MAP
    roles = ("api", "reader", "worker", "hub")

    def __init__(self, deployment):
        self._deployment = deployment
        self._history = deployment.history
        self._rng = deployment.plan.rng(f"map {self.name}")
        self._has_readers = has_read_only_copies(deployment.plan)
        self._maps = {}
        self._old_files = {}
        self._writes = {}  # by key and entry
        self._numbers = itertools.count()
        self._deletion = None  # the process and key of a deletion that is about to be applied
        deployment.before_start.append(self._prepare)
        deployment.before_crash.append(self._stop_saving)

    def _is_writer(self, process):
        return process.role in ("api", "hub") or not self._has_readers

    def _file(self, process):
        return next((self._deployment.directory / process.name).rglob(f"{self.name}.map"), None)

    def _copy(self, process):
        return inside.map_copies(self._deployment.nodes[process])[self.name]

    def _prepare(self, process, node):
        if process.role in self.roles:
            self._open(process, node)

    def _open(self, process, node):
        self._maps[process] = node.shared_map(self.name)
        is_only_source = self._has_readers and self._is_writer(process)
        # A release can stop every copy, and old files on all of them would lose any write.
        is_routine = self._deployment.plan.is_graceful or self._deployment.is_releasing
        may_roll_back = not is_only_source and not is_routine
        if process.name in self._old_files and may_roll_back and self._rng.random() < 0.7:
            self._deployment.log(f"{process.name} gets an old file of {self.name}")
            saved_at, data = self._old_files[process.name]
            self._file(process).write_bytes(data)
            restore = Event("restored file", [process.name], saved_at, self._deployment.now())
            self._history.restores.append(restore)
        skew_s = self._deployment.plan.rng(f"skew {process.name}").uniform(-15.0, 15.0)
        copy = self._copy(process)
        copy.wall_us = lambda: int(1e6 * (time.time() + skew_s))
        assert not copy.state.attributions
        copy.state.attributions = _Observed(partial(self._on_held, process, copy.state))

    def _on_held(self, process, state, key, attribution):
        entry = state.entries[key]
        if (key, entry) not in self._writes:  # a write changes its author's copy first
            write = MapWrite(self.name, key, process, self._deployment.now())
            self._writes[key, entry] = write
            self._history.map_writes.append(write)
            self._on_written(write, entry, process)
        elif self._deletion == (process, key):
            self._writes[key, entry].coauthors.append(process)
            self._history.counts["identical deletions"] += 1
            self._on_written(self._writes[key, entry], entry, process)
        self._deletion = None
        write = self._writes[key, entry]
        write.named_authors.add((process.name, attribution.author and attribution.author.name))
        self._note_holder(write, process, "copy")

    def _on_written(self, write, entry, author):
        pass

    def _note_holder(self, write, process, place):
        write.holders.setdefault(process.identity, (self._deployment.now(), place))

    def _stop_saving(self, process, node):
        if process in self._maps:
            self._copy(process).file = None

    def _copies(self):
        serving = self._deployment.serving(*self.roles)
        revoked = self._history.revoked
        return [each for each in serving if each in self._maps and each.identity not in revoked]

    async def write(self):
        """Change the map and set files aside, until cancelled."""
        rng = self._rng
        while True:
            await asyncio.sleep(rng.expovariate(2.0))
            if not (copies := self._copies()):
                continue
            process = rng.choice(copies)
            if self._deployment.pauses.is_paused(process):
                continue
            if rng.random() < 0.25 and (file := self._file(process)):
                self._old_files[process.name] = self._deployment.now(), file.read_bytes()
            elif self._makes_changes(process):
                value = self._next_value()
                # Backpressure can outlast the timeout. The change then takes effect all the same.
                timeouts = (TimedOut,) if "slow_member" in self._history.plan else ()
                with contextlib.suppress(MapNotReady, NodeClosed, *timeouts):
                    await self._put(process, rng.sample(KEYS, 2), value)
                    await self._delete(process, rng.choice(KEYS))
                    self._history.counts[f"writes to {self.name}"] += 1

    async def _put(self, process, keys, value):
        try:
            await self._maps[process].put_many(dict.fromkeys(keys, value))
        except NodeClosed:
            for (_, entry), write in self._writes.items():
                write.is_interrupted |= entry.value == value
            raise

    async def _delete(self, process, key):
        self._deletion = process, key
        try:
            await self._maps[process].delete(key)  # changes the copy before it first waits
        finally:
            self._deletion = None

    def _makes_changes(self, process):
        return self._is_writer(process)

    def _next_value(self):
        return b"%d" % next(self._numbers)

    async def check(self):
        """Wait until the copies agree. Call this when the faults have ended."""
        deployment = self._deployment
        deadline = deployment.now() + HEALING_S
        newest = {}
        while deployment.now() < deadline:
            # A change can still arrive from a writer that has left, or that has an old file now.
            self._add_entries_of_writers(newest)
            if not (stale := self._differing(newest)):
                self._history.counts[f"agreeing copies of {self.name}"] += len(self._owed())
                for (key, entry), write in self._writes.items():
                    write.is_lost = key not in newest or newest[key] < entry
                return
            await asyncio.sleep(0.25)
        for text in stale:
            self._history.violations.append(("maps agree", f"after {HEALING_S:g} s, {text}"))

    def _owed(self):
        """Return the processes whose copies must converge."""
        return self._copies()

    def _add_entries_of_writers(self, newest):
        for process in filter(self._is_writer, self._owed()):
            for key, entry in self._copy(process).state.entries.items():
                newest[key] = max(newest.get(key, entry), entry)

    def _differing(self, entries):
        texts = []
        for process in self._owed():
            subject = f"{process.name}'s copy of {self.name}"
            try:
                values = dict(self._maps[process])
            except MapNotReady:
                texts.append(f"{subject} is not loaded")
                continue
            for key in KEYS:
                entry = entries.get(key)
                if values.get(key) != (None if not entry or entry.is_deleted else entry.value):
                    texts.append(f"{subject} lacks {self._writes.get((key, entry), key)}")
        return texts


class PrivateMap(PublicMap):
    """A map with the readers of the first private topic.

    Where policies differ, only the steady readers change it. The others, and the spy, open it once
    they are ready and their own policy allows it, because it may never load for them.
    """

    name = PRIVATE_MAP
    roles = ("api", "reader", "worker", "spy")

    def __init__(self, deployment):
        super().__init__(deployment)
        self._by_value = {}
        self._policies = {}  # the last one seen in each process
        self._updates_until = {}  # until when each process may still update audiences
        deployment.after_start.append(self._observe_frames)
        deployment.spawn(self._follow_policies())

    def _is_steady(self, process):
        return process.identity in STEADY_READERS or not self._deployment.plan.has_spy

    def _prepare(self, process, node):
        if self._is_steady(process):
            with contextlib.suppress(NotAllowed):
                super()._prepare(process, node)

    def _makes_changes(self, process):
        return self._is_writer(process) and self._is_steady(process)

    def _next_value(self):
        return b"%b<rate %d>" % (SECRET, next(self._numbers))

    def _readers_for(self, policy):
        return self._deployment.policies.version_of(policy).readers[self.name]

    def _on_written(self, write, entry, author):
        self._by_value.setdefault(entry.value.removeprefix(SECRET), write)
        self._extend_audiences()
        write.granted_at = write.granted_at or {}
        for process, policy in self._policies.items():
            if process is author or self._deployment.now() < self._updates_until[process]:
                self._grant(write, process, policy)

    def _grant(self, write, process, policy):
        if process.identity in {each.identity for each in write.authors}:
            for reader in self._readers_for(policy):
                write.granted_at.setdefault(reader, self._deployment.now())

    def _extend_audiences(self):
        """An instance of an author's identity admits readers on loading or a new policy."""
        for process, node in self._deployment.nodes.items():
            if process not in self._maps or node._runtime.parts is None:
                continue
            policy = inside.driver(node).admission.policy
            is_new = policy is not self._policies.get(process)
            if is_new or not self._copy(process).is_ready:
                self._updates_until[process] = self._deployment.now() + AUDIENCE_UPDATE_S
            if is_new:
                self._policies[process] = policy
                for write in self._writes.values():
                    if write.granted_at is not None:
                        self._grant(write, process, policy)

    def _note_holder(self, write, process, place):
        self._extend_audiences()
        super()._note_holder(write, process, place)

    def _observe_frames(self, process, node):
        """A copy would not show a value that its node received and discarded."""
        admission = inside.driver(node).admission
        admit = admission.admit_frame

        def admit_frame(link, peer, frame, now):
            if type(frame) is Direct:
                for value in re.findall(rb"<rate \d+>", frame.payload):
                    self._history.counts["private values in replies"] += 1
                    self._note_holder(self._by_value[value], process, f"frames from {peer.name}")
            return admit(link, peer, frame, now)

        admission.admit_frame = admit_frame

    async def _follow_policies(self):
        deployment = self._deployment
        while True:
            await asyncio.sleep(POLICY_POLL_S)
            self._extend_audiences()
            for process in deployment.serving("reader", "worker", "spy"):
                node = deployment.nodes[process]
                if process not in self._maps and inside.policy(node).may_read(node.id, self.name):
                    with contextlib.suppress(NotAllowed, NodeClosed):
                        self._open(process, node)

    def _owed(self):
        return [each for each in self._copies() if each.role != "spy" and self._is_admitted(each)]

    def _is_admitted(self, process):
        """Whether no policy ever left a reader out, or all authors can have admitted it since."""
        if not self._history.denials[process.name, self.name]:
            return True
        authors = {write.author.identity for write in self._writes.values()}
        return (
            "own_policies" not in self._deployment.plan
            and process.name in self._deployment.policies.versions[-1].readers[self.name]
            and authors <= {each.identity for each in self._copies()}
        )


def maps_of(deployment):
    """Return the maps of a deployment's plan."""
    kinds = {"maps": PublicMap, "private_maps": PrivateMap}
    return [kind(deployment) for feature, kind in kinds.items() if feature in deployment.plan]


class _Observed(dict):
    """Calls a function for each item that is set."""

    def __init__(self, on_set):
        super().__init__()
        self._on_set = on_set

    def __setitem__(self, key, value):
        super().__setitem__(key, value)
        self._on_set(key, value)
