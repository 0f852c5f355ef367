"""Sizes with units, in settings and options."""

import operator

import click
import pytest

from plumtree_quic import ConfigError, PlumtreeConfig
from plumtree_quic.cli.bench.cluster import cluster
from plumtree_quic.cli.flags import read_settings
from plumtree_quic.config.raw import parse_size


@pytest.mark.parametrize(
    ("text", "size"),
    [
        ("+1_000", 1000), ("7B", 7), ("7 bytes", 7), ("64kB", 64_000), ("1.001KB", 1001),
        (" 2 MiB ", 2 << 20), ("2Mi", 2 << 20), ("1.5GiB", 3 << 29), ("1TB", 10**12),
    ],
)  # fmt: skip
def test_size_is_exact(text, size):
    assert parse_size(text) == size


@pytest.mark.parametrize(
    "text", ["", "MiB", "2M", "2Mb", "-2MiB", "1.5", "0.1KiB", "2s", "1,5MB", "9" * 99 + "B"]
)
def test_ambiguous_or_malformed_size_is_rejected(text):
    with pytest.raises(ConfigError, match="is not a"):
        parse_size(text)


@pytest.mark.parametrize(
    ("path", "kibibytes"),
    [
        ("max_message_size", 2048), ("lane_window", 2048), ("group_max_bytes", 2048),
        ("storage.max_bytes", 65_536), ("bundle_bytes_max", 2), ("compression.min_payload_size", 2),
    ],
)  # fmt: skip
def test_every_size_takes_a_unit_from_every_source(path, kibibytes, tmp_path):
    text = f"{kibibytes}KiB"
    file = tmp_path / "node.toml"
    file.write_text(f'[plumtree]\n{path} = "{text}"')
    for config in (
        PlumtreeConfig.from_env({f"PLUMTREE_{path.upper().replace('.', '__')}": text}),
        PlumtreeConfig.from_env({"PLUMTREE_CONFIG": str(file)}),
        read_settings({"fields": [f"{path}={text}"]}, {}).config,
    ):
        assert operator.attrgetter(path)(config) == kibibytes << 10


def test_benchmark_size_takes_a_unit():
    assert cluster.make_context("cluster", ["--size=2KiB"]).params["size"] == 2048
    for text in ("7B", "2M"):
        with pytest.raises(click.BadParameter):
            cluster.make_context("cluster", [f"--size={text}"])
