"""CRLs and CAs cause a warning before they expire, but not before their renewal is overdue."""

import asyncio
import datetime
import json

import attrs
import pytest
from cryptography import x509

from plumtree_quic import HealthConfig, Node, PlumtreeConfig, QuicConfig
from plumtree_quic.admin.metrics import render
from plumtree_quic.cli.main import run
from plumtree_quic.cli.top import _format_expiry
from plumtree_quic.runtime.expiry import WEEK_S, ExpiryWarnings, ca_expiries, crl_expiries
from tests.rigs.effects import shows_effect_of
from tests.rigs.nodes import RecordingDelegate, node, quic
from tests.rigs.pki import Pki, crl, utc
from tests.rigs.waiting import until

HOUR = 1 / 24
PKI = Pki(not_after=utc(days=900))
OTHER = Pki(common_name="other", not_after=utc(days=900))


def lasting(days, left, *revoked, **options):
    """Return a CRL with a lifetime of `days`, of which `left` remain."""
    dates = {"last_update": utc(days=left - days), "next_update": utc(days=left)}
    return crl(PKI, *revoked, **dates, **options)


def scope(url):
    names = [x509.UniformResourceIdentifier(url)]
    return [(x509.IssuingDistributionPoint(names, None, False, False, None, False, False), True)]


def next_publish(der):
    return [(x509.UnrecognizedExtension(x509.ObjectIdentifier("1.3.6.1.4.1.311.21.4"), der), False)]


@pytest.fixture
def load(tmp_path):
    def load(*crls, anchors=(PKI,), mode="open", issuer=None):
        paths = PKI.node("a", not_after=utc(days=90), issuer=issuer).write(tmp_path, "a")
        (tmp_path / "ca.crt").write_bytes(b"".join(each.ca_pem for each in anchors))
        (path := tmp_path / "ca.crl").write_bytes(b"".join(crls))
        return QuicConfig(*paths, tmp_path / "ca.crt", crl_path=path, crl_on_stale=mode)

    return load


def overdue(config):
    expiries = crl_expiries(config.credentials, WEEK_S, utc())
    return [each.name for each in expiries if each.is_overdue(utc())]


@pytest.mark.parametrize(
    ("days", "quiet", "due"),
    [(365, 7.1, 6.9), (30, 3.8, 3.7), (3, 11 * HOUR, 8 * HOUR), (HOUR, HOUR / 4, HOUR / 10)],
)
def test_warning_is_proportional_to_the_lifetime(load, days, quiet, due):
    assert not overdue(load(lasting(days, quiet)))
    assert overdue(load(lasting(days, due)))


@pytest.mark.parametrize("form", ["\x17\x0d%y%m%d%H%M%SZ", "\x18\x0f%Y%m%d%H%M%SZ"], ids=ascii)
@pytest.mark.parametrize(
    ("days", "left", "overlap", "is_due"),
    [(7.5, 0.3, 0.5, False), (7.5, 0.2, 0.5, True), (7.5, 0.3, 0, True), (365, 6, 0.5, True)],
)
def test_announced_schedule_delays_the_warning(load, form, days, left, overlap, is_due):
    der = utc(days=left - overlap, seconds=600).strftime(form).encode()
    assert bool(overdue(load(lasting(days, left, extensions=next_publish(der))))) == is_due


@pytest.mark.parametrize("der", [b"\x05\x00", b"\x17\x0d" + b"\xff" * 13], ids=bytes.hex)
def test_malformed_schedule_is_ignored(load, der):
    assert overdue(load(lasting(30, 1, extensions=next_publish(der))))


KEY_ID = x509.AuthorityKeyIdentifier.from_issuer_public_key(PKI.ca.key.public_key())
DELTA = [(x509.DeltaCRLIndicator(1), True)]
PAIRS = {
    "superseded": (lasting(30, 1), lasting(30, 29), 0),
    "superseded and stale": (lasting(30, -5), lasting(30, 29), 0),
    "key identifier added": (lasting(30, 1), lasting(30, 29, extensions=[(KEY_ID, False)]), 0),
    "older lasts longer": (lasting(90, 50), lasting(30, 1), 0),
    "postdated": (lasting(30, 1), lasting(30, 30.5), 0),
    "postdated with a gap": (lasting(30, 1), lasting(30, 32), 1),
    "old delta": (lasting(30, 1, extensions=DELTA), lasting(30, 29), 0),
    "new delta": (lasting(30, 1), lasting(30, 29, extensions=DELTA), 1),
    "untrusted": (lasting(30, 1, ca=OTHER.ca), lasting(30, 29), 0),
    "full replaces partition": (lasting(30, 1, extensions=scope("urn:a")), lasting(30, 29), 0),
    "two partitions": (
        lasting(30, 1, extensions=scope("urn:a")),
        lasting(30, 29, extensions=scope("urn:b")),
        1,
    ),
}


@pytest.mark.parametrize("name", PAIRS)
def test_crl_is_overdue_unless_another_takes_over(load, name):
    *crls, expected = PAIRS[name]
    assert len(overdue(load(*crls))) == len(overdue(load(*reversed(crls)))) == expected


def test_forged_crl_does_not_take_over(load, tmp_path):
    config = load(genuine := lasting(30, 1))
    (tmp_path / "ca.crl").write_bytes(genuine + lasting(30, 29, key=OTHER.ca.key))
    assert config.reload()
    assert len(overdue(config)) == 1


@pytest.mark.parametrize("index", [0, 1])
def test_crl_without_next_update_neither_expires_nor_replaces_another(load, index):
    config = load(*[lasting(30, 1), lasting(30, 29)][: index + 1])
    config.credentials.revocation.crls[index].next_update = None  # cryptography cannot issue this
    assert len(overdue(config)) == index


def test_crl_of_a_removed_ca_needs_no_renewal(load, tmp_path):
    config = load(lasting(30, 29), lasting(30, 1, ca=OTHER.ca), anchors=(PKI, OTHER))
    assert overdue(config) == ["CN=other"]
    (tmp_path / "ca.crt").write_bytes(PKI.ca_pem)
    config.reload()
    assert not overdue(config)


@pytest.mark.parametrize("is_own", [False, True])
def test_removed_crl_of_an_intermediate_counts_only_if_this_node_needs_it(load, tmp_path, is_own):
    ca = PKI.authority()
    crls = lasting(30, 29), lasting(30, 1, PKI.node("x", issuer=ca).cert, ca=ca)
    config = load(*crls, issuer=ca if is_own else None)
    assert bool(overdue(config)) == is_own
    config.credentials.revocation.check((PKI.node("b", issuer=ca).cert, ca.cert), utc())
    assert overdue(config) == ["CN=intermediate"]
    (tmp_path / "ca.crl").write_bytes(crls[0])
    config.reload()
    assert bool(overdue(config)) == is_own


def test_each_crl_is_logged_when_overdue_and_a_day_and_an_hour_ahead(load):
    config = load(lasting(30, 5), lasting(30, 5, ca=OTHER.ca), anchors=(PKI, OTHER))
    warnings = ExpiryWarnings(WEEK_S)
    start = utc(seconds=1_800)
    hours_left = [
        (kind, fields["left_s"] // 3_600)
        for hour in range(150)
        for kind, fields in warnings.poll(
            config.credentials, start + datetime.timedelta(hours=hour)
        )
    ]
    assert hours_left == [("crl.expiring", hours) for hours in (89, 89, 23, 23, 0, 0)]


@pytest.mark.parametrize(
    ("mode", "left", "limit_s", "status", "verdict"),
    [
        ("closed", 29, WEEK_S, "healthy", "pass"),
        ("closed", 2, WEEK_S, "degraded", "warning"),
        ("closed", HOUR / 2, WEEK_S, "unhealthy", "warning"),
        ("closed", HOUR / 2, 300, "healthy", "pass"),
        ("closed", -1, WEEK_S, "unhealthy", "failure"),
        ("open", HOUR / 2, WEEK_S, "degraded", "warning"),
        ("open", -1, 0, "degraded", "warning"),
    ],
)
@shows_effect_of("health.crl_degraded")
def test_health_metrics_and_config_check_agree(
    load, tmp_path, monkeypatch, capsys, mode, left, limit_s, status, verdict
):
    async def check_node():
        config = PlumtreeConfig(health=HealthConfig(crl_degraded=limit_s))
        async with Node(load(lasting(30, left), mode=mode), config, listen="127.0.0.1:0") as a:
            assert a.health().status.value == status
            assert ("ca.crl" in "".join(a.health().reasons)) == (status != "healthy")
            assert bool(a.readiness()) == (verdict == "failure")
            assert f"plumtree_crl_overdue {float(status != 'healthy')}" in render(a)[0].decode()

    asyncio.run(check_node())
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PLUMTREE_HEALTH__CRL_DEGRADED", str(limit_s))
    files = f"--cert a.crt --key a.key --ca ca.crt --crl ca.crl --crl-on-stale {mode}"
    run(["config", "check", "--json", "--listen", "127.0.0.1:0", *files.split()])
    findings = json.loads(capsys.readouterr().out)["findings"]
    (finding,) = (each for each in findings if each["check"] == "revocation")
    assert finding["verdict"] == verdict
    assert ("expires in" if left > 0 else "stale since") in finding["said"]


@pytest.mark.slow
async def test_short_lived_crl_hides_no_other_and_renewal_clears_the_warning(load, tmp_path):
    own = lasting(HOUR / 2, HOUR / 2)
    config = load(own, lasting(365, HOUR * 0.9, ca=OTHER.ca), anchors=(PKI, OTHER), mode="closed")
    ends = [each.next_update.timestamp() for each in config.credentials.revocation.crls]
    watch = RecordingDelegate()
    async with Node(config, listen="127.0.0.1:0", delegate=watch) as a:
        assert a.health().status.value == "degraded"  # its own chain does not need that CRL
        assert a.stats()["crl_not_after"] == ends[1]
        assert "CRL: " in _format_expiry(a.stats())
        await until(lambda: watch.of("crl.expiring"))
        (tmp_path / "ca.crl").write_bytes(own + lasting(365, 365, ca=OTHER.ca))
        await until(lambda: not a.health().reasons)
        assert (a.stats()["crl_not_after"], a.stats()["crl_overdue"]) == (ends[0], 0)


async def test_node_without_crls_reports_none():
    async with node(PKI) as a:
        assert b"\nplumtree_crl_" not in render(a)[0]
        assert "CRL" not in _format_expiry(a.stats())


@pytest.mark.parametrize("name", ["root", "intermediate"])
async def test_short_lived_certificate_does_not_hide_the_expiry_of_its_ca(name):
    dates = {name: {"not_before": utc(days=-360), "not_after": utc(days=5)}}
    pki = Pki(common_name="root", **dates.get("root", {}))
    cert = pki.node("a", issuer=pki.authority(**dates.get("intermediate", {})))
    async with node(pki, cert=cert) as a:
        (reason,) = a.health().reasons
    assert f"CA 'CN={name}' expires in 5.0 days" in reason
    ((kind, fields),) = ExpiryWarnings(WEEK_S).poll(quic(pki, cert=cert).credentials, utc())
    assert (kind, fields["subject"]) == ("cert.expiring", f"CN={name}")


def test_ca_with_a_postdated_renewal_is_not_overdue():
    old = PKI.authority(not_before=utc(days=-360), not_after=utc(days=5))
    new = PKI.authority(key=old.key, not_before=utc(days=4), not_after=utc(days=400))
    cert = attrs.evolve(PKI.node("a", issuer=old), chain=(old.cert, new.cert))
    cas = ca_expiries(quic(PKI, cert=cert).credentials, WEEK_S)
    assert [ca.is_overdue(utc()) for ca in cas] == [False, False]


async def test_chain_and_crl_from_a_ca_with_a_fast_clock_raise_no_alarm(tmp_path, capsys):
    start = utc(seconds=55)
    pki = Pki(not_before=start, not_after=utc(days=900))
    cert, key = pki.node("a", not_before=start, not_after=utc(days=90)).write(tmp_path, "a")
    (tmp_path / "ca.crt").write_bytes(pki.ca.cert_pem)
    (tmp_path / "ca.crl").write_bytes(crl(pki, last_update=start, next_update=utc(days=30)))
    config = QuicConfig(
        cert, key, tmp_path / "ca.crt", crl_path=tmp_path / "ca.crl", crl_on_stale="closed"
    )
    assert not config.warnings
    async with Node(config, listen="127.0.0.1:0") as a:
        assert not a.readiness()
        assert not [each for each in a.health().reasons if "certificate" in each or "CRL" in each]
    assert run(["certs", "inspect", str(cert)]) == 0
    assert "not yet valid" not in capsys.readouterr().out.lower()
