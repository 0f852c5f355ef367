"""`plumtree-quic request`: sends an RPC request through a running node."""

import base64
import sys

import click

from plumtree_quic.admin.control_client import RESPONSE_TIMEOUT_S, send_request
from plumtree_quic.admin.instances import first_socket
from plumtree_quic.cli.control import escape_payload, header_option, read_message, state_dir_option
from plumtree_quic.cli.flags import duration_between
from plumtree_quic.cli.names import find_member
from plumtree_quic.errors import LinkError, PlumtreeError
from plumtree_quic.wire import MAX_CALL_SECONDS, check_handler_name


@click.command()
@state_dir_option
@click.option("--handler", required=True, metavar="NAME", help="Handler to call.")
@click.option(
    "--to",
    "member",
    metavar="MEMBER",
    help="Member to call: a node ID, or just its last path segment. Default: any member.",
)
@click.option("--all", "is_all", is_flag=True, help="Call every member that has the handler.")
@click.option(
    "--timeout",
    "timeout_s",
    type=duration_between(0.001, MAX_CALL_SECONDS),
    default="10s",
    show_default=True,
    metavar="DURATION",
    help="How long to wait for replies.",
)
@header_option
@click.argument("message", required=False)
def request(
    state_dir: str,
    handler: str,
    member: str | None,
    is_all: bool,
    timeout_s: float,
    headers: dict[str, str],
    message: str | None,
) -> None:
    """Send MESSAGE as an RPC request to a handler and print the reply.

    Reads stdin if MESSAGE is omitted or '-'.

    With --all, each line shows a member and its reply, and failures go to stderr. Control
    characters are escaped if --all is given or stdout is a terminal. If stdout is a terminal and
    neither --to nor --all is given, the replying member's ID is printed to stderr. Exits with 1 if
    no member replies.
    """
    if member is not None and is_all:
        raise click.UsageError("--to and --all are mutually exclusive")
    check_handler_name(handler)
    socket_file = first_socket(state_dir)
    if member is not None:
        member = find_member(socket_file, member)
    payload = read_message(message)
    command = {
        "op": "request",
        "handler": handler,
        "to": member,
        "all": is_all,
        "timeout": timeout_s,
        "headers": headers,
        "bytes": len(payload),
    }
    response = send_request(socket_file, command, payload, timeout_s=timeout_s + RESPONSE_TIMEOUT_S)
    if not is_all:
        reply = base64.b64decode(response["payload"])
        if sys.stdout.isatty():
            if "origin" in response:
                click.echo(f"from {response['origin']}:", err=True)
            for line in reply.removesuffix(b"\n").split(b"\n"):
                click.echo(escape_payload(line))
        else:
            sys.stdout.buffer.write(reply)
        sys.stdout.flush()
        return
    for result in response["replies"]:
        if "error" in result:
            click.echo(f"{result['origin']}: {result['error']}", err=True)
        else:
            click.echo(f"{result['origin']} {escape_payload(base64.b64decode(result['payload']))}")
    if not response["replies"]:
        raise LinkError(f"no live member has a handler {handler!r}")
    if all("error" in result for result in response["replies"]):
        raise PlumtreeError(f"none of the {len(response['replies'])} members replied")
