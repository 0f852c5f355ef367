"""A cluster's certificates, policy and CRL, stored as files."""

from plumtree_quic import Node, PlumtreeConfig, QuicConfig
from plumtree_quic.security.certs import DevCa
from tests.rigs.nodes import RecordingDelegate

ALLOW_ALL = '[[allow]]\nidentities = ["/node/*"]\nmay = ["join", "relay", "publish"]\n'


class Site:
    """A directory shared by all nodes. `watches` holds each node's recording delegate."""

    def __init__(self, folder, *names):
        self.folder = folder
        self.ca = DevCa.create(folder, trust_domain="test")
        self.crl = self.ca.revoke()
        self.policy = folder / "policy.toml"
        self.policy.write_text(ALLOW_ALL)
        self.watches = {name: RecordingDelegate() for name in names}
        for name in names:
            self.ca.issue(name)

    def rule(self, text):
        """Replace the policy with one that allows everything, followed by the rules in `text`."""
        new = self.policy.with_suffix(".new")
        new.write_text(ALLOW_ALL + text)
        new.rename(self.policy)

    def quic(self, name, crl_on_stale="open"):
        files = (self.folder / f"{name}.crt", self.folder / f"{name}.key", self.folder / "ca.crt")
        return QuicConfig(*files, crl_path=self.crl, crl_on_stale=crl_on_stale)

    def node(self, name, crl_on_stale="open", **options):
        return Node(
            self.quic(name, crl_on_stale),
            PlumtreeConfig.lan(),
            listen="127.0.0.1:0",
            delegate=self.watches[name],
            **{"policy": self.policy, **options},
        )


def peer_names(node):
    return {peer.node_id.name for peer in node.peers()}
