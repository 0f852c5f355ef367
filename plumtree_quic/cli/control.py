"""`publish`, `subscribe`, `describe`, `reload`, `drain`, `leave`, `wait`: commands that make a
running node act.

cli/status.py and cli/top.py only look at one.
"""

import base64
import json
import sys
import time

import click

from plumtree_quic.admin.control_client import (
    ANSWER_S,
    CONDITIONS,
    NodeFrozen,
    ask,
    check_condition,
    socket_path,
    stream,
)
from plumtree_quic.admin.control_client import leave as end
from plumtree_quic.cli.flags import file_path
from plumtree_quic.config import parse_duration
from plumtree_quic.config.pattern_lint import lint_subscription
from plumtree_quic.errors import LinkError, MessageTooLarge, PlumtreeError, quote_name
from plumtree_quic.wire import MESSAGE_BYTES_MAX, pack_headers

# The time between two questions of a command that waits.
POLL_S = 0.1
# The shown digits of a certificate's SHA-256. They are enough to distinguish the CAs of a cluster.
SHA256_SHOWN = 16
# The longest time for draining: half of the largest shutdown_timeout.
DRAIN_S = 150.0

with_state_dir = click.option(
    "--state-dir",
    metavar="DIR",
    type=file_path,
    envvar="PLUMTREE_STATE_DIR",
    required=True,
    help="The running node's state directory (PLUMTREE_STATE_DIR).",
)
as_json = click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")


def read_pairs(_: click.Context, which: click.Parameter, values: tuple[str, ...]) -> dict[str, str]:
    """Read NAME=VALUE of an option or argument that may be repeated."""
    pairs: dict[str, str] = {}
    for number, each in enumerate(values, 1):
        name, equals, value = each.partition("=")
        if not equals or not name:
            like = (which.metavar or "NAME=VALUE").rstrip(".")
            # It may be a secret, so name only its position.
            raise click.BadParameter(f"entry {number} must be {like}", param=which)
        if name in pairs:
            raise click.BadParameter(f"{quote_name(name)!r} is given twice", param=which)
        pairs[name] = value
    return pairs


def _check_headers(
    context: click.Context, which: click.Parameter, values: tuple[str, ...]
) -> dict[str, str]:
    headers = read_pairs(context, which, values)
    pack_headers(headers)
    return headers


with_headers = click.option(
    "--header",
    "headers",
    metavar="NAME=VALUE",
    multiple=True,
    callback=_check_headers,
    help="A header of the message. May be repeated.",
)


def read_message(message: str | None) -> bytes:
    """Return the message of a command: its argument, or standard input for None and '-'."""
    if message is None or message == "-":
        if sys.stdin.isatty():
            click.echo("type the message; Ctrl-D on a line of its own sends it", err=True)
        # One byte more than allowed, so that an endless input is rejected without collecting all of
        # it.
        payload = sys.stdin.buffer.read(MESSAGE_BYTES_MAX + 1)
    else:
        payload = message.encode("utf-8", "surrogateescape")
    if len(payload) > MESSAGE_BYTES_MAX:
        raise MessageTooLarge(
            f"the message is longer than {MESSAGE_BYTES_MAX:,} bytes, the most that one can have; "
            "split it"
        )
    return payload


@click.command()
@with_state_dir
@click.option("--topic", default="", help="The topic, at most 255 bytes. Default: none.")
@with_headers
@as_json
@click.argument("message", required=False)
def publish(
    state_dir: str, topic: str, headers: dict[str, str], as_json: bool, message: str | None
) -> None:
    """Broadcast MESSAGE, or standard input if it is missing or '-'."""
    payload = read_message(message)
    request = {"op": "publish", "topic": topic, "headers": headers, "bytes": len(payload)}
    answer = ask(socket_path(state_dir), request, payload)
    click.echo(json.dumps(answer) if as_json else answer["id"])


@click.command()
@with_state_dir
@click.option(
    "--topic",
    "topics",
    multiple=True,
    help="Only this topic, or a pattern like 'orders.*'. May be repeated. Default: all.",
)
@click.option(
    "--count", type=click.IntRange(min=1), help="End after this many messages. Default: never."
)
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object a message.")
@click.option("--fifo", is_flag=True, help="Print each sender's messages in order, and the gaps.")
@click.option(
    "--since",
    "ago",
    metavar="DURATION",
    help="Also print stored messages of the last 30s, 10m, 2h ..., or all.",
)
@click.option("--own", is_flag=True, help="Also print what this node and its programs broadcast.")
def subscribe(
    state_dir: str,
    topics: tuple[str, ...],
    count: int | None,
    as_json: bool,
    fifo: bool,
    ago: str | None,
    own: bool,
) -> None:
    """Print the messages that come from other nodes from now on, until the node ends.

    With --count: exits with 1 if the node ends before that many have arrived.
    """
    received = 0
    order = "fifo" if fifo else "unordered"
    since = None
    if ago is not None:
        since = 0.0 if ago == "all" else max(0.0, time.time() - parse_duration(ago))
    for warning in lint_subscription(topics):
        click.echo(f"warning: {warning}", err=True)
    # Nodes of an older release take no list.
    wanted = topics if len(topics) > 1 else next(iter(topics), None)
    for message in stream(socket_path(state_dir), wanted, order, since, own):
        gap = message.get("gap")
        received += gap is None
        if as_json:
            click.echo(json.dumps(message))
        elif gap is not None:
            missing = f"{gap['first']} to {gap['last']} of {gap['origin']}/{gap['epoch']}"
            click.echo(f"gap: {missing} did not come in time", err=True)
        else:
            safe = escaped(base64.b64decode(message["payload"]))
            topic = f"[{message['topic']}] " if message.get("topic") else ""
            click.echo(f"{message['id']} {topic}{safe}")
        if count is not None and received >= count:
            return
    if count is not None:
        raise LinkError(f"the node ended after {received} of {count} messages")
    click.echo("the node ended", err=True)


@click.command()
@with_state_dir
@as_json
@click.argument("data", metavar="KEY=VALUE...", nargs=-1, required=True, callback=read_pairs)
def describe(state_dir: str, as_json: bool, data: dict[str, str]) -> None:
    """Let the node tell all other members something about itself, like version=1.4.

    `plumtree-quic members` shows it everywhere. Other keys stay as they are, and KEY= removes one.
    """
    changes = {key: value or None for key, value in data.items()}
    answer = ask(socket_path(state_dir), {"op": "describe", "data": changes})
    if as_json:
        click.echo(json.dumps(answer))


@click.command()
@with_state_dir
@as_json
def reload(state_dir: str, as_json: bool) -> None:
    """Let the node read its certificate, key, CA and revocation lists now.

    The node checks these files once a second by itself. This command reports the result. If they
    are unusable, it exits with 1 and says why, and the old ones stay in use.

    It prints the beginning of the SHA-256 of the certificate and the CAs in use. `plumtree-quic
    certs inspect` shows it of a file.
    """
    answer = ask(socket_path(state_dir), {"op": "reload"})
    if as_json:
        click.echo(json.dumps(answer))
    else:
        what = "reloaded" if answer["reloaded"] else "nothing new: the node has read these files"
        click.echo(f"{what}; the certificate in use ends {answer['not_after']}")
        if sha256 := answer.get("sha256"):  # a node of 0.1.0 does not tell
            click.echo(f"certificate in use: SHA-256 {sha256[:SHA256_SHOWN]}")
        for each in answer["cas"]:
            # A certificate may contain any text, also for a terminal.
            subject = ascii(each["subject"])[1:-1]
            click.echo(f"CA in use: {subject}, SHA-256 {each['sha256'][:SHA256_SHOWN]}")


@click.command()
@with_state_dir
@as_json
def drain(state_dir: str, as_json: bool) -> None:
    """Let the node reject new broadcasts and hand over the accepted ones. It stays a member.

    Ends when its peers have all messages. Exits with 1 if half of shutdown_timeout was not enough,
    or if the messages reached nobody, because no seed has let the node in. This cannot be undone:
    to broadcast again, restart the node.
    """
    path = socket_path(state_dir)
    done = ask(path, {"op": "drain"}, patience_s=ANSWER_S + DRAIN_S)["acknowledged"]
    if as_json:
        click.echo(json.dumps({"drained": done}))
    elif done:
        click.echo("drained")
    if not done:
        raise LinkError(
            "it takes no more broadcasts, but not all members have what it sent; "
            "`plumtree-quic status` shows whether it has joined, and which members are slow"
        )


@click.command()
@with_state_dir
@as_json
def leave(state_dir: str, as_json: bool) -> None:
    """Let the node drain, leave the cluster and end. Returns when it has ended."""
    gone = end(socket_path(state_dir))
    if as_json:
        click.echo(json.dumps({"left": gone}))
    elif gone:
        click.echo("left")
    if not gone:
        raise LinkError("the node still runs after its shutdown_timeout; look at its log")


@click.command()
@with_state_dir
@click.argument("condition", metavar="|".join(CONDITIONS))
@click.option(
    "--timeout",
    default="30s",
    show_default=True,
    help="Give up after this time: seconds, or 500ms, 2m ...",
)
@as_json
def wait(state_dir: str, condition: str, timeout: str, as_json: bool) -> None:
    """Wait until the node is healthy or ready, until its cluster has converged, or until it sees N
    other living members.

    Ready: /readyz reports success, so other services may use the node. Converged: the node has
    found its cluster, if it has seeds or knew members before its start, and not lost half of it; it
    has all links that it wants, suspects no member, knows every member that its neighbours know,
    and fetches no older messages.

    The node need not run yet. Exits with 1 and says what is missing when the time is over, or at
    once if the node's process is stopped.
    """
    check_condition(condition)
    path, began = socket_path(state_dir), time.monotonic()
    end_at, is_told = began + parse_duration(timeout), False
    while True:
        is_over = False
        try:
            # Do not wait for a process that stands still.
            left_s = max(1.0, end_at - time.monotonic())
            request = {"op": "lacks", "wanted": condition}
            lacks = ask(path, request, patience_s=min(ANSWER_S, left_s))["lacks"]
        except NodeFrozen as error:
            lacks, is_over = [str(error)], error.is_stopped
            if not is_over and not is_told:
                click.echo(f"still waiting: {error}", err=True)
                is_told = True
        except LinkError as error:
            lacks = [str(error)]
        except PlumtreeError as error:
            raise click.UsageError(str(error))
        if not lacks or is_over or time.monotonic() >= end_at:
            break
        time.sleep(min(POLL_S, max(0.0, end_at - time.monotonic())))
    waited_s = time.monotonic() - began
    if as_json:
        answer = {
            "wanted": condition,
            "reached": not lacks,
            "waited_s": round(waited_s, 3),
            "lacks": lacks,
        }
        click.echo(json.dumps(answer))
    elif not lacks:
        click.echo(condition)
    if lacks:
        after = f"{waited_s:.0f}s" if is_over else timeout
        raise PlumtreeError(f"not {condition} after {after}: {'; '.join(lacks)}")


def escaped(payload: bytes) -> str:
    """Return what a member sent as one line, in which a terminal finds no commands."""
    text = payload.decode("utf-8", "backslashreplace")
    return "".join(each if each.isprintable() else ascii(each)[1:-1] for each in text)
