"""Topic keys: what their IDs commit to, and the limits of the keyring."""

from random import Random

import pytest

from plumtree_quic.errors import WireError
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.keys import Audience, StoredKey
from plumtree_quic.security.policy import Policy
from plumtree_quic.security.private import keyring
from plumtree_quic.security.private.decryption import DecryptionKey
from plumtree_quic.security.private.keyring import Keyring, TopicKey
from tests.rigs.fuzz import mutate
from tests.rigs.private import policy_text, read_rule
from tests.rigs.wire_examples import ALPHA, BETA, GRANT, TOPIC_KEY

AUDIENCE = Audience(("/node/*",), ())


def test_key_id_commits_to_the_origin_and_every_byte_of_the_grant():
    assert TopicKey(BETA, GRANT).id != TOPIC_KEY.id
    rng, parsed = Random(1), 0
    for _ in range(1_000):
        grant = bytearray(GRANT)
        mutate(rng, grant, [GRANT])
        try:
            key = TopicKey(ALPHA, bytes(grant))
        except WireError:
            continue
        parsed += 1
        assert (key.id == TOPIC_KEY.id) == (grant == GRANT)
    assert parsed > 100


def test_keys_and_nonces_are_random():
    first, second = (TopicKey.generate(ALPHA, "pay", AUDIENCE) for _ in range(2))
    assert first.id != second.id
    assert first.encrypt(b"", b"") != first.encrypt(b"", b"")


@pytest.mark.parametrize("size", [0, 11, 12, 13, 28])
def test_short_ciphertext_is_a_wire_error(size):
    with pytest.raises(WireError):
        DecryptionKey(TOPIC_KEY).decrypt(bytes(size), b"")


def test_secret_is_not_in_a_repr():
    assert "grant" not in repr(StoredKey(ALPHA, TOPIC_KEY.id, GRANT, 0)) + repr(TOPIC_KEY)


def test_flooding_identity_loses_its_own_oldest_keys(monkeypatch):
    monkeypatch.setattr(keyring, "MAX_KEYRING_BYTES", 5 * keyring.KEY_OVERHEAD_BYTES)
    deleted = []
    ring = Keyring(60.0, (), lambda _: None, deleted.append)
    origins = [ALPHA, *(BETA.with_instance(str(number)) for number in range(10))]
    keys = [TopicKey.generate(origin, "pay", AUDIENCE) for origin in origins]
    for key in keys:
        ring.add(key)
    refs = [key.ref for key in keys]
    assert deleted == [key.id for key in keys[1:-3]]
    del keys[2:]  # only a key that is still referenced outlives its eviction
    assert [ref for ref in refs if ring.get(ref)] == [*refs[:2], *refs[-3:]]
    assert len(ring) == 4


def test_restarts_do_not_extend_the_life_of_a_key():
    saved, key = [], TopicKey.generate(ALPHA, "pay", AUDIENCE)
    ring = Keyring(300.0, (), saved.append, lambda _: None)
    ring.add(key)
    for signed_at_ms in (1_000, 2_000, 601_000):
        ring.use(key, signed_at_ms)
    assert len(saved) == 1
    for now_ms, count in ((961_000, 1), (961_001, 0)):
        ring = Keyring(300.0, saved, saved.append, lambda _: None)
        ring.expire(0.0, now_ms)
        assert len(ring) == count


def test_first_topics_of_a_shared_key_survive_a_restart(monkeypatch):
    monkeypatch.setattr(keyring, "MAX_STORED_TOPICS", 3)
    saved, key = [], TopicKey.generate(ALPHA, "a", AUDIENCE)
    ring = Keyring(300.0, (), saved.append, lambda _: None)
    ring.add(key)
    for topic in "abbcde":
        ring.add_topic(key, topic)
        ring.use(key, 1_000)
    assert [each.topics for each in saved] == [(), ("b",), ("b", "c")]
    ring = Keyring(300.0, saved[-1:], saved.append, lambda _: None)
    ring.use(ring.get(key.ref), 1_000)
    assert (list(ring.get(key.ref).topics), len(saved)) == (["a", "b", "c"], 3)


def test_topic_names_never_evict_a_key(monkeypatch):
    monkeypatch.setattr(keyring, "MAX_KEYRING_BYTES", 20_000)
    monkeypatch.setattr(keyring, "MAX_TOPIC_LIST_BYTES", 20_000, raising=False)
    saved, deleted = {}, []
    ring = Keyring(60.0, (), lambda key: saved.update({key.key_id: key}), deleted.append)
    keys = [TopicKey.generate(ALPHA, "pay", AUDIENCE) for _ in range(3)]
    for key in keys:
        ring.add(key)
        for number in range(100):
            ring.add_topic(key, f"pay.{number}")
        ring.use(key, 1_000)
    assert deleted == []
    assert [len(each.topics) for each in saved.values()] == [1, 1, 100]
    assert [len(key.topics) for key in keys] == [2, 2, 101]
    ring.expire(0.0, 10**9)
    assert len(deleted) == 3
    assert len(ring._topic_lists) == 0


def test_topics_with_the_same_readers_need_one_check():
    key = TopicKey.generate(ALPHA, "pay.0", AUDIENCE)
    key.topics.update(dict.fromkeys(f"pay.{number}" for number in range(100)))
    before, after = (
        Policy.from_toml(policy_text("b", more), "policy", NodeId("spiffe://test/node/b"))
        for more in ("", read_rule("b", "pay.70", "deny"))
    )
    assert key.distinct_topics(before) == ["pay.0"]
    key.topics["hr.pay"] = None
    assert key.distinct_topics(before) == ["pay.0", "hr.pay"]
    assert key.distinct_topics(after) == ["pay.0", "pay.70", "hr.pay"]
