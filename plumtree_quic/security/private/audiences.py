"""Keeps a message within its audience when it is published again, as a dead letter or a replay."""

from functools import reduce

from plumtree_quic.config.patterns import compile_patterns
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.keys import MAX_AUDIENCE_BYTES, PUBLIC, Audience, Provenance
from plumtree_quic.messages.signed import Range
from plumtree_quic.security.policy import Policy
from plumtree_quic.security.private.fair_map import FairMap

MAX_LOG_BYTES = 16 << 20
# The memory that a span of the log takes besides its patterns, with a topic of typical length.
SPAN_OVERHEAD_BYTES = 512


def intersect(first: Audience, second: Audience) -> Audience:
    """Return an audience within both. It omits wildcards that only partly overlap."""
    if second in (first, PUBLIC):
        return first
    if first == PUBLIC:
        return second
    allow = _patterns_within(first, second) | _patterns_within(second, first)
    return Audience(tuple(sorted(allow)), tuple(sorted({*first.deny, *second.deny})))


def _patterns_within(inner: Audience, outer: Audience) -> set[str]:
    tree = compile_patterns(outer.allow, "/")
    identities = {each for each in inner.allow if "*" not in each and tree.find(each)}
    return identities | set(inner.allow).intersection(outer.allow)


def audience_for(provenance: Provenance, topic: str, policy: Policy) -> Audience:
    """Return the audience for a message that is published again, on `topic`.

    It never exceeds the original one. Where patterns cannot express what the current policy takes
    away, it is left to `release_refusal`, which key holders apply to both topics.
    """
    audience = provenance.audience
    for name in filter(policy.is_private_topic, (provenance.topic, topic)):
        current = policy.audience(name)
        narrowed = intersect(audience, current)
        allow = set(narrowed.allow)
        if not allow.issuperset(each for each in current.allow if "*" in each):
            allow.update(each for each in audience.allow if "*" in each)
        candidate = Audience(tuple(sorted(allow)), narrowed.deny)
        if candidate.size <= MAX_AUDIENCE_BYTES:
            audience = candidate
    return audience


class AudienceLog:
    """The audiences of recently decoded messages, for dead letters that name only a message ID."""

    def __init__(self) -> None:
        # By stream and topic, the lowest and highest sequence number with each audience.
        self._spans: FairMap[tuple[str, str], dict[Audience, Range]] = FairMap(MAX_LOG_BYTES)

    def add(self, origin: NodeId, stream: str, topic: str, audience: Audience, seqs: Range) -> None:
        """Record the audience of a range of messages. `origin` is charged for the memory."""
        key = (stream, topic)
        spans = self._spans.get(key)
        if spans is not None and (known := spans.get(audience)):
            spans[audience] = min(known[0], seqs[0]), max(known[1], seqs[1])
            self._spans.touch(key)
            return
        spans = {} if spans is None else self._spans.pop(key)
        spans[audience] = seqs
        size = sum(each.size + SPAN_OVERHEAD_BYTES for each in spans)
        self._spans.add(key, spans, origin.identity, size)

    def find(self, stream: str, topic: str, seq: int) -> Audience | None:
        """Return a message's audience, if it is known."""
        spans = self._spans.get((stream, topic)) or {}
        found = [audience for audience, (first, last) in spans.items() if first <= seq <= last]
        return reduce(intersect, found) if found else None
