"""Headless Chromium, driven over the DevTools protocol. It can reach only 127.0.0.1.

Methods and events: https://chromedevtools.github.io/devtools-protocol/
"""

import asyncio
import base64
import contextlib
import itertools
import shutil

import aiohttp

from tests.rigs.waiting import WAIT_S, until

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser")

FLAGS = (
    "--headless=new",
    # Chromium's sandbox does not work as root, and the only page it opens is ours.
    "--no-sandbox",
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--no-first-run",
    "--remote-debugging-port=0",
    "--host-resolver-rules=MAP * ~NOTFOUND , EXCLUDE 127.0.0.1",
    "--lang=en",
)


class Tab:
    """A browser tab. `problems` collects its console messages and uncaught exceptions."""

    def __init__(self, socket):
        self._socket = socket
        self._ids = itertools.count(1)
        self._pending = {}
        self.problems = []
        self._reader = asyncio.create_task(self._read())

    async def _read(self):
        async for message in self._socket:
            reply = message.json()
            if "id" in reply:
                self._pending.pop(reply["id"]).set_result(reply)
            elif reply["method"] == "Runtime.exceptionThrown":
                self.problems.append(reply["params"]["exceptionDetails"])
            elif reply["method"] in ("Log.entryAdded", "Runtime.consoleAPICalled"):
                self.problems.append(reply["params"])

    async def call(self, method, **params):
        number = next(self._ids)
        self._pending[number] = asyncio.get_running_loop().create_future()
        await self._socket.send_json({"id": number, "method": method, "params": params})
        async with asyncio.timeout(WAIT_S):
            reply = await self._pending[number]
        assert "error" not in reply, reply
        return reply["result"]

    async def show(self, url, *, width=1280, height=900, dark=False):
        """Load `url` in a window of this size."""
        await self.resize(width, height)
        await self.set_theme(dark=dark)
        await self.call("Page.navigate", url=url)

    async def set_theme(self, *, dark):
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        await self.call("Emulation.setEmulatedMedia", features=[scheme])

    async def resize(self, width, height):
        await self.call(
            "Emulation.setDeviceMetricsOverride",
            width=width,
            height=height,
            deviceScaleFactor=1,
            mobile=width < 600,
        )

    async def value(self, expression):
        """Evaluate a JavaScript expression. Returns None if it throws."""
        reply = await self.call("Runtime.evaluate", expression=expression, returnByValue=True)
        return reply["result"].get("value") if "exceptionDetails" not in reply else None

    async def wait_for(self, expression):
        """Wait until a JavaScript expression is true."""
        async with asyncio.timeout(WAIT_S):
            while not await self.value(f"Boolean({expression})"):
                await asyncio.sleep(0.05)

    async def screenshot(self, path, clip=None):
        """Save the whole page, or its top left `clip` (width, height), as a PNG file."""
        options = {"captureBeyondViewport": True}
        if clip is not None:
            options["clip"] = {"x": 0, "y": 0, "width": clip[0], "height": clip[1], "scale": 1}
        reply = await self.call("Page.captureScreenshot", **options)
        path.write_bytes(base64.b64decode(reply["data"]))

    async def screenshot_window(self, path):
        """Save the visible part of the page as a PNG file."""
        reply = await self.call("Page.captureScreenshot")
        path.write_bytes(base64.b64decode(reply["data"]))


@contextlib.asynccontextmanager
async def browser(folder):
    """Start a browser with its profile in `folder`, and yield its tab."""
    process = await asyncio.create_subprocess_exec(
        CHROMIUM,
        *FLAGS,
        f"--user-data-dir={folder}",
        "about:blank",
        stdout=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.DEVNULL,
    )
    try:
        port_file = folder / "DevToolsActivePort"
        await until(lambda: port_file.exists() and port_file.read_text().count("\n"))
        port = port_file.read_text().split()[0]
        async with aiohttp.ClientSession() as session:
            async with session.get(f"http://127.0.0.1:{port}/json/list") as response:
                page = next(each for each in await response.json() if each["type"] == "page")
            address = page["webSocketDebuggerUrl"]
            async with session.ws_connect(address, max_msg_size=0) as socket:
                tab = Tab(socket)
                for domain in ("Page", "Runtime", "Log"):
                    await tab.call(f"{domain}.enable")
                yield tab
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.terminate()
        await process.wait()
