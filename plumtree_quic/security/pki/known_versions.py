"""Remembers the versions of the intermediate CAs that a node has seen in valid chains.

A stored message outlives its signer's certificate, and nobody sends a renewed chain for that one.
The renewal of its CA, or the version that was revoked, is known only from the chains of others.
"""

from collections import Counter
from collections.abc import Iterable, Sequence

import attrs
from cryptography import x509

from plumtree_quic import structs
from plumtree_quic.security.pki.ca_versions import Certificates, CertPath
from plumtree_quic.security.pki.issuers import CaId, ca_id

MAX_CAS = 1_024
MAX_VERSIONS_PER_CA = 4
# Bounds the number of paths per leaf. The last version's intermediates can exceed it.
MAX_VERSIONS_PER_LEAF = 8


@structs.frozen
class _Issuers:
    """What was above a version on its path: the intermediates, and all CAs, nearest first."""

    intermediates: Certificates
    ids: tuple[CaId, ...]


@structs.define
class KnownVersions:
    """A bounded collection of CA certificates. It confers no trust: each path is validated.

    Attributes:
        generation: Increases whenever a version is added.
    """

    generation: int = 0
    # For each CA, least recently seen first: its versions and their issuers.
    _versions: dict[CaId, dict[x509.Certificate, _Issuers]] = attrs.field(factory=dict)

    def add(self, paths: Iterable[CertPath]) -> None:
        """Remember the intermediates on those of `paths` that are valid, apart from their dates."""
        for path in paths:
            if len(path.to_anchor) > 2 and not path.problem:
                ids = tuple(map(ca_id, path.certificates[1:]))
                intermediates = path.to_anchor[1:-1]
                for above, ca in enumerate(intermediates, 1):
                    self._add(ca, _Issuers(intermediates[above:], ids[above:]))
                # A CA's subordinates must not evict its versions.
                for each in ids:
                    if each in self._versions:
                        self._versions[each] = self._versions.pop(each)

    def _add(self, ca: x509.Certificate, issuers: _Issuers) -> None:
        versions = self._versions.pop(ca_id(ca), {})
        self._versions[ca_id(ca)] = versions
        if len(self._versions) > MAX_CAS:
            del self._versions[next(iter(self._versions))]
        if ca in versions:
            return
        versions[ca] = issuers
        if len(versions) > MAX_VERSIONS_PER_CA:
            del versions[_first_to_evict(versions)]
        if ca in versions:
            self.generation += 1

    def related_to(self, paths: Sequence[Certificates]) -> list[x509.Certificate]:
        """Return the other versions of the CAs on `paths`, and the intermediates above them.

        The topmost come first, or a revoked CA could crowd out its own versions with subordinates.
        """
        present = {ca for path in paths for ca in path}
        queue = [(ca_id(path[n - 1]), path[:n]) for path in paths for n in range(len(path), 0, -1)]
        visited = set()
        related: dict[x509.Certificate, None] = {}
        for each, up_to_it in queue:
            if each in visited:
                continue
            visited.add(each)
            for version, issuers in self._versions.get(each, {}).items():
                if not set(map(ca_id, up_to_it)).isdisjoint(issuers.ids):
                    continue  # It was issued by a subordinate, so it is on no path of this leaf.
                chain = (version, *issuers.intermediates)
                related |= dict.fromkeys(ca for ca in chain if ca not in present)
                if len(related) >= MAX_VERSIONS_PER_LEAF:
                    return list(related)
                queue += ((issuer, up_to_it) for issuer in issuers.ids)
        return list(related)


def _first_to_evict(versions: dict[x509.Certificate, _Issuers]) -> x509.Certificate:
    """Return the first version to expire from the busiest issuer, or else from the lowest one.

    Any CA can cross-sign another, directly or through its subordinates. That must not displace the
    versions from other issuers.
    """
    counts = Counter(issuers.ids[0] for issuers in versions.values())

    def priority(version: x509.Certificate) -> tuple[object, ...]:
        ids = versions[version].ids
        return -counts[ids[0]], -len(ids), version.not_valid_after_utc

    return min(versions, key=priority)
