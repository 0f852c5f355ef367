"""The turns, output, certificates and virtual environments of benchmarks/compare."""

import contextlib
import ssl
from pathlib import Path
from subprocess import CalledProcessError

import pytest

from benchmarks.compare import keys, report, run, servers
from benchmarks.compare.__main__ import SYSTEMS
from benchmarks.compare.report import short

pytestmark = pytest.mark.soak


def result(value, lost=0):
    return run.Result(value, value, value, value, lost, 0)


def test_table_of_all_systems_fits_in_80_columns():
    turns = {name + end: [result(999_999.4)] for name in SYSTEMS for end in ("", report.BASE)}
    table = report.table("a case", report.summarize(turns | {"zenoh": [result(999)]}, "zenoh"))
    assert max(map(len, table.splitlines())) <= 80


def test_ratios_are_taken_within_each_round():
    values = {"a": (2, 30, 4), "a@base": (4, 60, 8), "b": (1, 10, 4)}
    summary = report.summarize({name: [*map(result, each)] for name, each in values.items()}, "b")
    assert summary["a"]["cpu_us"] == 4
    assert summary["a"]["ratios"]["b"]["cpu_us"] == [1.5, 2, 2.5]
    assert summary["a"]["ratios"]["a@base"]["p99_us"] == [0.5, 0.5, 0.5]
    assert summary["b"]["ratios"] == {}


async def test_turns_alternate_and_only_losses_are_kept_from_the_warm_up(monkeypatch):
    monkeypatch.setattr(run, "PAUSE_S", 0)
    order = []

    async def turn(cluster):
        order.append(cluster)
        return result(len(order), lost=len(order) == 1)

    turns = await run.take_turns({"a": "A", "b": "B"}, turn, 2)
    assert "".join(order) == "ABBAAB"
    assert turns == {"a": [result(4, lost=1), result(5)], "b": [result(3), result(6)]}


async def test_baseline_process_imports_its_own_checkout(tmp_path):
    (tmp_path / "plumtree_quic").mkdir()
    (tmp_path / "plumtree_quic/__init__.py").write_text("raise SystemExit(41)")
    system = run.System("old", "plumtree", checkout=tmp_path)
    with pytest.raises(SystemExit, match="status 41"):
        async with run.start(system, {"a": "worker"}):
            pass


@pytest.mark.parametrize("error", [CalledProcessError(1, "pip"), KeyboardInterrupt()])
def test_failed_install_is_repeated_on_the_next_run(tmp_path, monkeypatch, error):
    def install(command, **_):
        Path(command[-1], "bin").mkdir(parents=True, exist_ok=True)
        Path(command[-1], "bin/python").touch()
        raise error

    monkeypatch.setattr(run, "ENVIRONMENTS", tmp_path)
    monkeypatch.setattr(run.subprocess, "run", install)
    system = next(each for each in SYSTEMS.values() if each.package)
    for _ in range(2):
        with pytest.raises(type(error)):
            run.python_of(system)


def test_numbers_keep_at_least_two_significant_digits():
    assert [short(each) for each in (0.123, 1.23, 12.3, 99.6, 12_345.6)] == [
        "0.12",
        "1.2",
        "12.3",
        "100",
        "12,346",
    ]


def test_certificates_pass_the_strict_validation_of_python_3_13(tmp_path):
    keys.issue(tmp_path, ["a"])
    to_client, to_server = ssl.MemoryBIO(), ssl.MemoryBIO()

    def connection(protocol, *bios, **options):
        context = ssl.SSLContext(protocol)
        context.verify_mode = ssl.CERT_REQUIRED
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        context.load_verify_locations(tmp_path / "ca.crt")
        context.load_cert_chain(tmp_path / "a.crt", tmp_path / "a.key")
        return context.wrap_bio(*bios, **options)

    client = connection(ssl.PROTOCOL_TLS_CLIENT, to_client, to_server, server_hostname="127.0.0.1")
    server = connection(ssl.PROTOCOL_TLS_SERVER, to_server, to_client, server_side=True)
    for side in (client, server) * 2:
        with contextlib.suppress(ssl.SSLWantReadError):
            side.do_handshake()
    assert client.getpeercert()
    assert server.getpeercert()


@pytest.mark.parametrize("module", servers.CONFIGS)
async def test_broker_that_fails_to_start_is_reported_with_its_log(module, tmp_path, monkeypatch):
    broker = tmp_path / servers.EXECUTABLES[module]
    broker.write_text("#!/bin/sh\necho bad configuration >&2\nexit 1\n")
    broker.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(SystemExit, match="did not start:\nbad configuration"):
        async with servers.server(module, tmp_path):
            pass
