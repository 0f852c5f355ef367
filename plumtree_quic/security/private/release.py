"""The one rule for who may receive private data: a key, or plaintext that is passed on."""

from collections.abc import Iterable

from plumtree_quic.ids import NodeId
from plumtree_quic.messages.keys import Audience
from plumtree_quic.security.policy import Policy
from plumtree_quic.security.rules import is_in_audience

# This reason is given only if no other applies.
OUTSIDE_AUDIENCE = "it is not in the key's audience"


def release_refusal(
    member: NodeId, audience: Audience, topics: Iterable[str], policy: Policy, *, is_trusted: bool
) -> str:
    """Return why `member` may not receive private data, or "" if it may.

    Args:
        audience: the readers that the publisher's policy named when the data was written.
        topics: every topic that the data would expose.
        policy: the holder's current policy.
        is_trusted: whether the member's certificate is valid now, and not revoked.
    """
    if not is_trusted:
        return "its certificate is not trusted"
    if not (policy.may_join(member) and all(policy.may_read(member, each) for each in topics)):
        return "denied by policy"
    return "" if is_in_audience(member, audience) else OUTSIDE_AUDIENCE
