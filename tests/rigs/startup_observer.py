"""Starts a node from the environment, and prints what ran on its event loop meanwhile, as JSON.

Imports happen once per process, so each scenario needs a new one. The arguments select features.
"""

import asyncio
import json
import os
import sys
import threading

import uvloop

from plumtree_quic import Node

FEATURES = set(sys.argv[1:])
on_loop, elsewhere = [], []
is_recording = False


def record(step):
    if is_recording:
        (on_loop if threading.current_thread() is threading.main_thread() else elsewhere).append(
            step
        )


class ImportRecorder:
    def find_spec(self, name, _path, _target=None):
        record(f"import {name}")


def audit(event, arguments):
    if event == "open" and isinstance(arguments[0], str | os.PathLike):
        # Opening a directory or a missing file transfers no data.
        if arguments[2] & os.O_CREAT or os.path.isfile(arguments[0]):
            record(f"open {os.path.basename(arguments[0])}")
    elif event == "socket.bind" and arguments[1][0] == "localhost":
        record("resolve localhost")
    elif event in ("socket.getaddrinfo", "sqlite3.connect", "subprocess.Popen", "time.sleep"):
        record(event)


def profile(frame, event, function):
    if event == "c_call" and function.__name__ in ("fsync", "getgrnam"):
        record(function.__name__)
    elif event == "call" and frame.f_code.co_name in ("self_test", "run_self_test"):
        record(frame.f_code.co_name)


def make_node():
    tracer = None
    if "tracer" in FEATURES:
        from opentelemetry.sdk.trace import TracerProvider

        tracer = TracerProvider().get_tracer("test")
    node = Node.from_env(tracer=tracer)

    @node.handler("echo")
    async def echo(request):
        return request.payload

    if "group" in FEATURES:

        @node.subscriber("jobs", group="workers", durable=True)
        async def work(_message):
            pass

    return node, node.shared_map("flags") if "map" in FEATURES else None


async def main(node, flags):
    global is_recording
    is_recording = True
    async with node.lifespan(None) if "lifespan" in FEATURES else node:
        # Let the node's background tasks take their first steps.
        for _ in range(10):
            await asyncio.sleep(0)
        is_recording = False
        sys.setprofile(None)
        if flags is not None:
            await flags.ready()
            await flags.put("key", b"value")
        if "group" in FEATURES:
            await (await node.broadcast(b"job", "jobs")).accepted_by("workers", timeout=120)


if __name__ == "__main__":
    run = uvloop.run if "uvloop" in FEATURES else asyncio.run
    application = make_node()
    sys.meta_path.insert(0, ImportRecorder())
    sys.addaudithook(audit)
    sys.setprofile(profile)
    threading.setprofile(profile)
    run(main(*application))
    print(json.dumps({"on_loop": on_loop, "elsewhere": elsewhere}))
