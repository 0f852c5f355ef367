"""Reads certificates, revocation lists and the policy again when their files change.

If new files cannot be used, the node keeps what it had, and reports that.
"""

import datetime
import hashlib
import os
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from cryptography.hazmat.primitives.hashes import SHA256

from plumtree_quic.config.textfiles import read_text
from plumtree_quic.driver.auth.signing import Said
from plumtree_quic.driver.driver import Driver
from plumtree_quic.errors import ConfigError
from plumtree_quic.security.credentials import Credentials, QuicConfig
from plumtree_quic.security.policy import Policy
from plumtree_quic.security.policy_file import POLICY_BYTES_MAX
from plumtree_quic.security.signatures import Signer
from plumtree_quic.wire.signed import POLICY_DIGEST_BYTES

SecurityNote = tuple[str, dict[str, object]]
"""The kind and the fields of a security event."""

# A node reports the end of its certificate this long before: a week, a day and an hour.
EXPIRING_S = (7 * 86_400, 86_400, 3_600)
# It does not while more than this share of the certificate's life is left. Some CAs issue
# certificates for days or hours, and renew them when a third or a half of that is left.
EXPIRING_SHARE = 0.25


def _check_room(driver: Driver, credentials: Credentials) -> None:
    """Raise ConfigError if the node's record has no room for these certificates."""
    if driver.keys.signer is not None:
        driver.author.record_with(Said(), signer=Signer(credentials))


class Renewal:
    """The files of one node.

    Methods that take the driver return iterators over security events. Report each event before you
    ask for the next one.

    Args:
        quic: the node's credentials.
        policy: as `Node` takes it. Raises ConfigError for a file that cannot be used.

    Attributes:
        policy: the policy in use.
        generation: the generation of the credentials that the driver uses.
        why_revoked: why the node's certificate counts as revoked or denied, and the remedy; or "".
    """

    def __init__(self, quic: QuicConfig, policy: Policy | str | os.PathLike[str] | None) -> None:
        self._quic = quic
        self._policy_path: Path | None = None
        self._policy_text = ""
        self.policy = Policy.default(quic.node_id)
        if isinstance(policy, Policy):
            self.policy = policy
        elif policy is not None:
            self._policy_path = Path(policy)
            self._policy_text = read_text(self._policy_path, POLICY_BYTES_MAX, "policy")
            self.policy = Policy.from_toml(self._policy_text, str(self._policy_path), quic.node_id)
        self.generation = 0
        self.why_revoked = ""
        self._expiry_told: set[int] = set()
        self._stale: tuple[str, ...] = ()
        self._crl_warnings: set[str] = set()
        # What the files held at the last look, and when they were last refused.
        self._seen: object = None
        self._refused: object = None
        self._policy_seen = ("", "")
        self._files_error = self._policy_error = ""

    @property
    def disk_error(self) -> str:
        """Why a file that is on the disk now cannot be used, or "".

        The running node goes on with what they held before.
        """
        return "; ".join(filter(None, (self._files_error, self._policy_error)))

    @property
    def digest(self) -> bytes:
        """Identifies the policy and the revocations in use, so that operators can follow a rollout.

        It does not change when a CRL is renewed with the same entries.
        """
        crls = sorted({each.digest for each in self._quic.credentials.revocation.lists})
        return hashlib.sha256(b"".join((self.policy.digest, *crls))).digest()[:POLICY_DIGEST_BYTES]

    @property
    def why_refused(self) -> str:
        """Why others refuse what this node signs now, or "" if its certificate is good."""
        if self.why_revoked:
            return (
                "this node's certificate is revoked or denied, and others refuse what it signs: "
                f"{self.why_revoked}"
            )
        if self._quic.ca_fault:
            return f"others refuse what this node signs: {self._quic.ca_fault}"
        not_after = self._quic.credentials.leaf.not_valid_after_utc
        if datetime.datetime.now(datetime.UTC) <= not_after:
            return ""
        return (
            f"this node's certificate has ended, on {not_after:%Y-%m-%d %H:%M} UTC, and others "
            "refuse what it signs now; put a new one in its place, and send the message again"
        )

    def begin(self, driver: Driver) -> Iterator[SecurityNote]:
        """The node has started: report what is wrong with its credentials from the beginning."""
        credentials = self._quic.credentials
        self.generation = credentials.generation
        yield from self._own_revocation(driver)
        yield from self._check_crls(driver)

    def look(self, driver: Driver) -> Iterator[SecurityNote]:
        """Use what has changed. Files that cannot be used are reported at the second look, once."""
        yield from self._expiry()
        yield from self._check_crls(driver)
        yield from self._take_policy(driver)
        before = self._seen
        self._seen, problem = self._quic.look(before, partial(_check_room, driver))
        yield from self._use_credentials(driver)
        if not problem:
            self._files_error, self._refused = "", None
        elif self._seen == before:
            # At the first look perhaps only one of two files was written.
            self._files_error = problem
            is_told = problem in self._quic.credentials.revocation.problems
            if self._refused != self._seen and not is_told:
                yield "credentials.refused", {"reason": problem}
            self._refused = self._seen

    def take_credentials(self, driver: Driver) -> Iterator[SecurityNote]:
        """Read and use certificate, key, CA and lists again. Raises as `QuicConfig.reload`."""
        self._quic.take(partial(_check_room, driver))
        yield from self._use_credentials(driver)

    def _use_credentials(self, driver: Driver) -> Iterator[SecurityNote]:
        credentials = self._quic.credentials
        # Another node of this process may have read them first.
        if credentials.generation == self.generation:
            return
        self.generation = credentials.generation
        self._expiry_told.clear()
        self._crl_warnings.clear()
        yield (
            "credentials.rotated",
            {
                "node_id": self._quic.node_id,
                "leaf_sha256": credentials.leaf.fingerprint(SHA256()).hex(),
                "not_after": credentials.leaf.not_valid_after_utc.isoformat(),
                "anchors": len(credentials.anchors),
                "revoked": sum(len(each.serials) for each in credentials.revocation.lists),
            },
        )
        driver.use_credentials()
        driver.use_policy_digest(self.digest)
        yield from self._own_revocation(driver)
        yield from self._check_crls(driver)

    def _take_policy(self, driver: Driver) -> Iterator[SecurityNote]:
        if self._policy_path is None:
            return
        text = problem = ""
        policy = None
        try:
            # This runs on the event loop, which must not wait for a pipe.
            text = read_text(self._policy_path, POLICY_BYTES_MAX, "policy", wait_s=0)
            if text != self._policy_text:
                policy = Policy.from_toml(text, str(self._policy_path), driver.keys.node_id)
        except ConfigError as error:
            problem = str(error)
        before, self._policy_seen = self._policy_seen, (text, problem)
        if not problem:
            self._policy_error = ""
        elif self._policy_seen == before and problem != self._policy_error:
            self._policy_error = problem
            yield "policy.refused", {"reason": problem}
        if policy is None:
            return
        self._policy_text, self.policy = text, policy
        driver.use_policy(policy)
        driver.use_policy_digest(self.digest)
        yield "policy.changed", {"file": str(self._policy_path)}
        yield from self._own_revocation(driver)

    def _check_crls(self, driver: Driver) -> Iterator[SecurityNote]:
        """Check all peers again when a CRL becomes stale or valid. Report each problem once."""
        revocation = self._quic.credentials.revocation
        stale = revocation.stale(datetime.datetime.now(datetime.UTC))
        unknown = tuple(driver.keys.unknown)
        if stale != self._stale:
            self._stale = stale
            driver.judge_again()
            yield from self._own_revocation(driver)
        for reason in (*revocation.problems, *stale, *unknown):
            if reason not in self._crl_warnings:
                self._crl_warnings.add(reason)
                yield "crl.unusable", {"reason": reason}

    def _own_revocation(self, driver: Driver) -> Iterator[SecurityNote]:
        """Report once that this node's certificate is revoked or denied: others cut it off."""
        before, self.why_revoked = self.why_revoked, driver.keys.why_own_refused()
        if self.why_revoked and not before:
            yield "credentials.revoked", {"node_id": driver.keys.node_id}

    def _expiry(self) -> Iterator[SecurityNote]:
        leaf = self._quic.credentials.leaf
        not_after = leaf.not_valid_after_utc
        left_s = (not_after - datetime.datetime.now(datetime.UTC)).total_seconds()
        late_s = (not_after - leaf.not_valid_before_utc).total_seconds() * EXPIRING_SHARE
        due = [limit for limit in EXPIRING_S if left_s <= min(limit, late_s)]
        if due and due[-1] not in self._expiry_told:
            self._expiry_told.update(due)
            yield (
                "cert.expiring",
                {
                    "node_id": self._quic.node_id,
                    "not_after": not_after.isoformat(),
                    "left_s": int(left_s),
                },
            )
