"""`request`: asks the handlers of members through a running node."""

import base64
import sys

import click

from plumtree_quic.admin.control_client import ANSWER_S, ask, socket_path
from plumtree_quic.cli.control import escaped, read_message, with_headers, with_state_dir
from plumtree_quic.cli.flags import seconds
from plumtree_quic.cli.names import find_member
from plumtree_quic.errors import LinkError, PlumtreeError
from plumtree_quic.wire import CALL_SECONDS_MAX, check_handler_name


@click.command()
@with_state_dir
@click.option("--handler", required=True, metavar="NAME", help="The name of the handler.")
@click.option(
    "--to",
    "member",
    metavar="MEMBER",
    help="Ask this member: its identity, or the last part of it. Default: any member.",
)
@click.option("--all", "is_all", is_flag=True, help="Ask all members that have the handler.")
@click.option(
    "--timeout",
    "timeout_s",
    type=seconds(0.001, CALL_SECONDS_MAX),
    default="10s",
    show_default=True,
    metavar="DURATION",
    help="Give up after this time.",
)
@with_headers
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
    """Send MESSAGE to a handler, and print its reply. The message is standard input if it is
    missing or '-'.

    Exits with 1 if no member has answered. With --all, each line has a member and its reply. On a
    terminal, and with --all, control characters are escaped. Members that have not answered are
    named on standard error. So is, on a terminal, the member that the node chose.
    """
    if member is not None and is_all:
        raise click.UsageError("--to asks one member, and --all asks all: give one of them")
    check_handler_name(handler)
    path = socket_path(state_dir)
    if member is not None:
        member = find_member(path, member)
    payload = read_message(message)
    question = {
        "op": "request",
        "handler": handler,
        "to": member,
        "all": is_all,
        "timeout": timeout_s,
        "headers": headers,
        "bytes": len(payload),
    }
    answer = ask(path, question, payload, patience_s=timeout_s + ANSWER_S)
    if not is_all:
        reply = base64.b64decode(answer["payload"])
        if sys.stdout.isatty():
            if "origin" in answer:
                click.echo(f"from {answer['origin']}:", err=True)
            for line in reply.removesuffix(b"\n").split(b"\n"):
                click.echo(escaped(line))
        else:
            sys.stdout.buffer.write(reply)
        sys.stdout.flush()
        return
    for each in answer["replies"]:
        if "error" in each:
            click.echo(f"{each['origin']}: {each['error']}", err=True)
        else:
            click.echo(f"{each['origin']} {escaped(base64.b64decode(each['payload']))}")
    if not answer["replies"]:
        raise LinkError(f"no living member has a handler {handler!r}")
    if all("error" in each for each in answer["replies"]):
        raise PlumtreeError(f"none of {len(answer['replies'])} members has answered")
