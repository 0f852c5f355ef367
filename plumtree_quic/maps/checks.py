"""Decides which entries a copy of a map accepts from a comparison, and which it releases."""

import time
from collections.abc import Callable

from plumtree_quic import structs
from plumtree_quic.api.message import Message
from plumtree_quic.ids import NodeId
from plumtree_quic.maps.copy import MapCopy
from plumtree_quic.maps.protocol.refusals import Rejection
from plumtree_quic.maps.protocol.state import hash_of
from plumtree_quic.maps.protocol.tables import EntryTable
from plumtree_quic.messages.keys import PUBLIC
from plumtree_quic.messages.maps import UNKNOWN, MapEntry, MapItems, MapPage
from plumtree_quic.security.private.release import release_refusal
from plumtree_quic.wire.maps import change_headers


@structs.frozen
class EntryChecks:
    """The checks of a broadcast, for entries. `validate` is the delegate's check, if it has one."""

    _copy: MapCopy
    _validate: Callable[[Message], bool] | None

    def withheld_from(self, member: NodeId, table: EntryTable | None = None) -> set[str]:
        """Return the keys whose entries `member` may not receive. By default, not evicted ones."""
        copy = self._copy
        driver = copy.node.driver()
        policy = driver.policy
        is_trusted = driver.trust.is_trusted(member)
        default = PUBLIC if policy.is_private_topic(copy.name) else None
        withheld = set()
        for attribution, keys in (table or copy.state).keys_by_attribution.items():
            audience = attribution.audience or default
            if audience and release_refusal(
                member, audience, (copy.name,), policy, is_trusted=is_trusted
            ):
                withheld |= keys
        return withheld

    def screen(
        self, page: MapPage, supplier: NodeId, *, is_first_load: bool
    ) -> tuple[MapItems, dict[str, Rejection]]:
        """Split a page's entries into accepted and rejected ones.

        A first load does not check authors, so that the values of a retired writer stay. Nor
        is anything checked if it only names the author of an entry that was accepted earlier.
        """
        copy = self._copy
        state = copy.state
        now_us = copy.wall_us()
        withheld = self.withheld_from(supplier)
        accepted = []
        rejections = {}
        for key, entry in page.items:
            attribution = page.attributions.get(key, UNKNOWN)
            author = attribution.author or supplier
            is_evicted = key in page.evicted
            held = state.table_of(key).attributions[key] if entry == state.entry_of(key) else None
            is_known = held in (UNKNOWN, attribution)
            if not state.is_newer(key, entry, now_us, attribution, is_evicted=is_evicted):
                if is_evicted or (held in (None, attribution) and key not in withheld):
                    continue
                reason = ""  # the supplier may never get this copy's attribution or entry
            elif not (is_known or is_first_load or copy.may_write(author)):
                reason = "the policy does not allow that member to write"
            elif not (is_known or self._is_valid(author, key, entry)):
                reason = "Delegate.validate rejects it"
            else:
                accepted.append((key, entry))
                continue
            if held is not None and held.audience == attribution.audience:
                reason = ""  # only the author differs
            if not is_evicted:
                digest = hash_of(key, entry, attribution)
                rejections[key] = Rejection(entry.version, digest, author, reason)
            elif key in state.entries:  # otherwise, this copy misses nothing
                reason = reason if key in state.values else ""
                rejections[key] = Rejection(entry.version, 0, author, reason)
        return accepted, rejections

    def _is_valid(self, author: NodeId, key: str, entry: MapEntry) -> bool:
        if self._validate is None:
            return True
        message = Message(
            origin=author,
            epoch=0,
            seq=0,
            topic=self._copy.name,
            payload=entry.value,
            hops=0,
            received_at=time.monotonic(),
            headers=change_headers(key, entry),
        )
        return self._validate(message)
