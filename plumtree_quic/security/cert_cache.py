"""The key ring: certificates that sign bundles, records and facts, and the verdict on each
signature.

It checks who signed, whether the certificate is valid, and whether the dates fit. It keeps
certificates by `key_id` while messages may still refer to them, so a bundle stays verifiable after
its origin has rotated its key, left or died. gate.py makes messages wait for missing certificates.

A certificate must be valid at the time of the signature (`signed_at`), so old messages stay valid
after it expires. A thief of an expired key can write any `signed_at`. Such messages are valid no
longer than an honest one of that age would be (LIFE_MS). Revocation ignores `signed_at`.
"""

import datetime
from collections import OrderedDict
from collections.abc import Callable, Collection, Sequence
from enum import Enum

import attrs
from cryptography import x509
from cryptography.hazmat.primitives import serialization

from plumtree_quic.ids import MemberKey, NodeId, member_key
from plumtree_quic.messages import Bundle, Fact, Record, SignatureAlgorithm
from plumtree_quic.security.credentials import Credentials
from plumtree_quic.security.identity import (
    CheckFailed,
    check_chain,
    check_key,
    is_issued_by,
    parse_certificates,
    parse_identity,
    public_key_of,
)
from plumtree_quic.security.signatures import Kind, context, fact_kind, key_id_of, verify

AHEAD_MS = 60_000
"""A signature may be this far ahead of this node's clock."""
LIFE_MS = 24 * 3600 * 1000
"""The lifetime of a record or a fact. Nodes renew theirs twice within it."""
KEYS_MAX = 16_384
"""The most certificates in the key ring: for the 10,000 members of the largest table, some of which
have rotated lately. Each takes about 8 KB."""
KEYS_PER_IDENTITY_MAX = 1_000
"""The most certificates of one identity, beside those of its living members. Otherwise a member
that can get any number of them could push out those of all others. All instances of an identity may
renew their certificates at the same time, and messages under the former ones are still on their
way."""
# After the retention window only late messages need a certificate.
KEEP_EXTRA_S = 60.0
# A store deletes a bundle up to 5 % after its retention, and checks its signer on every replay.
KEEP_SHARE = 1.1
_AHEAD_S = AHEAD_MS // 1000
# Marks a key of this node that was in use until the next sweep.
_UNTIL_NOW = float("inf")


class Verdict(Enum):
    """The result of checking a signature."""

    GOOD = "good"
    UNKNOWN_KEY = "signed under a certificate that is not known here"
    BAD_SIGNATURE = "not signed by the key that it names"
    UNTRUSTED = "not signed by who is said to speak"
    OUT_OF_DATES = "signed outside of the certificate's validity"
    TOO_NEW = "signed in the future"
    TOO_OLD = "too old"
    REVOKED = "signed under a revoked certificate"
    UNSIGNED = "not signed"
    NOT_ALLOWED = "not allowed by the policy"

    @property
    def is_strike(self) -> bool:
        """Whether no honest peer forwards such a message."""
        return self is Verdict.BAD_SIGNATURE


@attrs.define(eq=False)
class _Span:
    """The path of a certificate from first_s to last_s (seconds since 1970, inclusive).

    path: leaf to trusted CA; empty if there is none.
    revoked: None if it is not known yet.
    """

    first_s: int
    last_s: int
    path: tuple[x509.Certificate, ...]
    revoked: bool | None = None


@attrs.define(eq=False)
class Key:
    """One signing certificate.

    not_before_s, not_after_s: the validity of the leaf, in seconds since 1970.
    chain: the answer for a peer that requests this certificate, leaf first.
    spans: the paths found with the trusted CAs of `generation`.
    used_at: the last use, in monotonic seconds.
    """

    key_id: bytes
    node_id: NodeId
    member: MemberKey
    public_key: object = attrs.field(repr=False)
    chain: tuple[bytes, ...] = attrs.field(repr=False)
    certificates: tuple[x509.Certificate, ...] = attrs.field(repr=False)
    not_before_s: int
    not_after_s: int
    generation: int = 0
    spans: list[_Span] = attrs.field(factory=list, repr=False)
    used_at: float = 0.0


@attrs.define
class KeyCounters:
    """Counts since the start of the node. From keys_good on, one for each verdict."""

    keys_signatures_checked: int = 0
    keys_chains_checked: int = 0
    keys_learnt: int = 0
    keys_forgotten: int = 0
    keys_good: int = 0
    keys_unknown_key: int = 0
    keys_bad_signature: int = 0
    keys_untrusted: int = 0
    keys_out_of_dates: int = 0
    keys_too_new: int = 0
    keys_too_old: int = 0
    keys_revoked: int = 0
    keys_unsigned: int = 0


_COUNTER_OF = {verdict: f"keys_{verdict.name.lower()}" for verdict in Verdict}


class KeyRing:
    """The certificates that one node knows, and its verdicts on what they signed.

    Args:
        credentials: this node's identity, and the CAs that it trusts.
        wall_ms: the wall clock in milliseconds since 1970.
        retention_s: the greatest age of a bundle.
        is_revoked: whether any certificate on a path, or the NodeId, is revoked or denied. The key
            ring asks once for each path, and again after `judge_again`.
    """

    def __init__(
        self,
        credentials: Credentials,
        *,
        wall_ms: Callable[[], int],
        retention_s: float,
        is_revoked: Callable[[Sequence[x509.Certificate], NodeId], bool] | None = None,
    ) -> None:
        self._wall_ms = wall_ms
        self._retention_ms = int(retention_s * 1000) + AHEAD_MS
        self._keep_s = retention_s * KEEP_SHARE + KEEP_EXTRA_S
        self._is_revoked = is_revoked
        # In order of their last use, the oldest first. By identity, to limit the number of each.
        self._keys: OrderedDict[bytes, Key] = OrderedDict()
        self._of_member: dict[MemberKey, list[Key]] = {}
        self._kept: Collection[bytes] = ()
        self.counters = KeyCounters()
        self._generation = 0
        self._context: dict[Kind, bytes] = {}
        self._own = b""
        self.use(credentials)

    # --- what we trust --------------------------------------------------------------------------

    def use(self, credentials: Credentials) -> None:
        """Take other trusted CAs, or another certificate of this node. Every chain is checked
        again.

        The previous certificate of this node stays while messages signed with it are on their way.

        Raises:
            CheckFailed: peers would reject this node's certificate.
        """
        self._credentials = credentials
        own = self._parse((credentials.leaf_der, *credentials.chain_der))
        own.used_at = _UNTIL_NOW
        self._context = {
            kind: context(kind, credentials.trust_domain, credentials.cluster) for kind in Kind
        }
        self._generation += 1
        self._own = own.key_id
        self._keep(own)

    def judge_again(self) -> None:
        """Ask again for each path whether it is revoked."""
        for key in self._keys.values():
            for span in key.spans:
                span.revoked = None

    # --- certificates ---------------------------------------------------------------------------

    def offer(self, chain: Sequence[bytes], now: float) -> bool:
        """Learn the certificates that a peer sent, leaf first, if they would do for a node. Return
        whether the leaf is known now.

        Their dates are checked with each signature, not here, because bundles outlive the
        certificate that signed them. If the intermediates of a known leaf lead to no trusted CA,
        others may replace them.
        """
        known = self._keys.get(key_id_of(chain[0])) if chain else None
        if known is not None and (known.chain == tuple(chain) or self._is_useful(known)):
            self._touch(known, now)
            return True
        try:
            key = self._parse(tuple(chain))
        except CheckFailed:
            return False
        span = self._latest_path(key)
        if span is None or (known is not None and self._revoked(key, span)):
            return known is not None
        key.chain = (chain[0], *self._worth_keeping(key, span.path))
        key.used_at = now
        self._keep(key)
        return True

    def chain(self, key_id: bytes) -> tuple[bytes, ...] | None:
        """Return the certificate chain for a peer that requests this key, leaf first."""
        key = self._keys.get(key_id)
        return key.chain if key is not None else None

    def path_of(self, key_id: bytes) -> tuple[x509.Certificate, ...]:
        """Return the path from this certificate to a trusted CA; empty if none is known."""
        key = self._keys.get(key_id)
        span = self._latest_path(key) if key is not None else None
        return span.path if span is not None else ()

    def name_of(self, key_id: bytes) -> NodeId | None:
        """Return the owner of this certificate."""
        key = self._keys.get(key_id)
        return key.node_id if key is not None else None

    def expire(self, now: float, kept: Collection[bytes] = ()) -> None:
        """Forget certificates that nothing has used for a little over the retention window.

        kept: the certificates that signed the records of living members. They stay, and that of
            this node, too.
        """
        self._kept = kept
        for key in list(self._keys.values()):
            if key.used_at == _UNTIL_NOW:
                if key.key_id != self._own:
                    key.used_at = now
            elif key.used_at + self._keep_s <= now and not self._stays(key):
                self._forget(key)

    def __len__(self) -> int:
        return len(self._keys)

    def _parse(self, chain: tuple[bytes, ...]) -> Key:
        """Steps 4, 5 and 10 of the check. Raises CheckFailed."""
        certificates = parse_certificates(chain)
        leaf = certificates[0]
        public_key = public_key_of(leaf)
        check_key(public_key)
        node_id = parse_identity(leaf, self._credentials.trust_domain)
        return Key(
            key_id=key_id_of(chain[0]),
            node_id=node_id,
            member=member_key(node_id),
            public_key=public_key,
            chain=chain,
            certificates=tuple(certificates),
            not_before_s=_seconds(leaf.not_valid_before_utc),
            not_after_s=_seconds(leaf.not_valid_after_utc),
        )

    def _worth_keeping(self, key: Key, path: tuple[x509.Certificate, ...]) -> list[bytes]:
        """Return the intermediates on the path, and those that a trusted CA has signed.

        The latter may lead other nodes to a CA that only they trust, while a CA is being replaced.
        All further certificates would only take space here and at other nodes.
        """
        vouching = (*self._credentials.anchors, *path)
        leaf, *sent = key.certificates
        useful = [
            each
            for each in sent
            if not is_issued_by(each, each)  # a root, which others have or do not trust
            and (each in path or any(is_issued_by(each, issuer) for issuer in vouching))
        ]
        key.certificates = (leaf, *useful)
        return [each.public_bytes(serialization.Encoding.DER) for each in useful]

    # --- what is kept ---------------------------------------------------------------------------

    def _touch(self, key: Key, now: float) -> None:
        if key.key_id != self._own:
            key.used_at = now
        self._keys.move_to_end(key.key_id)

    def _keep(self, key: Key) -> None:
        former = self._keys.get(key.key_id)
        if former is not None:
            self._remove(former)
        siblings = self._of_member.get(key.member, ())
        if len(siblings) >= KEYS_PER_IDENTITY_MAX:
            others = [each for each in siblings if not self._stays(each)]
            if len(others) >= KEYS_PER_IDENTITY_MAX:
                self._forget(min(others, key=lambda each: each.used_at))
        self._keys[key.key_id] = key
        self._of_member.setdefault(key.member, []).append(key)
        self.counters.keys_learnt += 1
        if len(self._keys) > KEYS_MAX:
            self._make_room()

    def _make_room(self) -> None:
        """Forget the certificate with the oldest use that is neither this node's nor in `kept`."""
        for _ in range(len(self._keys)):
            key = next(iter(self._keys.values()))
            if not self._stays(key):
                self._forget(key)
                return
            self._keys.move_to_end(key.key_id)

    def _stays(self, key: Key) -> bool:
        return key.key_id == self._own or key.key_id in self._kept

    def _forget(self, key: Key) -> None:
        self._remove(key)
        self.counters.keys_forgotten += 1

    def _remove(self, key: Key) -> None:
        del self._keys[key.key_id]
        siblings = self._of_member[key.member]
        siblings.remove(key)
        if not siblings:
            del self._of_member[key.member]

    # --- chains ---------------------------------------------------------------------------------

    def _span_at(self, key: Key, at_s: int) -> _Span:
        """Return the path at one moment (step 9). Each path is computed once for each set of
        trusted CAs.

        The path can change only when one of the certificates becomes valid or expires.
        """
        if key.generation != self._generation:
            key.generation = self._generation
            key.spans.clear()
        for span in key.spans:
            if span.first_s <= at_s <= span.last_s:
                return span
        self.counters.keys_chains_checked += 1
        leaf, *issuers = key.certificates
        anchors = self._credentials.anchors
        when = datetime.datetime.fromtimestamp(at_s, datetime.UTC)
        try:
            path = tuple(check_chain(leaf, issuers, anchors, when))
        except CheckFailed:
            path = ()
        dated = (leaf, *issuers, *anchors)
        changes = [_seconds(each.not_valid_before_utc) for each in dated]
        changes += [_seconds(each.not_valid_after_utc) + 1 for each in dated]
        span = _Span(
            max((each for each in changes if each <= at_s), default=at_s),
            min((each for each in changes if each > at_s), default=at_s + 1) - 1,
            path,
        )
        key.spans.append(span)
        return span

    def _latest_path(self, key: Key) -> _Span | None:
        """Return the latest time until now at which the chain led to a trusted CA; None if it never
        did.
        """
        until_s = min(self._wall_ms() // 1000 + _AHEAD_S, key.not_after_s)
        ends = {until_s}
        for each in (*key.certificates[1:], *self._credentials.anchors):
            end_s = _seconds(each.not_valid_after_utc)
            if key.not_before_s <= end_s < until_s:
                ends.add(end_s)
        for end_s in sorted(ends, reverse=True):
            span = self._span_at(key, max(end_s, key.not_before_s))
            if span.path:
                return span
        return None

    def _is_useful(self, key: Key) -> bool:
        span = self._latest_path(key)
        return span is not None and not self._revoked(key, span)

    def _revoked(self, key: Key, span: _Span) -> bool:
        if self._is_revoked is None:
            return False
        if span.revoked is None:
            span.revoked = self._is_revoked(span.path or key.certificates[:1], key.node_id)
        return span.revoked

    # --- verdicts -------------------------------------------------------------------------------

    def check_bundle(self, bundle: Bundle, now: float) -> Verdict:
        """Judge a bundle: its origin signed it, within the retention window, not in the future."""
        oldest_ms = self._wall_ms() - self._retention_ms
        return self._counted(self._check(bundle, Kind.BUNDLE, bundle.origin, oldest_ms, now))

    def check_fact(self, fact: Fact, now: float) -> Verdict:
        """Judge a fact: its signer signed it, within the lifetime of a record."""
        oldest_ms = self._wall_ms() - LIFE_MS - AHEAD_MS
        kind = fact_kind(fact.state)
        return self._counted(self._check(fact, kind, fact.signer, oldest_ms, now))

    def check_record(self, record: Record, now: float) -> Verdict:
        """Judge a record: its subject signed it, with the certificate that it contains."""
        return self._counted(self._check_record(record, now))

    def _check_record(self, record: Record, now: float) -> Verdict:
        if record.algorithm is SignatureAlgorithm.NONE:
            return Verdict.UNSIGNED
        if not record.chain or key_id_of(record.chain[0]) != record.key_id:
            return Verdict.UNTRUSTED
        wall_ms = self._wall_ms()
        if record.valid_until < wall_ms:
            return Verdict.TOO_OLD
        if not self.offer(record.chain, now):
            return Verdict.UNTRUSTED
        oldest_ms = wall_ms - LIFE_MS - AHEAD_MS
        return self._check(record, Kind.RECORD, member_key(record.node_id), oldest_ms, now)

    def _check(
        self,
        thing: Bundle | Fact | Record,
        kind: Kind,
        speaker: MemberKey,
        oldest_ms: int,
        now: float,
    ) -> Verdict:
        # Cheap checks first, so that most rejected messages need no check of their signature.
        if thing.algorithm is SignatureAlgorithm.NONE:
            return Verdict.UNSIGNED
        if thing.signed_at < oldest_ms:
            return Verdict.TOO_OLD
        if thing.signed_at > self._wall_ms() + AHEAD_MS:
            return Verdict.TOO_NEW
        key = self._keys.get(thing.key_id)
        if key is None:
            return Verdict.UNKNOWN_KEY
        member = key.member
        if thing.instance:
            # A certificate speaks for all instances of its identity.
            member = member_key(key.node_id.with_instance(thing.instance))
        if member != speaker:
            return Verdict.UNTRUSTED
        at_s = thing.signed_at // 1000
        # If this clock is a little behind the CA's, a signature is older than its certificate
        # (identity.py).
        span = self._span_at(key, min(max(at_s, key.not_before_s), key.not_after_s))
        if self._revoked(key, span):
            return Verdict.REVOKED
        if not key.not_before_s - _AHEAD_S <= at_s <= key.not_after_s:
            return Verdict.OUT_OF_DATES
        if not span.path:
            return Verdict.UNTRUSTED
        self.counters.keys_signatures_checked += 1
        header, body = thing.signed_parts
        if not verify(
            key.public_key, thing.algorithm, self._context[kind], header, body, thing.signature
        ):
            return Verdict.BAD_SIGNATURE
        self._touch(key, now)
        return Verdict.GOOD

    def _counted(self, verdict: Verdict) -> Verdict:
        name = _COUNTER_OF[verdict]
        setattr(self.counters, name, getattr(self.counters, name) + 1)
        return verdict


def _seconds(when: datetime.datetime) -> int:
    return int(when.timestamp())
