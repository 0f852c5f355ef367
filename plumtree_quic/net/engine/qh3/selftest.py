"""Tests in memory whether the installed core of qh3 does what engine.py needs.

Two connections exchange data on two lanes while every seventh packet is lost, update their keys and
close. So they use everything of the core's private API that engine.py uses.
"""

import os
from collections.abc import Callable
from typing import Any

from aioquic.buffer import Buffer
from aioquic.quic.packet import pull_quic_header

from plumtree_quic.net.engine import (
    Carriage,
    EngineFailed,
    EngineSettings,
    HandshakeCompleted,
    HandshakePolicy,
    StreamDataReceived,
)
from plumtree_quic.net.engine.aioquic import accept, dial
from plumtree_quic.net.engine.qh3.engine import CoreEngine
from plumtree_quic.net.engine.selftest import throwaway

_DIALLER, _ACCEPTOR = ("192.0.2.1", 1), ("192.0.2.2", 2)
_LOST_EVERY = 7
_ROUNDS_MAX = 3_000
_CODE = 0x15


def fault() -> str:
    """Return what this core does wrong, or an empty string. Takes some milliseconds."""
    try:
        return _Trial().run()
    except Exception as error:
        return f"{type(error).__name__}: {error}"[:200]


class _Trial:
    """A conversation of two connections in virtual time."""

    def __init__(self) -> None:
        ours, theirs = map(HandshakePolicy, throwaway("a", "b"))
        settings = EngineSettings()

        def choose(*_: object) -> Carriage:
            return Carriage("qh3", 1_200, 1_452)

        self._dialler: Any = dial(ours, settings=settings, choose=choose)
        self._accept: Callable[[bytes], Any] = lambda cid: accept(
            theirs,
            settings=settings,
            original_destination_cid=cid,
            retry_source_cid=None,
            choose=choose,
        )
        self._acceptor: Any = None
        self._now = 0.0
        self._packets = 0
        self._is_lossy = False
        self._came: dict[int, bytearray] = {}

    def run(self) -> str:
        self._dialler.connect(_ACCEPTOR, self._now)
        if not self._until(lambda: self._is_up):
            return "no handshake was completed"
        if not isinstance(self._dialler, CoreEngine) or not isinstance(self._acceptor, CoreEngine):
            return "the core was not used"
        self._is_lossy = True
        for number in range(3):
            if wrong := self._exchange():
                return f"{wrong} in exchange {number + 1}"
            if {self._dialler.key_phase, self._acceptor.key_phase} != {number % 2}:
                return "keys are not updated"
            self._dialler.rekey()
        self._is_lossy = False
        self._dialler.close(_CODE, reason_phrase="done")
        if not self._until(lambda: self._acceptor.ended):
            return "a close did not arrive"
        event: Any = self._acceptor.close_event
        code = event.error_code
        return "" if code == _CODE else "a close code was changed"

    @property
    def _is_up(self) -> bool:
        return self._acceptor is not None and bool(self._acceptor.peer_id and self._dialler.peer_id)

    def _exchange(self) -> str:
        sent = {2: os.urandom(40_000), 6: os.urandom(9_000)}
        self._came = {stream: bytearray() for stream in sent}
        for stream, data in sent.items():
            self._dialler.send_stream_data(stream, data)
        came = self._came
        if not self._until(lambda: all(len(came[each]) >= len(sent[each]) for each in sent)):
            return "not all data came"
        return "" if came == sent else "other data came than was sent"

    def _until(self, is_done: Callable[[], bool]) -> bool:
        for _ in range(_ROUNDS_MAX):
            if is_done():
                return True
            self._now += 0.001
            self._step(self._dialler, _DIALLER)
            if self._acceptor is not None:
                self._acceptor = self._collect(self._acceptor)
                self._step(self._acceptor, _ACCEPTOR)
                self._dialler = self._collect(self._dialler)
        return False

    def _step(self, one: Any, address: tuple[str, int]) -> None:
        timer = one.get_timer()
        if timer is not None and timer <= self._now:
            one.handle_timer(self._now)
        for data, _ in one.datagrams_to_send(self._now):
            self._packets += 1
            if self._is_lossy and self._packets % _LOST_EVERY == 0:
                continue
            if self._acceptor is None:
                header = pull_quic_header(Buffer(data=data), host_cid_length=8)
                self._acceptor = self._accept(header.destination_cid)
            other = self._acceptor if one is self._dialler else self._dialler
            other.receive_datagram(data, address, self._now)

    def _collect(self, one: Any) -> Any:
        """Take the events of one side. Returns the engine that carries its packets now."""
        while (event := one.next_event()) is not None:
            if isinstance(event, StreamDataReceived):
                self._came[event.stream_id] += event.data
            elif isinstance(event, HandshakeCompleted):
                one = event.engine
        if isinstance(one, CoreEngine) and one._core.next_event() is not None:
            raise EngineFailed("has_events hides an event")
        return one
