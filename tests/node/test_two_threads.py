"""Nodes in different threads of one process share no unsafe state."""

import asyncio
import random
import threading
import time
import warnings
from concurrent.futures import ThreadPoolExecutor

import pytest

from plumtree_quic import BlockingNode, CompressionConfig, PlumtreeConfig
from plumtree_quic.security.pki import identity
from plumtree_quic.testing import run_in_virtual_time
from plumtree_quic.wire import bundles
from tests.rigs.nodes import quic
from tests.rigs.waiting import WAIT_S


def test_each_thread_has_its_own_zstd_contexts():
    def contexts():
        compressed, _ = bundles._compress(bytes(1_000), 3)
        assert bundles._decompress(compressed, 1_000) == bytes(1_000)
        return bundles._zstd.compressors[3], bundles._zstd.decompressor

    with ThreadPoolExecutor(1) as pool:
        theirs = pool.submit(contexts).result()
    assert contexts() == contexts()
    assert set(contexts()).isdisjoint(theirs)


@pytest.mark.slow
def test_two_blocking_nodes_exchange_compressed_messages(pki):
    config = PlumtreeConfig.lan(compression=CompressionConfig(enabled=True))
    rng = random.Random(1)
    words = [rng.randbytes(4).hex().encode() for _ in range(300)]
    payloads = [b" ".join(rng.choices(words, k=3_000)) for _ in range(200)]

    def exchange(node, subscription):
        for payload in payloads:
            node.broadcast(payload, "logs", timeout=WAIT_S)
            assert subscription.get(timeout=WAIT_S).payload == payload

    a, b = (BlockingNode(quic(pki, name), config, listen="127.0.0.1:0") for name in "ab")
    with a, b, ThreadPoolExecutor(2) as pool:
        subscriptions = [node.subscribe("logs", order="fifo") for node in (a, b)]
        b.join([a.address])
        a.wait_for_peers(1)
        list(pool.map(exchange, (a, b), subscriptions))


def test_virtual_time_outlasts_a_test_that_started_earlier_in_another_thread():
    real_monotonic = time.monotonic
    first_started = threading.Event()
    second_started = threading.Event()

    async def first():
        first_started.set()
        assert second_started.wait(WAIT_S)

    async def second(first_run):
        second_started.set()
        first_run.result(WAIT_S)
        started_at = time.monotonic()
        await asyncio.sleep(60)
        return time.monotonic() - started_at

    with ThreadPoolExecutor(1) as pool:
        first_run = pool.submit(run_in_virtual_time, first())
        assert first_started.wait(WAIT_S)
        assert run_in_virtual_time(second(first_run)) == pytest.approx(60, abs=1)
    assert time.monotonic is real_monotonic


def test_parsing_certificates_in_two_threads_restores_the_warning_filters(pki, monkeypatch):
    der = pki.node("a").der
    load = identity.x509.load_der_x509_certificate
    first_entered = threading.Event()
    second_entered = threading.Event()

    def load_slowly(data):
        if first_entered.is_set():
            second_entered.set()
            first_run.result(WAIT_S)
        else:
            first_entered.set()
            second_entered.wait(0.2)  # times out, unless the two overlap
        return load(data)

    monkeypatch.setattr(identity.x509, "load_der_x509_certificate", load_slowly)
    filters = list(warnings.filters)
    with ThreadPoolExecutor(1) as pool:
        first_run = pool.submit(identity.parse_certificates, [der])
        assert first_entered.wait(WAIT_S)
        identity.parse_certificates([der])
    assert warnings.filters == filters
