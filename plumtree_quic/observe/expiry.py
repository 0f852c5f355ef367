"""Decides when a certificate or CRL is overdue for renewal."""

import datetime

from plumtree_quic import structs

# Warn only in this last part of a lifetime, so that routine renewals cause no alarm. cert-manager
# renews a certificate when a third of its lifetime remains, and SPIRE when half remains.
CERTIFICATE_WARNING_FRACTION = 1 / 4
# Issuers renew their CRLs and their own certificates later: Vault and SPIRE with a sixth left.
ISSUER_WARNING_FRACTION = 1 / 8


@structs.frozen(kw_only=True)
class Expiry:
    """The end of a certificate's or CRL's validity.

    Attributes:
        name: the certificate's subject, or the CRL's issuer.
        warning_s: how long before `not_after` its renewal becomes overdue.
        file: the file that holds the CRL, or "" for a certificate.
        isolates_node: whether this node loses all of its links at `not_after`.
    """

    name: str
    not_after: datetime.datetime
    warning_s: float
    file: str = ""
    isolates_node: bool = True

    def remaining_s(self, now: datetime.datetime) -> float:
        """Return the time left, which is negative after expiry."""
        return (self.not_after - now).total_seconds()

    def is_overdue(self, now: datetime.datetime) -> bool:
        """Whether it should have been renewed by `now`."""
        return self.remaining_s(now) < self.warning_s

    def describe(self, now: datetime.datetime) -> str:
        """Return "expires in ..., on DATE" or "expired on DATE"."""
        date = f"{self.not_after:%Y-%m-%d %H:%M} UTC"
        if self.not_after <= now:
            return f"expired on {date}"
        return f"expires in {format_remaining(self.remaining_s(now))}, on {date}"


def format_remaining(seconds: float) -> str:
    """Format a positive duration in the largest unit that suits it."""
    if seconds >= 86_400:
        return f"{seconds / 86_400:,.1f} days"
    if seconds >= 3_600:
        return f"{seconds / 3_600:.1f} hours"
    if seconds >= 120:
        return f"{seconds / 60:.0f} minutes"
    return f"{seconds:.0f} s"
