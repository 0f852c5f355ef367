"""Verifies what a link brings before the protocol sees it. No I/O.

The driver passes every decoded message to `admit`, and gives the protocol what `admit` returns. If
a signature's certificate is unknown, the message waits, within limits, while this node requests the
certificate on the same link. The peer must have it, because it verified the message itself.

An invalid signature is a strike against the link: no honest peer forwards one. Other rejected
messages (unknown, expired or revoked certificates, times in the future) are counted, and are no
strikes, for clocks of honest peers differ by a second.
"""

from collections import OrderedDict
from collections.abc import Callable, Sequence
from typing import Protocol, TypeVar

import attrs

from plumtree_quic.ids import MemberKey, NodeId, member_key
from plumtree_quic.messages import (
    Ack,
    Bundle,
    Certificates,
    CertificatesWanted,
    Chunk,
    Digest,
    Fact,
    Facts,
    Gossip,
    Hello,
    IHave,
    Message,
    Ping,
    Record,
    Records,
    Repair,
    SignatureAlgorithm,
)
from plumtree_quic.rates import TokenBucket
from plumtree_quic.security.cert_cache import Verdict
from plumtree_quic.security.policy import Policy
from plumtree_quic.security.signatures import key_id_of

# How much may wait for certificates on each link.
WAITING_MAX = 64
WAITING_BYTES_MAX = 1 << 20
WAITING_S = 2.0
# The most certificates that one frame may request, and one answer may have (docs/wire.md).
WANTED_MAX = 64
CERTIFICATES_BYTES_MAX = 30_720
# Wait this long before the same certificate is requested on the same link again.
ASK_AGAIN_S = 2.0
# Facts that were verified lately, for each one arrives over several links. A large cluster may have
# 80,000; a forgotten one is verified again. A guess.
FACTS_REMEMBERED_MAX = 4_096
# The rate at which a link gets certificates. An honest peer requests each new one once.
SERVED_PER_S = 64.0
SERVED_BURST = 256.0


_Signed = TypeVar("_Signed", Bundle, Fact, Record)


class Verifier(Protocol):
    """Judges signatures: a KeyRing, or that of the simulator."""

    def check_bundle(self, bundle: Bundle, now: float) -> Verdict:
        """Judge a bundle."""

    def check_record(self, record: Record, now: float) -> Verdict:
        """Judge a record, and learn the certificates in it."""

    def check_fact(self, fact: Fact, now: float) -> Verdict:
        """Judge a fact."""

    def offer(self, chain: Sequence[bytes], now: float) -> bool:
        """Judge certificates from a peer, and learn them if they are good."""

    def chain(self, key_id: bytes) -> tuple[bytes, ...] | None:
        """Return the certificate chain for a peer that requests this key."""

    def name_of(self, key_id: bytes) -> NodeId | None:
        """Return the owner of this certificate, if it is known."""


class Unsigned:
    """The verifier of a cluster that does not sign. It rejects whatever is signed."""

    def check_bundle(self, bundle: Bundle, now: float) -> Verdict:  # noqa: ARG002
        """Judge a bundle."""
        return _judge_unsigned(bundle)

    def check_record(self, record: Record, now: float) -> Verdict:  # noqa: ARG002
        """Judge a record."""
        return _judge_unsigned(record)

    def check_fact(self, fact: Fact, now: float) -> Verdict:  # noqa: ARG002
        """Judge a fact."""
        return _judge_unsigned(fact)

    def offer(self, chain: Sequence[bytes], now: float) -> bool:  # noqa: ARG002
        """Learn no certificates."""
        return False

    def chain(self, key_id: bytes) -> None:
        """Return no chain."""

    def name_of(self, key_id: bytes) -> None:
        """Know no owner."""


def _judge_unsigned(thing: Bundle | Record | Fact) -> Verdict:
    return Verdict.GOOD if thing.algorithm is SignatureAlgorithm.NONE else Verdict.UNTRUSTED


def _own_alone(message: Message, key: MemberKey) -> Message | None:
    """Return the part of `message` that concerns the peer itself, for a peer that may not relay.
    Return None if there is none.

    DigestHashes are questions, so they pass. Of a Digest, only the peer's own rows pass.
    """
    match message:
        case Gossip(bundle=bundle) | Chunk(bundle=bundle) | Repair(bundle=bundle):
            return message if bundle.origin == key else None
        case IHave(announcements):
            return IHave(tuple(each for each in announcements if each.origin == key))
        case Digest(rows):
            return attrs.evolve(message, rows=tuple(each for each in rows if each.origin == key))
    return message


@attrs.frozen
class Refusal:
    """Something that was rejected: what it was, why, and the certificate and the instance that it
    names.
    """

    what: str
    verdict: Verdict
    key_id: bytes
    instance: str = ""


@attrs.define
class Admitted:
    """The result of `admit` for one message.

    messages: what the protocol may see, in order.
    checked: the number of signatures and certificates that were checked for it.
    replies: the answers for the same link.
    refusals: what was rejected.
    """

    messages: list[Message] = attrs.field(factory=list)
    checked: int = 0
    replies: list[Message] = attrs.field(factory=list)
    refusals: list[Refusal] = attrs.field(factory=list)

    @property
    def strikes(self) -> int:
        """The number of refusals that no honest peer would have caused."""
        return sum(refusal.verdict.is_strike for refusal in self.refusals)


@attrs.define
class GateCounters:
    """Counts since the start of the node."""

    gate_waited: int = 0
    gate_wait_expired: int = 0
    gate_wait_refused: int = 0
    gate_certificates_asked: int = 0
    gate_certificates_served: int = 0
    gate_certificates_refused: int = 0
    gate_refused: int = 0
    gate_strikes: int = 0


@attrs.frozen
class _Waiting:
    """A message that waits for the certificates `key_ids`."""

    until: float
    message: Message
    key_ids: frozenset[bytes]
    size: int


@attrs.define
class _Link:
    waiting: list[_Waiting] = attrs.field(factory=list)
    waiting_bytes: int = 0
    asked: dict[bytes, float] = attrs.field(factory=dict)
    served: TokenBucket = attrs.field(factory=lambda: TokenBucket(SERVED_PER_S, SERVED_BURST))


class Gate:
    """Verifies the messages of all links of one node.

    Args:
        verifier: judges signatures.
        seen: whether all messages of a bundle were delivered or rejected before. The gate does not
            verify such a copy, for it can change only the tree of its origin.
        differs: whether this node has other contents for a bundle that was seen. The gate then
            verifies the copy: either the link is lying, or the origin has signed two contents with
            one number.
    """

    def __init__(
        self,
        verifier: Verifier,
        *,
        seen: Callable[[Bundle], bool],
        differs: Callable[[Bundle], bool],
    ) -> None:
        self._verifier = verifier
        self._seen = seen
        self._differs = differs
        self._policy: Policy | None = None
        self._links: dict[NodeId, _Link] = {}
        # The peers with waiting messages.
        self._waiting: dict[NodeId, None] = {}
        self._facts: OrderedDict[bytes, None] = OrderedDict()
        self.counters = GateCounters()

    # --- inputs ---------------------------------------------------------------------------------

    def link_up(self, peer: NodeId) -> None:
        """Start with a new link to `peer`."""
        self._links[peer] = _Link()
        self._waiting.pop(peer, None)

    def link_down(self, peer: NodeId) -> None:
        """Forget the link to `peer`, and the messages that waited for its certificates."""
        self._links.pop(peer, None)
        self._waiting.pop(peer, None)

    def check_hello(self, own: NodeId, hello: Hello, now: float) -> tuple[Hello, Verdict]:
        """Judge the record in a Hello. The endpoint has compared its subject with the certificate.

        The peer may show this node's own older record (`yours`). Without a good signature of this
        node, the returned Hello does not contain it.
        """
        verdict = self._judge(self._verifier.check_record, hello.record, now)
        yours = hello.yours
        if yours is not None and (
            yours.node_id != own or self._verifier.check_record(yours, now) is not Verdict.GOOD
        ):
            hello = attrs.evolve(hello, yours=None)
        return hello, verdict

    def admit(self, peer: NodeId, message: Message, now: float) -> Admitted:
        """Judge a message that arrived on the link to `peer`."""
        policy = self._policy
        out = Admitted()
        if policy is not None and not policy.may_relay(peer):
            allowed = _own_alone(message, member_key(peer))
            if allowed is None:
                out.refusals.append(Refusal("relayed bundle", Verdict.NOT_ALLOWED, b""))
                self.counters.gate_refused += 1
                return out
            message = allowed
        match message:
            case Gossip(bundle=bundle) | Chunk(bundle=bundle) | Repair(bundle=bundle):
                self._admit_bundle(peer, message, bundle, now, out)
            case Facts() | Ping() | Ack() | Records():
                self._admit_facts(peer, message, now, out)
            case CertificatesWanted(key_ids):
                self._serve(peer, key_ids, now, out)
            case Certificates(chains):
                self._on_certificates(peer, chains, now, out)
            case _:
                out.messages.append(message)
        if out.refusals:
            self.counters.gate_refused += len(out.refusals)
            self.counters.gate_strikes += out.strikes
        return out

    def name_of(self, bundle: Bundle) -> NodeId | None:
        """Return the origin of an admitted bundle, by its certificate. Return None if the
        certificate is unknown by now, or the cluster does not sign.
        """
        identity = self._verifier.name_of(bundle.key_id)
        if identity is None:
            return None
        node_id = identity.with_instance(bundle.instance)
        return node_id if member_key(node_id) == bundle.origin else None

    def next_deadline(self) -> float | None:
        """The time at which `advance` has work, or None."""
        if not self._waiting:
            return None
        return min(self._links[peer].waiting[0].until for peer in self._waiting)

    def advance(self, now: float) -> None:
        """Drop messages that have waited for too long. Other links bring them again."""
        for peer in tuple(self._waiting):
            link = self._links[peer]
            while link.waiting and link.waiting[0].until <= now:
                link.waiting_bytes -= link.waiting.pop(0).size
                self.counters.gate_wait_expired += 1
            if not link.waiting:
                del self._waiting[peer]

    def use_policy(self, policy: Policy) -> None:
        """Use another policy for who may join and relay. Without one, all members may."""
        self._policy = policy
        self.judge_again()

    def judge_again(self) -> None:
        """Verify everything again after a change of CAs, revocation lists or policy."""
        self._facts.clear()

    def _judge(
        self, check: Callable[[_Signed, float], Verdict], thing: _Signed, now: float
    ) -> Verdict:
        """Return the verdict of `check`, unless the policy denies the one process that signed."""
        verdict, policy = check(thing, now), self._policy
        if verdict is Verdict.GOOD and thing.instance and policy is not None:
            # Only a record names its member, also in a cluster that does not sign.
            name = (
                thing.node_id if isinstance(thing, Record) else self._verifier.name_of(thing.key_id)
            )
            if name is not None and policy.denies((), name.with_instance(thing.instance)):
                return Verdict.NOT_ALLOWED
        return verdict

    # --- bundles --------------------------------------------------------------------------------

    def _admit_bundle(
        self, peer: NodeId, message: Message, bundle: Bundle, now: float, out: Admitted
    ) -> None:
        if self._seen(bundle) and not self._differs(bundle):
            out.messages.append(message)
            return
        out.checked += 1
        verdict = self._judge(self._verifier.check_bundle, bundle, now)
        if verdict is Verdict.GOOD:
            out.messages.append(message)
        elif verdict is Verdict.UNKNOWN_KEY:
            self._wait(peer, message, {bundle.key_id}, len(bundle.raw), now, out)
        else:
            out.refusals.append(Refusal("bundle", verdict, bundle.key_id, bundle.instance))

    # --- records and facts ----------------------------------------------------------------------

    def _admit_facts(
        self, peer: NodeId, message: Facts | Ping | Ack | Records, now: float, out: Admitted
    ) -> None:
        # Records first: they bring the certificates that verify the facts beside them.
        records: tuple[Record, ...] = ()
        if isinstance(message, Records):
            records = self._good_records(message.records, now, out)
        good: list[Fact] = []
        waiting: list[Fact] = []
        for fact in message.facts:
            out.checked += fact.raw not in self._facts
            verdict = self._check_fact(fact, now)
            if verdict is Verdict.GOOD:
                good.append(fact)
            elif verdict is Verdict.UNKNOWN_KEY:
                waiting.append(fact)
            else:
                out.refusals.append(Refusal("fact", verdict, fact.key_id, fact.instance))
        if len(good) == len(message.facts) and not isinstance(message, Records):
            out.messages.append(message)
        elif isinstance(message, Records):
            out.messages.append(attrs.evolve(message, records=records, facts=tuple(good)))
        else:
            # A Ping needs its answer, even without its facts.
            out.messages.append(attrs.evolve(message, facts=tuple(good)))
        if waiting:
            size = sum(len(fact.raw) for fact in waiting)
            keys = {fact.key_id for fact in waiting}
            self._wait(peer, Facts(tuple(waiting)), keys, size, now, out)

    def _good_records(
        self, records: tuple[Record, ...], now: float, out: Admitted
    ) -> tuple[Record, ...]:
        good: list[Record] = []
        for record in records:
            # The record and its certificate chain.
            out.checked += 2
            verdict = self._judge(self._verifier.check_record, record, now)
            policy = self._policy
            if (
                verdict is Verdict.GOOD
                and policy is not None
                and not policy.may_join(record.node_id)
            ):
                verdict = Verdict.NOT_ALLOWED
            if verdict is Verdict.GOOD:
                good.append(record)
            else:
                out.refusals.append(Refusal("record", verdict, record.key_id, record.instance))
        return tuple(good)

    def _check_fact(self, fact: Fact, now: float) -> Verdict:
        if fact.raw in self._facts:
            self._facts.move_to_end(fact.raw)
            return Verdict.GOOD
        verdict = self._judge(self._verifier.check_fact, fact, now)
        if verdict is Verdict.GOOD:
            self._facts[fact.raw] = None
            if len(self._facts) > FACTS_REMEMBERED_MAX:
                self._facts.popitem(last=False)
        return verdict

    # --- certificates ---------------------------------------------------------------------------

    def _wait(
        self,
        peer: NodeId,
        message: Message,
        key_ids: set[bytes],
        size: int,
        now: float,
        out: Admitted,
    ) -> None:
        link = self._links.get(peer)
        if link is None:
            return
        if len(link.waiting) >= WAITING_MAX or link.waiting_bytes + size > WAITING_BYTES_MAX:
            # The bundle is not marked as seen, so another link's announcement makes this node fetch
            # it.
            self.counters.gate_wait_refused += 1
            return
        self.counters.gate_waited += 1
        link.waiting.append(_Waiting(now + WAITING_S, message, frozenset(key_ids), size))
        link.waiting_bytes += size
        self._waiting[peer] = None
        for key_id in [key for key, until in link.asked.items() if until <= now]:
            del link.asked[key_id]
        unasked = [key for key in sorted(key_ids) if key not in link.asked]
        room = WANTED_MAX - len(link.asked)
        asking = tuple(unasked[: max(0, room)])
        if asking:
            link.asked.update(dict.fromkeys(asking, now + ASK_AGAIN_S))
            self.counters.gate_certificates_asked += len(asking)
            out.replies.append(CertificatesWanted(asking))

    def _serve(self, peer: NodeId, key_ids: tuple[bytes, ...], now: float, out: Admitted) -> None:
        link = self._links.get(peer)
        if link is None:
            return
        chains: list[tuple[bytes, ...]] = []
        room = CERTIFICATES_BYTES_MAX - 16
        for key_id in dict.fromkeys(key_ids):
            chain = self._verifier.chain(key_id)
            if chain is None or not link.served.take(now):
                continue
            size = 4 + sum(len(each) + 4 for each in chain)
            if size > room:
                out.replies.append(Certificates(tuple(chains)))
                chains, room = [], CERTIFICATES_BYTES_MAX - 16
            chains.append(chain)
            room -= size
            self.counters.gate_certificates_served += 1
        if chains:
            out.replies.append(Certificates(tuple(chains)))

    def _on_certificates(
        self, peer: NodeId, chains: tuple[tuple[bytes, ...], ...], now: float, out: Admitted
    ) -> None:
        link = self._links.get(peer)
        if link is None or not link.asked:
            return
        learnt = False
        for chain in chains:
            # Ignore chains that were not requested, for each one costs a verification.
            if link.asked.pop(key_id_of(chain[0]), None) is None:
                continue
            out.checked += 2
            if self._verifier.offer(chain, now):
                learnt = True
            else:
                self.counters.gate_certificates_refused += 1
        if not learnt:
            return
        waiting, link.waiting = link.waiting, []
        link.waiting_bytes = 0
        self._waiting.pop(peer, None)
        for entry in waiting:
            if any(self._verifier.chain(key_id) is None for key_id in entry.key_ids):
                link.waiting.append(entry)
                link.waiting_bytes += entry.size
                self._waiting[peer] = None
                continue
            freed = self.admit(peer, entry.message, now)
            out.messages += freed.messages
            out.checked += freed.checked
            out.replies += freed.replies
            out.refusals += freed.refusals
