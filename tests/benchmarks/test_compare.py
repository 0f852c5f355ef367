"""The output, certificates and virtual environments of benchmarks/compare."""

import contextlib
import ssl
from pathlib import Path
from subprocess import CalledProcessError

import pytest
from rich.console import Console

from benchmarks.compare import keys, run, servers
from benchmarks.compare.__main__ import CASES, SYSTEMS, short, table


def test_table_of_all_systems_fits_in_80_columns():
    console = Console(width=80, record=True, quiet=True)
    results = {name: [99_999.4] * len(CASES) for name in SYSTEMS}
    rendered = table("CPU per delivery, µs", results, lambda _, value: short(value))
    assert console.measure(rendered).minimum <= 80
    assert console.measure(rendered).maximum <= 80


@pytest.mark.parametrize("error", [CalledProcessError(1, "pip"), KeyboardInterrupt()])
def test_failed_install_leaves_no_partial_environment(tmp_path, monkeypatch, error):
    def install(command, **_):
        Path(command[-1], "bin").mkdir(parents=True)
        Path(command[-1], "bin/python").touch()
        raise error

    monkeypatch.setattr(run, "ENVIRONMENTS", tmp_path)
    monkeypatch.setattr(run.subprocess, "run", install)
    system = next(each for each in SYSTEMS.values() if each.package)
    with pytest.raises(type(error)):
        run.python_of(system)
    assert list(tmp_path.iterdir()) == []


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
    broker = tmp_path / f"{module}-server"
    broker.write_text("#!/bin/sh\necho bad configuration >&2\nexit 1\n")
    broker.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(SystemExit, match="did not start:\nbad configuration"):
        async with servers.server(module, tmp_path):
            pass
