"""`plumtree-quic map`: reads and changes a shared map through a running node."""

import contextlib
import sys
import time
from collections.abc import Iterator

import click

from plumtree_quic.admin.control_client import send_request
from plumtree_quic.admin.instances import first_socket
from plumtree_quic.cli.control import escape_payload, read_message, state_dir_option
from plumtree_quic.cli.map_import import format_values, read_values
from plumtree_quic.client.blocking import Client
from plumtree_quic.client.maps import ClientMap, write_batch
from plumtree_quic.errors import PlumtreeError, quote


@contextlib.contextmanager
def _open(state_dir: str, name: str) -> Iterator[ClientMap[bytes]]:
    # A client would wait for a node to appear, but a command should fail at once.
    send_request(first_socket(state_dir), {"op": "peers"})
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
@click.option("--long", "is_long", is_flag=True, help="Also show when and by whom each was set.")
@click.argument("name")
def list_keys(state_dir: str, name: str, is_long: bool) -> None:
    """Print the keys, one per line.

    With --long, each line has the time (UTC), the author and the key, separated by tabs. '-' stands
    for an unknown author, or for the time of a default.
    """
    with _open(state_dir, name) as shared:
        for key in shared.snapshot():
            if not is_long:
                click.echo(key)
            elif (entry := shared.entry(key)) is not None:
                when = entry.time and time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(entry.time))
                click.echo(f"{when or '-'}\t{entry.author or '-'}\t{key}")


@map_group.command()
@state_dir_option
@click.argument("name")
@click.argument("keys", metavar="[KEY]...", nargs=-1)
def rewrite(state_dir: str, name: str, keys: tuple[str, ...]) -> None:
    """Make this node the author of each KEY, without changing its value or time.

    The default is all keys, including deleted ones. In a private map, they also get the readers
    that this node's policy allows now. Use it when the author is gone or may no longer write.
    """
    with _open(state_dir, name) as shared:
        count = write_batch(shared, dict.fromkeys(keys, b""), "rewrite")
    click.echo(f"keys rewritten: {count:,}")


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
    """Print the map as a JSON object from which `import` restores the exact values.

    Values are strings, or {"$base64": "..."} if they are not UTF-8.
    """
    with _open(state_dir, name) as shared:
        click.echo(format_values(shared.snapshot()))


@map_group.command("import")
@state_dir_option
@click.option("--replace", is_flag=True, help="Also delete the keys that are not in the file.")
@click.option(
    "--typed", is_flag=True, help="Store strings as JSON, for typed readers. Not for exports."
)
@click.argument("name")
@click.argument("file", type=click.Path(allow_dash=True))
def import_file(state_dir: str, name: str, file: str, replace: bool, typed: bool) -> None:
    """Set all of the keys in a JSON or TOML file, or none. Reads stdin if FILE is '-'.

    Strings are stored as UTF-8, and other values as JSON. If the node opened the map with a type
    that rejects a string in that form, it is stored as JSON too. TOML tables become dotted keys.
    Other members see the keys change one by one.
    """
    values, texts = read_values(file, as_json=typed, allow_blank=not replace)
    with _open(state_dir, name) as shared:
        count = write_batch(shared, values, "replace" if replace else "put", texts)
    deleted = f", deleted: {count - len(values):,}" if replace else ""
    click.echo(f"keys imported: {len(values):,}{deleted}")
