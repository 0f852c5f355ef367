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
tls {{ cert_file: "server.crt", key_file: "server.key", ca_file: "ca.crt", verify: true }}
"""
CONFIGS = {
    "nats": NATS_CONFIG,
    "jetstream": NATS_CONFIG + 'jetstream {{ store_dir: "." }}\n',
    "redis": """\
bind 127.0.0.1
port 0
tls-port {port}
tls-cert-file server.crt
tls-key-file server.key
tls-ca-cert-file ca.crt
tls-auth-clients yes
client-output-buffer-limit pubsub 0 0 0
save ""
""",
}
EXECUTABLES = {"nats": "nats-server", "jetstream": "nats-server", "redis": "redis-server"}


@contextlib.asynccontextmanager
async def server(module: str, directory: Path) -> AsyncIterator[tuple[dict[str, Process], dict]]:
    """Run the system's broker, if it has one. Yield it by name, and the options for members.

    `directory` holds the certificates, and receives the broker's configuration and log.
    """
    if module not in CONFIGS:
        yield {}, {}
        return
    name = EXECUTABLES[module]
    # Debian installs nats-server in /usr/sbin, which is not in an ordinary user's PATH.
    executable = shutil.which(name, path=os.pathsep.join([*os.get_exec_path(), "/usr/sbin"]))
    if executable is None:
        raise SystemExit(f"error: {name} not found (Debian: apt install {name})")
    port = _free_port()
    config = directory / "server.conf"
    log = directory / "server.log"
    config.write_text(CONFIGS[module].format(port=port))
    arguments = ("--config", config) if name == "nats-server" else (config,)
    with log.open("w") as output:
        process = await asyncio.create_subprocess_exec(
            executable, *arguments, cwd=directory, stdout=output, stderr=output
        )
    try:
        async with asyncio.timeout(START_TIMEOUT_S):
            while not any(line in log.read_text() for line in READY_LINES):
                if process.returncode is not None:
                    raise SystemExit(f"error: {name} did not start:\n{log.read_text()}")
                await asyncio.sleep(0.05)
        yield {name: process}, {"server": f"127.0.0.1:{port}"}
    finally:
        if process.returncode is None:
            process.terminate()
            await process.wait()


def _free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]
