"""Encrypts a grant for one requester, so that relays can carry it. This is HPKE (RFC 9180).

HPKE's base mode does not authenticate the sender, and need not: a requester accepts a grant only if
it derives the key ID that the publisher signed. There is no classical fallback: without ML-KEM, a
node exchanges keys only over its own links.
"""

from cryptography.exceptions import InvalidTag, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hpke
from cryptography.hazmat.primitives.asymmetric import mlkem, x25519

from plumtree_quic.errors import WireError
from plumtree_quic.ids import MemberKey
from plumtree_quic.messages.keys import SignedKeyRequest

NO_ML_KEM = "this build of cryptography lacks ML-KEM, which relayed keys need"
_LABEL = b"plumtree-quic/1 relayed grant"
_X25519_BYTES = 32

PrivateKey = hpke.MLKEM768X25519PrivateKey


def is_supported() -> bool:
    """Whether the other functions work. `cryptography` needs OpenSSL 3.5 or later for ML-KEM."""
    try:
        mlkem.MLKEM768PrivateKey.generate()
    except UnsupportedAlgorithm:
        return False
    return True


def generate_key_pair() -> tuple[PrivateKey, bytes]:
    """Return a private key for one request, and its encoded public key."""
    post_quantum = mlkem.MLKEM768PrivateKey.generate()
    classical = x25519.X25519PrivateKey.generate()
    public_key = (
        post_quantum.public_key().public_bytes_raw() + classical.public_key().public_bytes_raw()
    )
    return PrivateKey(post_quantum, classical), public_key


def wrap(plaintext: bytes, request: SignedKeyRequest, holder: MemberKey) -> bytes:
    """Encrypt to the request's public key. Raises WireError if that is invalid."""
    try:
        public_key = hpke.MLKEM768X25519PublicKey(
            mlkem.MLKEM768PublicKey.from_public_bytes(request.public_key[:-_X25519_BYTES]),
            x25519.X25519PublicKey.from_public_bytes(request.public_key[-_X25519_BYTES:]),
        )
        return _suite().encrypt(plaintext, public_key, _info(request, holder))
    except ValueError:
        raise WireError("invalid public key in a key request")


def unwrap(
    ciphertext: bytes, request: SignedKeyRequest, holder: MemberKey, private_key: PrivateKey
) -> bytes:
    """Reverse `wrap`. Raises WireError."""
    try:
        return _suite().decrypt(ciphertext, private_key, _info(request, holder))
    except InvalidTag, ValueError:
        raise WireError("a relayed grant failed authentication")


def _suite() -> hpke.Suite:
    return hpke.Suite(hpke.KEM.MLKEM768_X25519, hpke.KDF.HKDF_SHA256, hpke.AEAD.AES_256_GCM)


def _info(request: SignedKeyRequest, holder: MemberKey) -> bytes:
    return b"".join((_LABEL, request.origin, request.topic_key_id, request.requester, holder))
