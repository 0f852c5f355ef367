"""A real Prometheus server on loopback."""

import asyncio
import contextlib
import json
import socket
from pathlib import Path
from urllib.parse import urlencode

import attrs

from tests.rigs.http import parse, send
from tests.rigs.relay import free_port
from tests.rigs.waiting import SPARE_HOST, WAIT_S


@attrs.frozen
class Server:
    address: str

    async def get(self, path):
        return parse(await send(self.address, f"GET {path} HTTP/1.0\r\n\r\n".encode()))

    async def query(self, expression):
        response = await self.get(f"/api/v1/query?{urlencode({'query': expression})}")
        assert response.status == 200, (expression, response.body)
        return response.json()["data"]["result"]

    async def until(self, expression):
        """Wait until the expression has a result."""
        async with asyncio.timeout(WAIT_S):
            while not await self.query(expression):
                await asyncio.sleep(0.3)

    async def rule_problems(self):
        """Describe the rules whose last evaluation did not succeed."""
        groups = (await self.get("/api/v1/rules")).json()["data"]["groups"]
        assert groups, "no rules are loaded"
        return [
            f"cannot evaluate {rule['name']}: {rule.get('lastError')}"
            for group in groups
            for rule in group["rules"]
            if rule["health"] != "ok"
        ]


@contextlib.asynccontextmanager
async def prometheus(folder, targets, *, rules=None, host=SPARE_HOST):
    """Yield a server that scrapes the job "plumtree", and evaluates `rules`, every second.

    `targets` is a list of addresses, or the path of a file for service discovery.
    """
    job = {"job_name": "plumtree"}
    if isinstance(targets, Path):
        job["file_sd_configs"] = [{"files": [str(targets)], "refresh_interval": "1s"}]
    else:
        job["static_configs"] = [{"targets": targets}]
    config = {
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": [str(rules)] if rules else [],
        "scrape_configs": [job],
    }
    (folder / "prometheus.yml").write_text(json.dumps(config))
    server = Server(f"{host}:{free_port(host, socket.SOCK_STREAM)}")
    process = await asyncio.create_subprocess_exec(
        "prometheus",
        # Debian's defaults are the system's own configuration and data.
        f"--config.file={folder / 'prometheus.yml'}",
        f"--storage.tsdb.path={folder / 'prometheus'}",
        f"--web.listen-address={server.address}",
        "--log.level=warn",
    )
    try:
        async with asyncio.timeout(WAIT_S):
            while True:
                with contextlib.suppress(OSError):
                    if (await server.get("/-/ready")).status == 200:
                        break
                await asyncio.sleep(0.1)
        yield server
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()
