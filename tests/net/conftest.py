"""Runs each test on both packet engines, unless it is marked `aioquic`."""

import pytest

from tests.rigs import engines

# aioquic runs the handshake under either engine, so the quick run skips the qh3 variant of these.
HANDSHAKE_MODULES = {
    "test_accept_policy",
    "test_client_hello",
    "test_handshake",
    "test_limit_logging",
    "test_transport_parameters",
}
SLOW_ON_QH3 = ["aioquic", pytest.param("qh3", marks=[engines.needs_qh3, pytest.mark.slow])]


def pytest_generate_tests(metafunc):
    if not metafunc.definition.get_closest_marker("aioquic"):
        is_handshake = metafunc.definition.path.stem in HANDSHAKE_MODULES
        variants = SLOW_ON_QH3 if is_handshake else engines.ON_BOTH
        metafunc.parametrize("packet_engine", variants, indirect=True)


@pytest.fixture(autouse=True)
def packet_engine(request, monkeypatch):
    """Select the packet engine for the test's connections."""
    monkeypatch.setattr(engines, "under_test", getattr(request, "param", "aioquic"))
