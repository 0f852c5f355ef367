"""The policy: which identities may join, relay, publish, and call or serve handlers.

Every member relays every topic, and so can read it: there are no rules for reading.

A policy file is TOML, which policy_file.py parses::

    private_handlers = ["payments.**"]          # only these need "call" and "serve"

    [[allow]]
    identities = ["/node/*", "/ns/prod/**"]     # patterns for the path of a NodeId
    may = ["join", "relay", "publish"]

    [[allow]]
    identities = ["/ns/prod/sa/billing"]
    may = ["publish"]
    topics = ["invoices", "audit.*"]            # for publish only; all topics without it

    [[allow]]
    identities = ["/ns/prod/sa/billing"]
    may = ["serve"]
    handlers = ["payments.charge"]              # for call and serve only; all without it

    [[deny]]
    identities = ["/node/old-*"]
    may = ["join"]

    [deny_certificates]
    sha256 = ["..."]          # of the certificate, in hex
    spki_sha256 = ["..."]     # of its public key, in any certificate
    identities = ["spiffe://prod/node/stolen", "spiffe://prod/api#one-process"]

    [[deny_certificates.serials]]
    issuer = "CN=prod CA"     # as any tool prints it; a missing attribute matches any value
    serials = ["1f:04:2b"]    # hex or decimal; digits alone match both

An action needs a rule that allows it, and no rule that denies it. Nodes deliver no messages from an
identity that may not join. In patterns ``*`` stands for any characters within a segment, also none,
and ``**`` for one segment or more. Segments are separated by ``/`` in identities and by ``.`` in
topics and handlers. What denies identities ignores case.

Patterns match identities, so all instances of one may do the same. Only ``deny_certificates`` can
name a single instance. That stops one process, but it may return under another name.
"""

import hashlib
import logging
from collections.abc import Iterable, Sequence
from functools import cached_property

import attrs
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from plumtree_quic.config.patterns import PatternTree
from plumtree_quic.errors import ConfigError
from plumtree_quic.ids import NodeId
from plumtree_quic.security.cert_fields import attributes_of, parse_issuer
from plumtree_quic.security.policy_file import parse_policy
from plumtree_quic.security.rules import ACTIONS, RPC_ACTIONS, Rule, compile_patterns

__all__ = ["ACTIONS", "Policy", "Rule"]

# Recent answers are cached, so that a bundle costs one lookup. Only members' identities are asked
# for.
ANSWERS_MAX = 65_536

logger = logging.getLogger("plumtree_quic")


def _lower(names: Iterable[str]) -> frozenset[str]:
    return frozenset(each.lower() for each in names)


@attrs.frozen
class Policy:
    """The rules of one node.

    private_handlers: patterns of the handlers that need the rights "call" and "serve".
    warnings: rules that may be mistakes. `from_toml` has logged each.

    Example::

        rules = 'allow = [{identities = ["/node/*"], may = ["join", "relay"]}]'
        policy = Policy.from_toml(rules, "policy.toml", node.id)
    """

    allow: tuple[Rule, ...] = ()
    deny: tuple[Rule, ...] = ()
    denied_certificates: frozenset[bytes] = frozenset()
    denied_keys: frozenset[bytes] = frozenset()
    denied_identities: frozenset[str] = attrs.field(default=frozenset(), converter=_lower)
    denied_serials: frozenset[tuple[str, int]] = frozenset()
    name: str = "the default policy"
    _answers: dict[tuple[NodeId, str, str | None], bool] = attrs.field(
        factory=dict, eq=False, repr=False
    )
    warnings: tuple[str, ...] = attrs.field(default=(), eq=False, kw_only=True)
    private_handlers: tuple[str, ...] = attrs.field(default=(), kw_only=True)

    def __attrs_post_init__(self) -> None:
        # Without private handlers, nodes do not check requests at all.
        rules = (*self.allow, *self.deny)
        if not self.private_handlers and any(x in each.may for each in rules for x in RPC_ACTIONS):
            raise ConfigError(
                f"{self.name} has rules for 'call' or 'serve', but no private_handlers; list the "
                'handlers to protect at the top of the file: private_handlers = ["payments.**"]'
            )

    @classmethod
    def default(cls, own: NodeId) -> "Policy":
        """The default: identities that differ from this node's only in their last segment may do
        everything.
        """
        return cls(allow=(Rule((_siblings(own),), frozenset(ACTIONS)),))

    @classmethod
    def from_toml(cls, text: str, name: str, own: NodeId) -> "Policy":
        """Parse the text of a policy file. Errors call the file `name`.

        Raises:
            ConfigError: the text is no TOML, has an unknown key or a wrong value, or does not let
                this node (`own`) join.
        """
        policy = cls(**parse_policy(text, name, own.trust_domain))
        if not policy.may_join(own):
            hints = [each for each in policy.warnings if "can match no identity" in each]
            hint = hints[0] if hints else policy._cure(own)
            raise ConfigError(f"{name} does not let this node itself join ({own}); {hint}")
        for warning in policy.warnings:
            logger.warning("%s", warning, extra={"event": "policy.warning"})
        return policy

    def _cure(self, own: NodeId) -> str:
        """Say how to let this node join that the policy refuses."""
        if not self.allow:
            rule = f'{{identities = ["{_siblings(own)}"], may = ["join", "relay", "publish"]}}'
            return f"at the top of the file, write what holds without one: allow = [{rule}]"
        if any(rule.concerns(own, "join", None) for rule in self.allow):
            return "take out what denies it"
        return f'add "{_siblings(own)}" to the identities of an [[allow]], for example'

    def may_join(self, node_id: NodeId) -> bool:
        """Whether this node links with `node_id`."""
        return self._may(node_id, "join", None)

    def may_relay(self, node_id: NodeId) -> bool:
        """Whether `node_id` may forward messages of other members."""
        return self._may(node_id, "relay", None)

    def may_publish(self, node_id: NodeId, topics: Sequence[str]) -> bool:
        """Whether `node_id` may publish to all of `topics`."""
        return all(self._may(node_id, "publish", topic) for topic in topics)

    def may_call(self, node_id: NodeId, handler: str) -> bool:
        """Whether `node_id` may send requests to `handler`. The delegate has the name ""."""
        return self._may(node_id, "call", handler)

    def may_serve(self, node_id: NodeId, handler: str) -> bool:
        """Whether `node_id` may receive requests to `handler`."""
        return self._may(node_id, "serve", handler)

    def is_private(self, handler: str) -> bool:
        """Whether `private_handlers` matches this name."""
        return bool(self._private.find(handler))

    def explain(self, node_id: NodeId, action: str, name: str | None = None) -> tuple[bool, str]:
        """Return whether `node_id` may do `action` once it has joined, and what decides that.

        name: the topic or the handler.
        """
        if self.denies((), node_id):
            return False, "deny_certificates.identities"
        for is_allowed, kind, rules in ((False, "deny", self.deny), (True, "allow", self.allow)):
            for number, rule in enumerate(rules):
                if rule.concerns(node_id, action, name):
                    return is_allowed, f"{kind}[{number}]"
        if action in RPC_ACTIONS and name is not None and not self.is_private(name):
            return True, "the handler is not private"
        return False, "no rule allows it"

    @cached_property
    def digest(self) -> bytes:
        """The SHA-256 of the rules, regardless of their order, layout and comments."""
        rules = [
            sorted(
                repr([_ordered(x) for x in (r.identities, r.may, r.topics, r.handlers)])
                for r in each
            )
            for each in (self.allow, self.deny)
        ]
        lists = (
            self.private_handlers,
            self.denied_certificates,
            self.denied_keys,
            self.denied_identities,
            self.denied_serials,
        )
        return hashlib.sha256(repr([rules, *map(_ordered, lists)]).encode()).digest()

    def denies(self, path: Sequence[x509.Certificate], node_id: NodeId) -> bool:
        """Whether the policy denies a certificate on `path`, its key, `node_id` or its identity."""
        denied = self.denied_identities
        if denied and not denied.isdisjoint((node_id.lower(), node_id.identity.lower())):
            return True
        if not (self.denied_certificates or self.denied_keys or self.denied_serials):
            return False
        return any(
            certificate.fingerprint(hashes.SHA256()) in self.denied_certificates
            or spki_sha256_of(certificate) in self.denied_keys
            or self._denies_serial(certificate)
            for certificate in path
        )

    def _denies_serial(self, certificate: x509.Certificate) -> bool:
        # The issuer in a rule may lack attributes.
        return any(
            attributes_of(parse_issuer(issuer)) <= attributes_of(certificate.issuer)
            for issuer in self._issuers_by_serial.get(certificate.serial_number, ())
        )

    @cached_property
    def _issuers_by_serial(self) -> dict[int, list[str]]:
        issuers: dict[int, list[str]] = {}
        for issuer, serial in self.denied_serials:
            issuers.setdefault(serial, []).append(issuer)
        return issuers

    @cached_property
    def _private(self) -> PatternTree[bool]:
        return compile_patterns(self.private_handlers)

    def _may(self, node_id: NodeId, action: str, name: str | None) -> bool:
        question = (node_id, action, name)
        answer = self._answers.get(question)
        if answer is None:
            answer, _ = self.explain(*question)
            if len(self._answers) >= ANSWERS_MAX:
                self._answers.clear()
            self._answers[question] = answer
        return answer


def _ordered(values: Iterable[object] | None) -> list[str] | None:
    return None if values is None else sorted(set(map(repr, values)))


def spki_sha256_of(certificate: x509.Certificate) -> bytes:
    """Return the SHA-256 of the certificate's public key, as `spki_sha256` has it."""
    key = certificate.public_key()
    return hashlib.sha256(
        key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    ).digest()


def _siblings(own: NodeId) -> str:
    """Return the pattern of identities that differ from this one only in their last segment."""
    return f"{own.path.rpartition('/')[0]}/*"
