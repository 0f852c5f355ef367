"""Remembers the versions of the intermediate CAs that a node has seen in valid chains.

A stored message outlives its signer's certificate, and nobody sends a renewed chain for that one.
The renewal of its CA, or the version that was revoked, is known only from the chains of others.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import pairwise

import attrs
from cryptography import x509

from plumtree_quic.security.ca_versions import CertPath
from plumtree_quic.security.issuers import CaId, ca_id

MAX_CAS = 1_024
MAX_VERSIONS_PER_CA = 4
# Bounds the number of paths per leaf.
MAX_VERSIONS_PER_LEAF = 8


@attrs.define
class KnownVersions:
    """A bounded collection of CA certificates. It confers no trust: each path is validated.

    Attributes:
        generation: Increases whenever a version is added.
    """

    generation: int = 0
    # For each CA, least recently seen first: its versions and their issuers.
    _versions: dict[CaId, dict[x509.Certificate, CaId]] = attrs.field(factory=dict)

    def add(self, paths: Iterable[CertPath]) -> None:
        """Remember the intermediates on those of `paths` that are valid, apart from their dates."""
        for path in paths:
            if len(path.to_anchor) > 2 and not path.problem:
                for ca, issuer in pairwise(path.to_anchor[1:]):
                    self._add(ca, ca_id(issuer))
                # A CA's subordinates must not evict its versions.
                for each in map(ca_id, path.certificates[1:]):
                    if each in self._versions:
                        self._versions[each] = self._versions.pop(each)

    def _add(self, ca: x509.Certificate, issuer: CaId) -> None:
        versions = self._versions.pop(ca_id(ca), {})
        self._versions[ca_id(ca)] = versions
        if len(self._versions) > MAX_CAS:
            del self._versions[next(iter(self._versions))]
        if ca in versions:
            return
        versions[ca] = issuer
        if len(versions) > MAX_VERSIONS_PER_CA:
            # Any CA can cross-sign another. It must not displace the versions of other issuers.
            counts = Counter(reversed(versions.values()))
            [(busiest, _)] = counts.most_common(1)
            candidates = [cert for cert in versions if versions[cert] == busiest]
            del versions[min(candidates, key=lambda cert: cert.not_valid_after_utc)]
        if ca in versions:
            self.generation += 1

    def related_to(self, cas: Sequence[x509.Certificate]) -> list[x509.Certificate]:
        """Return the other versions of `cas`, in that order, then the intermediates above them."""
        related = []
        queue = list(dict.fromkeys(map(ca_id, cas)))
        for each in queue:
            for version, issuer in self._versions.get(each, {}).items():
                if version not in cas:
                    related.append(version)
                if issuer not in queue:
                    queue.append(issuer)
            if len(related) >= MAX_VERSIONS_PER_LEAF:
                break
        return related[:MAX_VERSIONS_PER_LEAF]
