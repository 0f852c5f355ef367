"""The only code that decrypts with a topic key.

An import contract lets only `node.pubsub.encryption` use it, which applies the node's policy first.
"""

import contextlib

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from plumtree_quic import structs
from plumtree_quic.errors import WireError
from plumtree_quic.security.private.keyring import NONCE_BYTES, TopicKey


@structs.frozen
class DecryptionKey:
    """Implements `wire.Decipher`."""

    _key: TopicKey

    def decrypt(self, data: bytes, context: bytes) -> bytes:
        """Reverse `TopicKey.encrypt`. Raises WireError."""
        if len(data) > NONCE_BYTES:
            with contextlib.suppress(InvalidTag):
                ciphertext = memoryview(data)[NONCE_BYTES:]
                return AESGCM(self._key.material).decrypt(data[:NONCE_BYTES], ciphertext, context)
        raise WireError("a private message failed authentication")
