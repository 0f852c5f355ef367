"""Does a test notice when a security check is gone? Run by scripts/mutate; exit 1 if not.

A check is found in the source, not listed by hand, so that a new one cannot be forgotten:

- a statement that refuses: `raise CheckFailed`, `raise _Refusal`, `raise LocalProtocolError`, a
  bare call of `check_...`, a `self.close(...)` in a method `_check_...`, a `return` of "drop", of
  a verdict that is not good, or of None or False in a function `check`, `take`, `verify` or
  `offer`;
- each operand of an `or` that leads to one;
- the guard of a `case`;
- a few lines in `ALSO` that protect without refusing.

Each is taken out of a copy of the package, and the tests of that file run until one fails.
"""

import argparse
import ast
import concurrent.futures
import copy
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
REFUSALS = {"CheckFailed", "_Refusal", "LocalProtocolError", "EngineFailed"}
RETURNING = {"check", "take", "verify", "offer"}
# A test without its check may never end. pytest gives it up after so long and names it; a run of
# all tests of a file ends long before the other limit.
TEST_SECONDS_MAX = 100
SECONDS_MAX = 900

TARGETS = {
    "plumtree_quic/security/identity.py": (
        "tests/security/test_identity.py",
        "tests/security/test_cert_path.py",
        "tests/net/engine/test_handshake.py",
        "tests/security/test_credentials.py",
    ),
    "plumtree_quic/security/cert_path.py": ("tests/security/test_cert_path.py",),
    "plumtree_quic/security/formats.py": ("tests/security/test_formats.py",),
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
    for name in ("guarded", "engine")
}

TARGETS |= {
    f"plumtree_quic/security/{name}.py": (f"tests/security/test_{name}.py",)
    for name in ("signatures", "keyring")
}

TARGETS |= {
    f"plumtree_quic/net/{name}.py": (f"tests/net/test_{name}.py",)
    for name in ("filter", "retry", "budget")
}

# Files of which only what ALSO lists is taken out: their checks are conditions, not refusals.
WIRED = {
    "plumtree_quic/security/verifier.py": (
        "tests/security/test_verifier.py",
        "tests/node/test_policy.py",
    ),
    "plumtree_quic/security/policy.py": ("tests/security/test_policy.py",),
    "plumtree_quic/security/revocation.py": (
        "tests/security/test_revocation.py",
        "tests/security/test_revocation_openssl.py",
    ),
    "plumtree_quic/security/crl.py": ("tests/security/test_revocation.py",),
    "plumtree_quic/node/rpc/authorization.py": ("tests/node/rpc/test_authorization.py",),
    "plumtree_quic/security/audit.py": ("tests/security/test_audit.py",),
    "plumtree_quic/security/credentials.py": (
        "tests/node/test_reload.py",
        "tests/node/test_crl_reload.py",
        "tests/node/test_rotation.py",
    ),
    "plumtree_quic/driver/auth/quota.py": ("tests/net/test_quota.py",),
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
    "plumtree_quic/node/pubsub/fifo.py": ("tests/node/pubsub/test_fifo.py",),
    "plumtree_quic/proto/broadcast/sync/pull.py": (
        "tests/proto/broadcast/sync/test_anti_entropy.py",
        "tests/sim/test_byzantine.py",
    ),
    "plumtree_quic/proto/flow/coverage.py": ("tests/proto/flow/test_coverage.py",),
    "plumtree_quic/node/pubsub/chunks.py": ("tests/node/pubsub/test_chunks.py",),
    "plumtree_quic/node/pubsub/broadcaster.py": ("tests/node/test_policy.py",),
    "plumtree_quic/node/pubsub/reassembly.py": ("tests/node/pubsub/test_large.py",),
    "plumtree_quic/node/pubsub/subscription.py": ("tests/node/pubsub/test_slow_subscriber.py",),
    "plumtree_quic/driver/persistence.py": (
        "tests/driver/test_persistence.py",
        "tests/node/pubsub/test_stores.py",
    ),
    "plumtree_quic/node/pubsub/catchup.py": ("tests/node/pubsub/test_stores.py",),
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
    "plumtree_quic/node/reload.py": (
        "tests/node/test_reload.py",
        "tests/node/test_crl_reload.py",
        "tests/node/test_policy.py",
    ),
}

WIRED |= {
    f"plumtree_quic/proto/membership/{name}.py": (
        f"tests/proto/test_{name}.py",
        "tests/proto/membership/test_refutation.py",
        "tests/proto/membership/test_dissemination.py",
        "tests/sim/test_joining.py",
    )
    for name in ("comparing", "fetching", "opinions", "probing")
}
WIRED["plumtree_quic/proto/membership/refutation.py"] = (
    "tests/proto/membership/test_refutation.py",
)
WIRED["plumtree_quic/proto/membership/suspicion.py"] = ("tests/proto/membership/test_state.py",)
WIRED["plumtree_quic/proto/overlay/anti_eclipse.py"] = ("tests/proto/overlay/test_anti_eclipse.py",)
WIRED["plumtree_quic/proto/membership/members.py"] = ("tests/proto/membership/test_instances.py",)

_FIFO = "plumtree_quic/node/pubsub/fifo.py"
_WANTS = "plumtree_quic/proto/broadcast/sync/pull.py"
_COVERAGE = "plumtree_quic/proto/flow/coverage.py"
_CHUNKS = "plumtree_quic/node/pubsub/chunks.py"
_LEDGER = "plumtree_quic/driver/persistence.py"
_GATE = "plumtree_quic/security/verifier.py"
_POLICY = "plumtree_quic/security/policy.py"
_LISTS = "plumtree_quic/security/revocation.py"
_CRL = "plumtree_quic/security/crl.py"
_RIGHTS = "plumtree_quic/node/rpc/authorization.py"
_QUOTA = "plumtree_quic/driver/auth/quota.py"
_ENDPOINT = "plumtree_quic/net/endpoint.py"
_HELLO = "plumtree_quic/net/hello.py"
_TRUST = "plumtree_quic/net/revalidation.py"
_CORE = "plumtree_quic/proto/core.py"
_HEALTH = "plumtree_quic/proto/membership/local_health.py"
_SEEDS = "plumtree_quic/proto/membership/seeds.py"
_MEMBERSHIP = "plumtree_quic/proto/membership/"
_OPINIONS = _MEMBERSHIP + "opinions.py"
_DRIVER = "plumtree_quic/driver/driver.py"
_ADMISSION = "plumtree_quic/driver/auth/admission.py"

# (file, text, what takes its place): the text must be there exactly once.
ALSO = (
    (_FIFO, "while self._load > self._items_max:", "while False:"),
    (_WANTS, "link.trust.failed(now, BUSY_S)", "False"),
    (_WANTS, "link.trust.failed(now, apart_s)", "False"),
    (_WANTS, "self._row_of(link, key).trust.failed(now, apart_s)", "False"),
    (_COVERAGE, "len(self._counts) < OPEN_MAX and rate.take(now)", "True"),
    (_COVERAGE, "len(self._counts) < OPEN_MAX and ", ""),
    (_COVERAGE, "len(count.keys) >= KEYS_OF_ONE_MAX or self._keys >= KEYS_MAX", "False"),
    (_COVERAGE, "self._keys -= len(self._counts.pop(name).keys)", "del self._counts[name]"),
    (_COVERAGE, "count is None or peer not in count.waiting", "count is None"),
    (_FIFO, "while self._bytes > self._bytes_max:", "while False:"),
    (_CHUNKS, "self._by_origin.get(origin, 0) > origin_bytes_max", "False"),
    (_CHUNKS, "self._by_link.get(link, 0) > link_bytes_max", "False"),
    (_CHUNKS, "self.bytes > node_bytes_max", "False"),
    (_CHUNKS, "max(self._by_origin, key=self._by_origin.__getitem__)", "origin"),
    (_CHUNKS, "if key in self._given_up:", "if False:"),
    (_CHUNKS, "len(self._given_up) > GIVEN_UP_MAX", "False"),
    (_CHUNKS, "if self._contradicts(bundle.origin, bundle.epoch, first, last):", "if False:"),
    (
        "plumtree_quic/node/pubsub/reassembly.py",
        "if bundle.chunk_bytes > self._message_bytes_max:",
        "if False:",
    ),
    ("plumtree_quic/node/pubsub/reassembly.py", "if judges and not", "if False and not"),
    (
        "plumtree_quic/node/pubsub/subscription.py",
        "and self._bytes + size <= self._buffer_bytes",
        "",
    ),
    (_LEDGER, "if not self._is_durable or ticket <= self._through:", "if True:"),
    (
        _LEDGER,
        "for run in effect.ranges:\n            if len(serving.ranges) >= SERVING_RANGES_MAX:",
        "for run in effect.ranges:\n            if False:",
    ),
    (_LEDGER, "self._store.waiting_bytes > WAITING_BYTES_MAX", "False"),
    ("plumtree_quic/node/pubsub/catchup.py", "if place.acked.covers(at, at):", "if False:"),
    ("plumtree_quic/store/sqlite_schema.py", "if whose != APPLICATION_ID:", "if False:"),
    (
        "plumtree_quic/store/sqlite_schema.py",
        "flags = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW",
        "flags = os.O_RDWR | os.O_CREAT",
    ),
    (_GATE, "node_id if member_key(node_id) == bundle.origin else None", "node_id"),
    (_FIFO, "key=lambda each: self._origins[each].load", "key=lambda each: 0"),
    (_GATE, "self._judge(self._verifier.check_bundle, bundle, now)", "Verdict.GOOD"),
    (_GATE, "self._judge(self._verifier.check_fact, fact, now)", "Verdict.GOOD"),
    (_GATE, "self._judge(self._verifier.check_record, record, now)", "Verdict.GOOD"),
    (_GATE, "self._judge(self._verifier.check_record, hello.record, now)", "Verdict.GOOD"),
    (_GATE, "if self._seen(bundle) and not self._differs(bundle):", "if self._seen(bundle):"),
    (_GATE, "yours.node_id != own or ", ""),
    (_GATE, "len(link.waiting) >= WAITING_MAX or", ""),
    (_GATE, "or link.waiting_bytes + size > WAITING_BYTES_MAX", ""),
    (_GATE, "if link.asked.pop(key_id_of(chain[0]), None) is None:", "if False:"),
    (_GATE, "or not link.served.take(now)", ""),
    (_GATE, "if policy is not None and not policy.may_relay(peer):", "if False:"),
    (_GATE, "and not policy.may_join(record.node_id)", "and False"),
    (_GATE, "if len(self._facts) > FACTS_REMEMBERED_MAX:", "if False:"),
    (_GATE, "        self._facts.clear()", "        pass"),
    (_POLICY, '(False, "deny", self.deny)', '(False, "deny", ())'),
    (_POLICY, " and not self.is_private(name):", ":"),
    (_RIGHTS, "if policy.private_handlers and not policy.may_serve(", "if False and not ("),
    (_RIGHTS, "if not policy.may_call(caller, handler):", "if False:"),
    (_RIGHTS, "elif not policy.may_serve(self._post.me, handler):", "elif False:"),
    (_POLICY, "if denied and not denied.isdisjoint(", "if False and not denied.isdisjoint("),
    (_POLICY, "spki_sha256_of(certificate) in self.denied_keys", "False"),
    (_POLICY, "if not policy.may_join(own):", "if False:"),
    (_POLICY, "if len(self._answers) >= ANSWERS_MAX:", "if False:"),
    (_LISTS, "if certificate.serial_number in crl.serials and", "if False and"),
    (_LISTS, "return crl.is_signed_by(ca)\n", "return True\n"),
    (_LISTS, "crl.names(ca) and crl.is_signed_by(ca) and", "crl.names(ca) and"),
    (_LISTS, " and not crl.why_unusable(ca)", ""),
    (_LISTS, " if crl.has_in_scope(certificate)]", "]"),
    (_LISTS, "return min(reasons)", 'return ""'),
    (_LISTS, "reasons = list(self.unread.values())", "reasons = []"),
    (_LISTS, "whole = complete_path(path, self.anchors)", "whole = list(path)"),
    (_LISTS, "lists.append(old)", "pass"),
    (_CRL, "if self.next_update < now:", "if False:"),
    (_CRL, "if not isinstance(crl.signature_hash_algorithm, _STRONG_HASHES):", "if False:"),
    (_CRL, "if critical:", "if False:"),
    (_CRL, ' if not each.name.startswith(".")', ""),
    (_CRL, "if left < 0:", "if False:"),
    (_POLICY, "in self.denied_serials:", "in ():"),
    (
        "plumtree_quic/node/reload.py",
        "self._stale = stale\n            driver.judge_again()",
        "self._stale = stale",
    ),
    ("plumtree_quic/node/reload.py", "elif self._seen == before:", "else:"),
    (
        "plumtree_quic/security/credentials.py",
        "if pems != before and other._is_worse_than(self):",
        "if False:",
    ),
    ("plumtree_quic/security/credentials.py", "(not pems.has_same_keys_as(self._pems))", "1"),
    ("plumtree_quic/security/audit.py", "if len(told) >= PER_MINUTE:", "if False:"),
    ("plumtree_quic/security/audit.py", "ascii(str(value))[1:-1]", "str(value)"),
    ("plumtree_quic/security/credentials.py", "if other.node_id != old.node_id:", "if False:"),
    (_QUOTA, "if not bucket.take(now):", "if False:"),
    (_QUOTA, "if self._signatures.level <= 0:", "if False:"),
    (_QUOTA, "if self._announced.level <= 0:", "if False:"),
    (_QUOTA, "if carried.level <= 0:", "if False:"),
    (_QUOTA, "if now - self._since >= CUT_AFTER_S and not self._cut:", "if False:"),
    (_QUOTA, "if now - self._since >= DEMOTE_AFTER_S and not self._demoted:", "if False:"),
    (_QUOTA, "if record.strikes < STRIKES_MAX:", "if True:"),
    (_QUOTA, "records[culprit].banned_until > now", "False"),
    (_QUOTA, "key_id if peer.instance else peer", "peer"),
    (_QUOTA, "if since is not None and since + REMEMBERED_S <= now", "if since is not None"),
    (_QUOTA, "account.quota = PeerQuota()", "pass"),
    (
        "plumtree_quic/net/link.py",
        "min(theirs, ours)",
        "theirs",
    ),
    (
        _TRUST,
        "if self._is_revoked is not None and self._is_revoked(self._path_of(link), peer):",
        "if False:",
    ),
    (_TRUST, "if self._admit is not None and not self._admit(peer, link.key_id):", "if False:"),
    (_HELLO, "if (hello.features ^ self._features) & Feature.UNSIGNED:", "if False:"),
    (_HELLO, "            if refusal:", "            if False:"),
    (_TRUST, "elif is_over:", "elif False:"),
    (_ENDPOINT, "            link.close_if_expired(now)\n", ""),
    (_TRUST, "if abs(jumped_s) <= JUMP_S:", "if True:"),
    (_DRIVER, 'if kind == "clock.jump":', "if False:"),
    (_TRUST, "if self._is_older(link):", "if False:"),
    (_TRUST, "cut_at = before.cut_at", "pass"),
    (_OPINIONS, "or not self._is_monitor(signer.node_id, row.node_id)", ""),
    (_OPINIONS, "if not self._is_monitor(self._table.own.node_id, row.node_id):", "if False:"),
    (_OPINIONS, "if fact.incarnation - row.incarnation > INCARNATION_STEP_MAX:", "if False:"),
    (_OPINIONS, "if fact.signer in row.accusations:", "if False:"),
    (_MEMBERSHIP + "suspicion.py", "min(count, ACCUSERS_OF_IDENTITY_MAX)", "count"),
    (_MEMBERSHIP + "suspicion.py", "count if identity == own else min(", "min("),
    (_OPINIONS, "if row is None or self._table.is_ahead(fact.epoch):", "if row is None:"),
    (_MEMBERSHIP + "own_word.py", "if not proved and not self._may_rise(rise, now):", "if False:"),
    (_OPINIONS, "reason == RAISED_TOO_FAR and peer == record.node_id", "reason == RAISED_TOO_FAR"),
    (_MEMBERSHIP + "outsiders.py", "if identity != own and count > 1 and", "if"),
    (_MEMBERSHIP + "members.py", "if not self.has_room(record):", "if False:"),
    (_MEMBERSHIP + "members.py", "if too_old is not None:", "if False:"),
    (_CORE, "if not self.table.has_room(hello.record):", "if False:"),
    (_MEMBERSHIP + "probing.py", "if not link.pings.take(now):", "if False:"),
    (_MEMBERSHIP + "comparing.py", "if not link.records.take(now):", "if False:"),
    (_MEMBERSHIP + "fetching.py", "elif len(self._strangers) < ASK_QUEUE_MAX and key", "elif key"),
    (_CORE, "return joiners if len(joiners) >= JOINERS_MAX else None", "return None"),
    (_CORE, "if len(self._links) - len(self._unwanted) < self.overlay.links_max:", "if True:"),
    (_CORE, "if self.overlay.wants(peer) or peer in self._links:", "if False:"),
    (
        _CORE,
        "if self.swim.fetching.awaits_any and now < until:",
        "if self.swim.fetching.awaits_any:",
    ),
    (_CORE, "if self._held and link.dialled is not None:", "if link.dialled is not None:"),
    (_HEALTH, "if now - self._refuted_at >= self._interval_s:", "if True:"),
    (_HEALTH, "min(SCORE_MAX, self.score + points)", "self.score + points"),
    (_SEEDS, "and len(self._known) < REFERRED_MAX", ""),
    (_SEEDS, "and len(self._told) < REFERRED_MAX", ""),
    (_MEMBERSHIP + "rings.py", "if min(apart, len(holders) - apart) <= reach:", "if True:"),
    (_MEMBERSHIP + "rings.py", "if ring.is_zoned and not one_zone:", "if False:"),
    (
        "plumtree_quic/proto/broadcast/plumtree.py",
        "if stream.claimed and stream.is_only_claimed(first, last):",
        "if False:",
    ),
    (
        "plumtree_quic/proto/broadcast/grafting.py",
        "lags[max(0, len(lags) - 1 - spared)]",
        "lags[-1]",
    ),
    (
        "plumtree_quic/proto/broadcast/plumtree.py",
        "self.arrival.doubt(stream, link, first, last, effects)",
        "pass",
    ),
    (
        "plumtree_quic/proto/broadcast/plumtree.py",
        "held is None or not self.streams.contradicts(held, bundle)",
        "True",
    ),
    (_ADMISSION, " and policy.may_publish(origin, bundle.topics)", ""),
    (_ADMISSION, "policy.may_join(origin) and ", ""),
    (
        _ADMISSION,
        "step = quota.charge(message, now) if quota is not None else Step.LOOK",
        "step = Step.LOOK",
    ),
    (
        "plumtree_quic/driver/auth/keys.py",
        "if self._policy.denies(complete_path(path, own.anchors), node_id):",
        "if False:",
    ),
    (_DRIVER, "self.endpoint.judge_links(self._loop.time())", "pass"),
    (_ADMISSION, "self._offences.accounts.may_link(peer, key_id, now)", "True"),
    (_ADMISSION, "if event.code == CloseCode.PROTOCOL_ERROR and not event.by_peer:", "if False:"),
    (
        "plumtree_quic/driver/auth/penalties.py",
        "if link is not None and self.accounts.strike(peer, now):",
        "if False:",
    ),
    (
        "plumtree_quic/node/pubsub/broadcaster.py",
        "if not policy.may_publish(self.me, (topic,)):",
        "if False:",
    ),
    (
        "plumtree_quic/security/identity.py",
        '(ExtendedKeyUsageOID.SERVER_AUTH, "serverAuth is missing"),',
        "",
    ),
    (
        "plumtree_quic/security/identity.py",
        '(ExtendedKeyUsageOID.CLIENT_AUTH, "clientAuth is missing"),',
        "",
    ),
    ("plumtree_quic/security/identity.py", "(*_HASHES, NoneType)", "object"),
    ("plumtree_quic/security/identity.py", "if not is_strong(public_key_of(anchor)):", "if False:"),
    (
        "plumtree_quic/security/identity.py",
        "if all(map(may_issue_nodes, path[1:])) else",
        "if True else",
    ),
    ("plumtree_quic/security/cert_path.py", " | X509StoreFlags.POLICY_CHECK", ""),
    ("plumtree_quic/security/cert_path.py", "X509StoreFlags.PARTIAL_CHAIN | ", ""),
    ("plumtree_quic/security/cert_path.py", "    store.set_time(when)\n", ""),
    (
        "plumtree_quic/net/engine/aioquic/tls.py",
        "_request_client_certificate = not context._is_client",
        "_request_client_certificate = False",
    ),
    (
        "plumtree_quic/net/engine/aioquic/tls.py",
        "context.peer_id = None",
        "context.peer_id = 'anybody'",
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
    ("plumtree_quic/net/engine/aioquic/connection.py", "<= RETRY_TOKEN_BYTES_MAX", "<= 10_000"),
    (
        "plumtree_quic/net/engine/aioquic/connection.py",
        "reason_phrase=plain(reason_phrase)",
        "reason_phrase=reason_phrase",
    ),
    (
        "plumtree_quic/net/engine/aioquic/connection.py",
        "reason_phrase = plain(self._close_event.reason_phrase)",
        "reason_phrase = self._close_event.reason_phrase",
    ),
    (
        "plumtree_quic/net/engine/aioquic/connection.py",
        "taken = stream.receiver._buffer_start",
        "taken = stream.receiver.highest_offset",
    ),
    (
        "plumtree_quic/net/engine/aioquic/connection.py",
        "= self._local_max_data_consumed,",
        "= self._local_max_data.used,",
    ),
    (
        "plumtree_quic/net/engine/aioquic/connection.py",
        "_local_max_streams_bidi.sent = 0",
        "_local_max_streams_bidi.sent = 9",
    ),
    ("plumtree_quic/net/engine/aioquic/connection.py", "= settings.streams_max", "= 9999"),
    ("plumtree_quic/net/engine/aioquic/connection.py", "silence(self)", "pass"),
    (
        "plumtree_quic/net/accept/retry.py",
        "bound_to = _bound_to(address, retry_cid)",
        "bound_to = b''",
    ),
    ("plumtree_quic/net/accept/retry.py", "if now - self._turned_at >= KEY_LIFE_S:", "if False:"),
    ("plumtree_quic/net/accept/acceptor.py", "and self._socket.take(now)", ""),
    ("plumtree_quic/net/accept/acceptor.py", "return bucket.take(now) and", "return"),
    (
        "plumtree_quic/net/accept/acceptor.py",
        "if len(self._addresses) > ADDRESSES_MAX:",
        "if False:",
    ),
    ("plumtree_quic/net/engine/aioquic/keys.py", ">= limits.KEY_UPDATE_S", ">= 1e9"),
    ("plumtree_quic/net/engine/aioquic/keys.py", ">= limits.KEY_UPDATE_PACKETS", ">= 1 << 60"),
    ("plumtree_quic/net/engine/aioquic/engine.py", "queue.sort(key=_STREAM_ID)", "pass"),
    (
        "plumtree_quic/net/engine/aioquic/engine.py",
        "if self.ack_only >= ACK_ONLY_PACKETS_PER_PING:",
        "if False:",
    ),
    ("plumtree_quic/security/identity.py", "and key.public_numbers().e <= RSA_EXPONENT_MAX", ""),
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
    ("plumtree_quic/security/cert_cache.py", "key.spans.clear()", "pass"),
    ("plumtree_quic/security/cert_cache.py", "span.revoked = None", "pass"),
    (
        "plumtree_quic/security/cert_cache.py",
        "span.path or key.certificates[:1]",
        "key.certificates",
    ),
    ("plumtree_quic/security/cert_cache.py", "and self._revoked(key, span)):", "and True):"),
    (
        "plumtree_quic/security/cert_cache.py",
        "and (each in path or any(is_issued_by(each, issuer) for issuer in vouching))",
        "",
    ),
    ("plumtree_quic/security/cert_cache.py", "if not is_issued_by(each, each)", "if True"),
    ("plumtree_quic/security/identity.py", "cert.verify_directly_issued_by(issuer)", "pass"),
    (
        "plumtree_quic/security/cert_cache.py",
        "if len(others) >= KEYS_PER_IDENTITY_MAX:",
        "if False:",
    ),
    ("plumtree_quic/security/cert_cache.py", "if len(self._keys) > KEYS_MAX:", "if False:"),
    ("plumtree_quic/security/cert_cache.py", "own.used_at = _UNTIL_NOW", "pass"),
    (
        "plumtree_quic/security/cert_cache.py",
        "self._touch(key, now)\n        return Verdict",
        "return Verdict",
    ),
    ("plumtree_quic/security/cert_cache.py", " or key.key_id in self._kept", ""),
    ("plumtree_quic/security/cert_cache.py", "key.key_id == self._own or ", ""),
)

# What may survive, and why. Matched against the text of the mutation.
EQUIVALENT = {
    "_look_long: source_end > size [or]": "what is read after it is beyond the end, and drops",
    "_look_long: here + token_bytes > size [or]": "as is the length that follows the token",
    "self.overlay.links_max": "_make_room, asked after each link, turns the same one away",
    "handshake was tampered with": "aioquic compares Finished, too, though not in constant time",
}


def mutations(base, path):
    """(what, source) for each check of one file: its description and the file without it."""
    source = (base / path).read_text()
    for file, old, new in ALSO:
        if file == path:
            assert source.count(old) == 1, f"{path} holds {source.count(old)} times: {old}"
            line = source[: source.index(old)].count("\n") + 1
            yield f"{line} {old}", source.replace(old, new)
    if path not in TARGETS:
        return
    tree = ast.parse(source)
    for number, (what, _) in enumerate(_edits(tree)):
        changed = copy.deepcopy(tree)
        edits = list(_edits(changed))
        assert edits[number][0] == what
        edits[number][1]()
        yield what, ast.unparse(ast.fix_missing_locations(changed))


def _edits(tree):
    """(description, function that edits the tree in place), in source order."""
    for function in ast.walk(tree):
        if isinstance(function, ast.FunctionDef):
            yield from _edits_of(function, function.body)


def _edits_of(function, body):
    for index, statement in enumerate(body):
        if isinstance(statement, ast.FunctionDef):
            continue
        if _refuses(function, statement):
            yield _describe(function, statement), _dropper(body, index)
        if isinstance(statement, ast.If) and _leads_to_refusal(function, statement):
            test = statement.test
            if isinstance(test, ast.BoolOp) and isinstance(test.op, ast.Or):
                for number, operand in enumerate(test.values):
                    what = f"{_describe(function, operand)} [or]"
                    yield what, _operand_dropper(test, number)
        if isinstance(statement, ast.Match):
            for case in statement.cases:
                if case.guard is not None:
                    what = f"{_describe(function, case.guard)} [case]"
                    yield what, _guard_dropper(case)
                yield from _edits_of(function, case.body)
        for name in ("body", "orelse", "finalbody"):
            yield from _edits_of(function, getattr(statement, name, []))
        for handler in getattr(statement, "handlers", []):
            yield from _edits_of(function, handler.body)


def _refuses(function, statement):
    match statement:
        case ast.Raise(exc=ast.Call(func=ast.Name(id=name))):
            return name in REFUSALS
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
        case ast.Return(value=ast.Attribute(value=ast.Name(id="Verdict"), attr=verdict)):
            return verdict != "GOOD"
        case ast.Return(value=ast.Constant(value=None | False)):
            return function.name in RETURNING and statement is not function.body[-1]
    return False


def _leads_to_refusal(function, statement):
    return any(_refuses(function, each) for each in statement.body)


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
    """Run the tests on a copy with that source. Returns (caught by, or None; output's end)."""
    with tempfile.TemporaryDirectory(prefix="mutate-") as name:
        copied = Path(name)
        snapshot(base, copied)
        if source is not None:
            (copied / path).write_text(source)
        command = [sys.executable, "-m", "pytest", "-x", "-q", "-p", "no:cacheprovider"]
        done = subprocess.run(
            [*command, "-o", f"timeout={TEST_SECONDS_MAX}", *tests],
            cwd=copied,
            env=os.environ | {"PYTHONPATH": str(copied), "PYTHONDONTWRITEBYTECODE": "1"},
            capture_output=True,
            text=True,
            timeout=SECONDS_MAX,
            check=False,
        )
    found = re.search(r"^(?:FAILED|ERROR) (\S+)", done.stdout, re.MULTILINE)
    if done.returncode == 0:
        return None, done.stdout[-300:]
    return (found[1].rpartition("/")[2] if found else "?"), done.stdout[-300:]


def main():
    parser = argparse.ArgumentParser(prog="scripts/mutate", description=__doc__.splitlines()[0])
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1)
    parser.add_argument("--list", action="store_true", help="name the checks and run nothing")
    parser.add_argument("text", nargs="?", default="", help="only checks that contain it")
    options = parser.parse_args()
    # The checkout may change while this runs; what is tested may not.
    with tempfile.TemporaryDirectory(prefix="mutate-base-") as name:
        snapshot(ROOT, Path(name))
        return work_on(Path(name), options)


def work_on(base, options):
    """Mutate the snapshot and tell what was noticed. Returns the exit code."""
    work = [
        (path, what, source, tests)
        for path, tests in (TARGETS | WIRED).items()
        for what, source in mutations(base, path)
        if options.text in f"{path}:{what}"
    ]
    if options.list:
        for path, what, _, _ in work:
            print(f"{path}:{what}")
        return 0
    every = sorted({test for _, _, _, tests in work for test in tests})
    caught, tail = run(base, None, None, every)
    if caught is not None:
        print(f"error: the tests fail without any mutation ({caught}):\n{tail}", file=sys.stderr)
        return 1
    survived = 0
    with concurrent.futures.ThreadPoolExecutor(options.jobs) as pool:
        runs = [pool.submit(run, base, path, source, tests) for path, _, source, tests in work]
        for (path, what, _, _), each in zip(work, runs, strict=True):
            caught, tail = each.result()
            reason = next((why for text, why in EQUIVALENT.items() if text in what), None)
            broken = caught == "?"
            if broken or (caught is None and reason is None):
                survived += 1
            verdict = caught or (f"(equivalent: {reason})" if reason else "SURVIVED")
            print(f"{path.rpartition('/')[2]}:{what[:90]:<92} {verdict}", flush=True)
            if broken:
                print(tail)
    print(f"{len(work)} checks removed in turn, {survived} not noticed")
    return 1 if survived else 0


if __name__ == "__main__":
    sys.exit(main())
