"""Mutation testing of the security checks. Run by scripts/mutate; exits with 1 if one survives.

Most checks are found in the syntax tree, so that a new one cannot be forgotten:

- a statement that rejects: raising one of `REJECTIONS`, a bare call of `check_...`, a
  `self.close(...)` in a `_check_...` method, or returning `_DROP`, a verdict other than GOOD, or
  None or False from one of `PREDICATES`;
- each operand of an `or` that leads to such a statement;
- the guard of a `case`.

`ALSO` lists the lines that protect without rejecting. Each check is removed from a copy of the
package, and the tests for that file run until one fails.
"""

import argparse
import ast
import concurrent.futures
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
REJECTIONS = {"CheckFailed", "LocalProtocolError", "EngineFailed"}
PREDICATES = {"check", "take", "verify", "add_chain"}
# A test may hang once its check is removed. pytest then times out and names it. The limit for a
# whole run is far above what the tests of any file need.
MAX_TEST_SECONDS = 100
MAX_SECONDS = 900

TARGETS = {
    "plumtree_quic/security/pki/identity.py": (
        "tests/security/pki/test_identity.py",
        "tests/security/pki/test_cert_path.py",
        "tests/net/engine/test_handshake.py",
        "tests/security/pki/test_credentials.py",
    ),
    "plumtree_quic/security/pki/cert_path.py": (
        "tests/security/pki/test_cert_path.py",
        "tests/security/pki/test_ca_versions.py",
    ),
    "plumtree_quic/security/pki/formats.py": (
        "tests/security/pki/test_formats.py",
        "tests/security/pki/test_openssl_keys.py",
    ),
    "plumtree_quic/net/engine/aioquic/tls.py": (
        "tests/net/engine/test_handshake.py",
        "tests/net/engine/test_key_exchange.py",
        "tests/net/engine/test_guards.py",
    ),
}

TARGETS |= {
    f"plumtree_quic/net/engine/aioquic/{name}.py": (
        "tests/net/engine/test_guards.py",
        "tests/net/engine/test_transport_parameters.py",
        "tests/net/engine/test_engine.py",
        "tests/net/engine/test_handshake.py",
    )
    for name in ("connection", "engine")
}

TARGETS |= {
    f"plumtree_quic/security/{name}.py": (f"tests/security/test_{name}.py",)
    for name in ("signatures", "cert_cache")
}
TARGETS["plumtree_quic/security/cert_cache.py"] += (
    "tests/security/pki/test_renewed_cas.py",
    "tests/security/pki/test_ca_versions.py",
)

TARGETS |= {
    "plumtree_quic/net/accept/filter.py": ("tests/net/accept/test_filter.py",),
    "plumtree_quic/net/accept/retry.py": ("tests/net/accept/test_retry.py",),
    "plumtree_quic/net/accept/acceptor.py": ("tests/net/accept/test_budget.py",),
}

# Files that get only the mutations in ALSO, because their checks are conditions, not rejections.
LISTED_ONLY = {
    "plumtree_quic/security/pki/ca_versions.py": (
        "tests/security/pki/test_ca_versions.py",
        "tests/security/pki/test_chain_strictness.py",
        "tests/security/pki/test_cert_path.py",
    ),
    "plumtree_quic/security/verifier.py": (
        "tests/security/test_verifier.py",
        "tests/node/test_policy.py",
    ),
    "plumtree_quic/security/policy.py": ("tests/security/test_policy.py",),
    "plumtree_quic/security/pki/revocation.py": (
        "tests/security/pki/test_revocation.py",
        "tests/security/pki/test_revocation_openssl.py",
    ),
    "plumtree_quic/security/pki/crl.py": (
        "tests/security/pki/test_revocation.py",
        "tests/runtime/test_crl_files.py",
    ),
    "plumtree_quic/rpc/authorization.py": ("tests/rpc/test_authorization.py",),
    "plumtree_quic/security/audit.py": ("tests/security/test_audit.py",),
    "plumtree_quic/security/pki/credentials.py": (
        "tests/runtime/test_reload.py",
        "tests/runtime/test_crl_files.py",
        "tests/runtime/test_crl_reload.py",
        "tests/node/test_rotation.py",
    ),
    "plumtree_quic/driver/auth/quota.py": ("tests/driver/auth/test_quota_rules.py",),
    "plumtree_quic/net/hello.py": (
        "tests/driver/auth/test_signing.py",
        "tests/config/effects/test_node_effects.py",
    ),
    "plumtree_quic/net/revalidation.py": (
        "tests/net/test_link.py",
        "tests/net/test_pending_handshakes.py",
        "tests/node/test_policy.py",
        "tests/node/test_rotation.py",
    ),
    "plumtree_quic/net/engine/aioquic/keys.py": (
        "tests/net/engine/test_guards.py",
        "tests/net/engine/test_keys.py",
    ),
    "plumtree_quic/net/link.py": ("tests/node/test_rotation.py",),
    "plumtree_quic/net/endpoint.py": (
        "tests/node/test_policy.py",
        "tests/driver/auth/test_signing.py",
        "tests/node/test_rotation.py",
        "tests/net/test_pending_handshakes.py",
        "tests/config/effects/test_node_effects.py",
        "tests/net/test_link.py",
    ),
    "plumtree_quic/proto/core.py": (
        "tests/proto/test_core.py",
        "tests/proto/membership/test_instances.py",
        "tests/sim/test_joining.py",
    ),
    "plumtree_quic/pubsub/fifo.py": ("tests/pubsub/test_fifo.py",),
    "plumtree_quic/proto/broadcast/sync/pull.py": (
        "tests/proto/broadcast/sync/test_anti_entropy.py",
        "tests/sim/test_byzantine.py",
    ),
    "plumtree_quic/proto/flow/coverage.py": ("tests/proto/flow/test_coverage.py",),
    "plumtree_quic/pubsub/chunks.py": ("tests/pubsub/test_chunks.py",),
    "plumtree_quic/driver/auth/trust.py": ("tests/node/test_policy.py",),
    "plumtree_quic/pubsub/reassembly.py": ("tests/pubsub/test_large.py",),
    "plumtree_quic/api/buffer.py": ("tests/api/test_behavior.py",),
    "plumtree_quic/driver/persistence.py": (
        "tests/driver/test_persistence.py",
        "tests/pubsub/test_stores.py",
    ),
    "plumtree_quic/pubsub/catchup.py": ("tests/pubsub/test_stores.py",),
    "plumtree_quic/store/sqlite_schema.py": ("tests/store/test_sqlite.py",),
    "plumtree_quic/proto/membership/local_health.py": (
        "tests/proto/membership/test_local_health.py",
        "tests/proto/membership/test_probing.py",
    ),
    "plumtree_quic/proto/membership/seeds.py": ("tests/proto/membership/test_seeds.py",),
    "plumtree_quic/proto/overlay/rings.py": ("tests/proto/overlay/test_neighbors.py",),
    "plumtree_quic/proto/broadcast/grafting.py": ("tests/proto/broadcast/test_grafting.py",),
    "plumtree_quic/proto/broadcast/plumtree.py": (
        "tests/proto/broadcast/test_streams.py",
        "tests/proto/broadcast/join/test_first_sync.py",
        "tests/proto/broadcast/test_parents.py",
        "tests/driver/auth/test_signing.py",
    ),
    "plumtree_quic/driver/driver.py": (
        "tests/node/test_policy.py",
        "tests/driver/auth/test_quota.py",
        "tests/node/test_robustness.py",
        "tests/node/test_rotation.py",
    ),
    "plumtree_quic/driver/auth/admission.py": (
        "tests/node/test_policy.py",
        "tests/driver/auth/test_quota.py",
        "tests/node/test_robustness.py",
    ),
    "plumtree_quic/driver/auth/penalties.py": ("tests/node/test_robustness.py",),
    "plumtree_quic/driver/auth/keys.py": ("tests/node/test_policy.py",),
    "plumtree_quic/runtime/reload.py": (
        "tests/runtime/test_reload.py",
        "tests/runtime/test_crl_reload.py",
        "tests/node/test_policy.py",
    ),
}

LISTED_ONLY |= {
    f"plumtree_quic/proto/membership/{name}.py": (
        f"tests/proto/membership/test_{name}.py",
        "tests/proto/membership/test_refutation.py",
        "tests/proto/membership/test_dissemination.py",
        "tests/sim/test_joining.py",
    )
    for name in ("push_pull", "record_fetch", "state", "probing")
}
LISTED_ONLY["plumtree_quic/proto/membership/refutation.py"] = (
    "tests/proto/membership/test_refutation.py",
)
LISTED_ONLY["plumtree_quic/proto/membership/suspicion.py"] = (
    "tests/proto/membership/test_state.py",
)
LISTED_ONLY["plumtree_quic/proto/overlay/anti_eclipse.py"] = (
    "tests/proto/overlay/test_anti_eclipse.py",
)
LISTED_ONLY["plumtree_quic/proto/membership/members.py"] = (
    "tests/proto/membership/test_instances.py",
)

_FIFO = "plumtree_quic/pubsub/fifo.py"
_PULL = "plumtree_quic/proto/broadcast/sync/pull.py"
_COVERAGE = "plumtree_quic/proto/flow/coverage.py"
_CHUNKS = "plumtree_quic/pubsub/chunks.py"
_PERSISTENCE = "plumtree_quic/driver/persistence.py"
_VERIFIER = "plumtree_quic/security/verifier.py"
_POLICY = "plumtree_quic/security/policy.py"
_REVOCATION = "plumtree_quic/security/pki/revocation.py"
_CRL = "plumtree_quic/security/pki/crl.py"
_AUTHORIZATION = "plumtree_quic/rpc/authorization.py"
_QUOTA = "plumtree_quic/driver/auth/quota.py"
_ENDPOINT = "plumtree_quic/net/endpoint.py"
_HELLO = "plumtree_quic/net/hello.py"
_REVALIDATION = "plumtree_quic/net/revalidation.py"
_CORE = "plumtree_quic/proto/core.py"
_HEALTH = "plumtree_quic/proto/membership/local_health.py"
_SEEDS = "plumtree_quic/proto/membership/seeds.py"
_MEMBERSHIP = "plumtree_quic/proto/membership/"
_OVERLAY = "plumtree_quic/proto/overlay/"
_STATE = _MEMBERSHIP + "state.py"
_DRIVER = "plumtree_quic/driver/driver.py"
_ADMISSION = "plumtree_quic/driver/auth/admission.py"

# (file, text, replacement). The text must occur exactly once in the file.
_FILTER, _CERT_PATH = (
    "plumtree_quic/net/accept/filter.py",
    "plumtree_quic/security/pki/cert_path.py",
)
_CA_VERSIONS = "plumtree_quic/security/pki/ca_versions.py"
ALSO = (
    (_FILTER, "MIN_SHORT_PACKET_BYTES <= len(data) <= max_bytes", "True"),
    (_FILTER, " and data[0] & 0xC0 == 0x40", ""),
    (_CA_VERSIONS, "if not all(_has_begun(ca, max(now, signed_at)) for ca in cas):", "if False:"),
    (_CA_VERSIONS, "if any(_has_expired(ca, signed_at) for ca in cas):", "if False:"),
    (_CA_VERSIONS, " if not path.problem)", ")"),
    (_CA_VERSIONS, "if rivals and path.is_valid_to_top:", "if rivals:"),
    (_CA_VERSIONS, "self >= other and ", ""),
    (_CA_VERSIONS, " and (is_current or other.has_begun)", ""),
    (_CA_VERSIONS, "not any(_is_current(ca, now) for ca in self.file_versions)", "True"),
    (_CA_VERSIONS, "if ca_id(ca) in map(ca_id, path[1:]):", "if False:"),
    (_CA_VERSIONS, "if len(self.to_anchor[1:-1]) > MAX_PATH_INTERMEDIATES:", "if False:"),
    (_CA_VERSIONS, "2 * MAX_PATH_INTERMEDIATES", "MAX_PATH_INTERMEDIATES"),
    (_CA_VERSIONS, "if other.follows_file and not self.follows_file:", "if False:"),
    (_FIFO, "while self._entries > self._max_items:", "while False:"),
    (_PULL, "link.backoff.record_failure(now, BUSY_DEBOUNCE_S)", "False"),
    (_PULL, "link.backoff.record_failure(now, debounce_s)", "False"),
    (
        _PULL,
        "(state := self._entry_state(link, key)).backoff.record_failure(now, debounce_s)",
        "False",
    ),
    (_COVERAGE, "self.rates.admit(peer, frame, now) and ", ""),
    (_COVERAGE, " and self._has_room_for(peer)", ""),
    (
        _COVERAGE,
        "len(query.keys) >= MAX_KEYS_PER_QUERY or self._key_count >= MAX_TOTAL_KEYS",
        "False",
    ),
    (_COVERAGE, "self._key_count -= len(query.keys)", "pass"),
    (_COVERAGE, "frame.keys[: room * KEY_PREFIX_BYTES]", "frame.keys"),
    (_COVERAGE, "query is None or peer not in query.pending", "query is None"),
    (_FIFO, "while self._bytes > self._max_bytes:", "while False:"),
    (_CHUNKS, "self._bytes_by_origin.get(origin, 0) > max_origin_bytes", "False"),
    (_CHUNKS, "self._bytes_by_link.get(link, 0) > max_link_bytes", "False"),
    (_CHUNKS, "self.bytes > max_node_bytes", "False"),
    (_CHUNKS, "max(usage, key=usage.__getitem__)", "origin"),
    (_CHUNKS, "if key in self._tombstones:", "if False:"),
    (_CHUNKS, "len(self._tombstones) > MAX_TOMBSTONES", "False"),
    (_CHUNKS, "if self._drop_overlapping(bundle.origin, bundle.epoch, first, last):", "if False:"),
    (
        "plumtree_quic/pubsub/reassembly.py",
        "if is_hidden or bundle.chunk_bytes > self._max_message_bytes:",
        "if is_hidden:",
    ),
    ("plumtree_quic/pubsub/reassembly.py", "if must_validate and not", "if False and not"),
    (
        "plumtree_quic/api/buffer.py",
        " and size <= self.max_bytes * factor",
        "",
    ),
    (_PERSISTENCE, "if self.is_durable(ticket):", "if True:"),
    (
        _PERSISTENCE,
        "for seqs in effect.ranges:\n            if len(queue.ranges) >= MAX_REPAIR_RANGES:",
        "for seqs in effect.ranges:\n            if False:",
    ),
    (_PERSISTENCE, "self._store.waiting_bytes > MAX_WRITE_BACKLOG_BYTES", "False"),
    (
        "plumtree_quic/pubsub/catchup.py",
        "if cursor.acked.covers(offset, offset):",
        "if False:",
    ),
    ("plumtree_quic/store/sqlite_schema.py", "if application_id != APPLICATION_ID:", "if False:"),
    (
        "plumtree_quic/store/sqlite_schema.py",
        "flags = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW",
        "flags = os.O_RDWR | os.O_CREAT",
    ),
    (_VERIFIER, "node_id if member_key(node_id) == bundle.origin else None", "node_id"),
    (_FIFO, "key=lambda key: self._origins[key].entries", "key=lambda key: 0"),
    (_VERIFIER, "self._check(self._checker.check_bundle, bundle, now)", "SignatureVerdict.GOOD"),
    (_VERIFIER, "self._check(self._checker.check_update, update, now)", "SignatureVerdict.GOOD"),
    (_VERIFIER, "self._check(self._checker.check_record, record, now)", "SignatureVerdict.GOOD"),
    (
        _VERIFIER,
        "self._check(self._checker.check_record, hello.record, now)",
        "SignatureVerdict.GOOD",
    ),
    (
        _VERIFIER,
        "if self._is_duplicate(bundle) and not self._differs_from_local(bundle):",
        "if self._is_duplicate(bundle):",
    ),
    (_VERIFIER, "our_record.node_id != local_id", "False"),
    (_VERIFIER, "len(link.pending) >= MAX_PENDING_FRAMES or", ""),
    (_VERIFIER, "or link.pending_bytes + size > MAX_PENDING_BYTES", ""),
    (_VERIFIER, "if link.retry_at_by_key.pop(key_id, None) is None:", "if False:"),
    (_VERIFIER, "or not link.serve_limit.take(now)", ""),
    (_VERIFIER, "if policy is not None and not policy.may_relay(peer):", "if False:"),
    (_VERIFIER, "and not policy.may_join(record.node_id)", "and False"),
    (_VERIFIER, "if len(self._verified_updates) > MAX_VERIFIED_UPDATES:", "if False:"),
    (_VERIFIER, "        self._verified_updates.clear()", "        pass"),
    (_POLICY, 'for kind in ("deny", "allow"):', 'for kind in ("allow",):'),
    (_POLICY, " and not self.is_private(name):", ":"),
    (_AUTHORIZATION, "if policy.private_handlers and not (", "if False and not ("),
    (_AUTHORIZATION, "if not policy.may_call(caller, handler):", "if False:"),
    (
        _AUTHORIZATION,
        "elif not policy.may_serve(self._transport.local_id, handler):",
        "elif False:",
    ),
    (_POLICY, "if denied and not denied.isdisjoint(", "if False and not denied.isdisjoint("),
    (_POLICY, "spki_sha256_of(certificate) in self.denied_keys", "False"),
    (_POLICY, "if not policy.may_join(own):", "if False:"),
    (_POLICY, "if len(self._decisions) >= MAX_CACHED_DECISIONS:", "if False:"),
    (_REVOCATION, "if certificate.serial_number in crl.serials and", "if False and"),
    (_REVOCATION, "return crl.is_signed_by(ca)\n", "return True\n"),
    (
        _REVOCATION,
        "crl.matches_issuer(ca) and crl.is_signed_by(ca) and",
        "crl.matches_issuer(ca) and",
    ),
    (_REVOCATION, " and not crl.unusable_reason(ca)", ""),
    (_REVOCATION, " if crl.covers(certificate)]", "]"),
    (_REVOCATION, "return min(reasons)", 'return ""'),
    (_REVOCATION, "reasons = list(self.unread.values())", "reasons = []"),
    (
        _REVOCATION,
        "return self._check_complete(certs, now)\n",
        "return self._check_complete(path, now)\n",
    ),
    (_REVOCATION, "crls.append(old)", "pass"),
    (_CRL, "if self.next_update < now:", "if False:"),
    (_CRL, "if not isinstance(crl.signature_hash_algorithm, _STRONG_HASHES):", "if False:"),
    (_CRL, "if critical:", "if False:"),
    (_CRL, ' if not path.name.startswith(".")', ""),
    (_CRL, "if remaining < 0:", "if False:"),
    (_POLICY, "in self.denied_serials:", "in ():"),
    (
        "plumtree_quic/runtime/reload.py",
        "self._stale_crls = stale\n            driver.revalidate()",
        "self._stale_crls = stale",
    ),
    ("plumtree_quic/runtime/reload.py", "elif self._file_state == before:", "else:"),
    (
        "plumtree_quic/security/pki/credentials.py",
        "if contents != previous and candidate._is_regression_from(self):",
        "if False:",
    ),
    (
        "plumtree_quic/security/pki/credentials.py",
        "(not contents.equals_except_crls(self._contents))",
        "1",
    ),
    ("plumtree_quic/security/audit.py", "if kind in OPERATOR_EVENTS else", "if True else"),
    ("plumtree_quic/security/audit.py", "escape(str(value), ascii_only=True)", "str(value)"),
    (
        "plumtree_quic/security/pki/credentials.py",
        "if candidate.node_id != old.node_id:",
        "if False:",
    ),
    (_QUOTA, "if not bucket.take(now):", "if False:"),
    (_QUOTA, "if self._signatures.level <= 0:", "if False:"),
    (_QUOTA, "if self._announcements.level <= 0:", "if False:"),
    (_QUOTA, " and byte_bucket.level >= 0", ""),
    (_QUOTA, " and signatures_paid_at <= now", ""),
    (_QUOTA, "self._own_bundles.rate > MAX_PAUSED_SIGNATURES", "0"),
    (
        _QUOTA,
        "if now - self._exceeding_since >= DISCONNECT_AFTER_S and not self._disconnected:",
        "if False:",
    ),
    (
        _QUOTA,
        "if now - self._exceeding_since >= DEMOTE_AFTER_S and not self._demoted:",
        "if False:",
    ),
    (_QUOTA, "if record.strikes < MAX_STRIKES:", "if True:"),
    (_QUOTA, "records[offender].banned_until > now", "False"),
    (_QUOTA, "key_id if peer.instance else peer", "peer"),
    (_QUOTA, "if since is not None and since + ACCOUNT_TTL_S <= now", "if since is not None"),
    (_QUOTA, "account.quota = PeerQuota()", "pass"),
    (
        "plumtree_quic/net/link.py",
        "min(peer_expiry, our_expiry)",
        "peer_expiry",
    ),
    (
        _REVALIDATION,
        "if self._is_revoked(link, peer):",
        "if False:",
    ),
    (
        _REVALIDATION,
        "if not self._delegate.admit(peer, link.key_id):",
        "if False:",
    ),
    (_HELLO, "if (hello.features ^ self._features) & Feature.UNSIGNED:", "if False:"),
    (_HELLO, "if rejection_reason:", "if False:"),
    (_REVALIDATION, "elif is_expired:", "elif False:"),
    (_ENDPOINT, "            link.close_if_expired(now)\n", ""),
    (_REVALIDATION, "if abs(jump_s) <= CLOCK_JUMP_S:", "if True:"),
    (_DRIVER, 'if kind == "clock.jump":', "if False:"),
    (_REVALIDATION, "if self._has_old_credentials(link):", "if False:"),
    (_REVALIDATION, "close_at = min(close_at, existing.close_at)", "pass"),
    (_STATE, "or not self._may_suspect(signer.node_id, member.node_id)", ""),
    (
        _STATE,
        "if not self._may_suspect(self._table.local_record.node_id, member.node_id):",
        "if False:",
    ),
    (_STATE, "if update.incarnation - member.incarnation > MAX_INCARNATION_STEP:", "if False:"),
    (_STATE, "if update.signer in member.votes:", "if False:"),
    (_MEMBERSHIP + "suspicion.py", "min(count, MAX_VOTES_PER_IDENTITY)", "count"),
    (_MEMBERSHIP + "suspicion.py", "count if identity == suspect_identity else min(", "min("),
    (
        _STATE,
        "if member is None or self._table.is_future_epoch(update.epoch):",
        "if member is None:",
    ),
    (
        _MEMBERSHIP + "refutation.py",
        "if not verified and not self._may_increment(step, now):",
        "if False:",
    ),
    (_STATE, "reason == INCARNATION_JUMP and peer == record.node_id", "reason == INCARNATION_JUMP"),
    (_OVERLAY + "anti_eclipse.py", "if identity != local_identity and count > 1 and", "if"),
    (_MEMBERSHIP + "members.py", "if not self.has_capacity(record):", "if False:"),
    (_MEMBERSHIP + "members.py", "if excess is not None:", "if False:"),
    (_CORE, "if not self.table.has_capacity(hello.record):", "if False:"),
    (_MEMBERSHIP + "probing.py", "if not link.ping_budget.take(now):", "if False:"),
    (_MEMBERSHIP + "push_pull.py", "if not exchange.record_budget.take(now):", "if False:"),
    (_MEMBERSHIP + "record_fetch.py", "elif len(self._unknown) < MAX_QUEUED and key", "elif key"),
    (_CORE, "return joiners if len(joiners) >= MAX_JOINERS else None", "return None"),
    (_CORE, "if len(self._links) - len(self._unwanted) < self.overlay.max_links:", "if True:"),
    (_CORE, "if self.overlay.wants(peer) or peer in self._links:", "if False:"),
    (
        _CORE,
        "if self.swim.fetcher.has_any_pending and now < self._size_estimate_until:",
        "if self.swim.fetcher.has_any_pending:",
    ),
    (
        _CORE,
        "if self._is_joining and link.seed_address is not None:",
        "if link.seed_address is not None:",
    ),
    (_HEALTH, "if now - self._refuted_at >= self._interval_s:", "if True:"),
    (_HEALTH, "min(MAX_SCORE, self.score + points)", "self.score + points"),
    (_SEEDS, "and len(self._known) < MAX_REDIRECTS", ""),
    (_SEEDS, "and len(self._suggested) < MAX_REDIRECTS", ""),
    (
        _OVERLAY + "rings.py",
        "if min(distance, len(members) - distance) <= max_distance:",
        "if True:",
    ),
    (_OVERLAY + "rings.py", "if ring.is_zoned and not same_zone:", "if False:"),
    (
        "plumtree_quic/proto/broadcast/plumtree.py",
        "if stream.baseline and stream.overlaps_only_baseline(first, last):",
        "if False:",
    ),
    (
        "plumtree_quic/proto/broadcast/grafting.py",
        "lags[max(0, len(lags) - 1 - outliers)]",
        "lags[-1]",
    ),
    (
        "plumtree_quic/proto/broadcast/plumtree.py",
        "self.baseline.on_announced(stream, link, first, last, effects)",
        "pass",
    ),
    (
        "plumtree_quic/proto/broadcast/plumtree.py",
        "cached is None or not self.streams.contradicts(cached, bundle)",
        "True",
    ),
    (_ADMISSION, " and policy.may_publish(origin, bundle.topics)", ""),
    (_ADMISSION, "policy.may_join(origin) and ", ""),
    (
        _ADMISSION,
        "action := quota.charge(message, now)",
        "action := QuotaAction.ACCEPT",
    ),
    (
        "plumtree_quic/driver/auth/keys.py",
        "if self._policy.denies(path, node_id):",
        "if False:",
    ),
    (_DRIVER, "self.endpoint.revalidate_links(self.loop.time())", "pass"),
    (
        _ADMISSION,
        "and accounts.may_connect(peer, key_id, now)",
        "",
    ),
    (_ADMISSION, "if event.code == CloseCode.PROTOCOL_ERROR and not event.by_peer:", "if False:"),
    (
        "plumtree_quic/driver/auth/penalties.py",
        "if link is not None and self.on_protocol_error(peer, reason, now):",
        "if False:",
    ),
    (
        "plumtree_quic/driver/auth/trust.py",
        "if not policy.may_publish(node_id, (topic,)):",
        "if False:",
    ),
    (
        "plumtree_quic/security/pki/identity.py",
        '(ExtendedKeyUsageOID.SERVER_AUTH, "serverAuth is missing"),',
        "",
    ),
    (
        "plumtree_quic/security/pki/identity.py",
        '(ExtendedKeyUsageOID.CLIENT_AUTH, "clientAuth is missing"),',
        "",
    ),
    ("plumtree_quic/security/pki/identity.py", "(*_ALLOWED_HASHES, NoneType)", "object"),
    (
        "plumtree_quic/security/pki/identity.py",
        "if not is_strong_key(public_key_of(anchor)):",
        "if False:",
    ),
    (
        "plumtree_quic/security/pki/identity.py",
        "if all(map(may_issue_node_certs, path[1:]))",
        "if True",
    ),
    ("plumtree_quic/security/pki/cert_path.py", " | X509StoreFlags.POLICY_CHECK", ""),
    ("plumtree_quic/security/pki/cert_path.py", "X509StoreFlags.PARTIAL_CHAIN | ", ""),
    ("plumtree_quic/security/pki/cert_path.py", " | _NO_CHECK_TIME", ""),
    (
        "plumtree_quic/net/engine/aioquic/connection.py",
        "verify_mode = ssl.CERT_REQUIRED",
        "verify_mode = ssl.CERT_NONE",
    ),
    ("plumtree_quic/security/pki/identity.py", "not in _LOADABLE_KEY_TYPES", "is None"),
    (
        "plumtree_quic/net/engine/aioquic/tls.py",
        "context.peer_id = None",
        "context.peer_id = 'unverified'",
    ),
    (
        "plumtree_quic/net/engine/aioquic/tls.py",
        "except Exception as error:",
        "except MemoryError as error:",
    ),
    (
        "plumtree_quic/net/engine/aioquic/connection.py",
        "MutualTlsContext.install(self.tls, self._policy, self._settings.key_exchanges)",
        "pass",
    ),
    ("plumtree_quic/net/engine/aioquic/connection.py", "<= MAX_RETRY_TOKEN_BYTES", "<= 10_000"),
    (
        "plumtree_quic/net/engine/aioquic/connection.py",
        "_close(reason_phrase=sanitize_reason(reason_phrase)",
        "_close(reason_phrase=reason_phrase",
    ),
    (
        "plumtree_quic/net/engine/aioquic/connection.py",
        "_set_closing_event(reason_phrase=sanitize_reason(reason_phrase)",
        "_set_closing_event(reason_phrase=reason_phrase",
    ),
    (
        "plumtree_quic/net/engine/aioquic/connection.py",
        "delivered = stream.receiver._buffer_start",
        "delivered = stream.receiver.highest_offset",
    ),
    (
        "plumtree_quic/net/engine/aioquic/connection.py",
        "consumed = self._local_max_data_consumed",
        "consumed = self._local_max_data.used",
    ),
    (
        "plumtree_quic/net/engine/aioquic/connection.py",
        "_local_max_streams_bidi.sent = 0",
        "_local_max_streams_bidi.sent = 9",
    ),
    ("plumtree_quic/net/engine/aioquic/connection.py", "= settings.max_streams", "= 9999"),
    ("plumtree_quic/net/engine/aioquic/connection.py", "disable_logging(self)", "pass"),
    (
        "plumtree_quic/net/accept/retry.py",
        "associated_data = _associated_data(address, retry_cid)",
        "associated_data = b''",
    ),
    (
        "plumtree_quic/net/accept/retry.py",
        "if now - self._rotated_at >= KEY_LIFETIME_S:",
        "if False:",
    ),
    ("plumtree_quic/net/accept/acceptor.py", "and self._all_handshakes.take(now)", ""),
    ("plumtree_quic/net/accept/acceptor.py", "return bucket.take(now) and", "return"),
    (
        "plumtree_quic/net/accept/acceptor.py",
        "if len(self._addresses) > MAX_TRACKED_ADDRESSES:",
        "if False:",
    ),
    ("plumtree_quic/net/engine/aioquic/keys.py", ">= limits.KEY_UPDATE_S", ">= 1e9"),
    ("plumtree_quic/net/engine/aioquic/keys.py", ">= limits.KEY_UPDATE_PACKETS", ">= 1 << 60"),
    (
        "plumtree_quic/net/engine/aioquic/engine.py",
        "key=_STREAM_ID)",
        "key=_STREAM_ID, reverse=True)",
    ),
    (
        "plumtree_quic/net/engine/aioquic/engine.py",
        "if self.ack_only_packets >= ACK_ONLY_PACKETS_PER_PING:",
        "if False:",
    ),
    (
        "plumtree_quic/security/pki/identity.py",
        "and key.public_numbers().e <= MAX_RSA_EXPONENT",
        "",
    ),
    ("plumtree_quic/security/signatures.py", "kind.value, bytes((0", "bytes((0"),
    ("plumtree_quic/security/signatures.py", "bytes((0, len(domain))), domain,", ""),
    ("plumtree_quic/security/signatures.py", ", bytes((len(name),)), name", ", name"),
    ("plumtree_quic/security/signatures.py", "bytes((len(name),)), name))", "))"),
    ("plumtree_quic/security/signatures.py", "salt_length=32", "salt_length=padding.PSS.AUTO"),
    (
        "plumtree_quic/security/cert_cache.py",
        "parse_identity(leaf, self._credentials.trust_domain)",
        "parse_identity(leaf, None)",
    ),
    ("plumtree_quic/security/cert_cache.py", "entry.generation != self._generation", "False"),
    (
        "plumtree_quic/security/cert_cache.py",
        "entry.chain = ()\n            entry.choices.clear()",
        "pass",
    ),
    (
        "plumtree_quic/security/cert_cache.py",
        "self._is_revoked(entry.certificates[:1], entry.node_id)",
        "self._is_revoked(entry.certificates, entry.node_id)",
    ),
    (
        "plumtree_quic/security/cert_cache.py",
        "self._merge(cached, entry.certificates[1:])",
        "pass",
    ),
    (
        "plumtree_quic/security/cert_cache.py",
        "and (cert in on_paths or any(is_issued_by(cert, issuer) for issuer in trusted))",
        "",
    ),
    ("plumtree_quic/security/cert_cache.py", "if not is_issued_by(cert, cert)", "if True"),
    ("plumtree_quic/security/pki/identity.py", "cert.verify_directly_issued_by(issuer)", "pass"),
    (
        "plumtree_quic/security/cert_cache.py",
        "if len(siblings) >= MAX_KEYS_PER_IDENTITY:",
        "if False:",
    ),
    ("plumtree_quic/security/cert_cache.py", "if len(self._keys) > MAX_KEYS:", "if False:"),
    ("plumtree_quic/security/cert_cache.py", "local.used_at = _IN_USE", "pass"),
    (
        "plumtree_quic/security/cert_cache.py",
        "self._touch(entry, now)\n        return SignatureVerdict",
        "return SignatureVerdict",
    ),
    ("plumtree_quic/security/cert_cache.py", " or entry.key_id in self._pinned_key_ids", ""),
    ("plumtree_quic/security/cert_cache.py", "entry.key_id == self._local_key_id or ", ""),
)

# Mutants that may survive, with the reason. Each key is matched against the mutant's description.
EQUIVALENT = {
    "_classify_long: source_end > size [or]": "the next read is out of bounds and drops the packet",
    "_classify_long: cursor + token_bytes > size [or]": "the length field is out of bounds too",
    "self.overlay.max_links": "the eviction check after each new link sheds the same link",
    "handshake was tampered with": "aioquic also compares Finished, but not in constant time",
}


def mutations(base, path):
    """Yield (description, mutated source) for each check in one file."""
    source = (base / path).read_text()
    for file, old, new in ALSO:
        if file == path:
            assert source.count(old) == 1, f"{source.count(old)} matches in {path}: {old}"
            line = source[: source.index(old)].count("\n") + 1
            yield f"{line} {old}", source.replace(old, new)
    if path not in TARGETS:
        return
    tree = ast.parse(source)
    for number, (label, _) in enumerate(_edits(tree)):
        changed = ast.parse(source)
        edits = list(_edits(changed))
        assert edits[number][0] == label
        edits[number][1]()
        yield label, ast.unparse(ast.fix_missing_locations(changed))


def _edits(tree):
    """Yield (description, function that edits the tree in place), in source order."""
    for function in ast.walk(tree):
        if isinstance(function, ast.FunctionDef):
            yield from _edits_of(function, function.body)


def _edits_of(function, body):
    for index, statement in enumerate(body):
        if isinstance(statement, ast.FunctionDef):
            continue
        if _rejects(function, statement):
            yield _describe(function, statement), _dropper(body, index)
        if isinstance(statement, ast.If) and _leads_to_rejection(function, statement):
            test = statement.test
            if isinstance(test, ast.BoolOp) and isinstance(test.op, ast.Or):
                for number, operand in enumerate(test.values):
                    label = f"{_describe(function, operand)} [or]"
                    yield label, _operand_dropper(test, number)
        if isinstance(statement, ast.Match):
            for case in statement.cases:
                if case.guard is not None:
                    label = f"{_describe(function, case.guard)} [case]"
                    yield label, _guard_dropper(case)
                yield from _edits_of(function, case.body)
        for name in ("body", "orelse", "finalbody"):
            yield from _edits_of(function, getattr(statement, name, []))
        for handler in getattr(statement, "handlers", []):
            yield from _edits_of(function, handler.body)


def _rejects(function, statement):
    match statement:
        case ast.Raise(exc=ast.Call(func=ast.Name(id=name))):
            return name in REJECTIONS
        case ast.Expr(value=ast.Call(func=ast.Name(id=name))):
            return name.startswith("check_")
        case ast.Expr(value=ast.Call(func=ast.Attribute(attr=name))):
            return (
                name == "verify"
                or name.startswith("_check_")
                or (name == "close" and function.name.startswith("_check_"))
            )
        case ast.Return(value=ast.Name(id="_DROP")):
            return True
        case ast.Return(value=ast.Attribute(value=ast.Name(id="SignatureVerdict"), attr=verdict)):
            return verdict != "GOOD"
        case ast.Return(value=ast.Constant(value=None | False)):
            return function.name in PREDICATES and statement is not function.body[-1]
    return False


def _leads_to_rejection(function, statement):
    return any(_rejects(function, each) for each in statement.body)


def _describe(function, node):
    text = re.sub(r"\s+", " ", ast.unparse(node))
    return f"{node.lineno} {function.name}: {text}"


def _dropper(body, index):
    def edit():
        body[index] = ast.Pass()

    return edit


def _operand_dropper(test, number):
    def edit():
        del test.values[number]

    return edit


def _guard_dropper(case):
    def edit():
        case.guard = None

    return edit


def snapshot(source, target):
    """Copy what a test run needs."""
    for part in ("plumtree_quic", "tests"):
        ignored = shutil.ignore_patterns("__pycache__")
        shutil.copytree(source / part, target / part, ignore=ignored)
    shutil.copy(source / "pyproject.toml", target)


def run(base, path, source, tests):
    """Test a mutated copy. Return the first failing test or None, and the output's tail."""
    with tempfile.TemporaryDirectory(prefix="mutate-") as name:
        copied = Path(name)
        snapshot(base, copied)
        if source is not None:
            (copied / path).write_text(source)
        command = [sys.executable, "-m", "pytest", "-x", "-q", "-p", "no:cacheprovider"]
        command += ["-m", ""]  # include the cases that CI leaves out
        done = subprocess.run(
            [*command, "-o", f"timeout={MAX_TEST_SECONDS}", *tests],
            cwd=copied,
            env=os.environ | {"PYTHONPATH": str(copied), "PYTHONDONTWRITEBYTECODE": "1"},
            capture_output=True,
            text=True,
            timeout=MAX_SECONDS,
            check=False,
        )
    found = re.search(r"^(?:FAILED|ERROR) (\S+)", done.stdout, re.MULTILINE)
    if done.returncode == 0:
        return None, done.stdout[-300:]
    return (found[1].rpartition("/")[2] if found else "?"), done.stdout[-300:]


def main():
    parser = argparse.ArgumentParser(prog="scripts/mutate", description=__doc__.splitlines()[0])
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1)
    parser.add_argument("--list", action="store_true", help="list the checks without running tests")
    parser.add_argument("text", nargs="?", default="", help="only checks that contain this text")
    options = parser.parse_args()
    # Work on a snapshot, because the checkout may change during the run.
    with tempfile.TemporaryDirectory(prefix="mutate-base-") as name:
        snapshot(ROOT, Path(name))
        return run_mutants(Path(name), options)


def run_mutants(base, options):
    """Test each mutant of the snapshot, print the results and return the exit code."""
    work = [
        (path, label, source, tests)
        for path, tests in (TARGETS | LISTED_ONLY).items()
        for label, source in mutations(base, path)
        if options.text in f"{path}:{label}"
    ]
    if options.list:
        for path, label, _, _ in work:
            print(f"{path}:{label}")
        return 0
    all_tests = sorted({test for _, _, _, tests in work for test in tests})
    caught, tail = run(base, None, None, all_tests)
    if caught is not None:
        print(f"error: the tests fail without any mutation ({caught}):\n{tail}", file=sys.stderr)
        return 1
    survived = 0
    with concurrent.futures.ThreadPoolExecutor(options.jobs) as pool:
        runs = [pool.submit(run, base, path, source, tests) for path, _, source, tests in work]
        for (path, label, _, _), each in zip(work, runs, strict=True):
            caught, tail = each.result()
            reason = next((why for text, why in EQUIVALENT.items() if text in label), None)
            broken = caught == "?"
            if broken or (caught is None and reason is None):
                survived += 1
            verdict = caught or (f"(equivalent: {reason})" if reason else "SURVIVED")
            print(f"{path.rpartition('/')[2]}:{label[:90]:<92} {verdict}", flush=True)
            if broken:
                print(tail)
    print(f"{len(work)} mutants, {survived} survived")
    return 1 if survived else 0


if __name__ == "__main__":
    sys.exit(main())
