"""A Byzantine member: it has a valid certificate and a working core, and sends what a test asks.

It can sign only with its own key. Its forgeries carry the victim's identity, key ID and algorithm,
but its own signature.
"""

import attrs

from plumtree_quic import wire
from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.messages.broadcast import (
    Announcement,
    Digest,
    DigestEntry,
    Gossip,
    GraftRefused,
    GraftRefusedReason,
    IHave,
    Repair,
)
from plumtree_quic.messages.signed import Bundle
from plumtree_quic.security.signatures import SignatureKind, update_kind


def sim_id(name):
    return NodeId.parse(f"spiffe://sim/node/{name}")


class ByzantineNode:
    """Takes over one host of a simulated cluster."""

    def __init__(self, cluster, name):
        self.cluster, self.host = cluster, cluster.hosts[name]
        self.id, self.key = self.host.id, self.host.key
        cluster.malicious.add(self.id)

    # --- sending ----------------------------------------------------------------------------------

    def send(self, *messages, to=None):
        """Send messages on every link, or only to the member named `to`."""
        for peer, end in tuple(self.host.links.items()):
            if end.up and (to is None or peer.name == to):
                for message in messages:
                    end.send(message)

    def ping(self, message, to=None):
        """Send a probe on every link, or only to the member named `to`."""
        for peer, end in tuple(self.host.links.items()):
            if end.up and (to is None or peer.name == to):
                end.send_datagram(message, 1.0)

    def intercept(self, change):
        """Replace each outgoing message with the list that `change(message)` returns."""
        send = self.host.send

        def send_changed(end, message):
            for each in change(message):
                if each is message:
                    send(end, each)
                else:
                    end.send(each)

        self.host.send = send_changed

    def claim_in_digests(self, reply):
        """Claim every possible message of every member in each outgoing digest.

        `reply` maps each outgoing Repair or GraftRefused to the messages to send instead.
        """

        def change(message):
            if isinstance(message, Digest):
                streams = [
                    (member_key(host.id), host.epoch) for host in self.cluster.hosts.values()
                ]
                entries = tuple(DigestEntry(key, epoch, ((1, 1 << 40),)) for key, epoch in streams)
                return [attrs.evolve(message, entries=entries, seen_only=False)]
            return reply(message) if isinstance(message, Repair | GraftRefused) else [message]

        self.intercept(change)

    def delay_pushes(self, seconds):
        """Delay each push by `seconds()`. Other frames, including IHAVE, are not delayed."""
        send, after = self.host.send, self.cluster.time.after

        def send_delayed(end, message):
            if isinstance(message, Gossip):
                after(seconds(), lambda: end.up and end.send(message))
            else:
                send(end, message)

        self.host.send = send_delayed

    # --- forging ----------------------------------------------------------------------------

    def signed(self, kind, of=None):
        """Return the signing arguments for `wire.build_*`, optionally claiming the key of `of`."""
        claimed = self.cluster.hosts[of].key if of is not None else self.key
        return {
            "algorithm": claimed.algorithm,
            "key_id": claimed.key_id,
            "signed_at": self.cluster.wall_ms(),
            "sign": self.key.signing_function(kind),
        }

    def update(self, subject, state, *, signer=None, of=None, epoch=None, incarnation=None):
        """Build a state update about `subject` from `signer` (by default this node)."""
        entry = self.host.core.table.get(member_key(sim_id(subject)))
        signer_id = sim_id(signer) if signer else self.id
        return wire.build_update(
            target=member_key(sim_id(subject)),
            epoch=entry.epoch if epoch is None else epoch,
            incarnation=entry.incarnation if incarnation is None else incarnation,
            state=state,
            signer=member_key(signer_id),
            instance=signer_id.instance,
            **self.signed(update_kind(state), of),
        )

    def record(self, name, *, of=None, incarnation=1, epoch=None, addresses=("attacker.sim:1",)):
        """Build a record for `name`, optionally with the certificate of member `of`."""
        claimed = self.cluster.hosts[of].key if of is not None else self.key
        return wire.build_record(
            node_id=sim_id(name),
            epoch=epoch if epoch is not None else self.host.epoch,
            incarnation=incarnation,
            addresses=addresses,
            valid_until=self.cluster.wall_ms() + 3_600_000,
            chain=claimed.chain,
            **self.signed(SignatureKind.RECORD, of),
        )

    def bundle(self, origin, first, payload=b"forged", *, of=None, epoch=None):
        """Build a bundle that claims to come from `origin`."""
        host = self.cluster.hosts.get(origin)
        return wire.build_bundle(
            origin=member_key(sim_id(origin)),
            epoch=epoch if epoch is not None else host.epoch,
            first=first,
            messages=[("", payload)],
            **self.signed(SignatureKind.BUNDLE, of),
        )


def altered(bundle: Bundle) -> Bundle:
    """Return the bundle with a modified body and its original signature."""
    raw = bytearray(bundle.raw)
    raw[-1] ^= 0xFF
    return wire.parse_bundle(bytes(raw))


def build_malformed(build, options):
    """Build a correctly signed bundle whose body does not match its header."""
    valid = build(**options)
    header, body = valid.signed_parts[0], b"\xff" * valid.body_bytes
    signature = options["sign"](header, body)
    parts = [len(header).to_bytes(2), header, len(signature).to_bytes(2), signature, body]
    return wire.parse_bundle(b"".join(parts))


def alter_bodies(message):
    """For `intercept`: modify the body of every relayed bundle."""
    if isinstance(message, Gossip | Repair):
        return [attrs.evolve(message, bundle=altered(message.bundle))]
    return [message]


def withhold(message):
    """For `intercept`: announce bundles, but neither push them nor reply to grafts."""
    if isinstance(message, Gossip):
        bundle = message.bundle
        entry = Announcement(bundle.origin, bundle.epoch, bundle.first, bundle.last, 0)
        return [IHave((entry,))]
    return [] if isinstance(message, Repair | GraftRefused) else [message]


def claim_to_hold_everything(message):
    """For `intercept`: claim every possible message of each origin in a digest."""
    if isinstance(message, Digest):
        entries = tuple(attrs.evolve(entry, held=((1, 1 << 40),)) for entry in message.entries)
        return [attrs.evolve(message, entries=entries)]
    return [message]


def reply_busy(message):
    """For `claim_in_digests`: reject every graft as BUSY."""
    match message:
        case Repair(bundle=bundle):
            ranges = ((bundle.first, bundle.last),)
            return [GraftRefused(bundle.origin, bundle.epoch, ranges, GraftRefusedReason.BUSY)]
        case _:
            return [attrs.evolve(message, reason=GraftRefusedReason.BUSY)]


def ignore_grafts(message):
    """For `claim_in_digests`: ignore every graft."""
    return []


def reply_gone(message):
    """For `claim_in_digests`: reject every graft as GONE."""
    match message:
        case Repair(bundle=bundle):
            ranges = ((bundle.first, bundle.last),)
            return [GraftRefused(bundle.origin, bundle.epoch, ranges, GraftRefusedReason.GONE)]
        case _:
            return [message]


def reply_with_garbage(message):
    """For `intercept`: push nothing, and reply to grafts with modified bodies."""
    if isinstance(message, Gossip):
        return withhold(message)
    return alter_bodies(message)
