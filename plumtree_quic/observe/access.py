"""Access problems, where a policy or a missing key keeps messages from a node, and their advice."""

from collections.abc import Callable, Iterator, Sequence

import attrs

from plumtree_quic import structs
from plumtree_quic.ids import NodeId
from plumtree_quic.observe.windows import WINDOW_S

# A problem is reported once it has occurred this often, counting one occurrence per interval, so
# that a stray message or burst during a policy rollout raises no alarm. Neither value is tuned.
MIN_OCCURRENCES = 3
MIN_INTERVAL_S = 10.0
# Until then, `status` and the live page mention a rejected publisher for this long.
RECENT_S = 300.0
MAX_STREAKS = 1_024
MAX_TOPIC_CHARACTERS = 80

_REASONS = {
    "read": "this node may not read {topic}, which a subscriber or map needs: allow `read` in its "
    "policy, or unsubscribe",
    "pattern": "this node may not read any topic that matches {topic}, so that pattern receives "
    'nothing: add an [[allow]] rule with may = ["read"] for this node and those topics, remove any '
    "[[deny]] rule for them, or unsubscribe",
    "wildcard": "this node may no longer read {topic}, so a wildcard subscriber skips it: allow "
    "`read` in its policy, or restart the subscriber to accept this",
    "publish": "this node {rejects} {origin} on {topic}: allow it to join and publish in "
    "this node's policy, or stop the publisher",
    "plaintext": "this node {rejects} plaintext from {origin} on {topic}: add the topic to "
    "private_topics in the publisher's policy",
    "unlisted": "this node could not decrypt {topic} from {origin}: add the topic to "
    "private_topics in this node's policy",
    "key": "this node kept failing to get the key of {topic} from {origin}: allow `read` in the "
    "publisher's policy, and keep the publisher or another reader reachable",
    "direct key": "this node kept failing to get the key of {topic} from {origin}, and cannot ask "
    "through relays without ML-KEM: install a cryptography build with OpenSSL 3.5 or later, or "
    "make the publisher directly reachable, and allow `read` in its policy",
    "grant": "this node could not send the key of {topic} to {origin} through relays without "
    "ML-KEM: install a cryptography build with OpenSSL 3.5 or later, or let the two connect "
    "directly",
}


@structs.frozen
class AccessProblem:
    """A problem with a topic, and the policy digests (b"" if unknown) when it last occurred.

    Attributes:
        kind: a key of `_REASONS`.
        origin: the publisher, the reader for "grant", or None for this node's own subscribers.
        other_digests: the publisher's digest, or else those of the other live members.
    """

    kind: str
    topic: str
    origin: NodeId | None
    own_digest: bytes
    other_digests: frozenset[bytes]


@structs.define
class _Streak:
    problem: AccessProblem
    counted_at: float
    count: int = 1
    longest_gap_s: float = 0.0


@attrs.define(eq=False, repr=False)
class RecurringProblems:
    """Finds the problems that keep occurring, at most `max_gap_s` apart."""

    max_gap_s: float
    _streaks: dict[tuple[str, str], _Streak] = attrs.field(factory=dict)

    def __len__(self) -> int:
        return len(self._streaks)

    def add(self, problem: AccessProblem, now: float, *, is_certain: bool = False) -> None:
        """Record an occurrence. If `is_certain`, it is reported without having to recur."""
        # A publisher can use a new topic for each message, and a new instance name for each run.
        key = problem.kind, problem.origin.identity if problem.origin else problem.topic
        streak = self._streaks.pop(key, None) or _Streak(problem, now)
        streak.problem = problem
        if is_certain:
            streak.count = MIN_OCCURRENCES
        if (gap_s := now - streak.counted_at) >= MIN_INTERVAL_S:
            streak.count += 1
            streak.counted_at = now
            streak.longest_gap_s = max(streak.longest_gap_s, gap_s)
        self._streaks[key] = streak
        if len(self._streaks) > MAX_STREAKS:
            del self._streaks[next(iter(self._streaks))]

    def poll(self, now: float, is_resolved: Callable[[AccessProblem], bool]) -> list[AccessProblem]:
        """Return the current problems. One lasts until its next occurrence is well overdue."""
        for key, streak in list(self._streaks.items()):
            is_reported = streak.count >= MIN_OCCURRENCES
            ttl_s = max(WINDOW_S, 2 * streak.longest_gap_s) if is_reported else self.max_gap_s
            if now - streak.counted_at > ttl_s or is_resolved(streak.problem):
                del self._streaks[key]
        return [each.problem for each in self._streaks.values() if each.count >= MIN_OCCURRENCES]

    def describe_recent_rejections(self, now: float) -> tuple[str, ...]:
        """Describe the rejected publishers that `poll` does not report yet."""
        problems = [
            each.problem
            for each in self._streaks.values()
            if each.count < MIN_OCCURRENCES and now - each.counted_at <= RECENT_S
            if each.problem.kind in ("publish", "plaintext")
        ]
        return tuple(describe_problems(problems, rejects="recently rejected"))


def describe_problems(
    problems: Sequence[AccessProblem], rejects: str = "kept rejecting"
) -> Iterator[str]:
    """Yield one reason for each kind of problem, since other members can cause any number."""
    for kind, template in _REASONS.items():
        if found := [problem for problem in problems if problem.kind == kind]:
            first = min(found, key=lambda problem: (problem.topic, problem.origin or ""))
            topic = ascii(first.topic)
            if len(topic) > MAX_TOPIC_CHARACTERS:
                topic = f"{topic[:MAX_TOPIC_CHARACTERS]}..."
            if others := len({(each.topic, each.origin) for each in found}) - 1:
                topic += f" (and {others} more)"
            reason = template.format(rejects=rejects, topic=topic, origin=first.origin)
            yield reason if kind == "grant" else f"{reason}; {_compare_digests(first)}"


def _compare_digests(problem: AccessProblem) -> str:
    other = "the publisher" if problem.origin else "other members"
    known = problem.other_digests - {b""}
    if known - {problem.own_digest}:
        return f"this node's policy digest differs from that of {other}"
    if known:
        return f"this node's policy digest matches that of {other}"
    return f"the policy digest of {other} is unknown"
