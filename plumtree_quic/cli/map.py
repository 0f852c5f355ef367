"""`plumtree-quic map`: reads and changes a shared map through a running node."""

import contextlib
import json
import sys
from collections.abc import Iterator
from pathlib import Path

import click

from plumtree_quic.admin.control_client import send_request, socket_path
from plumtree_quic.cli.control import escape_payload, read_message, state_dir_option
from plumtree_quic.cli.map_import import read_values
from plumtree_quic.client.blocking import Client
from plumtree_quic.client.maps import ClientMap
from plumtree_quic.errors import PlumtreeError, quote


@contextlib.contextmanager
def _open(state_dir: str, name: str) -> Iterator[ClientMap[bytes]]:
    # A client would wait for a node to appear, but a command should fail at once.
    send_request(socket_path(state_dir), {"op": "peers"})
    with Client(state_dir) as client:
        shared = client.shared_map(name)
        shared.ready(timeout=10.0)
        yield shared


@click.group("map")
def map_group() -> None:
    """Read and change a shared map through a running node.

    The node must have opened the map, for example with `node --map NAME`. Commands wait up to 10 s
    for it to be loaded.
    """


@map_group.command()
@state_dir_option
@click.argument("name")
@click.argument("key")
def get(state_dir: str, name: str, key: str) -> None:
    """Print the value of KEY. Exits with 1 if it is not set."""
    with _open(state_dir, name) as shared:
        value = shared.get(key)
    if value is None:
        raise PlumtreeError(f"key {quote(key)} is not set")
    if sys.stdout.isatty():
        click.echo("\n".join(map(escape_payload, value.removesuffix(b"\n").split(b"\n"))))
    else:
        click.echo(value, nl=False)


@map_group.command()
@state_dir_option
@click.argument("name")
@click.argument("key")
@click.argument("value", required=False)
def put(state_dir: str, name: str, key: str, value: str | None) -> None:
    """Set KEY to VALUE. Reads stdin if VALUE is omitted or '-'."""
    with _open(state_dir, name) as shared:
        shared.put(key, read_message(value))


@map_group.command()
@state_dir_option
@click.argument("name")
@click.argument("key")
def delete(state_dir: str, name: str, key: str) -> None:
    """Delete KEY, whether or not it is set."""
    with _open(state_dir, name) as shared:
        shared.delete(key)


@map_group.command("list")
@state_dir_option
@click.argument("name")
def list_keys(state_dir: str, name: str) -> None:
    """Print the keys, one per line."""
    with _open(state_dir, name) as shared:
        for key in shared.snapshot():
            click.echo(key)


@map_group.command()
@state_dir_option
@click.argument("name")
@click.argument("pattern", default="**")
def watch(state_dir: str, name: str, pattern: str) -> None:
    """Print the keys that match PATTERN and their values, then each change."""
    with contextlib.suppress(KeyboardInterrupt), _open(state_dir, name) as shared:
        for key, value in shared.watch(pattern):
            click.echo(f"{key} deleted" if value is None else f"{key} = {escape_payload(value)}")


@map_group.command()
@state_dir_option
@click.argument("name")
def export(state_dir: str, name: str) -> None:
    """Print the map as a JSON object that `import` restores exactly."""
    with _open(state_dir, name) as shared:
        values = shared.snapshot()
    texts = {key: value.decode(errors="surrogateescape") for key, value in values.items()}
    click.echo(json.dumps(texts, indent=2))


@map_group.command("import")
@state_dir_option
@click.argument("name")
@click.argument("file", type=click.Path(path_type=Path))
def import_file(state_dir: str, name: str, file: Path) -> None:
    """Set the keys in a JSON or TOML file, and keep all others.

    Strings are stored as UTF-8, and other values as JSON. TOML tables become dotted keys. If the
    file is invalid, nothing is changed.
    """
    values = read_values(file)
    with _open(state_dir, name) as shared:
        shared.put_many(values)
    click.echo(f"keys imported: {len(values):,}")
