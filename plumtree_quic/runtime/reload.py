"""Hot-reloads certificates, CRLs and the authorization policy when their files change.

If the new files are invalid, the node reports the error and keeps the previous configuration.
"""

import hashlib
import logging
import os
from collections.abc import Iterator
from pathlib import Path

import attrs
from cryptography.hazmat.primitives.hashes import SHA256

from plumtree_quic.config.textfiles import read_text
from plumtree_quic.driver.driver import Driver
from plumtree_quic.errors import ConfigError
from plumtree_quic.runtime.expiry import WEEK_S, ExpiryWarnings
from plumtree_quic.security.pki.credentials import QuicConfig
from plumtree_quic.security.policy import Policy, log_warnings
from plumtree_quic.security.policy_errors import check_denied_identities
from plumtree_quic.security.policy_file import MAX_POLICY_BYTES
from plumtree_quic.system import certificate_time
from plumtree_quic.wire.signed import POLICY_DIGEST_BYTES

logger = logging.getLogger("plumtree_quic")

SecurityEvent = tuple[str, dict[str, object]]
"""A security event's kind and fields."""


def _keep_topics_private(policy: Policy, previous: Policy) -> Policy:
    """Keep the private topics that a new policy omits: a bad edit must not start leaking them."""
    dropped = [each for each in previous.private_topics if each not in policy.private_topics]
    if not dropped:
        return policy
    logger.warning(
        "%s no longer lists %s in private_topics; they stay private until the node restarts",
        policy.name,
        ", ".join(map(repr, dropped)),
        extra={"event": "policy.warning"},
    )
    return attrs.evolve(policy, private_topics=(*policy.private_topics, *dropped), answers={})


class Reloader:
    """Watches a node's credential and policy files.

    Methods that take the driver yield security events. The caller must report each event before
    advancing the generator.

    Attributes:
        generation: the version number of the credentials that the driver is using.
        revocation_reason: if the node's certificate is revoked or denied, the cause and the fix.

    Raises:
        ConfigError: the `policy` file is unusable, or the policy does not meet `require_private`.
    """

    def __init__(
        self,
        quic: QuicConfig,
        policy: Policy | str | os.PathLike[str] | None,
        require_private: tuple[str, ...] = (),
        crl_warning_s: float = WEEK_S,
    ) -> None:
        self._quic = quic
        self._require_private = require_private
        self._policy_path: Path | None = None
        self._policy_text = ""
        self.policy = Policy.default(quic.node_id)
        if isinstance(policy, Policy):
            check_denied_identities(
                policy.name, policy.denied_identities, quic.node_id.trust_domain
            )
            log_warnings(policy)
            self.policy = policy
        elif policy is not None:
            self._policy_path = Path(policy).absolute()
            self._policy_text = read_text(self._policy_path, MAX_POLICY_BYTES, "policy")
            self.policy = Policy.from_toml(self._policy_text, str(self._policy_path), quic.node_id)
        self.policy.check_requirement(require_private)
        self.generation = 0
        self.revocation_reason = ""
        self._expiry_warnings = ExpiryWarnings(crl_warning_s)
        self._stale_crls: tuple[str, ...] = ()
        self._crl_warnings: set[str] = set()
        # The file state seen at the last poll, and the state that was last rejected.
        self._file_state: object = None
        self._rejected_file_state: object = None
        self._last_policy_read = ("", "")
        self._credentials_error = ""
        self._policy_error = ""

    @property
    def disk_error(self) -> str:
        """Why a file now on disk is invalid, or "". Its last valid version stays in use."""
        return "; ".join(filter(None, (self._credentials_error, self._policy_error)))

    @property
    def digest(self) -> bytes:
        """A hash of the current policy and revocations, which lets operators track a rollout.

        It does not change when a CRL is reissued with the same entries.
        """
        crls = self._quic.credentials.revocation.digests()
        return hashlib.sha256(b"".join((self.policy.digest, *crls))).digest()[:POLICY_DIGEST_BYTES]

    @property
    def certificate_error(self) -> str:
        """Why peers would reject this node's signatures, or "" if its certificate is valid."""
        if self.revocation_reason:
            return (
                "this node's certificate is revoked or denied, so peers reject its signatures: "
                f"{self.revocation_reason}"
            )
        if self._quic.ca_problem:
            return f"peers reject this node's signatures: {self._quic.ca_problem}"
        cert = self._quic.credentials.first_to_expire
        not_after = cert.not_valid_after_utc
        if certificate_time() <= not_after:
            return ""
        if cert != self._quic.credentials.leaf:  # `ca_problem` follows at the next poll
            subject = cert.subject.rfc4514_string()
            return f"peers reject this node's signatures: its CA {subject} has expired; renew it"
        return (
            f"this node's certificate expired on {not_after:%Y-%m-%d %H:%M} UTC, so peers reject "
            "its signatures; replace the certificate and send the message again"
        )

    def describe_policy(self) -> dict[str, object]:
        """Return the policy's file and digests, or {} if it did not come from a file."""
        if self._policy_path is None:
            return {}
        return {
            "file": str(self._policy_path),
            "policy_digest": self.digest.hex(),
            "rules_sha256": self.policy.digest.hex(),
        }

    def start(self, driver: Driver) -> Iterator[SecurityEvent]:
        """Report any problems with the credentials at startup."""
        self.generation = self._quic.credentials.generation
        yield from self._check_own_revocation(driver)
        yield from self._check_crls(driver)

    def poll(self, driver: Driver) -> Iterator[SecurityEvent]:
        """Apply changed files. Report an invalid file once, after it fails two polls in a row."""
        now = certificate_time()
        yield from self._expiry_warnings.poll(self._quic.credentials, now)
        yield from self._check_crls(driver)
        yield from self._apply_policy(driver, is_poll=True)
        before = self._file_state
        self._file_state, problem = self._quic.poll(before, driver.trust.check_credentials)
        yield from self._apply_credentials(driver)
        if not problem:
            self._credentials_error = ""
            self._rejected_file_state = None
        elif self._file_state == before:
            # Report only if the files are unchanged since the last poll. A renewal writes the
            # certificate and the key separately, so a single poll may see a mismatched pair.
            self._credentials_error = problem
            is_reported = problem in self._quic.credentials.revocation.problems
            if self._rejected_file_state != self._file_state and not is_reported:
                yield "credentials.refused", {"reason": problem}
            self._rejected_file_state = self._file_state

    def reload_credentials(self, driver: Driver) -> Iterator[SecurityEvent]:
        """Reload the certificate, key, CA and CRLs now. See `QuicConfig.reload` for errors."""
        self._quic.reload_with(driver.trust.check_credentials)
        yield from self._apply_credentials(driver)

    def reload_policy(self, driver: Driver) -> Iterator[SecurityEvent]:
        """Reload the policy file now. Raises ConfigError if it is rejected."""
        yield from self._apply_policy(driver, is_poll=False)
        if self._policy_error:
            raise ConfigError(
                "the policy file was rejected, so the previous policy stays in use: "
                f"{self._policy_error}"
            )

    def _apply_credentials(self, driver: Driver) -> Iterator[SecurityEvent]:
        credentials = self._quic.credentials
        # Compare generations, because another node in this process may have done the reload.
        if credentials.generation == self.generation:
            return
        self.generation = credentials.generation
        self._crl_warnings.clear()
        yield (
            "credentials.rotated",
            {
                "node_id": self._quic.node_id,
                "leaf_sha256": credentials.leaf.fingerprint(SHA256()).hex(),
                "not_after": credentials.first_to_expire.not_valid_after_utc.isoformat(),
                "anchors": len(credentials.anchors),  # trusted CA certificates
                "revoked": sum(len(crl.serials) for crl in credentials.revocation.crls),
                "policy_digest": self.digest.hex(),
            },
        )
        driver.reload_credentials()
        driver.set_policy_digest(self.digest)
        yield from self._check_own_revocation(driver)
        yield from self._check_crls(driver)

    def _apply_policy(self, driver: Driver, *, is_poll: bool) -> Iterator[SecurityEvent]:
        if self._policy_path is None:
            return
        text = ""
        problem = ""
        policy = None
        try:
            # This runs on the event loop, so it must not block on a pipe.
            text = read_text(self._policy_path, MAX_POLICY_BYTES, "policy", timeout_s=0)
            if text and text == self._last_policy_read[0]:
                problem = self._last_policy_read[1]  # parsing it again would repeat its warnings
            elif text != self._policy_text:
                policy = Policy.from_toml(text, str(self._policy_path), driver.node_id)
                policy.check_requirement(self._require_private)
        except ConfigError as error:
            problem = str(error)
        # A single poll may see a half-written file.
        is_settled = not is_poll or self._last_policy_read == (text, problem)
        self._last_policy_read = (text, problem)
        if not problem:
            self._policy_error = ""
        elif is_settled and problem != self._policy_error:
            self._policy_error = problem
            yield "policy.refused", {"reason": problem}
        if policy is None or problem:
            return
        policy = _keep_topics_private(policy, self.policy)
        self._policy_text = text
        self.policy = policy
        driver.set_policy(policy)
        driver.set_policy_digest(self.digest)
        yield "policy.changed", self.describe_policy()
        yield from self._check_own_revocation(driver)

    def _check_crls(self, driver: Driver) -> Iterator[SecurityEvent]:
        """Revalidate peers when a CA or CRL expires, or a CRL is renewed. Report problems once."""
        revocation = self._quic.credentials.revocation
        stale = revocation.stale_warnings(certificate_time())
        unknown_reasons = driver.trust.unknown_status_reasons()
        if stale != self._stale_crls or driver.trust.has_ca_expired():
            self._stale_crls = stale
            driver.revalidate()
            yield from self._check_own_revocation(driver)
        for reason in (*revocation.problems, *revocation.notices, *stale, *unknown_reasons):
            if reason not in self._crl_warnings:
                self._crl_warnings.add(reason)
                yield "crl.unusable", {"reason": reason}

    def _check_own_revocation(self, driver: Driver) -> Iterator[SecurityEvent]:
        previous_reason = self.revocation_reason
        self.revocation_reason = driver.trust.own_rejection_reason()
        if self.revocation_reason not in ("", previous_reason):
            yield (
                "credentials.revoked",
                {"node_id": driver.node_id, "reason": self.revocation_reason},
            )
