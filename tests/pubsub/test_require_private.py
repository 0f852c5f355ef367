"""`require_private`, and the policy that makes every topic private."""

import asyncio

import pytest

from plumtree_quic import AsyncClient, ConfigError, NotAllowed, PlumtreeConfig, Policy
from plumtree_quic.testing import cluster
from tests.rigs import clients, inside
from tests.rigs.effects import shows_effect_of
from tests.rigs.private import filter_frames, payloads, policy_text, take_all, virtual
from tests.rigs.site import ALLOW_ALL
from tests.rigs.workers import publish, start

CONFIG = PlumtreeConfig.lan(require_private=["pay.**"])
RELOAD_S = 3.0
ALL_PRIVATE = f"""private_topics = ["**"]
{ALLOW_ALL}
[[allow]]
identities = ["/node/a", "/node/b", "/node/w"]
may = ["read"]
"""


@pytest.fixture
def path(tmp_path):
    (tmp_path / "policy").write_text(policy_text("ab"))
    return tmp_path / "policy"


@pytest.mark.parametrize(
    ("text", "patterns"),
    [
        ("pay.**", ("pay.**",)),
        ("pay.**, hr.*", ("pay.**", "hr.*")),
        ('["pay.**", "hr.*"]', ("pay.**", "hr.*")),
        ("[]", ()),
    ],
)
def test_variable_holds_a_list(text, patterns):
    assert PlumtreeConfig.from_env({"PLUMTREE_REQUIRE_PRIVATE": text}).require_private == patterns


@pytest.mark.parametrize("text", ["", " ", ",", '""', "pay.>", "${TOPICS}", "pay\uff0eeu"])
def test_mistyped_variable_does_not_disable_the_requirement(text):
    with pytest.raises(ConfigError, match="PLUMTREE_REQUIRE_PRIVATE"):
        PlumtreeConfig.from_env({"PLUMTREE_REQUIRE_PRIVATE": text})


@pytest.mark.parametrize("table", ["", "[node]"])
def test_misplaced_key_does_not_disable_the_requirement(path, table):
    path.write_text(f'{table}\nrequire_private = ["pay.**"]\n[plumtree]\n')
    with pytest.raises(ConfigError, match=r"belongs in the \[plumtree\] table"):
        PlumtreeConfig.from_toml(path)


@shows_effect_of("require_private")
@pytest.mark.parametrize("private", [None, "[]", '["pay.*"]', '["pay"]', '["*.eu", "hr.**"]'])
@virtual
async def test_node_needs_a_policy_that_covers_the_patterns(path, private):
    path.write_text(f"private_topics = {private}\n{ALLOW_ALL}")
    policy = None if private is None else path
    async with cluster(1, policy=policy) as net:
        with pytest.raises(ConfigError, match=r"require_private lists 'pay\.\*\*'"):
            net.node("b", config=CONFIG)


@virtual
async def test_empty_file_and_policy_built_in_code_are_checked(path):
    path.write_text("")
    async with cluster(0, config=CONFIG) as net:
        with pytest.raises(ConfigError, match="has no rules"):
            net.node("a", policy=path)
        with pytest.raises(ConfigError, match="require_private"):
            net.node("a", policy=Policy(private_topics=("hr.**",)))


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "has no rules"),
        (f"private_topics = []\n{ALLOW_ALL}", "require_private lists"),
        (policy_text("abc").replace('["pay.**", ', '["pay.*", '), "require_private lists"),
        (policy_text("abc").replace('"hr.**"', '"hr.>"'), "another system's wildcard"),
        (policy_text("abc").replace('["pay.**", ', '["pai.**", '), "matches nothing"),
    ],
    ids=["empty", "dropped", "narrowed", "wildcard", "typo"],
)
@virtual
async def test_bad_reload_keeps_the_previous_policy(path, caplog, text, reason):
    async with cluster(3, config=CONFIG, policy=path) as (a, b, c):
        at_b, at_c = b.subscribe(), c.subscribe()
        path.write_text(text)
        await asyncio.sleep(3 * RELOAD_S)
        events = [getattr(record, "event", "") for record in caplog.records]
        assert events.count("policy.refused") == 3
        assert events.count("policy.warning") <= 3
        assert reason in " ".join(a.health().reasons)
        await a.broadcast(b"card", "pay.eu.paris")
        assert payloads(await take_all(at_b)) == [b"card"]
        assert not at_c.pending

        path.write_text(policy_text("abc"))
        await asyncio.sleep(RELOAD_S)
        await a.broadcast(b"next", "pay.eu")
        assert payloads(await take_all(at_c)) == [b"next"]
        assert reason not in " ".join(a.health().reasons)


def drop_private_topics(node):
    """Change the policy without the checks of a reload, which leaves only the check per topic."""
    inside.driver(node).set_policy(Policy.default(node.id))


@virtual
async def test_every_way_to_publish_checks_the_topic(path):
    async with cluster(2, config=CONFIG, policy=path) as net:
        a, b = net

        @a.subscriber("jobs", dead_letter="pay.failed")
        async def fail(message):
            raise ValueError

        rates = a.shared_map("pay.rates")
        await a.broadcast(b"card", "pay.eu")
        await net.converged()
        accepted = a.stats()["messages_accepted"]
        drop_private_topics(a)
        with pytest.raises(NotAllowed, match="require_private"):
            await a.broadcast(b"card", "pay.eu")
        with pytest.raises(NotAllowed, match="require_private"):
            await a.broadcast_many([b"card"], "pay.eu")
        with pytest.raises(NotAllowed, match="require_private"):
            await rates.put("eur", b"1")
        await b.broadcast(b"job", "jobs")
        await asyncio.sleep(1)
        assert "require_private" in " ".join(a.health().reasons)
        assert a.stats()["messages_accepted"] == accepted
        await a.broadcast(b"open", "news")


@virtual
async def test_join_buffer_is_encrypted_despite_a_reload(path):
    async with cluster(2, policy=path) as net:
        reader = net[1].subscribe()
        own_path = path.with_name("own")
        own_path.write_text(path.read_text())
        node = net.node("d", config=CONFIG, policy=own_path)
        partition = net.partition("d")
        await node.start()
        await node.broadcast(b"card", "pay.eu")
        own_path.write_text(ALLOW_ALL)
        await asyncio.sleep(2.5)
        assert node._runtime.broadcaster.join_buffer.pending == 1
        partition.heal()
        assert payloads(await take_all(reader, 10)) == [b"card"]
        assert node.stats()["topic_keys_created"] == 1


async def test_client_cannot_publish_plaintext(pki, tmp_path, path):
    async with (
        clients.serving(pki, tmp_path / "state", config=CONFIG, policy=path) as node,
        AsyncClient(tmp_path / "state") as client,
    ):
        await client.broadcast(b"card", "pay.eu")
        drop_private_topics(node)
        with pytest.raises(NotAllowed, match="require_private"):
            await client.broadcast(b"card", "pay.eu")


@pytest.mark.slow
@virtual
async def test_every_feature_works_if_all_topics_are_private(path):
    path.write_text(ALL_PRIVATE)
    config = PlumtreeConfig.lan(require_private=["**"])
    async with cluster(3, config=config, policy=path) as net:
        a, b, outsider = net
        frames = []
        filter_frames(outsider, lambda _, frame: frames.append(frame) or True)
        workers = [await start(net, f"w#{number}", "jobs") for number in range(2)]

        @b.subscriber("orders", dead_letter="failed")
        async def fail(message):
            raise ValueError

        unnamed, letters, overheard = b.subscribe(""), a.subscribe("failed"), outsider.subscribe()
        await a.shared_map("flags").put("early", b"secret")
        late_copy = b.shared_map("flags")
        await net.converged()
        await a.shared_map("flags").put("late", b"secret")
        await a.broadcast(b"secret")
        await a.broadcast(b"secret", "orders")
        sent = await publish(a, 20, "jobs")
        await net.converged()

        assert payloads(await take_all(unnamed)) == payloads(await take_all(letters)) == [b"secret"]
        assert late_copy["early"] == late_copy["late"] == b"secret"
        assert sorted(each for worker in workers for each in worker.handled) == sent
        assert all(worker.handled for worker in workers)
        assert not overheard.pending
        bundles = [frame.bundle for frame in frames if hasattr(frame, "bundle")]
        assert {topic for each in bundles for topic in each.topics} == {
            *("", "flags", "orders", "failed", "jobs")
        }
        assert not any(b"secret" in bytes(each.raw) for each in bundles)
        with pytest.raises(NotAllowed):
            outsider.shared_map("flags")
