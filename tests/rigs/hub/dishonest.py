"""A hub that relays as usual, and also sends key requests of its own to the test's publisher.

It takes the same arguments as member.py, and has only what a hub has: its own certificate, and the
frames that it relays.
"""

import asyncio
import contextlib
import sys

import attrs

from plumtree_quic.errors import WireError
from plumtree_quic.ids import member_key
from plumtree_quic.messages.keys import KeyReply, KeyRequest, RelayedGrant, RelayedKeyRequest
from plumtree_quic.security.private import key_wrap
from plumtree_quic.security.signatures import SignatureKind
from plumtree_quic.wire.relayed_keys import TOKEN_BYTES, build_key_request
from tests.rigs import inside
from tests.rigs.hub.member import Member, serve


class DishonestHub(Member):
    def __init__(self, node, recorder):
        super().__init__(node, recorder)
        self._private_key, self._public_key = key_wrap.generate_key_pair()
        self._relayed = {}  # the readers' requests, by (origin key, key ID)
        self._sent = {}  # by request ID
        self._asked_directly = set()
        self._answers = []
        admission = inside.driver(node).admission
        admit = admission.admit_frame

        def admit_frame(link, peer, frame, now):
            self._observe(frame)
            return admit(link, peer, frame, now)

        admission.admit_frame = admit_frame

    def _observe(self, frame):
        if type(frame) is RelayedKeyRequest:
            self._relayed[frame.request.origin, frame.request.topic_key_id] = frame.request
        elif type(frame) is KeyReply and (frame.origin, frame.key_id) in self._asked_directly:
            self._answers.append(frame.grant.hex() or "refused")
        elif type(frame) is RelayedGrant and frame.request_id in self._sent:
            self._answers.append(self._open(frame))

    def _open(self, frame):
        request = self._sent[frame.request_id]
        with contextlib.suppress(WireError):
            plaintext = key_wrap.unwrap(frame.ciphertext, request, frame.holder, self._private_key)
            return plaintext[TOKEN_BYTES:].hex()
        return "cannot decrypt"

    async def request(self, kind, publisher, key_id):
        """Ask the publisher for a key. Some kinds need a reader's earlier request for it."""
        (peer,) = (each.node_id for each in self.node.peers() if each.node_id.name == publisher)
        ref = (member_key(peer), bytes.fromhex(key_id))
        if kind == "direct":
            self._asked_directly.add(ref)
            inside.send(self.node, peer, KeyRequest(*ref))
            return
        genuine = self._relayed.get(ref)
        if kind == "replayed":
            request = genuine
        elif kind == "swapped public key":
            content = genuine.content.replace(genuine.public_key, self._public_key)
            request = attrs.evolve(genuine, content=content, public_key=self._public_key)
        elif kind == "reader's name":
            request = self._sign(ref, genuine.requester)
        else:
            request = self._sign(ref, member_key(self.node.id))
        self._sent[request.id] = request
        inside.send(self.node, peer, RelayedKeyRequest(request, None, 0))

    def _sign(self, ref, requester):
        return build_key_request(
            ref,
            requester=requester,
            instance="",
            public_key=self._public_key,
            **inside.signer(self.node).signing_args(SignatureKind.KEY_REQUEST),
        )

    async def answers(self):
        """Return, for each answer to `request`, the grant in hex, "refused" or "cannot decrypt"."""
        return self._answers


if __name__ == "__main__":
    asyncio.run(serve(DishonestHub, *sys.argv[1:]))
