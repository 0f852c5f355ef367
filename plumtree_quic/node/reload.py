"""Hot-reloads certificates, CRLs and the policy when their files change.

If the new files are invalid, the node reports the error and keeps the previous configuration.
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
"""A security event's kind and fields."""

# Warn a week, a day and an hour before the node's certificate expires.
EXPIRING_S = (7 * 86_400, 86_400, 3_600)
# Do not warn while more than this fraction of the certificate's lifetime remains. Some CAs issue
# certificates that last only hours or days, and renew them with a third or half of that left.
EXPIRING_SHARE = 0.25


def _check_room(driver: Driver, credentials: Credentials) -> None:
    if driver.keys.signer is not None:
        driver.author.record_with(Said(), signer=Signer(credentials))


class Renewal:
    """Watches a node's credential and policy files.

    Methods that take the driver are generators of security events. Report each event before
    advancing the generator.

    Attributes:
        policy: the current policy.
        generation: the generation of the credentials that the driver is using.
        revocation_reason: why the node's certificate is revoked or denied, with a hint, or "".

    Raises:
        ConfigError: the `policy` file is unusable.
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
        # The file state seen at the last poll, and the state that was last rejected.
        self._seen: object = None
        self._refused: object = None
        self._policy_seen = ("", "")
        self._files_error = self._policy_error = ""

    @property
    def disk_error(self) -> str:
        """Why a file currently on disk is unusable, or "". Its previous version stays in use."""
        return "; ".join(filter(None, (self._files_error, self._policy_error)))

    @property
    def digest(self) -> bytes:
        """A hash of the current policy and revocations, which lets operators track a rollout.

        It does not change when a CRL is reissued with the same entries.
        """
        crls = sorted({crl.digest for crl in self._quic.credentials.revocation.lists})
        return hashlib.sha256(b"".join((self.policy.digest, *crls))).digest()[:POLICY_DIGEST_BYTES]

    @property
    def why_refused(self) -> str:
        """Why peers would reject this node's signatures, or "" if its certificate is valid."""
        if self.why_revoked:
            return (
                "this node's certificate is revoked or denied, so peers reject its signatures: "
                f"{self.why_revoked}"
            )
        if self._quic.ca_fault:
            return f"peers reject this node's signatures: {self._quic.ca_fault}"
        not_after = self._quic.credentials.leaf.not_valid_after_utc
        if datetime.datetime.now(datetime.UTC) <= not_after:
            return ""
        return (
            f"this node's certificate expired on {not_after:%Y-%m-%d %H:%M} UTC, so peers reject "
            "its signatures; replace the certificate and send the message again"
        )

    def begin(self, driver: Driver) -> Iterator[SecurityNote]:
        """Report any problems with the credentials at startup."""
        credentials = self._quic.credentials
        self.generation = credentials.generation
        yield from self._own_revocation(driver)
        yield from self._check_crls(driver)

    def look(self, driver: Driver) -> Iterator[SecurityNote]:
        """Apply changed files. Unusable files are reported once, on the second poll."""
        yield from self._expiry()
        yield from self._check_crls(driver)
        yield from self._take_policy(driver)
        before = self._seen
        self._seen, problem = self._quic.look(before, partial(_check_room, driver))
        yield from self._use_credentials(driver)
        if not problem:
            self._files_error, self._refused = "", None
        elif self._seen == before:
            # Wait for a second poll: at the first, only one of two files may have been written.
            self._files_error = problem
            is_reported = problem in self._quic.credentials.revocation.problems
            if self._refused != self._seen and not is_reported:
                yield "credentials.refused", {"reason": problem}
            self._refused = self._seen

    def take_credentials(self, driver: Driver) -> Iterator[SecurityNote]:
        """Reload the certificate, key, CA and CRLs now. See `QuicConfig.reload` for errors."""
        self._quic.take(partial(_check_room, driver))
        yield from self._use_credentials(driver)

    def _use_credentials(self, driver: Driver) -> Iterator[SecurityNote]:
        credentials = self._quic.credentials
        # Compare generations, because another node in this process may have done the reload.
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
                "revoked": sum(len(crl.serials) for crl in credentials.revocation.lists),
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
            # This runs on the event loop, so it must not block on a pipe.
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
        """Revalidate all peers when a CRL becomes stale or valid. Report each problem once."""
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
        """Report, once, that this node's certificate is revoked or denied."""
        before, self.why_revoked = self.why_revoked, driver.keys.why_own_refused()
        if self.why_revoked and not before:
            yield "credentials.revoked", {"node_id": driver.keys.node_id}

    def _expiry(self) -> Iterator[SecurityNote]:
        leaf = self._quic.credentials.leaf
        not_after = leaf.not_valid_after_utc
        remaining_s = (not_after - datetime.datetime.now(datetime.UTC)).total_seconds()
        window_s = (not_after - leaf.not_valid_before_utc).total_seconds() * EXPIRING_SHARE
        due = [limit for limit in EXPIRING_S if remaining_s <= min(limit, window_s)]
        if due and due[-1] not in self._expiry_told:
            self._expiry_told.update(due)
            yield (
                "cert.expiring",
                {
                    "node_id": self._quic.node_id,
                    "not_after": not_after.isoformat(),
                    "left_s": int(remaining_s),
                },
            )
