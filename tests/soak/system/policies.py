"""The topics of the test, and each node's policy file."""

import json

import attrs

from tests.soak.system.plan import ARCHIVE, BATCH
from tests.soak.system.sites import HUB

PUBLIC_TOPIC = "orders.test"
PRIVATE_TOPICS = ("orders.eu", "orders.us")
DEAD_LETTERS = "failed"
MAP = "flags"
PRIVATE_MAP = "rates"
STEADY_READERS = frozenset({"witness", "worker", "api-1"})  # the other publishers cannot read
CHANGING_READERS = ("reader-1", "reader-2")
NEW_READER = "worker-green"


@attrs.frozen
class Version:
    """One version of the policy: the identities that may read each private topic."""

    readers: dict[str, frozenset[str]]
    revoked: tuple[str, ...] = ()

    def denials(self):
        """Yield each (reader, topic) that this version denies."""
        for topic, readers in self.readers.items():
            for name in sorted(set(CHANGING_READERS) - readers):
                yield name, topic


def make_version(readers_of_eu, readers_of_us, revoked=()):
    """Return a version where dead letters and the private map have the first topic's readers."""
    readers = {
        PRIVATE_TOPICS[0]: STEADY_READERS.union(readers_of_eu),
        PRIVATE_TOPICS[1]: STEADY_READERS.union(readers_of_us),
        DEAD_LETTERS: STEADY_READERS.union(readers_of_eu),
        PRIVATE_MAP: STEADY_READERS.union(readers_of_eu),
    }
    return Version(readers, tuple(revoked))


def has_read_only_copies(plan):
    """Whether only the publishers may write to the maps."""
    return "maps" in plan and plan.seed % 2 == 1


class Policies:
    """The versions of the policy, and the files from which the nodes read them."""

    def __init__(self, history, directory):
        plan = history.plan
        self._history = history
        self._plan = plan
        self._directory = directory
        self._installed = []
        self.versions = [make_version(CHANGING_READERS, CHANGING_READERS)]
        if "private" not in plan:
            self.versions = [Version({})]

    def file_for(self, name):
        """Return a node's file. A new node gets the latest version."""
        path = self._directory / f"{name}.toml"
        if not path.exists():
            self.install(name)
        return path

    def install(self, name):
        """Give a node the latest version, or its own variant of it."""
        version = self.versions[-1]
        if name == "spy":
            version = make_version(["spy"], ["spy"])
        elif "own_policies" in self._plan:
            version = self._variant(version, name)
        if self._plan.keeper_names:
            readers = {topic: names | {ARCHIVE} for topic, names in version.readers.items()}
            version = attrs.evolve(version, readers=readers)
        if version not in self._installed:
            self._installed.append(version)
        (self._directory / f"{name}.toml").write_text(self._text(version))

    def _variant(self, version, name):
        """Drop some readers from a version, and add some that no publisher of orders names."""
        rng = self._plan.rng(f"policy {name}")
        added = {f"auditor-{name.replace('#', '-')}"}  # never runs, but makes the rules unique
        publishes_orders = name.startswith(("api", BATCH))
        if not publishes_orders:
            added.update(each for each in ("spy", HUB) if rng.random() < 0.5)
        eu, us = (
            added | version.readers[topic] - {r for r in CHANGING_READERS if rng.random() < 0.25}
            for topic in PRIVATE_TOPICS
        )
        if "dead_letters" in self._plan and not publishes_orders:
            us = eu  # their topic needs the same readers as both sources
        return make_version(eu, us, version.revoked)

    def version_of(self, policy):
        """Return the version from which a node's `Policy` was read."""
        return self._installed[int(policy.private_handlers[0])]

    def _text(self, version):
        lines = [
            f"private_topics = {json.dumps(list(version.readers))}",
            f'private_handlers = ["{self._installed.index(version)}"]',  # only carries a number
            '[[allow]]\nidentities = ["/node/*"]\nmay = ["join", "relay", "publish"]',
        ]
        for topic, names in version.readers.items():
            identities = json.dumps([f"/node/{name}" for name in sorted(names)])
            lines.append(f'[[allow]]\nidentities = {identities}\nmay = ["read"]')
            lines.append(f'topics = ["{topic}"]')
        if has_read_only_copies(self._plan):
            lines.append('[[deny]]\nidentities = ["/node/reader-*", "/node/worker*"]')
            lines.append(f'may = ["publish"]\ntopics = ["{MAP}", "{PRIVATE_MAP}"]')
        revoked = json.dumps([f"spiffe://test/node/{name}" for name in version.revoked])
        lines.append(f"[deny_certificates]\nidentities = {revoked}\n")
        return "\n".join(lines)
