"""Keeps a node's messages for durable groups, which is what lets them outlive all replicas.

Nothing is copied: the messages are those in the store or the message cache, and each group's ledger
is saved beside them.
"""

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Callable, Coroutine, Mapping
from functools import partial
from math import inf
from typing import Any

import attrs

from plumtree_quic.concurrency.waiters import Waiters
from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.driver.driver import Driver
from plumtree_quic.driver.streams import Streams
from plumtree_quic.errors import ConfigError, LocalProtocolError, PlumtreeError, WireError
from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.groups import Process
from plumtree_quic.messages.keepers import MAX_FORMER_IDS, Answer, Offer
from plumtree_quic.node.keepers.archive import Archive
from plumtree_quic.node.keepers.courier import Courier
from plumtree_quic.node.keepers.inquiries import Inquiries
from plumtree_quic.node.keepers.keeper_health import KeeperHealth
from plumtree_quic.node.keepers.saved_ledgers import SavedLedgers
from plumtree_quic.node.rpc.requests import OutgoingRequest, Requests
from plumtree_quic.node.supervisor import SupervisedTask
from plumtree_quic.proto.groups.sets import SeqSets, size_of
from plumtree_quic.proto.keepers.directory import Advertisers, Candidate, Directory
from plumtree_quic.proto.keepers.kept_group import (
    CALL_TIMEOUT_S,
    FIRST_CALL_TIMEOUT_S,
    POLL_INTERVAL_S,
    KeptGroup,
)
from plumtree_quic.proto.keepers.ledger import Ledger, TopicIndex
from plumtree_quic.store.contract import MessageStore, StoredBundle
from plumtree_quic.wire.keepers import pack_offer, read_answer

logger = logging.getLogger("plumtree_quic")

MAX_GREETING_DELAY_S = 2.0
# After loading ledgers, the keeper waits this many times as long as that took.
LOAD_PAUSE_FACTOR = 3


class Keeper:
    """Call `tick` every second. `ledgers` are the values that the store has recovered.

    Attributes:
        answered: woken after each answer from a replica.
    """

    def __init__(
        self,
        driver: Driver,
        streams: Streams,
        requests: Requests,
        store: MessageStore | None,
        config: PlumtreeConfig,
        ledgers: Mapping[str, bytes],
    ) -> None:
        self._driver = driver
        self._streams = streams
        self._requests = requests
        self._store = store
        self._local_id = driver.node_id
        self._archive = Archive(streams, store, config)
        self._saved = SavedLedgers(store, ledgers)
        self.directory = Directory(member_key(self._local_id))
        self.health = KeeperHealth(self.directory, self._archive, store)
        self._inquiries = Inquiries(driver, streams, requests, self.directory, self._archive)
        self._has_published = False
        self.answered = Waiters()
        self._arrivals: TopicIndex = SeqSets()
        self._couriers: dict[KeptGroup, Courier] = {}
        self._tasks: dict[KeptGroup | Candidate | None, SupervisedTask] = {}
        self._flush_timer: asyncio.TimerHandle | None = None
        self._stopping_since = inf
        self._is_closed = False
        for saved in self._saved.read_ledgers():
            self.directory.restore(saved, time.monotonic())
        self._former_ids = self._read_former_ids()
        self._own_keys = {member_key(each) for each in (self._local_id, *self._former_ids)}
        self._has_searched = False
        # For example, these were published under more instance names than an offer can list.
        self.directory.lost["abandoned"] += self._remove_unkept()

    def _read_former_ids(self) -> tuple[NodeId, ...]:
        """With instance="auto", a node that restarts with its store can have a new ID."""
        streams = [each for each in self._archive.streams() if self._archive.retained(each)]
        streams += [each for group in self.directory.groups for each in group.ledger.pending]
        origins = {origin for origin, _ in streams} - {member_key(self._local_id)}
        return tuple(
            each
            for each in self._saved.read_node_ids()
            if each.identity == self._local_id.identity and member_key(each) in origins
        )[:MAX_FORMER_IDS]

    async def _search_former_ids(self) -> None:
        """Find the IDs that were not saved: by a custom store, by 0.3.0, or because of a crash."""
        self._has_searched = True
        identity = self._local_id.identity
        for stream in sorted(self._archive.streams(), key=lambda each: -each[1]):
            origin = self._streams.origin_id(stream[0])
            is_other = origin is not None and origin.identity != identity
            if is_other or stream[0] in self._own_keys or len(self._former_ids) == MAX_FORMER_IDS:
                continue
            stored = await anext(self._archive.read(stream, self._archive.retained(stream)), None)
            # A bundle that is only in the cache has neither an offset nor a hop count.
            if stored and stored.at and not stored.hop and stored.origin.identity == identity:
                self._former_ids += (stored.origin,)
                self._own_keys.add(stream[0])
                self._saved.save_node_ids((self._local_id, *self._former_ids))

    # --- messages ---------------------------------------------------------------------------------

    def on_published(self) -> None:
        """Note that this node has published."""
        if not self._has_published:
            self._has_published = True
            self._saved.save_node_ids((self._local_id, *self._former_ids))

    def on_bundle(self, stored: StoredBundle, *, is_withheld: bool = False) -> None:
        """Note a bundle that this node has published or received.

        A withheld bundle has a rejected message. It is never offered, but takes up store space.
        """
        bundle = stored.bundle
        stream = (bundle.origin, bundle.epoch)
        groups = self.directory.groups
        if not is_withheld and any(self._keeps(group.ledger, stream) for group in groups):
            self._archive.retention.note(stream, bundle.first, self._archive.now())
            self._archive.index(bundle, self._arrivals)
            if self._flush_timer is None:
                self._flush_timer = asyncio.get_running_loop().call_later(
                    POLL_INTERVAL_S, self.flush
                )
        self._archive.count(bundle)

    def _keeps(self, ledger: Ledger, stream: Process) -> bool:
        return stream[0] in self._own_keys or (ledger.shape.is_named and self._store is not None)

    def _remove_unkept(self) -> int:
        """Remove the pending messages that this node cannot speak for, and return their number."""
        removed_count = 0
        for group in self.directory.groups:
            ledger = group.ledger
            for stream in [each for each in ledger.pending if not self._keeps(ledger, each)]:
                removed_count += size_of(ledger.pending.pop(stream).ranges())
                ledger.is_changed = True
        return removed_count

    def flush(self) -> None:
        """Add the new messages to the ledgers. In batches, many ledgers cost little."""
        if self._flush_timer is None:
            return
        self._flush_timer.cancel()
        self._flush_timer = None
        arrivals = self._arrivals
        self._arrivals = SeqSets()
        for group in self.directory.groups:
            was_idle = not group.ledger.pending
            self._add(group, arrivals)
            if was_idle and group.ledger.pending:
                self.wake(group)

    def _add(self, group: KeptGroup, index: TopicIndex) -> None:
        ledger = group.ledger
        kept: TopicIndex = SeqSets()
        kept.update((key, seqs) for key, seqs in index.items() if self._keeps(ledger, key[0]))
        group.add(kept)

    async def _load(self) -> None:
        """Add the retained messages to the new ledgers."""
        if not self._has_searched:
            await self._search_former_ids()
        while groups := [each for each in self.directory.groups if not each.ledger.is_loaded]:
            started_at = time.monotonic()
            unnamed = [each for each in groups if not each.ledger.shape.is_named]
            for stream in self._archive.streams():
                ledgers = [each.ledger for each in groups if self._keeps(each.ledger, stream)]
                retained = self._archive.retained(stream).ranges() if ledgers else []
                unknown = Intervals.of(
                    span
                    for ledger in ledgers
                    for each in retained
                    for span in ledger.done[stream].missing(*each)
                )
                async for index in self._archive.scan(stream, unknown):
                    for group in groups:
                        self._add(group, index)
            for group in groups:
                if group in unnamed and group.ledger.shape.is_named:
                    continue  # the scan has skipped the messages of other publishers
                group.ledger.finish_loading(self._driver.epoch)
                group.restart()
                self.wake(group)
            self._update()
            # A member that keeps advertising new groups must not keep this node busy.
            await asyncio.sleep(LOAD_PAUSE_FACTOR * (time.monotonic() - started_at))
        del self._tasks[None]

    # --- groups -----------------------------------------------------------------------------------

    def set_advertisers(self, advertisers: Advertisers) -> None:
        """Set the live replicas of all durable groups."""
        if not self._is_closed:
            self.directory.advertisers = advertisers
            self._update()

    def _update(self) -> None:
        """Apply the directory's decisions, and start and stop tasks accordingly."""
        # The arrivals were indexed for the current ledgers, so a new one must not get them.
        self.flush()
        directory = self.directory
        now = time.monotonic()
        changed = directory.update(now)
        for group, lost_count in directory.retire(now):
            if lost_count:
                logger.warning(
                    "group %r has changed its topics or has had no replica for a day; giving up %d "
                    "messages that it has not handled",
                    group.ledger.name,
                    lost_count,
                    extra={"event": "group.forgotten"},
                )
        self._couriers = {each: self._courier(each) for each in directory.groups}
        work: dict[KeptGroup | Candidate | None, Callable[[], Coroutine[Any, Any, None]]] = {
            group: courier.run for group, courier in self._couriers.items()
        }
        work |= {key: partial(self._greet, key) for key in directory.to_greet}
        if None in self._tasks or not all(each.ledger.is_loaded for each in directory.groups):
            work[None] = self._load
        # A call that is likely to time out must not delay the call to a new replica.
        stalled = [group for group in changed if group.is_failing]
        for key in [each for each in self._tasks if each not in work or each in stalled]:
            self._tasks.pop(key).cancel()
        for key, function in work.items():
            if key not in self._tasks:
                self._tasks[key] = SupervisedTask("keeper", function)
        for group in changed:
            self.wake(group)

    def _courier(self, group: KeptGroup) -> Courier:
        return self._couriers.get(group) or Courier(
            group=group,
            archive=self._archive,
            trust=self._driver.trust,
            call=self._call,
            is_linked=self._is_linked,
            rtt_s=self._requests.transport.channel.large_builtin_rtt_s,
            before_offer=self.flush,
            on_answer=self._on_answer,
        )

    def _is_linked(self, member: NodeId) -> bool:
        return self._requests.transport.link(member) is not None

    def wake(self, group: KeptGroup) -> None:
        """Ask one of the group's replicas now."""
        if (courier := self._couriers.get(group)) is not None:
            courier.wake.set()

    def forget(self, name: str) -> int:
        """See `Node.forget_group`."""
        self.flush()
        groups = self.directory.named(name)
        if not groups:
            raise ConfigError(f"this node keeps no messages for a group named {name!r}")
        if all(group.replicas for group in groups):
            raise LocalProtocolError(f"group {name!r} still has replicas; stop them first")
        lost_count = sum(self.directory.remove(each) for each in groups if not each.replicas)
        self._update()
        self.tick()
        return lost_count

    # --- calls ------------------------------------------------------------------------------------

    async def _greet(self, key: Candidate) -> None:
        """Ask replicas for their shape. `_update` cancels this once no more are needed."""
        failures: Counter[Process] = Counter()
        while True:
            members = self.directory.to_greet[key]
            # Older replicas may have crashed.
            process = min(members, key=lambda each: (failures[each], -each[1]))
            timeout_s = CALL_TIMEOUT_S if failures[process] else FIRST_CALL_TIMEOUT_S
            await asyncio.sleep(min(MAX_GREETING_DELAY_S, failures[process] * POLL_INTERVAL_S))
            try:
                offer = Offer(receiver_epoch=process[1], is_greeting=True)
                await self._call(key[0], process, members[process], offer, timeout_s)
            except PlumtreeError:
                failures[process] += 1
            await asyncio.sleep(0)

    async def _call(
        self, handler: str, process: Process, member: NodeId, offer: Offer, timeout_s: float
    ) -> Answer:
        offer = attrs.evolve(offer, has_store=self._store is not None, former_ids=self._former_ids)
        request = OutgoingRequest(handler, pack_offer(offer), b"", timeout_s)
        answer = read_answer(await self._requests.request(member, request))
        if offer.is_greeting:
            if answer.shape is None:
                raise WireError("the answer to a greeting has no shape")
            # The shape can show that a ledger must not believe this answer.
            self.directory.on_shape(handler, process, member, answer.shape)
            self._update()
            for group in self.directory.groups:
                if process in group.replicas:
                    group.last_heard = process
        return answer

    async def _on_answer(self, group: KeptGroup) -> None:
        self.answered.wake()
        if group.ledger.marks and group.local_announcement()[0] is not None:
            # This process is its own witness. Before the next message starts, the store must know
            # which one that is, and that the last suspect has finished.
            group.ledger.is_changed = True
            if ticket := self._saved.save(self.directory.groups):
                await self._streams.when_durable(ticket)

    def on_inquiry(self, caller: NodeId, payload: bytes) -> bytes | None:
        """Answer another keeper."""
        if self._is_closed:
            return None
        self.flush()
        # Otherwise, two keepers that stop together could each rely on the other.
        is_retaining = self._stopping_since == inf or self._is_durable
        return self._inquiries.answer(caller, payload, is_retaining=is_retaining)

    @property
    def _is_durable(self) -> bool:
        return self._store is not None and self._store.durable

    # --- periodic work and shutdown ---------------------------------------------------------------

    def tick(self) -> None:
        """Count the expired messages, save the ledgers, and update health."""
        self.flush()
        now = time.monotonic()
        self._remove_unkept()  # no loss: the group no longer names this node
        for group in self.directory.groups:
            group.sweep(self._archive.available, now)
        self._inquiries.tick(now)
        self._archive.trim()
        self._saved.save(self.directory.groups)
        may_relay = self._driver.policy.may_relay(self._local_id)
        self.health.update(now, has_published=self._has_published, may_relay=may_relay)

    def busy_names(self) -> list[str]:
        """Return the groups that have yet to finish pending messages, and are able to."""
        self.flush()
        names = [handler.split(":")[1] for handler, _ in self.directory.unknown]
        for group in self.directory.groups:
            if group.replicas and (group.ledger.pending or not group.ledger.is_loaded):
                names.append(group.ledger.name)
        return [name for name in names if name not in self.health.problems]

    def is_handing_over(self) -> bool:
        """Whether replicas or keepers may yet take over pending messages. This asks them."""
        self.flush()
        now = time.monotonic()
        # A replica that is stopping too relies on this node to report what it holds.
        self._stopping_since = min(self._stopping_since, now)
        groups = [
            group
            for group in self.directory.groups
            if group.replicas and group.ledger.pending
            if not group.has_answered_since(self._stopping_since)
            or (group.at_risk(self._stopping_since) and not group.problem(now))
        ]
        for group in groups:
            self.wake(group)
        since = self._stopping_since
        are_keepers_asked = [
            self._inquiries.ask_before_stopping(group, now)
            for group in self.directory.groups
            if not self._is_durable and group.at_risk(since, claimed_since=since)
        ]
        return bool(groups) or any(are_keepers_asked)

    def end_handover(self) -> None:
        """Note that the node leaves now, so replicas and other keepers stop relying on it."""
        for group in self.directory.groups:
            group.end_handover(self._stopping_since)

    def save_and_report(self) -> None:
        """Save the ledgers, and report the messages that stop with this node."""
        self.flush()
        self._saved.save(self.directory.groups, is_last=True)
        is_durable = self._is_durable
        has_asked = self._stopping_since < inf
        since = self._stopping_since if has_asked else time.monotonic() - CALL_TIMEOUT_S
        for group in self.directory.groups:
            at_risk = group.at_risk(since, claimed_since=self._stopping_since)
            lost_count = sum(
                size_of(ranges) if is_durable else group.ledger.give_up(stream, ranges, "abandoned")
                for stream, ranges in at_risk.items()
            )
            if lost_count:
                logger.warning(
                    "the node is stopping, and no replica of group %r has %d of its messages; %s",
                    group.ledger.name,
                    lost_count,
                    "they stay in the store"
                    if is_durable
                    else "they are lost unless another keeper has them",
                    extra={"event": "group.unserved"},
                )

    def close(self) -> None:
        """Stop all calls."""
        self._is_closed = True
        self._inquiries.close()
        for task in self._tasks.values():
            task.cancel()
        self.answered.wake()
