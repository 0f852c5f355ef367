"""A minimal HTTP client. Real clients would correct the mistakes that tests make on purpose."""

import asyncio
import json

import attrs


@attrs.frozen
class Response:
    status: int
    headers: dict[str, str]
    body: bytes

    def json(self):
        return json.loads(self.body)


async def http_request(address, path, method="GET", hosts=None, accept=""):
    """Send a request. `hosts` lists the Host headers; the default is `address`, as in a browser."""
    lines = [f"{method} {path} HTTP/1.1"]
    lines += [f"Host: {host}" for host in ([address] if hosts is None else hosts)]
    lines += [f"Accept: {accept}"] if accept else []
    return parse(await send(address, "\r\n".join(lines).encode() + b"\r\n\r\n"))


async def send(address, raw):
    """Send raw bytes, and return everything received until the server closes the connection."""
    host, _, port = address.rpartition(":")
    reader, writer = await asyncio.open_connection(host.strip("[]"), int(port))
    try:
        writer.write(raw)
        return await reader.read()
    finally:
        writer.close()


def parse(raw):
    head, _, body = raw.partition(b"\r\n\r\n")
    status, *lines = head.decode().split("\r\n")
    headers = dict(line.split(": ", 1) for line in lines)
    return Response(int(status.split()[1]), headers, body)
