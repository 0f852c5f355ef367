"""What an application hears from its node: the callbacks of Delegate, and cluster events."""

from collections.abc import Mapping

import attrs

from plumtree_quic.api.message import Message
from plumtree_quic.ids import NodeId
from plumtree_quic.observe.losses import Loss


@attrs.frozen
class ClusterEvent:
    """Something that happened, for `Node.events`.

    kind: the name of the Delegate method for it. node_id: the member that this method gets, or
    None.
    at: when this node reported it (`time.monotonic`). detail: the fields of a `Loss` or a security
    event, and as "data" the `Member.data` of a member that has joined or changed.

    Example::

        async def watch(node):
            async for event in node.events():
                print(event.kind, event.node_id)
    """

    kind: str
    node_id: NodeId | None
    at: float
    detail: Mapping[str, object]


class Delegate:
    """Override the callbacks that your application needs.

    A node calls these methods on its event loop. They must be plain methods that do not block:
    begin slow work in a task or a thread, and answer slow requests with `Node.handler` instead of
    `on_request`. The node refuses a delegate with an `async def` among them, and finds most
    misspelt names. An `Exception` in a callback is logged and counted, and the node goes on.

    Example::

        class Watch(Delegate):
            def on_member_failed(self, node_id):
                print(node_id.name, "has failed")


        watched = Node(quic, listen="127.0.0.1:0", delegate=Watch())
    """

    def on_deliver(self, message: Message) -> None:
        """A message of another member arrived."""

    def on_member_joined(self, node_id: NodeId) -> None:
        """A member is alive that was unknown, had failed or had left."""

    def on_member_left(self, node_id: NodeId) -> None:
        """A member left the cluster, or was dropped because its identity has more than
        `max_instances`.
        """

    def on_member_failed(self, node_id: NodeId) -> None:
        """A member was suspected and has not refuted that in time."""

    def on_member_updated(self, node_id: NodeId) -> None:
        """A member is suspected no more, has another address, zone or data, or was restarted before
        it had left or failed.
        """

    def on_member_suspected(self, node_id: NodeId) -> None:
        """A member is suspected because it does not answer. It may still refute that."""

    def on_member_left_behind(self, node_id: NodeId) -> None:
        """`broadcast()` no longer waits for this member, which was too slow for too long."""

    def on_member_caught_up(self, node_id: NodeId) -> None:
        """A member that was left behind keeps up again, and `broadcast()` waits for it."""

    def on_fell_behind(self, origin: NodeId) -> None:
        """The publisher `origin` no longer waits for this node, which lacks messages of it."""

    def on_eager_promotion(self, node_id: NodeId) -> None:
        """This node pushes messages to this peer from now on."""

    def on_lazy_demotion(self, node_id: NodeId) -> None:
        """This node only announces messages to this peer from now on."""

    def on_graft_sent(self, node_id: NodeId) -> None:
        """This node asked this peer for missing messages, or to push those of an origin."""

    def on_prune_sent(self, node_id: NodeId) -> None:
        """This node asked this peer to stop pushing the messages of an origin."""

    def on_graft_failed(self, origin: NodeId | None) -> None:
        """This node has given up asking for some announced messages of this origin. Anti-entropy,
        if it is on, still looks for them.
        """

    def on_loss(self, loss: Loss) -> None:
        """Messages may be lost or late. For one reason, this is called at most every 10 s."""

    def on_security_event(self, kind: str, fields: Mapping[str, object]) -> None:
        """A security event, such as a refused link.

        Text of peers in `fields` has no control characters.
        """

    def on_direct(self, sender: NodeId, payload: bytes) -> None:
        """`sender` sent a message to this node alone (`Node.send`)."""

    def on_request(self, sender: NodeId, payload: bytes) -> bytes:
        """Answer a request (`Node.request`): return the reply.

        If this raises an exception or does not return bytes, the sender gets a RemoteError with the
        name and text of the exception, up to 1,024 bytes. If you do not override it, the sender
        gets NoHandler. A sender of release 0.1.0 times out in both cases.
        """
        raise NotImplementedError

    def validate(self, message: Message) -> bool:
        """Judge a message of another member before this node forwards it. False refuses its whole
        bundle.

        The pieces of a large message are forwarded as they come. The message is judged when it is
        complete, maybe more than once.
        """
        raise NotImplementedError
