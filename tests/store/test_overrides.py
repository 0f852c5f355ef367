"""A store's overrides are not bypassed by its outbox without a warning."""

from functools import partial

import pytest

from plumtree_quic import ConfigError, MemoryStore, SqliteStore
from plumtree_quic.store.overrides import warn_if_bypassed
from tests.rigs import nodes
from tests.rigs.durable import logged
from tests.rigs.private import policy_text
from tests.rigs.site import Site


def overriding(base, *names):
    def forward(name):
        return lambda *arguments, **options: getattr(base, name)(*arguments, **options)

    return type("Custom", (base,), {name: forward(name) for name in names})


class Combined(overriding(SqliteStore, "put_outbox_value"), overriding(SqliteStore, "put_key")):
    pass


class Wrapper:
    def __init__(self, path):
        self._store = SqliteStore(path)

    def __getattr__(self, name):
        return getattr(self._store, name)


@pytest.mark.parametrize(
    ("make_store", "methods"),
    [
        (SqliteStore, []),
        (Wrapper, []),
        (Combined, []),
        (overriding(SqliteStore, "stats"), []),
        (overriding(SqliteStore, "put_key", "put_outbox_value"), []),
        (overriding(overriding(SqliteStore, "put_key"), "put_outbox_value"), []),
        (lambda _: overriding(MemoryStore, "put_key")(), []),
        (overriding(SqliteStore, "put_key", "put"), ["put_key", "put"]),
        (overriding(overriding(SqliteStore, "put_key")), ["put_key"]),
        (overriding(Wrapper, "put_key"), ["put_key"]),
    ],
)
def test_only_bypassed_overrides_are_reported(tmp_path, caplog, make_store, methods):
    warn_if_bypassed(make_store(tmp_path / "messages.db"))
    warnings = [each.partition(",")[0] for each in logged(caplog, "store.bypassed")]
    assert warnings == [f"Custom overrides {method}" for method in methods]


class ClosureWrapper(Wrapper):
    def __getattr__(self, name):
        found = super().__getattr__(name)
        return partial(found) if callable(found) else found


@pytest.mark.parametrize("wrapper", [Wrapper, ClosureWrapper])
@pytest.mark.parametrize(
    ("method", "counterpart"), [("put", "put_outbox_row"), ("put_key", "put_outbox_value")]
)
def test_wrapper_is_refused_until_it_covers_the_outbox(pki, tmp_path, wrapper, method, counterpart):
    path = tmp_path / "messages.db"
    with pytest.raises(ConfigError, match=f"defines {method} but not {counterpart}"):
        nodes.node(pki, store=overriding(wrapper, method)(path))
    nodes.node(pki, store=overriding(wrapper, method, counterpart)(path))
    nodes.node(pki, store=overriding(SqliteStore, method)(path))


async def test_node_warns_once_it_uses_its_outbox(tmp_path, caplog):
    site = Site(tmp_path, "web")
    site.policy.write_text(policy_text(["web"]))
    store = overriding(SqliteStore, "put_key")(tmp_path / "messages.db")
    async with site.node("web", store=store) as web:
        await web.broadcast(b"", "pay.new")
        assert logged(caplog, "store.bypassed") == []
        web.keep_for("g", topics="pay.new", replicas="/node/billing")
        await web.broadcast(b"", "pay.new")
    [warning] = logged(caplog, "store.bypassed")
    assert "override put_outbox_value too" in warning
