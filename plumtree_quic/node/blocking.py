"""BlockingNode: a Node for programs without asyncio, and for the other threads of those with it.

::

    with BlockingNode(quic, listen="10.0.0.6:7946", seeds=["10.0.0.5:7946"]) as node:
        node.broadcast(b"payload", topic="orders")

Each method of `Node` needs one line here, with the function that fits it: `_waits`, `_reads`,
`_runs`, `_registers` or `_iterates`.
"""

import asyncio
import atexit
import contextlib
import functools
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Mapping
from types import TracebackType
from typing import (
    TYPE_CHECKING,
    Any,
    Concatenate,
    Generic,
    ParamSpec,
    Protocol,
    Self,
    TypeVar,
    cast,
)

import attrs

from plumtree_quic.api.delegate import Delegate
from plumtree_quic.api.message import Message, with_blocking_ack
from plumtree_quic.api.results import Coverage
from plumtree_quic.concurrency.fork import NotPicklable, is_disowned
from plumtree_quic.concurrency.loop_thread import LoopThread, running_loop, wait_for
from plumtree_quic.concurrency.user_code import check_function
from plumtree_quic.config import PlumtreeConfig, Settings
from plumtree_quic.config.arguments import check_timeout
from plumtree_quic.errors import ConfigError, LocalProtocolError, NodeClosed, TimedOut
from plumtree_quic.ids import MessageId, NodeId
from plumtree_quic.node.node import Node, loop_of
from plumtree_quic.node.pubsub.receipt import Receipt
from plumtree_quic.node.pubsub.subscription import AtGap, raise_at_gap

if TYPE_CHECKING:
    from opentelemetry.trace import Tracer

    from plumtree_quic.net.engine.selection import Choice

_P = ParamSpec("_P")
_T = TypeVar("_T")
_Item_co = TypeVar("_Item_co", covariant=True)
_END: Any = object()


# --- how BlockingNode offers the methods of Node --------------------------------------------------


def _offer(method: Any, call: "Callable[[BlockingNode, functools.partial[Any]], Any]") -> Any:
    """Return a method with the name, the arguments and the docstring of `method`.

    It does `call`, which gets the BlockingNode, and the call to make of its Node.
    """

    @functools.wraps(method)
    def offered(self: "BlockingNode", /, *args: Any, **options: Any) -> Any:
        return call(self, functools.partial(getattr(self._node, method.__name__), *args, **options))

    return offered


def _waits(
    method: Callable[Concatenate[Node, _P], Coroutine[Any, Any, _T]],
) -> "Callable[Concatenate[BlockingNode, _P], _T]":
    """Offer an `async` method: the caller's thread waits for its result."""
    offered: Callable[Concatenate[BlockingNode, _P], _T] = _offer(
        method, lambda node, work: node._wait(work())
    )
    return offered


def _reads(
    method: Callable[Concatenate[Node, _P], _T],
) -> "Callable[Concatenate[BlockingNode, _P], _T]":
    """Offer a plain method that works on every thread, also while the event loop is blocked."""

    def read(node: "BlockingNode", work: "functools.partial[_T]") -> _T:
        try:
            return work()
        except (KeyError, RuntimeError):
            # The node has changed its links or members meanwhile. It does not on its own loop.
            return node._wait(_call(work))

    offered: Callable[Concatenate[BlockingNode, _P], _T] = _offer(method, read)
    return offered


def _runs(
    method: Callable[Concatenate[Node, _P], _T],
) -> "Callable[Concatenate[BlockingNode, _P], _T]":
    """Offer a plain method that works only on the node's event loop once the node has started."""
    offered: Callable[Concatenate[BlockingNode, _P], _T] = _offer(
        method, lambda node, work: node._wait(_call(work))
    )
    return offered


def _registers(
    method: Callable[Concatenate[Node, _P], _T],
) -> "Callable[Concatenate[BlockingNode, _P], _T]":
    """Offer a method that takes a function, or returns a decorator for one."""

    def register(node: "BlockingNode", work: "functools.partial[Any]") -> Any:
        result = node._wait(_call(work))
        if len(work.args) > 1 or "function" in work.keywords:
            return result
        return lambda function: node._wait(_call(functools.partial(result, function)))

    offered: Callable[Concatenate[BlockingNode, _P], _T] = _offer(method, register)
    return offered


def _iterates(
    method: Callable[Concatenate[Node, _P], AsyncIterator[_T]],
) -> "Callable[Concatenate[BlockingNode, _P], Iterator[_T]]":
    """Offer an iteration with `async for` as one with `for`."""

    def iterate(node: "BlockingNode", work: "functools.partial[Any]") -> Iterator[_T]:
        items = node._wait(_call(work))
        return iter(lambda: node._wait(_next(items)), _END)

    offered: Callable[Concatenate[BlockingNode, _P], Iterator[_T]] = _offer(method, iterate)
    return offered


def _listed(value: object) -> object:
    return list(value) if isinstance(value, Iterator) else value


def _sends(
    method: Callable[Concatenate[Node, _P], Coroutine[Any, Any, Receipt]],
) -> "Callable[Concatenate[BlockingNode, _P], BlockingReceipt]":
    """Offer a broadcast."""

    def send(node: "BlockingNode", work: "functools.partial[Any]") -> BlockingReceipt:
        # A generator may need the caller's thread.
        args = [_listed(each) for each in work.args]
        options = {name: _listed(each) for name, each in work.keywords.items()}
        return BlockingReceipt(node._wait(work.func(*args, **options)), node._wait)

    offered: Callable[Concatenate[BlockingNode, _P], BlockingReceipt] = _offer(method, send)
    return offered


def _subscribes(
    method: Callable[Concatenate[Node, _P], "_Reader[_T]"],
) -> "Callable[Concatenate[BlockingNode, _P], BlockingSubscription[_T]]":
    """Offer a subscription."""

    def subscribe(
        node: "BlockingNode", work: "functools.partial[Any]"
    ) -> "BlockingSubscription[_T]":
        acks, on_gap = work.keywords.get("ack") == "manual", work.keywords.get("on_gap")
        if on_gap is not None:
            if check_function("on_gap", on_gap):
                raise ConfigError("on_gap is an `async def`: a thread needs a `def`")
            # It runs in the thread that reads, so it may use this node.
            work.keywords["on_gap"] = raise_at_gap
        return BlockingSubscription(node._wait(_call(work)), node._wait, acks=acks, on_gap=on_gap)

    offered: Callable[Concatenate[BlockingNode, _P], BlockingSubscription[_T]] = _offer(
        method, subscribe
    )
    return offered


def _takes(
    like: Callable[Concatenate[Any, _P], None],
) -> Callable[[Callable[..., None]], "Callable[Concatenate[BlockingNode, _P], None]"]:
    """Give a constructor the arguments of another one."""
    return functools.wraps(like)


async def _call(work: Callable[[], _T]) -> _T:
    return work()


async def _next(items: AsyncIterator[_T]) -> _T:
    return await anext(items, _END)


# --- what its methods return ----------------------------------------------------------------------


class _Wait(Protocol):
    """Waits for the result of work that runs on the node's event loop."""

    def __call__(self, work: Coroutine[Any, Any, _T], /) -> _T: ...


class _Reader(Protocol[_Item_co]):
    """What a `BlockingSubscription` needs of a subscription."""

    dropped: int

    @property
    def pending(self) -> int: ...
    @property
    def is_open(self) -> bool: ...
    def close(self) -> None: ...
    def __aiter__(self) -> AsyncIterator[_Item_co]: ...
    async def __anext__(self) -> _Item_co: ...


@attrs.frozen(repr=False)
class BlockingReceipt(NotPicklable):
    """The node has accepted a broadcast.

    Example::

        with BlockingNode(quic, listen="127.0.0.1:0") as shop:
            receipt: BlockingReceipt = shop.broadcast(b"one tea", "orders")
            print(receipt.id)
    """

    _receipt: Receipt
    _wait: _Wait = attrs.field(eq=False)

    @property
    def id(self) -> MessageId:
        """The id of the message; for `broadcast_many` that of the first one."""
        # Not a copy: a node that joins may give its first messages a later epoch.
        return self._receipt.id

    def __repr__(self) -> str:
        return f"BlockingReceipt(id={self.id!r})"

    def covered(self, enough: int | float = 1.0, timeout: float = 10.0) -> Coverage:
        """Wait until enough other members have this message, as `Receipt.covered` does."""
        return self._wait(self._receipt.covered(enough, timeout))


class BlockingSubscription(NotPicklable, Generic[_T]):
    """The messages of a subscription: ``for message in subscription``.

    To end it, leave its `with` block, call `close`, or let your program no longer hold it.
    `message.ack()` returns when the store has the acknowledgement.

    Example::

        def brew_all(orders: BlockingSubscription) -> None:
            for order in orders:
                print("brewing", order.payload)
    """

    def __init__(
        self,
        reader: _Reader[_T],
        wait: _Wait,
        *,
        acks: bool,
        on_gap: Callable[[], object] | None = None,
    ) -> None:
        self._reader = reader
        self._wait = wait
        self._acks = acks
        self._on_gap = on_gap

    @property
    def dropped(self) -> int:
        """How many messages it has dropped to go on with a full buffer."""
        return self._reader.dropped

    @property
    def pending(self) -> int:
        """How many messages are in the buffer, each `Gap` included."""
        return self._reader.pending

    def get(self, timeout: float | None = None) -> _T:
        """Return the next message, or with order="fifo" a `Gap`.

        Raises:
            TimedOut: none came within `timeout` seconds.
            NodeClosed: the subscription has ended, and its buffer is empty.
            LocalProtocolError: it was ended because the program read too slowly.
            IdentityConflict: as `Node.run`.
        """
        item = self._take(check_timeout(timeout))
        if item is _END:
            raise NodeClosed("this subscription has ended, and all its messages are read")
        return item

    def close(self) -> None:
        """Receive nothing more. The application can still read what is queued."""
        self._wait(_call(self._reader.close))

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if not is_disowned(self._reader):
            self.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> _T:
        item = self._take(None)
        if item is _END:
            raise StopIteration
        return item

    def _take(self, timeout_s: float | None) -> _T:
        while True:
            try:
                item = self._wait(self._next(timeout_s))
                break
            except AtGap:
                assert self._on_gap is not None
                self._on_gap()
        if self._acks and isinstance(item, Message):
            return cast(_T, with_blocking_ack(item, self._wait))
        return item

    async def _next(self, timeout_s: float | None) -> _T:
        # What is here can be read after the end of the node, too, and so can an error.
        if timeout_s is None or self._reader.pending or not self._reader.is_open:
            return await _next(self._reader)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                return await _next(self._reader)
        # Not within an `except`: the two errors would hold each other, and this subscription.
        raise TimedOut(f"no message came within {timeout_s:g} s")


# --- the node -------------------------------------------------------------------------------------


class BlockingNode(NotPicklable):
    """A `Node` whose methods block the calling thread until they have their result.

    It takes the arguments of `Node`. The node runs in a thread of its own, from `start` to
    `shutdown`, and every other thread may call it. But on its event loop, where callbacks of the
    delegate and each `async def` run, most methods raise LocalProtocolError. At the end of the
    program the node leaves the cluster by `atexit`. An unhandled SIGTERM skips that. In a child of
    `multiprocessing`, use `with`. Unread `events` are lost when its thread ends. The `on_gap` of
    `subscribe` must be a `def`. The iterators of `events` and `request_all` have no `close`: they
    end when your program no longer holds them.

    `Node.blocking` returns one for a node on an event loop of your program.

    Example::

        with BlockingNode(quic, listen="127.0.0.1:0") as shop:
            with shop.subscribe("orders", own=True) as orders:
                shop.broadcast(b"one tea", "orders")
                print(orders.get(timeout=5).payload)
    """

    _node: Node
    # None for a node that runs on the application's event loop, and before the start.
    _thread: LoopThread | None = None
    _is_own = True
    # Where `start` starts a node that has no thread of its own.
    _loop: asyncio.AbstractEventLoop | None = None

    @_takes(Node.__init__)
    def __init__(self, *args: Any, **options: Any) -> None:
        self._node = Node(*args, **options)

    @classmethod
    def from_env(
        cls,
        environ: Mapping[str, str] | None = None,
        *,
        join: bool = False,
        delegate: Delegate | None = None,
        tracer: "Tracer | None" = None,
    ) -> Self:
        """Build a node from the PLUMTREE_ variables, as `Node.from_env` does."""
        return cls._of(Node.from_env(environ, join=join, delegate=delegate, tracer=tracer))

    @classmethod
    def from_settings(
        cls,
        settings: Settings,
        *,
        join: bool = False,
        delegate: Delegate | None = None,
        tracer: "Tracer | None" = None,
    ) -> Self:
        """Build a node from settings that `Settings.read` returned, as `Node.from_settings`."""
        return cls._of(Node.from_settings(settings, join=join, delegate=delegate, tracer=tracer))

    @classmethod
    def beside(cls, node: Node, loop: asyncio.AbstractEventLoop | None = None) -> Self:
        """Return `node` for threads other than that of its event loop, as `Node.blocking` does.

        loop: the event loop on which `start` starts the node; None: the application starts it.
        """
        made = cls._of(node)
        made._is_own, made._loop = False, loop
        return made

    @classmethod
    def _of(cls, node: Node) -> Self:
        made = cls.__new__(cls)
        made._node = node
        return made

    # --- life -----------------------------------------------------------------------------------

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if is_disowned(self._node):
            return
        self._end(self._node.__aexit__(exc_type, exc, traceback))

    def start(self) -> None:
        """Start the node and its event loop. Raises as `Node.start`."""
        if self._loop is not None:
            wait_for(self._loop, self._node.start())
            return
        if not self._is_own:
            raise LocalProtocolError("start this node on its event loop: `async with node`")
        if self._thread is not None:
            raise LocalProtocolError("this node was started before")
        self._thread = LoopThread()
        try:
            wait_for(self._thread.loop, self._node.start())
        except BaseException:
            self._end_thread()
            raise
        atexit.register(self._leave_at_exit)

    def shutdown(self) -> None:
        """Close the node, as `Node.shutdown` does, and end its thread."""
        self._end(self._node.shutdown())

    def _end(self, work: Coroutine[Any, Any, None]) -> None:
        """Run the last `work` of the node, and end its thread if it has one."""
        if self._thread is not None and running_loop() is self._thread.loop:
            self._wait(work)  # raises, and the node goes on
        try:
            self._wait(work)
        except NodeClosed:
            # Another thread may end the loop as soon as the node has closed.
            if loop_of(self._node) is not None:
                raise
        finally:
            self._end_thread()

    def _leave_at_exit(self) -> None:
        self.__exit__(None, None, None)

    def _end_thread(self) -> None:
        thread, self._thread = self._thread, None
        if thread is not None:
            atexit.unregister(self._leave_at_exit)
            thread.stop()

    def _wait(self, work: Coroutine[Any, Any, _T]) -> _T:
        """Run `work` on the node's event loop. A node that does not run needs none to answer."""
        loop = loop_of(self._node)
        if loop is not None:
            return wait_for(loop, work)
        try:
            work.send(None)
        except StopIteration as done:
            result: _T = done.value
            return result
        except (RuntimeError, AttributeError):  # it asks for an event loop
            pass
        finally:
            work.close()
        self._node.peer_count()  # raises the reason why the node does not run
        raise NodeClosed("the node is not running")

    ready = _waits(Node.ready)
    join = _waits(Node.join)
    wait_for_peers = _waits(Node.wait_for_peers)
    wait_closed = _waits(Node.wait_closed)
    drain = _waits(Node.drain)
    leave = _waits(Node.leave)
    reload_credentials = _runs(Node.reload_credentials)

    # --- messages -------------------------------------------------------------------------------

    broadcast = _sends(Node.broadcast)
    broadcast_many = _sends(Node.broadcast_many)
    subscribe = _subscribes(Node.subscribe)
    subscriber = _registers(Node.subscriber)
    forget_reader = _runs(Node.forget_reader)
    send = _waits(Node.send)
    request = _waits(Node.request)
    request_any = _waits(Node.request_any)
    request_any_reply = _waits(Node.request_any_reply)
    request_all = _iterates(Node.request_all)
    handler = _registers(Node.handler)
    describe = _waits(Node.describe)

    # --- queries --------------------------------------------------------------------------------

    @property
    def config(self) -> PlumtreeConfig:
        """The settings of the protocol."""
        return self._node.config

    @property
    def id(self) -> NodeId:
        """The node's name, see `Node.id`."""
        return self._node.id

    @property
    def address(self) -> str:
        """The address that other nodes dial, "host:port". Known once the node has started."""
        return self._node.address

    @property
    def engine(self) -> "Choice":
        """Which packet engine this node uses, and why: see the setting `engine`."""
        return self._node.engine

    members = _reads(Node.members)
    peers = _reads(Node.peers)
    tree = _reads(Node.tree)
    peer_count = _reads(Node.peer_count)
    seeds = _reads(Node.seeds)
    unsettled = _reads(Node.unsettled)
    rebalance = _runs(Node.rebalance)
    health = _reads(Node.health)
    readiness = _reads(Node.readiness)
    stats = _reads(Node.stats)
    measures = _reads(Node.measures)
    events = _iterates(Node.events)
