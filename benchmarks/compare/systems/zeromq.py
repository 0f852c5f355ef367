"""ZeroMQ: the publisher sends to each subscriber, encrypted and authenticated with CURVE."""

import asyncio
import contextlib
import threading
from pathlib import Path

import zmq
from zmq.auth import load_certificate
from zmq.auth.thread import ThreadAuthenticator

# High-water mark per subscriber. Beyond it, the publisher blocks instead of dropping messages.
QUEUE_MESSAGES = 10_000


class Member:
    def __init__(self, role, options, on_message):
        keys = Path(options["certs"])
        self._context = zmq.Context()
        self._is_publisher = role == "publisher"
        self._socket = self._context.socket(zmq.XPUB if self._is_publisher else zmq.SUB)
        own = load_certificate(keys / f"{options['name']}.key_secret")
        self._socket.curve_publickey, self._socket.curve_secretkey = own
        self._socket.sndhwm = self._socket.rcvhwm = QUEUE_MESSAGES
        self._keys = keys
        self._on_message = on_message
        self._address = options.get("address")

    async def start(self):
        if self._is_publisher:
            # Authenticate subscribers by key, as mutual TLS does.
            self._authenticator = ThreadAuthenticator(self._context)
            self._authenticator.start()
            self._authenticator.configure_curve(domain="*", location=str(self._keys))
            self._socket.curve_server = True
            self._socket.setsockopt(zmq.XPUB_NODROP, 1)
            self._socket.setsockopt(zmq.XPUB_VERBOSE, 1)
            return f"127.0.0.1:{self._socket.bind_to_random_port('tcp://127.0.0.1')}"
        self._socket.curve_serverkey = load_certificate(self._keys / "publisher.key")[0]
        self._socket.connect(f"tcp://{self._address}")
        self._socket.subscribe(b"")
        threading.Thread(target=self._read, daemon=True).start()
        return ""

    def _read(self):
        with contextlib.suppress(zmq.ContextTerminated):
            while True:
                self._on_message(self._socket.recv())

    async def settle(self, others):
        # XPUB receives one message for each subscription.
        for _ in range(others if self._is_publisher else 0):
            await asyncio.to_thread(self._socket.recv)

    async def send(self, payload):
        self._socket.send(payload)

    async def stop(self):
        if self._is_publisher:
            self._authenticator.stop()
            self._context.destroy(linger=0)
