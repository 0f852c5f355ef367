"""Lists when a node's certificates and CRLs expire, for health, metrics, logs and the CLI."""

import datetime
from collections.abc import Iterator
from weakref import WeakKeyDictionary

import attrs

from plumtree_quic import structs
from plumtree_quic.observe.expiry import (
    CERTIFICATE_WARNING_FRACTION,
    ISSUER_WARNING_FRACTION,
    Expiry,
)
from plumtree_quic.security.pki.credentials import Credentials
from plumtree_quic.security.pki.crl import Crl
from plumtree_quic.security.pki.crl_expiry import crls_to_renew, is_needed_by
from plumtree_quic.security.pki.identity import NOT_BEFORE_GRACE
from plumtree_quic.security.pki.renewed_cas import cas_to_renew

WEEK_S = 7 * 86_400
# Log a warning again when this much time is left.
REMINDERS_S = (86_400, 3_600)
# A CRL that lasts longer probably comes from an offline CA, whose operator needs the full warning.
MAX_SCHEDULED_CRL_LIFETIME_S = 35 * 86_400

# Examining 1,000 CRLs takes about 70 ms, and every health check and scrape needs the result.
_crl_cache: WeakKeyDictionary[Credentials, tuple[object, list[Expiry]]] = WeakKeyDictionary()


def ca_expiries(credentials: Credentials, max_warning_s: float) -> list[Expiry]:
    """Return the CAs that outlast `first_to_expire`. Short-lived leaves would hide their expiry."""
    expiries = []
    for ca in cas_to_renew(credentials.path, credentials.chain_der, credentials.anchors):
        if ca != credentials.first_to_expire:
            lifetime_s = (ca.not_valid_after_utc - ca.not_valid_before_utc).total_seconds()
            warning_s = min(max_warning_s, lifetime_s * ISSUER_WARNING_FRACTION)
            name = ca.subject.rfc4514_string()
            expiries.append(
                Expiry(name=name, not_after=ca.not_valid_after_utc, warning_s=warning_s)
            )
    return expiries


def crl_expiries(
    credentials: Credentials, max_warning_s: float, now: datetime.datetime
) -> list[Expiry]:
    """Return the CRLs that need renewing: the overdue ones first, and then by date."""
    # Between reloads, a CRL starts to count when it becomes valid or a peer presents its CA. The
    # minute is part of the key because CAs expire too.
    valid_by = now + NOT_BEFORE_GRACE
    crls = credentials.revocation.crls
    in_effect = sum(crl.signer is not None and crl.last_update <= valid_by for crl in crls)
    key = (max_warning_s, in_effect, now.timestamp() // 60)
    cached_key, expiries = _crl_cache.get(credentials, (None, []))
    if key != cached_key:
        to_renew = crls_to_renew(credentials, now)
        expiries = [_crl_expiry(crl, credentials, max_warning_s) for crl in to_renew]
        _crl_cache[credentials] = (key, expiries)
    return sorted(expiries, key=lambda each: (not each.is_overdue(now), each.not_after))


def _crl_expiry(crl: Crl, credentials: Credentials, max_warning_s: float) -> Expiry:
    fails_closed = credentials.revocation.on_stale == "closed"
    return Expiry(
        name=crl.issuer.rfc4514_string(),
        not_after=crl.stale_at,
        warning_s=min(max_warning_s, _crl_warning_s(crl)),
        file=crl.source,
        isolates_node=fails_closed and is_needed_by(credentials.path, crl),
    )


def _crl_warning_s(crl: Crl) -> float:
    lifetime_s = max(0.0, (crl.stale_at - crl.last_update).total_seconds())
    warning_s = lifetime_s * ISSUER_WARNING_FRACTION
    is_scheduled = lifetime_s <= MAX_SCHEDULED_CRL_LIFETIME_S
    if is_scheduled and crl.next_publish is not None and crl.next_publish < crl.stale_at:
        # Allow half of the overlap for distributing the new CRL.
        return min(warning_s, (crl.stale_at - crl.next_publish).total_seconds() / 2)
    return warning_s


def _certificate_expiries(credentials: Credentials) -> Iterator[Expiry]:
    # A short-lived CA that is not yet due for renewal must not hide an overdue leaf.
    for cert in dict.fromkeys((credentials.first_to_expire, credentials.leaf)):
        lifetime_s = (cert.not_valid_after_utc - cert.not_valid_before_utc).total_seconds()
        yield Expiry(
            name=cert.subject.rfc4514_string(),
            not_after=cert.not_valid_after_utc,
            warning_s=min(WEEK_S, lifetime_s * CERTIFICATE_WARNING_FRACTION),
        )
    yield from ca_expiries(credentials, WEEK_S)


@structs.define
class ExpiryWarnings:
    """Reports each certificate and CRL when it becomes overdue, and again at `REMINDERS_S`."""

    _max_crl_warning_s: float
    _reminders_passed: dict[Expiry, int] = attrs.field(factory=dict, init=False)
    _credentials: Credentials | None = attrs.field(default=None, init=False)
    _certificates: tuple[Expiry, ...] = attrs.field(default=(), init=False)

    def poll(
        self, credentials: Credentials, now: datetime.datetime
    ) -> Iterator[tuple[str, dict[str, object]]]:
        """Yield the kind and fields of each security event that is due."""
        if credentials is not self._credentials:
            self._certificates = tuple(_certificate_expiries(credentials))
            self._credentials = credentials
        crls = crl_expiries(credentials, self._max_crl_warning_s, now)
        previous = self._reminders_passed
        self._reminders_passed = {
            expiry: sum(expiry.remaining_s(now) <= limit_s for limit_s in REMINDERS_S)
            for expiry in (*self._certificates, *crls)
            if expiry.is_overdue(now)
        }
        for expiry, passed in self._reminders_passed.items():
            if previous.get(expiry) == passed:
                continue
            left_s = int(expiry.remaining_s(now))
            when = {"not_after": expiry.not_after.isoformat(), "left_s": left_s}
            if not expiry.file:
                node_id = credentials.node_id
                yield "cert.expiring", {"node_id": node_id, "subject": expiry.name, **when}
            elif expiry.not_after > now:  # a stale CRL is reported as `crl.unusable`
                yield "crl.expiring", {"file": expiry.file, "issuer": expiry.name, **when}
