"""The policy: which identities may join, relay and publish to which topics, and which are denied.

Every member relays every topic, and so can read it: there are no rules for reading.

A policy file is TOML::

    [[allow]]
    identities = ["/node/*", "/ns/prod/**"]     # patterns for the path of a NodeId
    may = ["join", "relay", "publish"]

    [[allow]]
    identities = ["/ns/prod/sa/billing"]
    may = ["publish"]
    topics = ["invoices", "audit.*"]            # for publish only; all topics without it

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

An action needs a rule that allows it, and no rule that denies it. In patterns ``*`` stands for any
characters within a segment, also none, and ``**`` for one segment or more. Segments are separated
by ``/`` in identities and by ``.`` in topics. What denies identities ignores case.

Patterns match identities, so all instances of one may do the same. Only ``deny_certificates`` can
name a single instance. That stops one process, but it may return under another name.
"""

import difflib
import hashlib
import logging
import re
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Any

import attrs
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from plumtree_quic.config.checks import TOPIC_BYTES_MAX, check_text_type
from plumtree_quic.config.patterns import PatternTree
from plumtree_quic.config.spelling import tidy
from plumtree_quic.config.textfiles import parse_toml
from plumtree_quic.errors import ConfigError
from plumtree_quic.ids import NodeId, check_text
from plumtree_quic.security.printed import attributes_of, parse_digest, parse_issuer, parse_serial

__all__ = ["ACTIONS", "Policy", "Rule"]

ACTIONS = ("join", "relay", "publish")
RULES_MAX = 256
PATTERNS_MAX = 1_024
POLICY_BYTES_MAX = 1 << 20
# Recent answers are cached, so that a bundle costs one lookup. Only members' identities are asked
# for.
ANSWERS_MAX = 65_536

logger = logging.getLogger("plumtree_quic")


def _lower(names: Iterable[str]) -> frozenset[str]:
    return frozenset(each.lower() for each in names)


@attrs.frozen
class Rule:
    """One rule that allows or denies.

    topics: for "publish" only; None stands for all topics.
    ignores_case: whether `identities`, in lower case, also match those with capital letters.
    """

    identities: tuple[str, ...]
    may: frozenset[str]
    topics: tuple[str, ...] | None = None
    ignores_case: bool = False

    def concerns(self, node_id: NodeId, action: str, topic: str | None) -> bool:
        """Whether this rule applies to `node_id` doing `action`; for "publish", to `topic`."""
        path = node_id.path.lower() if self.ignores_case else node_id.path
        if action not in self.may or not _any(self.identities, path, "/"):
            return False
        return topic is None or self.topics is None or _any(self.topics, topic, ".")


@attrs.frozen
class Policy:
    """The rules of one node.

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
    _numbers: frozenset[int] = attrs.field(init=False, eq=False, repr=False)

    @_numbers.default
    def _of_denied_serials(self) -> frozenset[int]:
        return frozenset(number for _, number in self.denied_serials)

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
        given = parse_toml(check_text_type("text", text), name)
        if {"node", "plumtree"} & given.keys():
            raise ConfigError(f"{name} is a configuration file; name it with --config")
        _check_keys(given, ("allow", "deny", "deny_certificates"), name)
        certificates = given.get("deny_certificates", {})
        if not isinstance(certificates, dict):
            raise ConfigError(
                f"{name}: deny_certificates is not a table; write [deny_certificates]"
            )
        _check_keys(
            certificates,
            ("sha256", "spki_sha256", "identities", "serials"),
            f"{name}: deny_certificates",
        )
        warnings: list[str] = []
        policy = cls(
            allow=_rules(given.get("allow", []), f"{name}: allow", warnings),
            deny=_rules(given.get("deny", []), f"{name}: deny", None),
            denied_certificates=_digests(certificates.get("sha256", []), f"{name}: sha256"),
            denied_keys=_digests(certificates.get("spki_sha256", []), f"{name}: spki_sha256"),
            denied_identities=_identities(certificates.get("identities", []), name, own, warnings),
            denied_serials=_serials(
                certificates.get("serials", []), f"{name}: deny_certificates.serials", warnings
            ),
            name=name,
            warnings=tuple(warnings),
        )
        if not given:
            raise ConfigError(f"{name} has no rules, so it lets nobody join; is it the right file?")
        if not policy.may_join(own) or policy.denies((), own):
            if warnings:
                raise ConfigError(
                    f"{name} does not let this node itself join ({own}); {warnings[0]}"
                )
            raise ConfigError(
                f"{name} does not let this node itself join ({own}); {policy._cure(own)}"
            )
        for warning in warnings:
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
        serial = certificate.serial_number
        if serial not in self._numbers:
            return False
        # The issuer in a rule may lack attributes.
        return any(
            number == serial
            and attributes_of(parse_issuer(issuer)) <= attributes_of(certificate.issuer)
            for issuer, number in self.denied_serials
        )

    def _may(self, node_id: NodeId, action: str, topic: str | None) -> bool:
        question = (node_id, action, topic)
        answer = self._answers.get(question)
        if answer is None:
            if len(self._answers) >= ANSWERS_MAX:
                self._answers.clear()
            answer = self._answers[question] = any(
                rule.concerns(node_id, action, topic) for rule in self.allow
            ) and not any(rule.concerns(node_id, action, topic) for rule in self.deny)
        return answer


# --- patterns -----------------------------------------------------------------------------------


@lru_cache(maxsize=RULES_MAX * 4)
def _tree(patterns: tuple[str, ...], separator: str) -> PatternTree[bool]:
    tree: PatternTree[bool] = PatternTree(separator)
    for pattern in patterns:
        tree.add(pattern, True)
    return tree


def _any(patterns: tuple[str, ...], text: str, separator: str) -> bool:
    return bool(_tree(patterns, separator).find(text))


def spki_sha256_of(certificate: x509.Certificate) -> bytes:
    """Return the SHA-256 of the certificate's public key, as `spki_sha256` has it."""
    key = certificate.public_key()
    return hashlib.sha256(
        key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    ).digest()


def _siblings(own: NodeId) -> str:
    """Return the pattern of identities that differ from this one only in their last segment."""
    return f"{own.path.rpartition('/')[0]}/*"


# --- what stands in the file --------------------------------------------------------------------


def _check_keys(given: dict[str, Any], allowed: Sequence[str], where: str) -> None:
    for key in given:
        if key not in allowed:
            near = difflib.get_close_matches(key, allowed, 1)
            hint = f"; did you mean {near[0]}?" if near else f"; allowed: {', '.join(allowed)}"
            raise ConfigError(f"{where} has no setting {key!r}{hint}")


def _texts(value: object, where: str) -> tuple[str, ...]:
    if (
        not isinstance(value, list)
        or not all(isinstance(each, str) for each in value)
        or len(value) > PATTERNS_MAX
    ):
        raise ConfigError(f"{where} is not a list of at most {PATTERNS_MAX} texts")
    return tuple(tidy(each) for each in value)


def _rules(value: object, where: str, warnings: list[str] | None) -> tuple[Rule, ...]:
    if not isinstance(value, list) or not all(isinstance(each, dict) for each in value):
        raise ConfigError(
            f"{where} is not a list of rules; write [[{where.rsplit(maxsplit=1)[-1]}]]"
        )
    if len(value) > RULES_MAX:
        raise ConfigError(f"{where} has {len(value)} rules, the most is {RULES_MAX}")
    return tuple(_rule(each, f"{where}[{number}]", warnings) for number, each in enumerate(value))


def _rule(given: dict[str, Any], where: str, warnings: list[str] | None) -> Rule:
    """warnings: receives notes about patterns that match nobody. With None, such a pattern is an
    error.
    """
    _check_keys(given, ("identities", "may", "topics"), where)
    for key in ("identities", "may"):
        if not given.get(key):
            raise ConfigError(f"{where} has no {key}")
    identities = _texts(given["identities"], f"{where}.identities")
    for pattern in identities:
        if not pattern.startswith("/"):
            path = "/" + pattern.removeprefix("spiffe://").partition("/")[2]
            like = path if pattern.startswith("spiffe://") else "/node/*"
            raise ConfigError(
                f"{where}.identities: {pattern!r} is no path; it begins with '/', like {like!r}"
            )
        if why := _why_vain(pattern):
            vain = f"{where}.identities: {pattern!r} can match no identity: {why}"
            if warnings is None:
                raise ConfigError(vain)
            warnings.append(vain)
    may = _texts(given["may"], f"{where}.may")
    for action in may:
        if action not in ACTIONS:
            raise ConfigError(f"{where}.may: {action!r} is none of {', '.join(ACTIONS)}")
    topics = None
    if "topics" in given:
        if "publish" not in may:
            raise ConfigError(f"{where}.topics is of use beside 'publish' alone")
        topics = _texts(given["topics"], f"{where}.topics")
        for topic in topics:
            try:
                check_text(topic.replace("*", ""), TOPIC_BYTES_MAX)
            except ConfigError as error:
                raise ConfigError(f"{where}.topics: {topic[:40]!r} can match no topic: {error}")
    if warnings is None:
        # It denies. A capital letter too many must not let anybody in.
        return Rule(tuple(each.lower() for each in identities), frozenset(may), topics, True)
    return Rule(identities, frozenset(may), topics)


def _why_vain(pattern: str) -> str:
    """Return why no identity can match this pattern; "" if one can."""
    if "#" in pattern:
        return "patterns match no single instance; deny_certificates.identities can name one"
    for segment in pattern[1:].split("/"):
        try:
            NodeId.parse(f"spiffe://domain/{segment.replace('*', 'x')}")
        except ConfigError:
            if not segment:
                return "it has a slash too many"
            if re.search(r"[,;\s]", segment):
                return "write each pattern in quotes of its own"
            return (
                f"{segment!r} has other characters than letters, digits, '.', '_' and '-'; the "
                "wildcards are * and **"
            )
        if segment.startswith(".*"):
            return f"* alone stands for any characters; write {pattern.replace('.*', '*')!r}"
    return ""


def _digests(value: object, where: str) -> frozenset[bytes]:
    out = []
    for text in _texts(value, where):
        try:
            out.append(parse_digest(text))
        except ValueError:
            raise ConfigError(
                f"{where}: {text!r} is not the SHA-256 of something, 64 hex digits; "
                "`plumtree-quic certs inspect FILE` prints that of a certificate and of its key"
            ) from None
    return frozenset(out)


def _serials(value: object, where: str, warnings: list[str]) -> frozenset[tuple[str, int]]:
    if not isinstance(value, list) or not all(isinstance(each, dict) for each in value):
        raise ConfigError(f"{where} is not a list of tables; write [[deny_certificates.serials]]")
    out: set[tuple[str, int]] = set()
    for number, given in enumerate(value):
        here = f"{where}[{number}]"
        _check_keys(given, ("issuer", "serials"), here)
        issuer = given.get("issuer")
        try:
            name = parse_issuer(issuer if isinstance(issuer, str) else "").rfc4514_string()
        except ValueError as error:
            raise ConfigError(
                f"{here}.issuer: {issuer!r} is not the name of a CA, like 'CN=prod CA': {error}"
            ) from None
        serials = given.get("serials", [])
        if isinstance(serials, list) and any(type(each) is int for each in serials):
            raise ConfigError(
                f'{here}.serials: write each serial number in quotes, like "0x1f042b"'
            )
        for text in _texts(serials, f"{here}.serials"):
            try:
                meant = parse_serial(text)
            except ValueError:
                raise ConfigError(
                    f"{here}.serials: {text!r} is no serial number, in hex (1f:04:2b, 0x1f042b) or "
                    "in decimal"
                ) from None
            if len(meant) > 1:
                one, other = (f"0x{each:x}" for each in meant)
                warnings.append(
                    f"{here}.serials: {text!r} may be hex or decimal, so both certificates are "
                    f"denied; write {one!r} or {other!r} to deny one of them"
                )
            out.update((name, each) for each in meant)
    return frozenset(out)


def _identities(value: object, name: str, own: NodeId, warnings: list[str]) -> frozenset[str]:
    try:
        found = [NodeId.parse(text.lower()) for text in _texts(value, f"{name}: identities")]
    except ConfigError as error:
        raise ConfigError(f"{name}: deny_certificates.identities: {error}")
    warnings += [
        f"{name}: deny_certificates.identities: {each} can be no member here; the trust domain of "
        f"this cluster is {own.trust_domain}"
        for each in found
        if each.trust_domain != own.trust_domain
    ]
    return frozenset(map(str, found))
