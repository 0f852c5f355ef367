"""`status`, `members`, `peers`, `tree`: show a running node's view of the cluster, as text or JSON.

On a terminal the output fits the window, with long names shortened in the middle. In a pipe nothing
is shortened or wrapped, so that `grep` finds whole names and sentences.
"""

import datetime
import json
import os
import sys
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any

import attrs
import click
from rich.console import Console, ConsoleOptions, RenderableType, RenderResult
from rich.measure import Measurement
from rich.padding import Padding
from rich.table import Table
from rich.text import Text

from plumtree_quic.admin.control_client import ask, socket_path
from plumtree_quic.cli.control import as_json, with_state_dir
from plumtree_quic.cli.names import has_name
from plumtree_quic.ids import NodeId

_COLOURS = {"healthy": "green", "degraded": "yellow", "unhealthy": "red"}
# The width of a pipe: more than any line has.
_ENDLESS = 1_000_000


def output() -> Console:
    """Return standard output, as wide as the terminal, or without a limit for a pipe."""
    return Console() if sys.stdout.isatty() else Console(width=_ENDLESS, height=25)


def shortened(text: str, most: int) -> str:
    """Return `text` with at most `most` characters. Its end stays, because names of pods differ
    there.
    """
    if len(text) <= most:
        return text
    end = most // 2
    return f"{text[: max(0, most - end - 1)]}…{text[len(text) - end :]}"


@attrs.frozen
class _Cell:
    """Plain text that is shortened in the middle of its words if its column is narrow."""

    text: str

    def __rich_measure__(self, console: Console, options: ConsoleOptions) -> Measurement:
        return Measurement.get(console, options, Text(self.text))

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        yield Text(" ".join(shortened(word, options.max_width) for word in self.text.split(" ")))


def short_names(node_ids: Iterable[str]) -> Callable[[str], str]:
    """Return a function that shortens these names to the part in which they differ: the end of the
    path, or the instance.
    """
    ids = list(node_ids)
    shared = os.path.commonprefix(ids)  # noqa: RUF071 - cut below
    cut = max(shared.rfind("/"), shared.rfind("#")) + 1
    return lambda node_id: node_id[cut:] if node_id.startswith(shared[:cut]) else node_id


@click.command()
@with_state_dir
@as_json
def status(state_dir: str, as_json: bool) -> None:
    """Show health, members and links of the node. With --json also its counters."""
    answer = _ask(state_dir, "status", as_json)
    if answer is not None:
        show_status(output(), answer)


@click.command()
@with_state_dir
@click.option(
    "--identity",
    metavar="ID",
    help="Only the members with this identity, or with this last part of it.",
)
@click.option(
    "--update-order", is_flag=True, help="Print in which order to restart them, one name a line."
)
@as_json
def members(state_dir: str, identity: str | None, update_order: bool, as_json: bool) -> None:
    """Show all members that the node knows.

    The column "policy" is a digest of each member's policy and revocations, as that member reports
    it. A rollout is complete when all are equal.

    --update-order prints the living members in the order in which to restart them one by one.
    Members that relay least come first, as far as this node sees: by the number of other origins
    whose messages a member brings here, then by the number of trees that use the link to it.
    Members that this node was given as seeds go last.
    """
    wanted = identity
    if identity is not None and "://" in identity:
        wanted = NodeId.parse(identity).identity
    op = "update_order" if update_order else "members"
    answer = ask(socket_path(state_dir), {"op": op})
    if wanted is not None:
        answer[op] = [each for each in answer[op] if has_name(_id_of(each).identity, wanted)]
    if as_json:
        click.echo(json.dumps(answer))
    elif update_order:
        click.echo("\n".join(answer[op]))
    else:
        output().print(_member_table(answer[op]))


def _id_of(member: dict[str, Any] | str) -> NodeId:
    return NodeId(member if isinstance(member, str) else member["node_id"])


def _member_table(members: list[dict[str, Any]]) -> Table:
    """Return a table with one line for each member. It has no column for instances, handlers or
    member data if there are none.
    """
    name = short_names(_id_of(each).identity for each in members)
    instances = any(_id_of(each).instance for each in members)
    columns = ("member", *(["instance"] if instances else []), "state", "zone", "address")
    has_data = any(each.get("data") for each in members)
    # Nodes of version 0.1 do not report handlers.
    has_handlers = any(each.get("handlers") for each in members)
    has_policy = any(each.get("policy_digest") for each in members)
    more = [*(["handlers"] if has_handlers else []), *(["data"] if has_data else [])]
    table = _table(*columns, "started", "seed", *(["policy"] if has_policy else []), *more)
    for each in members:
        node_id = _id_of(each)
        _add(
            table,
            name(node_id.identity),
            *([node_id.instance] if instances else []),
            each["state"],
            each["zone"],
            ", ".join(each["addresses"]),
            f"{datetime.datetime.fromtimestamp(each['epoch'] / 1000):%Y-%m-%d %H:%M:%S}",
            "seed" if each["seed"] else "",
            *([each["policy_digest"][:8] or "-"] if has_policy else []),
            *([", ".join(each["handlers"])] if has_handlers else []),
            *([_data_text(each["data"])] if has_data else []),
        )
    return table


def _data_text(data: dict[str, Any]) -> str:
    """Return member data on one line. They may contain any character, also for a terminal."""
    text = ", ".join(
        f"{key}={value if isinstance(value, str) else json.dumps(value)}"
        for key, value in data.items()
    )
    return "".join(each if each.isprintable() else ascii(each)[1:-1] for each in text)


@click.command()
@with_state_dir
@as_json
def peers(state_dir: str, as_json: bool) -> None:
    """Show the links of the node. It pushes messages on eager links, and announces them on lazy
    ones.
    """
    answer = _ask(state_dir, "peers", as_json)
    if answer is not None:
        name = short_names(each["node_id"] for each in answer["peers"])
        output().print(link_table(answer["peers"], name))


@click.command()
@with_state_dir
@as_json
def tree(state_dir: str, as_json: bool) -> None:
    """Show the node's place in the tree of each origin, the most recently heard first.

    from: the link that brings its messages. to: the links on which the node pushes them. hops, age:
      those of the newest message.
    """
    answer = _ask(state_dir, "tree", as_json)
    if answer is None:
        return
    branches = answer["branches"]
    name = short_names(
        node_id
        for each in branches
        for node_id in (each["origin"], each["parent"], *each["children"])
        if node_id is not None
    )
    table = _table("origin", "from", "to", "hops", "age")
    for each in branches:
        is_own = each["origin"] == answer["node_id"]
        parent = "self" if is_own else "-" if each["parent"] is None else name(each["parent"])
        children = ", ".join(map(name, each["children"])) or "-"
        age = f"{each['age_s']:,.1f} s"
        _add(table, name(each["origin"]), parent, children, str(each["hops"]), age)
    if branches:
        output().print(table)
    else:
        click.echo("no message has come yet")


def show_status(console: Console, answer: dict[str, Any]) -> None:
    """Print the head, the reasons, and one line for each member."""
    console.print(*head(answer), sep="\n")
    groups = Counter(each["key_exchange"] for each in answer["peers"] if each.get("key_exchange"))
    if groups:
        counts = ", ".join(f"{group} ({count})" for group, count in groups.most_common())
        console.print(Text(f"links by key exchange: {counts}"))
    links = {each["node_id"]: each for each in answer["peers"]}
    name = short_names(each["node_id"] for each in answer["members"])
    table = _table("member", "state", "zone", "address", "link", "rtt ms")
    for member in answer["members"]:
        # The link to a failed member exists for some seconds more, without any use.
        link = None if member["state"] == "dead" else links.get(member["node_id"])
        own = member["node_id"] == answer["node_id"]
        _add(
            table,
            name(member["node_id"]),
            member["state"],
            member["zone"],
            ", ".join(member["addresses"]) + (" (cannot be dialled)" if _doubt(link) else ""),
            "self" if own else "-" if link is None else "eager" if link["eager"] else "lazy",
            f"{link['rtt_ms']:.1f}" if link else "",
        )
    console.print(table)


def head(answer: dict[str, Any]) -> list[RenderableType]:
    """Return the node's name and state, and the reasons for it, indented."""
    health = answer["health"]
    name = f"{answer['node_id']}  {answer['address']}  health: "
    # Nodes of version 0.1 do not report whether they are ready.
    not_ready = answer.get("not_ready", ())
    reasons = [
        Padding(Text(reason, style="yellow"), (0, 0, 0, 2), expand=False)
        for reason in (
            *(reason for reason in answer["reasons"] if reason not in not_ready),
            *(f"not ready: {reason}" for reason in not_ready),
        )
    ]
    # Nor do they report which engine carries their packets.
    engine = f"  engine: {answer['engine']['name']}" if "engine" in answer else ""
    return [Text.assemble(name, (health, _COLOURS[health]), engine), *reasons]


def link_table(links: list[dict[str, Any]], name: Callable[[str], str]) -> Table:
    """Return a table with one line for each link."""
    table = _table("peer", "zone", "address", "link", "rtt ms", "key exchange")
    for each in links:
        _add(
            table,
            name(each["node_id"]),
            each["zone"],
            each["address"] + _doubt(each),
            "eager" if each["eager"] else "lazy",
            f"{each['rtt_ms']:.1f}",
            each.get("key_exchange", ""),  # nodes before 0.3.0 do not report it
        )
    return table


def _doubt(link: dict[str, Any] | None) -> str:
    """Return what is wrong with a peer's advertised address. Older nodes do not report it."""
    address = link.get("undialable") if link is not None else None
    return f" (cannot be dialled at {address})" if address else ""


def _table(*columns: str) -> Table:
    table = Table(box=None, pad_edge=False)
    for column in columns:
        is_number = column in ("hops", "age", "rtt ms")
        # Names can be shortened. A date would take a second line.
        is_date = column == "started"
        table.add_column(column, justify="right" if is_number else "left", no_wrap=is_date)
    return table


def _add(table: Table, *cells: str) -> None:
    """Add a row of plain text: texts of other members must not act as markup, and addresses not as
    emoji.
    """
    table.add_row(*map(_Cell, cells))


def _ask(state_dir: str, op: str, as_json: bool) -> dict[str, Any] | None:
    """Return the node's answer; None if it was printed as JSON."""
    answer = ask(socket_path(state_dir), {"op": op})
    if not as_json:
        return answer
    click.echo(json.dumps(answer))
    return None
