"""Real nodes reject each other, and their security logs give the real reasons."""

import asyncio
import contextlib
import json

import attrs
import pytest

from plumtree_quic import (
    ConfigError,
    Node,
    NotAllowed,
    PlumtreeConfig,
    Policy,
    QuicConfig,
)
from plumtree_quic.admin.control_server import ControlServer
from plumtree_quic.cli.main import run
from plumtree_quic.proto.effects import Shed, Strike
from plumtree_quic.testing import cluster
from tests.rigs import engines, inside, security_log
from tests.rigs.lifecycle import in_virtual_time
from tests.rigs.nodes import RecordingDelegate, node, running
from tests.rigs.pki import Pki, crl, utc
from tests.rigs.site import ALLOW_ALL
from tests.rigs.waiting import WAIT_S, until

pytestmark = pytest.mark.slow

DENY_JOIN = '[[deny]]\nidentities = ["/node/b"]\nmay = ["join"]\n'
DENY_CERTIFICATE = '[deny_certificates]\nidentities = ["spiffe://test/node/b"]\n'
# The reason, and a part of the cause.
EXPLANATIONS = {
    "revoked": ("certificate is revoked", "ca.crl revokes the certificate"),
    "denied": ("certificate is denied by the policy", "policy.toml denies it"),
    "stale": ("CRL is stale or missing", "ca.crl: stale since"),
    "join": ("not admitted", "policy.toml does not allow it to join: deny[0]"),
    "cluster": ("cluster name mismatch", "the peer is in cluster 'other'"),
    "unknown CA": ("no path to a trusted CA", ""),
    "expired": ("certificate expired", ""),
}


class Scene:
    """The node `a`, which has files and a security log, and the peer `b`, which it will reject."""

    def __init__(self, folder, engine="auto", fault=""):
        self.pki = pki = Pki("test")
        self.log = folder / "security.log"
        self.policy = folder / "policy.toml"
        self.policy.write_text(ALLOW_ALL)
        self.crl = folder / "ca.crl"
        self.crl.write_bytes(crl(pki))
        self.own = pki.node("a")
        self.own.write(folder, "a")
        (folder / "ca.crt").write_bytes(pki.ca_pem)
        files = [folder / name for name in ("a.crt", "a.key", "ca.crt")]
        ours = QuicConfig(*files, crl_path=self.crl, crl_on_stale="closed")
        config = attrs.evolve(PlumtreeConfig.lan(), engine=engine)
        self.a = Node(ours, config, listen="127.0.0.1:0", policy=self.policy, security_log=self.log)
        issuer = Pki("test", common_name="other") if fault == "unknown CA" else pki
        self.cert = issuer.node("b", not_after=utc(seconds=3_600))
        theirs = QuicConfig.from_pem(
            cert=self.cert.cert_pem,
            key=self.cert.key_pem,
            ca=issuer.ca_pem + pki.ca_pem,
            **({"cluster": "other"} if fault == "cluster" else {}),
        )
        self.b = Node(theirs, config, listen="127.0.0.1:0")

    def cause(self, fault):
        match fault:
            case "revoked":
                self.crl.write_bytes(crl(self.pki, self.cert.cert))
            case "stale":
                self.crl.write_bytes(crl(self.pki, next_update=utc(days=-1)))
            case "denied":
                self.policy.write_text(ALLOW_ALL + DENY_CERTIFICATE)
            case "join":
                self.policy.write_text(ALLOW_ALL + DENY_JOIN)
            case "expired":
                inside.driver(self.a).endpoint._revalidator._wall_clock = lambda: utc(seconds=7_200)
        self.a.reload_credentials()
        self.a.reload_policy()

    def records(self, kind):
        return security_log.read(self.log, kind)

    async def first(self, kind):
        await until(lambda: self.records(kind))
        return self.records(kind)[0]


def assert_explained(record, fault):
    reason, cause = EXPLANATIONS[fault]
    assert record["reason"] == reason
    assert cause in record.get("cause", "")


@pytest.mark.parametrize("engine", engines.ON_BOTH)
@pytest.mark.parametrize(
    ("fault", "role"),
    # The acceptor sees the first Hello, so it is the one that rejects a cluster name.
    [
        (f, r)
        for f in EXPLANATIONS
        for r in ("acceptor", "dialer")
        if (f, r) != ("cluster", "dialer")
    ],
)
async def test_rejected_handshake_has_the_real_reason(tmp_path, engine, fault, role):
    scene = Scene(tmp_path, engine, fault)
    async with scene.a as a, scene.b as b:
        scene.cause(fault)
        dialer, acceptor = (a, b) if role == "dialer" else (b, a)
        joining = asyncio.create_task(dialer.join([acceptor.address]))
        record = await scene.first("handshake.rejected")
        joining.cancel()
        await asyncio.gather(joining, return_exceptions=True)
    assert_explained(record, fault)
    assert record["dialled"] == (role == "dialer")
    assert record["identities"] == b.id
    assert record.get("peer") == (None if fault in ("unknown CA", "expired") else b.id)


@pytest.mark.parametrize("engine", engines.ON_BOTH)
@pytest.mark.parametrize("role", ["acceptor", "dialer"])
@pytest.mark.parametrize("fault", ["revoked", "denied", "stale", "join"])
async def test_closed_link_has_the_real_reason(tmp_path, engine, fault, role):
    scene = Scene(tmp_path, engine)
    async with running(*((scene.a, scene.b) if role == "acceptor" else (scene.b, scene.a))):
        scene.cause(fault)
        record = await scene.first("link.not_admitted" if fault == "join" else "revoked.closed")
    assert_explained(record, fault)
    assert record["peer"] == scene.b.id


async def test_relayed_message_of_a_denied_signer_is_not_called_revoked(tmp_path):
    scene = Scene(tmp_path)
    async with running(node(scene.pki, "relay"), scene.a, scene.b):
        scene.cause("denied")
        await scene.b.broadcast(b"x")
        assert_explained(await scene.first("signature.refused"), "denied")


async def test_ban_for_an_invalid_frame_is_recorded(tmp_path):
    scene = Scene(tmp_path)
    async with running(scene.a, scene.b) as (a, b):
        inside.perform(a, [Strike(b.id, "bad")] * 2)
        inside.link(b, a.id).send(inside.link(a, b.id).hello)
        inside.turn(b)
        ban = await scene.first("limit.hit")
    assert (ban["what"], ban["reason"]) == ("strikes", "duplicate Hello")
    assert scene.records("link.protocol_error")[0]["peer"] == b.id


async def test_link_closed_for_too_many_instances_is_recorded(tmp_path):
    scene = Scene(tmp_path)
    async with running(scene.a, scene.b) as (a, b):
        inside.perform(a, [Shed(b.id, too_many_instances=True)])
        inside.turn(a)
        assert (await scene.first("limit.hit"))["what"] == "too many instances"


async def test_own_revocation_is_recorded_after_a_stale_crl(tmp_path):
    scene = Scene(tmp_path)
    async with scene.a:
        scene.cause("stale")
        scene.crl.write_bytes(crl(scene.pki, scene.own.cert))
        scene.a.reload_credentials()
    stale, revoked = scene.records("credentials.revoked")
    assert "stale since" in stale["reason"]
    assert "revokes the certificate" in revoked["reason"]


@pytest.mark.parametrize("engine", engines.ON_BOTH)
async def test_denied_publish_call_and_read_are_recorded(tmp_path, engine):
    scene = Scene(tmp_path, engine)
    private = 'private_topics = ["pay.*"]\nprivate_handlers = ["charge"]\n' + ALLOW_ALL
    read = '[[allow]]\nidentities = ["/node/{}"]\nmay = ["read"]\ntopics = ["pay.*"]\n'
    deny = '[[deny]]\nidentities = ["/node/b"]\nmay = ["publish"]\ntopics = ["orders"]\n'
    scene.policy.write_text(private + read.format("a") + deny)
    lenient = Policy.from_toml(private + read.format("*"), "lenient", scene.b.id)
    lenient = attrs.evolve(lenient, private_handlers=())
    async with running(scene.a, node(scene.pki, "b", scene.b.config, policy=lenient)) as (a, b):
        a.reload_policy()
        await b.broadcast(b"x", "orders")
        record = await scene.first("publish.refused")
        assert record["reason"] == f"{scene.policy} does not allow it to publish: deny[0]"
        with pytest.raises(NotAllowed):
            await b.request(a.id, b"", WAIT_S, handler="charge")
        assert (await scene.first("call.refused"))["reason"] == "the caller may not call it"
        b.subscriber("pay.eu", lambda _message: None)
        await a.broadcast(b"x", "pay.eu")
        assert (await scene.first("key.refused"))["reason"] == "denied by policy"
        await a.shared_map("pay.rates").put("eur", b"1")
        b.shared_map("pay.rates")
        await until(lambda: "map 'pay.rates'" in scene.records("call.refused")[-1]["reason"])


@pytest.mark.parametrize("trigger", ["silence", "shutdown"])
@in_virtual_time
async def test_suppressed_events_are_counted_without_another_event(tmp_path, trigger):
    policy = tmp_path / "policy.toml"
    policy.write_text('private_handlers = ["charge"]\n' + ALLOW_ALL)
    watch = RecordingDelegate()
    async with cluster(1) as net:
        vault = net.node("vault", policy=policy, delegate=watch)
        await vault.start()
        await net.converged()
        for _ in range(25):
            with pytest.raises(NotAllowed):
                await net[0].request(vault.id, b"", handler="charge")
        await (asyncio.sleep(62) if trigger == "silence" else vault.shutdown())
        records = watch.of("call.refused")
        assert [each.get("suppressed", 0) for each in records] == [0] * 10 + [14]


async def test_reload_applies_the_policy_or_says_why_not(tmp_path, monkeypatch, capsys):
    # Otherwise the node would reload the files itself.
    monkeypatch.setattr("plumtree_quic.node.lifecycle.CHECK_INTERVAL_S", 3600.0)

    async def reload(*more):
        code = await asyncio.to_thread(run, ("reload", "--state-dir", str(tmp_path), *more))
        return code, "".join(capsys.readouterr())

    scene = Scene(tmp_path)
    async with scene.a as a, contextlib.AsyncExitStack() as stack:
        control = ControlServer(a, tmp_path)
        await control.start()
        stack.push_async_callback(control.close)
        scene.policy.write_text(ALLOW_ALL + DENY_JOIN)
        code, output = await reload()
        (changed,) = scene.records("policy.changed")
        digest = changed["policy_digest"]
        await until(lambda: a.members()[0].policy_digest == digest)
        expected = Policy.from_toml(ALLOW_ALL + DENY_JOIN, "", a.id)
        assert changed["rules_sha256"] == expected.digest.hex()
        assert code == 0
        assert output.startswith("reloaded the policy;")
        assert output.endswith(f"policy in use: {scene.policy}, digest {digest}\n")
        assert json.loads((await reload("--json"))[1])["policy"]["reloaded"] is False

        empty = DENY_JOIN.replace("join", "publish") + "topics = []"
        scene.policy.write_text(ALLOW_ALL + empty)
        code, output = await reload()
        assert code == 0
        assert "\nwarning: " in output

        # A rejected policy does not hold back a revocation.
        scene.policy.write_text("[[alow]]")
        scene.crl.write_bytes(crl(scene.pki, scene.cert.cert))
        code, output = await reload()
        assert code == 1
        assert "policy file was rejected" in output
        assert "reloaded only the credentials" in output
        with pytest.raises(ConfigError, match="did you mean allow"):
            a.reload_policy()
        assert len(scene.records("policy.refused")) == a.stats()["files_unusable"] == 1

        scene.policy.write_text(ALLOW_ALL)
        (tmp_path / "a.crt").write_text("broken")
        code, output = await reload()
        assert code == 1
        assert "reloaded only the policy" in output
