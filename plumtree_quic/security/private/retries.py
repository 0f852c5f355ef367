"""Adds the declared workers of a group to the audience of a job that is retried."""

from collections.abc import Collection, Iterable
from functools import lru_cache

from plumtree_quic.config.pattern_intersection import intersect_patterns
from plumtree_quic.config.patterns import compile_patterns
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.keys import MAX_AUDIENCE_BYTES, Audience
from plumtree_quic.security.rules import is_in_audience


@lru_cache(maxsize=16)  # the arguments are the same for a whole backlog
def readers_among(identities: tuple[str, ...], audiences: tuple[Audience, ...]) -> Audience:
    """Return exactly those of `identities` that are in all `audiences`, from the local policy."""
    allow: Collection[str] = identities
    for audience in audiences:
        allow = intersect_patterns(allow, audience.allow, "/")
    deny = {pattern for audience in audiences for pattern in audience.deny}
    denied = compile_patterns(deny, "/")
    allow = [each for each in allow if not denied.covers(each.lower())]
    return Audience(tuple(sorted(allow)), tuple(sorted(deny)))


def with_workers(
    readers: Audience, workers: Audience, own: NodeId, members: Iterable[NodeId]
) -> Audience:
    """Return an audience with all of `workers`, and otherwise only identities in `readers`.

    An audience cannot make an exception to a denied pattern. If one in `readers` applies to
    `workers`, it is dropped together with the allowed patterns that it restricts, and the `members`
    that those have admitted are listed by name. If the result is too large, only `own` is.
    """
    if not workers.allow:
        return readers
    worker_paths = compile_patterns(map(str.lower, workers.allow), "/")
    lifted = set(filter(worker_paths.overlaps, set(readers.deny) - set(workers.deny)))
    lifted_paths = compile_patterns(lifted, "/")
    allow = {each for each in readers.allow if not lifted_paths.overlaps(each.lower())}
    if len(allow) < len(readers.allow):
        allow.update(each.path for each in (own, *members) if is_in_audience(each, readers))
    deny = {*readers.deny, *workers.deny} - lifted
    audience = Audience(tuple(sorted(allow.union(workers.allow))), tuple(sorted(deny)))
    if audience.size <= MAX_AUDIENCE_BYTES:
        return audience
    own_paths = [own.path] if is_in_audience(own, readers) else []
    return Audience(tuple(sorted({*own_paths, *workers.allow})), workers.deny)
