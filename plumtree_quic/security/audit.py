"""The security log: one record for each security event, in a file for the operator.

A record has a kind from KINDS, a time and flat fields. It never contains payloads, packets, or the
unescaped text of a peer. One source can cause ten records a minute of each kind. The next record
after that names the number of those left out.
"""

import json
import os
from collections import OrderedDict, deque
from collections.abc import Callable, Mapping
from pathlib import Path

import attrs

KINDS: dict[str, str] = {
    "bundle.malformed": "a member signed a bundle whose body does not fit its header",
    "call.refused": "a request was rejected, because its sender may not call that handler",
    "cert.expiring": "this node's certificate expires within a week, a day or an hour",
    "clock.jump": "the wall clock jumped by over a minute, so certificates are checked again",
    "credentials.refused": "new certificate, key, CA or list files are unusable; the old ones stay",
    "credentials.revoked": "this node's own revocation lists or policy reject its certificate",
    "credentials.rotated": "new certificate, key, CA or list files are in use",
    "crl.unusable": "a CRL is unreadable, stale or from another CA, or a CA has none",
    "handshake.rejected": "a handshake failed, because this node rejected the peer",
    "identity.conflict": "another process runs with this node's identity",
    "limit.hit": "a stranger or a peer has reached one of its limits",
    "link.address_changed": "a peer sends from another address",
    "link.not_admitted": "a link was closed, because the policy no longer admits its peer",
    "link.untrusted": "a link was closed, because no trusted CA issued its peer's certificate",
    "origin.equivocated": "a member signed two different messages with one number",
    "policy.changed": "a new policy is in use",
    "policy.refused": "the policy file cannot be used; the old policy stays",
    "publish.refused": "a message came from an identity that may not join, or not use its topic",
    "quota.cut": "a link was closed, because its peer stayed above its limits",
    "quota.demoted": "a peer is above its limits, so it is the parent of no origin any more",
    "quota.throttled": "a peer is above one of its limits; the excess is ignored",
    "revoked.closed": "a link was closed, because its peer's certificate is revoked",
    "signature.refused": "a message with an unacceptable signature was rejected",
    "stored.revoked": "stored messages were not delivered, because their signer is now rejected",
    "stored.waiting": "a subscription waits for a CRL that covers the signer of a stored message",
}
"""Every kind of event, and what it means, in words for the live page."""

INTENDED = frozenset({"credentials.rotated", "policy.changed"})
"""Events that the operator has caused. The log does not show them as warnings."""

PER_MINUTE = 10
SOURCES_MAX = 4_096
TEXT_CHARACTERS_MAX = 300
# Without all of it, nobody can verify a signature. That of the largest RSA key has 1,024.
PROOF_CHARACTERS_MAX = 8_192
_PROOFS = frozenset({"header", "signature", "held_header", "held_signature"})
FILE_BYTES_MAX = 16 << 20


@attrs.frozen
class SecurityRecord:
    """One event.

    fields: plain values; texts are printable ASCII.
    suppressed: the number of events of the same kind and source that were left out since the last
      record.
    """

    kind: str
    at_ms: int
    fields: Mapping[str, str | int | float | bool | None]
    suppressed: int = 0

    def line(self) -> str:
        """Return the record as one line of JSON."""
        record = {"at_ms": self.at_ms, "kind": self.kind, **self.fields}
        if self.suppressed:
            record["suppressed"] = self.suppressed
        return json.dumps(record, ensure_ascii=True)


@attrs.define
class _Source:
    told: deque[float] = attrs.field(factory=deque)
    suppressed: int = 0


class Audit:
    """Makes the records, and writes them to a file if there is one.

    Args:
        path: a file of JSON lines with mode 0600. At 16 MiB it is renamed to ``path.1``, and a new
            one begins. None: no file.
        wall_ms: the wall clock in milliseconds since 1970.
    """

    def __init__(self, path: Path | None, wall_ms: Callable[[], int]) -> None:
        self._path = path
        self._wall_ms = wall_ms
        self._sources: OrderedDict[tuple[str, str], _Source] = OrderedDict()
        self.suppressed = 0
        self.write_errors = 0
        if path is not None:
            # Report a file that cannot be written when the node starts, not with the first event.
            self._append(path, b"")

    def note(self, kind: str, fields: Mapping[str, object], now: float) -> SecurityRecord | None:
        """Write and return the record of an event, or None if its source has caused too many."""
        assert kind in KINDS, kind
        source = self._source(kind, fields)
        told = source.told
        while told and told[0] <= now - 60.0:
            told.popleft()
        if len(told) >= PER_MINUTE:
            source.suppressed += 1
            self.suppressed += 1
            return None
        told.append(now)
        plain = {str(name): _plain(name, value) for name, value in fields.items()}
        record = SecurityRecord(kind, self._wall_ms(), plain, source.suppressed)
        source.suppressed = 0
        if self._path is not None:
            try:
                self._append(self._path, record.line().encode() + b"\n")
            except OSError:
                # A full disk must not stop a node. The log and the delegate still get the event.
                self.write_errors += 1
        return record

    def _source(self, kind: str, fields: Mapping[str, object]) -> _Source:
        who = next((fields[name] for name in ("peer", "origin", "address") if name in fields), "")
        # Leave out the port, which changes with each attempt.
        text = str(who)
        key = (kind, text.rpartition(":")[0] if "//" not in text and ":" in text else text)
        source = self._sources.get(key)
        if source is None:
            source = self._sources[key] = _Source()
            if len(self._sources) > SOURCES_MAX:
                self._sources.popitem(last=False)
        else:
            self._sources.move_to_end(key)
        return source

    def _append(self, path: Path, line: bytes) -> None:
        descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        try:
            if os.fstat(descriptor).st_size + len(line) > FILE_BYTES_MAX:
                os.replace(path, path.with_name(path.name + ".1"))
                os.close(descriptor)
                descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
            if line:
                os.write(descriptor, line)
        finally:
            os.close(descriptor)


def _plain(name: str, value: object) -> str | int | float | bool | None:
    if value is None or isinstance(value, bool | int | float):
        return value
    most = PROOF_CHARACTERS_MAX if name in _PROOFS else TEXT_CHARACTERS_MAX
    return ascii(str(value))[1:-1][:most]
