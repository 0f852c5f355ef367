"""In-memory handshakes in virtual time: our engine against itself or against a malicious peer."""

import attrs

from plumtree_quic.net.engine import EngineSettings, HandshakePolicy
from plumtree_quic.net.engine import aioquic as engine
from plumtree_quic.security.pki.credentials import QuicConfig
from tests.rigs import engines
from tests.rigs.evil_quic import Evil, Pair
from tests.rigs.pki import Pki

PKI = Pki("test")


def credentials(name, pki=PKI, **options):
    """Return valid credentials issued by `pki`."""
    cert = pki.node(name, **options)
    return QuicConfig.from_pem(cert=cert.cert_pem, key=cert.key_pem, ca=pki.ca_pem).credentials


A, B = credentials("a"), credentials("b")
SETTINGS = EngineSettings()


def our_dialer(creds=A, **options):
    policy = HandshakePolicy(creds, **options)
    return engine.dial(policy, settings=SETTINGS, select_engine=engines.chooser())


def our_acceptor(creds=B, settings=SETTINGS, **options):
    def make(cid):
        return engine.accept(
            HandshakePolicy(creds, **options),
            settings=settings,
            original_destination_cid=cid,
            retry_source_cid=None,
            select_engine=engines.chooser(),
        )

    return make


def good_pair(**options):
    """Return two of our engines with the handshake confirmed on both sides."""
    pair = Pair(our_dialer(), our_acceptor(), **options).step(10)
    assert pair.dialer.peer_id == B.node_id
    assert pair.acceptor.peer_id == A.node_id
    return pair


def handshake_of(side):
    """Return the aioquic connection that ran the handshake, whichever packet engine took over."""
    return getattr(side, "_handshake", side)


@attrs.frozen
class Outcome:
    """The result of a handshake between our engine and a malicious peer."""

    pair: Pair
    ours: engine.AioquicEngine
    evil: Evil

    @property
    def handshake(self):
        return handshake_of(self.ours)

    @property
    def alert(self):
        """The TLS alert that the malicious peer received."""
        return self.evil.alert

    @property
    def step(self):
        """The step of our certificate check that failed."""
        return self.ours.failure.step if self.ours.failure is not None else None

    def assert_rejected(self, alert, step=None):
        assert self.alert == alert, (self.alert, self.evil.close_reason, self.ours.failure)
        if step is not None:
            assert self.step == step, self.ours.failure
        assert self.ours.peer_id is None
        assert self.ours.ended
        name = "dialer" if self.ours is self.pair.dialer else "acceptor"
        assert "HandshakeCompleted" not in self.pair.kinds(name)
        assert "StreamDataReceived" not in self.pair.kinds(name)
        # Close reasons are short ASCII constants.
        assert len(self.evil.close_reason) <= 32
        assert self.evil.close_reason.isascii()

    def assert_up(self):
        assert self.ours.peer_id is not None, self.ours.failure
        assert not self.ours.ended
        assert not self.handshake.tls.session_resumed
        assert [each.step for each in self.ours.report if each.passed][-1] == 13


def handshake_with(cert, *, evil_is, ours=None, pair_options=None, **evil):
    """Run a handshake with a malicious peer that presents `cert`.

    `evil_is` is its role, "dialer" or "acceptor", and `ours` are our credentials. `admit`,
    `is_revoked` and `wall_clock` go to HandshakePolicy, other arguments to Evil.
    """
    policy_options = ("admit", "is_revoked", "wall_clock")
    options = {name: evil.pop(name) for name in policy_options if name in evil}
    if evil_is != "acceptor":
        pair = Pair(
            Evil(cert, dials=True, **evil),
            our_acceptor(ours or B, **options),
            **(pair_options or {}),
        )
        pair.step(12)
        return Outcome(pair, pair.acceptor, pair.dialer)
    pair = Pair(
        our_dialer(ours or A, expected_peer=evil.pop("expected", None), **options),
        lambda cid: Evil(cert, dials=False, original_cid=cid, **evil),
        **(pair_options or {}),
    )
    pair.step(12)
    return Outcome(pair, pair.dialer, pair.acceptor)


def buffered_bytes(receiver):
    """Return the memory that a stream uses for out-of-order data, in our buffer and aioquic's."""
    theirs = sum(len(chunk.data) for chunk in receiver._chunks)
    return theirs + sum(map(len, getattr(receiver, "_blocks", {}).values()))
