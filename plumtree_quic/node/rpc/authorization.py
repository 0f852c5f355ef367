"""Enforces the policy's rights "call" and "serve" at both ends of a request.

Each end protects itself with its own policy: a caller sends nothing to a member that may not serve
the handler, and a server runs no handler for a member that may not call it.
"""

from collections.abc import Callable

import attrs

from plumtree_quic.errors import NotAllowed
from plumtree_quic.ids import NodeId
from plumtree_quic.messages import Feature, Refusal
from plumtree_quic.node.reload import Renewal
from plumtree_quic.node.rpc.transport import Post

DELEGATE = ""
"""The handler name of `Node.send`, and of requests to a delegate."""


@attrs.frozen
class Authorization:
    """The checks of one node.

    Args:
        renewal: has the policy in use.
        post: knows this node's name, and the features of its peers.
        report: writes to the security log.
    """

    _renewal: Renewal
    _post: Post
    _report: Callable[[str, dict[str, object]], None]

    def may_serve(self, member: NodeId, handler: str) -> bool:
        """Whether this node may send requests for `handler` to `member`."""
        return self._renewal.policy.may_serve(member, handler)

    def check_server(self, member: NodeId, handler: str) -> None:
        """Raise NotAllowed unless `may_serve`."""
        policy = self._renewal.policy
        if policy.private_handlers and not policy.may_serve(member, handler):
            what = f"handler {handler!r}" if handler else "direct messages (the empty handler name)"
            raise NotAllowed(f"{policy.name} does not let {member} serve {what}; nothing was sent")

    def note_on(self, handler: str) -> str:
        """Return the end of an error which says that no member has `handler`."""
        policy = self._renewal.policy
        return f" that {policy.name} lets it serve" if policy.is_private(handler) else ""

    def refusal(self, caller: NodeId, handler: str) -> Refusal | None:
        """Return why this node rejects a request from `caller`, or None if it is authorized."""
        policy = self._renewal.policy
        if not policy.private_handlers:
            return None
        if not policy.may_call(caller, handler):
            reason = "the caller may not call it"
        elif not policy.may_serve(self._post.me, handler):
            reason = "this node may not serve it"
        else:
            return None
        self._report("call.refused", {"peer": caller, "handler": handler, "reason": reason})
        # Older nodes take an unknown reason for "draining", and retry.
        understands = self._post.has_feature(caller, Feature.AUTHORIZATION)
        return Refusal.NOT_ALLOWED if understands else Refusal.NO_HANDLER
