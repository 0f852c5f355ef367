"""Retry tokens: prove that a dialler receives packets at the address from which it sends.

A token is sealed with the address, the connection IDs and the time. So nothing is kept of a dialler
before it shows its token (RFC 9000, section 8.1.2). A token that has made a connection is kept
until it expires, so that a copy makes no second one (section 8.1.4).
"""

import os
import struct

from aioquic.quic.packet import encode_quic_retry
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

TOKEN_LIFE_S = 10.0
SPENT_MAX = 16_384
"""Keep at most this many spent tokens. A node cannot greet as many peers while they are valid."""
KEY_LIFE_S = 60.0
_VERSION_1 = 1
_NONCE_BYTES = 12
# When a token was made, and the size of the datagram that it answers.
HEAD = struct.Struct(">dH")


class RetryTokens:
    """Makes and checks Retry tokens of one socket. `now` is monotonic seconds.

    Attributes:
        trip_s: the round trip of the last valid token.
        packet_bytes: the size of the datagram that it answered.
    """

    def __init__(self, now: float) -> None:
        self.trip_s = 0.0
        self.packet_bytes = 0
        self._key = AESGCM(os.urandom(16))
        self._older: AESGCM | None = None
        self._turned_at = now
        # By nonce, in the order in which they were spent.
        self._spent: dict[bytes, float] = {}

    def make_retry(
        self,
        address: tuple[str, int],
        *,
        destination_cid: bytes,
        source_cid: bytes,
        retry_cid: bytes,
        packet_bytes: int = 0,
        now: float,
    ) -> bytes:
        """Return the Retry datagram for an Initial without a token.

        destination_cid, source_cid: those of the Initial. retry_cid: the connection ID that the
        dialler must address next; the token is valid for no other.
        """
        self._turn(now)
        nonce = os.urandom(_NONCE_BYTES)
        plain = HEAD.pack(now, packet_bytes) + destination_cid
        token = nonce + self._key.encrypt(nonce, plain, _bound_to(address, retry_cid))
        return encode_quic_retry(
            version=_VERSION_1,
            source_cid=retry_cid,
            destination_cid=source_cid,
            original_destination_cid=destination_cid,
            retry_token=token,
        )

    def check(
        self, token: bytes, address: tuple[str, int], retry_cid: bytes, now: float
    ) -> bytes | None:
        """Return the connection ID that the dialler chose first, or None for an invalid token."""
        self._turn(now)
        if len(token) < _NONCE_BYTES + 16 + HEAD.size:
            return None
        nonce, sealed = token[:_NONCE_BYTES], token[_NONCE_BYTES:]
        if nonce in self._spent:
            return None
        bound_to = _bound_to(address, retry_cid)
        for key in (self._key, self._older):
            if key is None:
                continue
            try:
                plain = key.decrypt(nonce, sealed, bound_to)
            except InvalidTag:
                continue
            made_at, packet_bytes = HEAD.unpack_from(plain)
            if not 0 <= now - made_at <= TOKEN_LIFE_S:
                return None
            self.trip_s, self.packet_bytes = now - made_at, packet_bytes
            return plain[HEAD.size :]
        return None

    def spend(self, token: bytes, now: float) -> None:
        """Note that `token` has made a connection, so that it makes no other."""
        spent = self._spent
        while spent:
            nonce, at = next(iter(spent.items()))
            if now - at <= TOKEN_LIFE_S and len(spent) < SPENT_MAX:
                break
            del spent[nonce]
        spent[token[:_NONCE_BYTES]] = now

    def _turn(self, now: float) -> None:
        if now - self._turned_at >= KEY_LIFE_S:
            # After a long silence even the older key is too old.
            self._older = self._key if now - self._turned_at < 2 * KEY_LIFE_S else None
            self._key = AESGCM(os.urandom(16))
            self._turned_at = now


def _bound_to(address: tuple[str, int], retry_cid: bytes) -> bytes:
    return f"{address[0]}\n{address[1]}\n".encode() + retry_cid
