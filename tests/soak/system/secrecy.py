"""Records who holds keys and plaintext, for `checks.check_secrecy`, and asks for every key.

It looks at the frames that each node receives, at its keyring and at its store. The public API
shows none of them, so this module uses the nodes' internals.
"""

import asyncio
import itertools

from plumtree_quic import MessageId, wire
from plumtree_quic.messages.keys import KeyHandover, KeyReply, KeyRequest, RelayedGrant
from plumtree_quic.wire.keys import read_grant
from tests.rigs import inside
from tests.soak.system.history import Event
from tests.soak.system.policies import NEW_READER
from tests.soak.system.workload import SECRET

POLICY_POLL_S = 0.2
# Well below the time for which a node retains a key.
INSPECTION_INTERVAL_S = 30.0
# Keeps a round of relayed requests within the rate limit, which would otherwise drop real ones.
MAX_RELAYED_REQUESTS = 4


class Secrecy:
    """Fills in the audiences, keys, key holders and denials of the `History`."""

    def __init__(self, deployment):
        self._deployment = deployment
        self._history = deployment.history
        self._rng = deployment.plan.rng("relayed requests")
        self._secrets = {}  # of every key, by (origin key, key ID)
        deployment.after_start.append(self._observe)
        deployment.before_end.append(self._inspect)
        deployment.before_stop.append(self._note_keyless)
        deployment.before_crash.append(self._note_keyless)
        deployment.spawn(self._inspect_regularly())
        if deployment.plan.has_spy:
            deployment.spawn(self._watch_policies())

    def ask_for_all_keys(self, process):
        """Ask every peer for every key, and all members for a few of them through relays."""
        node = self._deployment.nodes[process]
        refs = list(self._secrets)
        for link in inside.links(node):
            for ref in refs:
                link.send(KeyRequest(*ref))
        for ref in self._rng.sample(refs, min(len(refs), MAX_RELAYED_REQUESTS)):
            inside.driver(node)._key_exchange.relay.ask(ref, None, inside.now(node))
        inside.turn(node)

    def forget_keys(self, name):
        """Delete the keys from the store of a node that is down."""
        if name in self._deployment.stores:
            self._deployment.log(f"{name} loses its keys")
            self._deployment.process(name).has_lost_keys = True
            for _, key_id in self._secrets:
                self._deployment.stores[name].forget_key(key_id)

    def _observe(self, process, node):
        driver = inside.driver(node)
        build = driver.signer.build_bundle
        admit = driver.admission.admit_frame
        open_grant = driver._key_exchange.relay.on_grant

        def build_bundle(*arguments, **options):
            bundle = build(*arguments, **options)
            self._on_built(process, node, bundle)
            return bundle

        def admit_frame(link, peer, frame, now):
            if type(frame) is KeyReply:
                self._search(process, frame.grant, f"frames from {peer.name}")
            elif type(frame) is KeyHandover:
                for key in frame.keys:
                    self._search(process, key.grant, f"frames from {peer.name}")
            elif type(frame) is RelayedGrant:
                self._search(process, frame.ciphertext, f"relayed frames from {peer.name}")
            return admit(link, peer, frame, now)

        # A node discards a grant that it does not need, so its keyring would not show this one.
        def on_grant(peer, frame, now):
            reply = open_grant(peer, frame, now)
            if reply is not None:
                self._search(process, reply.grant, "decrypted grants")
            return reply

        driver.signer.build_bundle = build_bundle
        driver.admission.admit_frame = admit_frame
        driver._key_exchange.relay = _Replacing(driver._key_exchange.relay, on_grant=on_grant)

    def _on_built(self, process, node, bundle):
        history, driver = self._history, inside.driver(node)
        readers = self._deployment.policies.version_of(driver.admission.policy).readers
        if SECRET in bundle.raw:
            history.violations.append(("secret", f"{process.name} sent plaintext"))
        key_ids = dict(zip(bundle.topics, bundle.topic_key_ids, strict=False))
        for seq, topic in enumerate(wire.topics_of(bundle), bundle.chunk_range[0]):
            if topic not in readers:
                continue
            message_id = MessageId(node.id, bundle.epoch, seq)
            allowed = readers[topic].intersection(*self._audiences_before_retry(message_id))
            audience = history.audiences.setdefault(message_id, set(allowed))
            audience &= allowed  # the policy can change between two chunks
            if key_ids.get(topic):
                ref = (bundle.origin, key_ids[topic])
                history.keys[message_id][ref] = allowed
                history.counts["keys"] += ref not in self._secrets
                self._secrets[ref] = read_grant(driver.keyring.get(ref).grant).secret

    def _audiences_before_retry(self, message_id):
        """Yield the audience of the job that this message retries, if it is a retry.

        A declaration adds its replicas. Manual: authorization.md#repairing-a-forgotten-read-rule.
        """
        history = self._history
        for sent in history.sent if history.resolutions else ():
            if sent.original is not None and sent.id == message_id:
                resolved = (each.sent for each in reversed(history.resolutions))
                job = next(each for each in resolved if sent.original in (each, each.original))
                replicas = (
                    ("worker", NEW_READER) if history.plan.declares(sent.publisher.name) else ()
                )
                yield history.audiences[job.id].union(replicas)

    def _search(self, process, data, place):
        for ref, secret in self._secrets.items():
            if secret in data:
                self._history.key_holders[ref].setdefault(process.identity, place)

    def _inspect(self, process, node):
        keyring = inside.driver(node).keyring
        for ref in self._secrets:
            if keyring.get(ref) is not None:
                self._history.key_holders[ref].setdefault(process.identity, "keyring")
        store = self._deployment.stores.get(process.name)
        if store is not None:
            for key in store._topic_keys.values():
                self._search(process, key.grant, "store")
            for value in store._outbox.values.values():
                self._search(process, value, "outbox")
            bundles = itertools.chain(store._fifo, *store._outbox._streams.values())
            if any(SECRET in stored.bundle.raw for stored in bundles):
                self._history.violations.append(("secret", f"{process.name} stores plaintext"))

    def _note_keyless(self, process, node):
        waiting = {
            MessageId(each.origin, each.bundle.epoch, seq)
            for each in inside.driver(node).key_client.waiting._bundles.values()
            for seq in range(each.bundle.first, each.bundle.last + 1)
        }
        process.keyless |= {sent.number for sent in self._history.sent if sent.id in waiting}

    async def _inspect_regularly(self):
        while True:
            await asyncio.sleep(INSPECTION_INTERVAL_S)
            for process, node in self._deployment.nodes.items():
                if process.is_serving:
                    self._inspect(process, node)

    async def _watch_policies(self):
        deployment, history = self._deployment, self._history
        while True:
            for process, node in deployment.nodes.items():
                if process.role == "spy" or node._runtime.parts is None:
                    continue
                for name, topic in deployment.policies.version_of(inside.policy(node)).denials():
                    self._note_denial(history.denials[name, topic], name)
                    if name == process.name:
                        self._note_denial(history.own_denials[name, topic], name)
            await asyncio.sleep(POLICY_POLL_S)
            await deployment.is_up.wait()

    def _note_denial(self, denials, name):
        """Extend the latest denial to the next poll, or begin one at the previous poll."""
        now = self._deployment.now()
        began_at = now - POLICY_POLL_S
        if denials and denials[-1].ended_at >= began_at:
            began_at = denials.pop().began_at
        denials.append(Event("denial", [name], began_at, now + POLICY_POLL_S))


class _Replacing:
    """Stands in for an object with slots, to replace some of its methods."""

    def __init__(self, original, **methods):
        self._original = original
        vars(self).update(methods)

    def __getattr__(self, name):
        return getattr(self._original, name)
