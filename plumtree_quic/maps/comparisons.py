"""One comparison between two copies of a map: the requests, the replies, and what is left out."""

import contextlib
import logging
import time
from collections.abc import Callable
from functools import reduce
from operator import xor

import attrs

from plumtree_quic.errors import NotAllowed, PlumtreeError, WireError
from plumtree_quic.ids import NodeId
from plumtree_quic.maps.checks import EntryChecks
from plumtree_quic.maps.copy import MapCopy
from plumtree_quic.maps.protocol.planner import Planner
from plumtree_quic.maps.protocol.refusals import Refusals, Rejection, Supplier
from plumtree_quic.maps.protocol.state import hash_of
from plumtree_quic.messages.maps import Comparison, MapPage
from plumtree_quic.rpc.requests import OutgoingRequest, Requests
from plumtree_quic.wire.maps import pack_comparison, read_page

logger = logging.getLogger("plumtree_quic")

REQUEST_TIMEOUT_S = 5.0
MAX_PAGES = 1_024


@attrs.define(eq=False, repr=False)
class Comparisons:
    """Compares one copy with others. Copies only pull.

    Attributes:
        repaired: the number of entries that comparisons have supplied.
        is_refused: whether entries were withheld, and no loaded writer has released all of its own
            since. Unlike `refusals`, this outlasts the writer that withheld them.
        incomplete: the copies whose last reply lacked entries. Agreeing with them proves nothing.
    """

    _copy: MapCopy
    _requests: Requests
    _checks: EntryChecks
    _signal_gap: Callable[[], None]
    refusals: Refusals = attrs.field(factory=Refusals)
    repaired: int = 0
    is_refused: bool = False
    incomplete: set[NodeId] = attrs.field(factory=set)
    _logged_rejection: tuple[str, Rejection] | None = None

    def problems(self, now: float) -> list[str]:
        """Describe the entries that this copy rejects or is refused, for `Node.health`.

        Health is served without authentication, so only the log names a key.
        """
        problems = []
        rewrite = f"run `plumtree-quic map rewrite {self._copy.name}` on a writer"
        if rejected := self.refusals.rejected(self._copy.state.entries):
            key, rejection = min(rejected.items())
            self._log_rejection(key, rejection)
            problems.append(
                f"rejects a change by {rejection.author}, because {rejection.reason} (rejected "
                f"keys: {len(rejected)}): see the log for the key, and write it again, or to "
                f"accept the change, {rewrite} that has it"
            )
        if count := self.refusals.withheld(now):
            problems.append(
                "was refused entries whose authors did not let this node read them "
                f"(keys: {count}): update their authors' policy, or {rewrite} that has them"
            )
        elif self.is_refused and not self._copy.is_ready:
            problems.append(
                "was refused entries by a writer that is gone: start it again, or to do without "
                "them, stop all waiting nodes and then start them"
            )
        if (writer := self.refusals.writer_ahead()) is not None:
            problems.append(
                f"rejects entries of {writer} from more than a minute in the future: correct the "
                f"clocks, and if this persists, {rewrite} that has them"
            )
        return problems

    def _log_rejection(self, key: str, rejection: Rejection) -> None:
        if (key, rejection) != self._logged_rejection:
            self._logged_rejection = key, rejection
            logger.warning(
                "map %r rejects the change to key %r by %s, because %s",
                *(self._copy.name, key, rejection.author, rejection.reason),
                extra={"event": "shared_map.rejected"},
            )

    def answer(self, peer: NodeId, request: Comparison) -> MapPage:
        """Return the reply to another copy."""
        state = self._copy.state
        withheld = set()
        if request.hashes:
            state.refill()
            withheld = self._checks.withheld_from(peer, state.evicted)
        withheld |= self._checks.withheld_from(peer)
        page = state.answer(request, withheld, is_ready=self._copy.is_ready)
        is_incomplete = bool(self.problems(time.monotonic()))
        return attrs.evolve(page, is_incomplete=is_incomplete)

    async def differs_from(self, reader: NodeId) -> bool:
        """Whether a loaded reader has another root hash."""
        with contextlib.suppress(PlumtreeError):
            page = await self._ask(reader, attrs.evolve(self._summary(reader), hashes=()))
            return page.is_ready and page.root != self._summary(reader).root
        return False

    async def compare(self, writer: NodeId, planner: Planner) -> None:
        """Fetch what a writer has, and tell `planner` the outcome."""
        supplier = self.refusals.supplier(writer, time.monotonic())
        ahead_count = self._copy.refused["ahead"]
        try:
            # Readiness counts as of the first reply, since later pages may miss earlier keys.
            first = page = await self._ask(writer, attrs.evolve(self._summary(writer), hashes=()))
            self.is_refused |= bool(first.withheld)
            root = self._summary(writer, supplier).root
            # Older values of withheld keys make the roots differ for good.
            is_settled = page.withheld and supplier.roots == (root, page.root)
            if page.root != root and not is_settled:
                is_lasting = planner.has_seen_difference(root ^ page.root)
                if is_lasting and not supplier.has_hidden_tombstones:
                    self._hide_tombstones(writer, supplier)
                page = await self._pull(writer, supplier)
                root = self._summary(writer, supplier).root
            unshared = self._hash_of_unshared(writer, supplier)
        except PlumtreeError as error:
            self._copy.refused["malformed"] += isinstance(error, WireError)
            planner.on_failed(writer)
            return
        supplier.roots = root, first.root  # a later root may cover keys that the pages missed
        supplier.withheld = max(first.withheld, page.withheld)
        supplier.answered_at = time.monotonic()
        supplier.is_ahead = self._copy.refused["ahead"] > ahead_count
        if supplier.withheld or first.is_ready:
            self.is_refused = bool(supplier.withheld)
        roots = (page.root if page.withheld else root) ^ unshared, page.root
        planner.on_compared(writer, roots, time.monotonic(), is_ready=first.is_ready)
        if first.is_incomplete and not first.is_ready:
            planner.on_failed(writer)  # it knows of entries, so this copy is not the map's first

    def _hide_tombstones(self, writer: NodeId, supplier: Supplier) -> None:
        """Leave each tombstone out of the hashes, until the writer sends an entry for its key.

        A tombstone that the writer lacks changes no value, and no export could restore it there.
        """
        supplier.has_hidden_tombstones = True
        state = self._copy.state
        deleted = state.entries.keys() - state.values.keys() - supplier.rejections.keys()
        hidden = {key: Rejection(state.entries[key].version, 0, writer, "") for key in deleted}
        self.refusals.reject(supplier, hidden)

    def _hash_of_unshared(self, writer: NodeId, supplier: Supplier) -> int:
        """Return the hash of the values that the writer lacks, and may not receive."""
        state = self._copy.state
        keys = self._checks.withheld_from(writer) - supplier.rejections.keys()
        hashes = (hash_of(key, state.entries[key]) for key in keys if key in state.values)
        return reduce(xor, hashes, 0)

    def _summary(self, member: NodeId, supplier: Supplier | None = None) -> Comparison:
        """Return the hashes to show to `member`, which include `supplier`'s rejected entries."""
        substitutes = dict.fromkeys(self._checks.withheld_from(member), 0)
        if supplier is not None:
            substitutes |= {key: each.digest for key, each in supplier.rejections.items()}
        return self._copy.state.summary(substitutes)

    async def _pull(self, writer: NodeId, supplier: Supplier) -> MapPage:
        """Fetch the entries of all differing buckets, and return the last page."""
        request = self._summary(writer, supplier)
        for _ in range(MAX_PAGES):
            page = await self._ask(writer, request)
            if not self._copy.may_write(writer):
                raise NotAllowed(f"{writer} is no longer a writer")
            self._apply(page, writer, supplier)
            if not page.has_more:
                return page
            if not page.items or page.items[-1][0] <= request.after:
                break
            request = attrs.evolve(request, after=page.items[-1][0])
        raise WireError("a map comparison does not end")

    def _apply(self, page: MapPage, writer: NodeId, supplier: Supplier) -> None:
        copy = self._copy
        is_first_load = not (copy.is_ready or copy.has_file)
        accepted, rejections = self._checks.screen(page, writer, is_first_load=is_first_load)
        for key, _ in page.items:
            old = supplier.rejections.get(key)
            # The writer's hashes still lack an evicted tombstone, so a hidden one stays hidden.
            if old is not None and (old.digest or old.reason or key not in page.evicted):
                del supplier.rejections[key]
        self.refusals.reject(supplier, rejections)
        copy.refused["rejected"] += sum(bool(each.reason) for each in rejections.values())
        before = {key: copy.state.values.get(key) for key, _ in accepted}
        self.repaired += copy.merge(accepted, page.attributions, page.evicted)
        if not is_first_load and any(copy.state.values.get(key) != before[key] for key in before):
            self._signal_gap()

    async def _ask(self, member: NodeId, comparison: Comparison) -> MapPage:
        payload = pack_comparison(comparison)
        request = OutgoingRequest(self._copy.handler, payload, b"", REQUEST_TIMEOUT_S)
        page = read_page(await self._requests.request(member, request))
        if page.is_incomplete or page.withheld or not page.is_ready:
            self.incomplete.add(member)
        else:
            self.incomplete.discard(member)
        return page
