"""Some of these tests run on both packet engines."""

from tests.rigs.node_engines import packet_engine, pytest_generate_tests  # noqa: F401
