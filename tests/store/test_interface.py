"""A node takes any complete store, and refuses one that lacks a member of `MessageStore`."""

from typing import get_protocol_members, get_type_hints

import pytest

from plumtree_quic import ConfigError, MemoryStore, MessageStore, SqliteStore
from plumtree_quic.store.contract import check_interface
from plumtree_quic.store.kept import KeptIndex
from plumtree_quic.testing import cluster
from tests.rigs import nodes
from tests.rigs.durable import WrappedStore

MEMBERS = sorted(get_protocol_members(MessageStore))


def hiding(*hidden):
    class Partial(WrappedStore):
        def __getattr__(self, name):
            if name in hidden:
                raise AttributeError(name)
            return super().__getattr__(name)

    return Partial(MemoryStore())


def inheriting(*, omitted):
    """Return an instance of a subclass of the protocol, which defines all members but one."""
    inner = MemoryStore()
    members = {name: getattr(inner, name) for name in MEMBERS if name != omitted}
    return type("Custom", (MessageStore,), members)()


@pytest.mark.parametrize("name", MEMBERS)
def test_missing_member_is_named(name):
    for store in (hiding(name), inheriting(omitted=name)):
        with pytest.raises(ConfigError, match=f"; it lacks {name}$"):
            check_interface(store)


def test_constructor_names_every_missing_member(pki):
    with pytest.raises(ConfigError, match=r"^store=.*; it lacks bytes_max, put_outbox_row$"):
        nodes.node(pki, "a", store=hiding("put_outbox_row", "bytes_max"))


def test_method_that_is_not_callable_counts_as_missing():
    class Disabled(MemoryStore):
        put_ledger = None

    with pytest.raises(ConfigError, match=r"it lacks put_ledger$"):
        check_interface(Disabled())


class WithoutOverdue(WrappedStore):
    """Has the empty members that the docstring of `MessageStore` allows."""

    expired_below = 0

    def __init__(self, store):
        super().__init__(store)
        self.kept, self.interests, self.last_lost = KeptIndex(), {}, {}

    def set_interest(self, name, interest):
        pass


def test_index_of_another_type_counts_as_missing():
    store = WithoutOverdue(MemoryStore())
    store.kept = None
    with pytest.raises(ConfigError, match=r"it lacks kept$"):
        check_interface(store)


@pytest.mark.slow
async def test_store_without_overdue_bundles_redelivers_after_a_restart(tmp_path):
    async with cluster(1) as net:
        (web,) = net
        for is_redelivered in (False, True):
            store = WithoutOverdue(SqliteStore(tmp_path / "messages.db"))
            async with net.node("shop", store=store) as shop:
                orders = shop.subscribe("orders", ack="manual", name="log")
                await net.converged()
                if not is_redelivered:
                    await web.broadcast(b"tea", "orders")
                message = await anext(orders)
                assert (message.payload, message.redelivered) == (b"tea", is_redelivered)


def test_annotations_can_be_inspected():
    assert get_type_hints(MessageStore)["kept"].__name__ == "KeptIndex"
    assert get_type_hints(MessageStore.recover_outbox)["return"].__name__ == "OutboxContents"


class Subclass(SqliteStore):
    def put_outbox_row(self, bundle, origin, *, is_own):
        return super().put_outbox_row(bundle, origin, is_own=is_own)


@pytest.mark.slow
@pytest.mark.parametrize("make_store", [Subclass, lambda path: WrappedStore(SqliteStore(path))])
async def test_custom_store_keeps_jobs_on_disk(tmp_path, make_store):
    path = tmp_path / "messages.db"
    async with cluster(0) as net:
        async with net.node("web", store=make_store(path)) as web:
            web.keep_for("billing", topics="orders", replicas="/node/billing")
            await web.broadcast(b"tea", "orders")
        async with net.node("web", store=make_store(path)) as web:
            ids = [job.id for job in await web.pending("billing")]
            assert [job.payload for job in await web.read_jobs("billing", ids)] == [b"tea"]
