"""Decrypts messages on private topics, for the node's subscriptions.

At a given node, each private topic of a sealed bundle (a batch of messages) is one of:

- hidden: the node's policy does not allow it to read the topic. Its messages are skipped.
- readable: the node holds the key.
- unreadable: the key did not arrive, or the node's policy does not list the topic as private, so
  the node never asked for it. Its messages are reported as lost.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence

import attrs

from plumtree_quic import wire
from plumtree_quic.api.message import Message
from plumtree_quic.config.patterns import Topic
from plumtree_quic.driver.driver import Driver
from plumtree_quic.errors import ConfigError, NotAllowed
from plumtree_quic.ids import NodeId
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.signed import Bundle, Range
from plumtree_quic.security.keyring import TopicKey
from plumtree_quic.security.policy import Policy
from plumtree_quic.store.contract import StoredBundle

Matches = Callable[[str], bool]
"""Returns whether a subscription wants a topic."""


def check_can_hold_keys(driver: Driver) -> None:
    """Raise ConfigError if the node's settings or store rule out what its policy asks of it."""
    policy, keys = driver.admission.policy, driver.keys
    is_reader = any(rule.concerns(keys.node_id, "read", None) for rule in policy.allow)
    if policy.private_topics and driver.key_obstacle and (is_reader or keys.signer is None):
        raise ConfigError(f"{policy.name} lists private_topics, but {driver.key_obstacle}")


def check_may_read(policy: Policy, node_id: NodeId, topics: str | Iterable[str] | None) -> None:
    """Raise NotAllowed if a subscription names a hidden topic. Wildcards just skip such topics."""
    if not policy.private_topics or topics is None:
        return
    for topic in (topics,) if isinstance(topics, str) else topics:
        if ("*" not in topic or isinstance(topic, Topic)) and not policy.may_read(node_id, topic):
            raise NotAllowed(
                f"{policy.name} does not allow {node_id} to read the private topic "
                f'{str(topic)!r}; add an [[allow]] rule with may = ["read"]'
            )


def check_dead_letter(policy: Policy, source: str, target: str, error: type[Exception]) -> None:
    """Raise `error` if a dead letter on `target` would change the readers of a private message."""
    if policy.is_private_topic(source) and not (
        policy.is_private_topic(target) and policy.audience(target) == policy.audience(source)
    ):
        raise error(
            f"{source!r} is private, so its dead-letter topic {target!r} must be private too, with "
            f"the same read rules in {policy.name}"
        )


@attrs.frozen
class Decrypter:
    """Opens sealed bundles. `validate` is the delegate's check, if it has one."""

    _driver: Driver
    _validate: Callable[[Message], bool] | None = None

    def is_hidden(self, topic: str) -> bool:
        """Whether this node may not read the topic."""
        return not self._driver.admission.policy.may_read(self._driver.keys.node_id, topic)

    def _visible(self, bundle: Bundle) -> Iterator[tuple[int, str, TopicKey | None]]:
        """Yield the index, name and key (if held) of each private topic that is not hidden."""
        for index, key_id in enumerate(bundle.topic_key_ids):
            if key_id and not self.is_hidden(topic := bundle.topics[index]):
                yield index, topic, self._driver.keyring.get((bundle.origin, key_id))

    def keys(self, bundle: Bundle) -> dict[str, TopicKey]:
        """Return the keys of a bundle's readable topics."""
        return {topic: key for _, topic, key in self._visible(bundle) if key is not None}

    def validate(self, stored: StoredBundle, messages: list[Message]) -> list[Message]:
        """Drop the private messages that the delegate rejects. Public ones were checked earlier."""
        if self._validate is None or stored.origin == self._driver.keys.node_id:
            return messages
        private = self.keys(stored.bundle)
        valid = [each for each in messages if each.topic not in private or self._validate(each)]
        self._driver.counters.sealed_refused += len(messages) - len(valid)
        return valid

    def unreadable(self, bundle: Bundle, matches: Matches) -> list[Range]:
        """Return the sequence numbers of a bundle's unreadable messages on the given topics."""
        indexes = [i for i, topic, key in self._visible(bundle) if key is None and matches(topic)]
        if not indexes:
            return []
        seqs = sorted(seq for index in indexes for seq in wire.seqs_on_topic(bundle, index))
        return Intervals.of((seq, seq) for seq in seqs).ranges()

    def on_arrival(self, stored: StoredBundle) -> int:
        """Count a new bundle's losses. Return how many of its messages cannot be delivered."""
        bundle, withheld = stored.bundle, 0
        layout, readable = bundle.extras.layout, self.keys(bundle)
        for index, topic in enumerate(bundle.topics):
            if bundle.topic_key_ids[index] and topic not in readable:
                count = layout.count(index) if layout else bundle.count
                withheld += count
                # History is counted when it is read, and a large message when it is complete.
                if not (stored.history or bundle.is_chunk or self.is_hidden(topic)):
                    self.count_lost(count)
        return withheld

    def skips_chunk(self, bundle: Bundle) -> bool:
        """Whether this chunk of a large message is hidden, and so need not be buffered."""
        return bool(bundle.topic_key_ids) and self.is_hidden(bundle.topics[0])

    def lacks_key(self, chunks: Sequence[StoredBundle]) -> bool:
        """Whether a large message is unreadable. A rotation gives its chunks different keys."""
        return any(chunk.bundle.topic_key_ids and not self.keys(chunk.bundle) for chunk in chunks)

    def count_lost(self, count: int) -> None:
        """Count unreadable messages. The periodic loss report then calls `on_loss` and `on_gap`."""
        self._driver.counters.sealed_unreadable += count

    def is_fetching(self, stored: StoredBundle, matches: Matches) -> bool:
        """Fetch a stored bundle's missing keys, and return whether a subscription should wait."""
        topics = self._driver.key_client.fetch_for_replay(stored.bundle, stored.origin)
        return any(map(matches, topics))
