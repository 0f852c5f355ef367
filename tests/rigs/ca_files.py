"""A node's checks of a peer's chain, with real CA files, CRLs and deny rules."""

from types import SimpleNamespace

import attrs
from cryptography.hazmat.primitives.serialization import Encoding

from plumtree_quic import Policy, QuicConfig
from plumtree_quic.driver.auth.keys import CertificateKeys
from plumtree_quic.net.revalidation import Revalidator
from plumtree_quic.security.cert_cache import SignatureVerdict
from tests.rigs.handshakes import handshake_with
from tests.rigs.pki import Pki, crl, utc

# The judge's own CA, which is unrelated to the chains that it checks.
HOME = Pki("test", common_name="home")
OWN = HOME.node("judge")


def pem(*certs):
    return b"".join(each.cert.public_bytes(Encoding.PEM) for each in certs)


def presenting(leaf, *cas):
    """Return `leaf` with exactly these intermediates."""
    return attrs.evolve(leaf, chain=tuple(ca.cert for ca in cas))


class Judge:
    """Trusts `anchors`, and has a CRL from each key of `revoked` that lists its value."""

    def __init__(self, folder, anchors, revoked, *, on_stale="closed", policy=""):
        lists = (crl(None, *(each.cert for each in certs), ca=ca) for ca, certs in revoked.items())
        (folder / "crls.pem").write_bytes(crl(HOME) + b"".join(lists))
        (folder / "ca.crt").write_bytes(pem(*anchors, HOME.ca))
        self.quic = QuicConfig(
            *OWN.write(folder, "judge"),
            folder / "ca.crt",
            crl_path=folder / "crls.pem",
            crl_on_stale=on_stale,
        )
        self.keys = CertificateKeys(self.quic, signs=True, retention_s=86_400)
        if policy:
            allow = '[[allow]]\nidentities = ["/node/*"]\nmay = ["join"]\n'
            self.keys.set_policy(Policy.from_toml(allow + policy, "policy", self.quic.node_id))

    def accepts_handshake(self, cert):
        options = {"ours": self.quic.credentials, "is_revoked": self.keys.is_revoked}
        return handshake_with(cert, evil_is="dialer", **options).ours.peer_id is not None

    def keeps_link(self, one):
        delegate = SimpleNamespace(is_revoked=self.keys.is_revoked, admit=lambda *_: True)
        credentials = self.quic.credentials
        revalidator = Revalidator(
            credentials.node_id, lambda: credentials, None, utc, delegate, False
        )
        engine = SimpleNamespace(peer_certificates=(one.cert.cert, *one.cert.chain))
        link = SimpleNamespace(authenticated_id=one.node_id, key_id=one.key_id, engine=engine)
        return revalidator.is_trusted(link) and revalidator.find_violation(link) is None

    def accepts_record(self, one, signed_at=None):
        record = one.record(signed_at or int(utc().timestamp() * 1000))
        return self.keys.verifier.check_record(record, 0.0) is SignatureVerdict.GOOD

    def check_stored(self, one):
        """Load the chain of `one` as from a store, and return the status of its messages."""
        if not self.keys.verifier.add_chain(one.chain, 0.0):
            self.keys.retired_chains[one.key_id] = one.chain
        return self.keys.check_stored_signer(one.bundle(), one.node_id)
