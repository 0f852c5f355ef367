"""The brokers of the compared systems. Each listens on 127.0.0.1 and requires mutual TLS."""

import asyncio
import contextlib
import os
import shutil
import socket
from asyncio.subprocess import Process
from collections.abc import AsyncIterator
from pathlib import Path

START_TIMEOUT_S = 10.0
READY_LINES = ("Server is ready", "Ready to accept connections")  # of NATS and of Redis

# By default, both brokers disconnect a subscriber that falls behind, so their limits are lifted.
NATS_CONFIG = """\
listen: "127.0.0.1:{port}"
max_pending: 4GB
max_payload: 8MB
tls {{ cert_file: "server.crt", key_file: "server.key", ca_file: "ca.crt", verify: true }}
"""
# `sync_interval` needs nats-server 2.10 or later.
CLUSTER_CONFIG = (
    NATS_CONFIG
    + """\
server_name: {name}
jetstream {{ store_dir: "{name}"{sync} }}
cluster {{
  name: compared
  listen: "127.0.0.1:{route_port}"
  routes: [{routes}]
  {route_tls}
}}
"""
)
ROUTE_TLS = 'tls { cert_file: "server.crt", key_file: "server.key", ca_file: "ca.crt" }'
REDIS_CONFIG = """\
bind 127.0.0.1
port 0
tls-port {port}
tls-cert-file server.crt
tls-key-file server.key
tls-ca-cert-file ca.crt
tls-auth-clients yes
client-output-buffer-limit pubsub 0 0 0
save ""
"""
CONFIGS = {
    "nats": NATS_CONFIG,
    "jetstream": NATS_CONFIG + 'jetstream {{ store_dir: "." }}\n',
    "redis": REDIS_CONFIG,
    "redis-fsync": REDIS_CONFIG + "appendonly yes\nappendfsync always\n",
}
EXECUTABLES = {
    "nats": "nats-server",
    "jetstream": "nats-server",
    "redis": "redis-server",
    "redis-fsync": "redis-server",
}


@contextlib.asynccontextmanager
async def server(module: str, directory: Path) -> AsyncIterator[tuple[dict[str, Process], dict]]:
    """Run the system's broker, if it has one. Yield it by name, and the options for members.

    `directory` holds the certificates, and receives the broker's configuration and log.
    """
    if module not in CONFIGS:
        yield {}, {}
        return
    name = EXECUTABLES[module]
    (port,) = free_ports(1)
    async with _broker(name, CONFIGS[module].format(port=port), directory / "server") as process:
        yield {name: process}, {"server": f"127.0.0.1:{port}"}


@contextlib.asynccontextmanager
async def jetstream_cluster(
    count: int, is_synced: bool, directory: Path, *, has_route_tls: bool = True
) -> AsyncIterator[tuple[dict[str, Process], dict]]:
    """Like `server`, for a cluster. With `is_synced`, every write waits for fsync."""
    ports = free_ports(2 * count)
    client_ports = {f"nats{number}": ports[number] for number in range(count)}
    route_ports = ports[count:]
    processes = {}
    async with contextlib.AsyncExitStack() as stack:
        for (name, port), route_port in zip(client_ports.items(), route_ports, strict=True):
            config = CLUSTER_CONFIG.format(
                name=name,
                port=port,
                route_port=route_port,
                routes=", ".join(f'"nats://127.0.0.1:{each}"' for each in route_ports),
                sync=", sync_interval: always" if is_synced else "",
                route_tls=ROUTE_TLS if has_route_tls else "",
            )
            broker = _broker("nats-server", config, directory / name)
            processes[name] = await stack.enter_async_context(broker)
        addresses = {name: f"127.0.0.1:{port}" for name, port in client_ports.items()}
        yield processes, {"server": addresses["nats0"], "servers": addresses}


@contextlib.asynccontextmanager
async def _broker(name: str, config_text: str, stem: Path) -> AsyncIterator[Process]:
    """Run the program `name`, with the files STEM.conf and STEM.log."""
    # Debian installs nats-server in /usr/sbin, which is not in an ordinary user's PATH.
    executable = shutil.which(name, path=os.pathsep.join([*os.get_exec_path(), "/usr/sbin"]))
    if executable is None:
        raise SystemExit(f"error: {name} not found (Debian: apt install {name})")
    config = stem.with_suffix(".conf")
    log = stem.with_suffix(".log")
    config.write_text(config_text)
    arguments = ("--config", config) if name == "nats-server" else (config,)
    with log.open("w") as output:
        process = await asyncio.create_subprocess_exec(
            executable, *arguments, cwd=stem.parent, stdout=output, stderr=output
        )
    try:
        async with asyncio.timeout(START_TIMEOUT_S):
            while not any(line in log.read_text() for line in READY_LINES):
                if process.returncode is not None:
                    raise SystemExit(f"error: {name} did not start:\n{log.read_text()}")
                await asyncio.sleep(0.05)
        yield process
    finally:
        if process.returncode is None:
            process.terminate()
            await process.wait()


def free_ports(count: int) -> list[int]:
    with contextlib.ExitStack() as stack:
        probes = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [probe.getsockname()[1] for probe in probes]
