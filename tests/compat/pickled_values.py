"""Pickles values that applications keep or pass on. Prints each name and pickle, as hex."""

import pickle

import plumtree_quic
from plumtree_quic import MessageId, NodeId, config

ORIGIN = NodeId("spiffe://dev/node/a")


def values():
    """Return the values by name."""
    settings = config.NodeSettings(listen="127.0.0.1:7946")
    protocol = plumtree_quic.PlumtreeConfig.lan()
    return {
        "Message": plumtree_quic.Message(ORIGIN, 5, 1, "orders", b"coffee", 1, 2.0),
        "Peer": plumtree_quic.Peer(ORIGIN, "127.0.0.1:7946", True, 0.1, 1.0, "east", "1.0"),
        "PlumtreeConfig": protocol,
        "NodeSettings": settings,
        "Settings": config.Settings(settings, protocol, "lan", {}),
        "RawValue": config.Written("3", "--fanout"),
        "FailedMessage": plumtree_quic.FailedMessage(MessageId(ORIGIN, 5, 1), "charges"),
        "Request": plumtree_quic.Request(b"coffee", headers={"size": "large"}),
    }


if __name__ == "__main__":
    for name, value in values().items():
        print(name, pickle.dumps(value).hex())
