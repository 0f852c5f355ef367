"""The `plumtree-quic` group: finds a command, imports only that one, and prints an error as one
line.
"""

import importlib
import importlib.util
import io
import os
import re
import sys
from collections.abc import Sequence

import click

import plumtree_quic
from plumtree_quic.cli.examples import add_examples
from plumtree_quic.errors import (
    ConfigError,
    CredentialsError,
    IdentityConflict,
    PlumtreeError,
    redact,
)

COMMANDS: dict[str, tuple[str, str]] = {
    "certs": ("plumtree_quic.cli.certs:certs", "Issue development certificates; inspect any."),
    "config": (
        "plumtree_quic.cli.config:config",
        "Effective settings and where each came from; checks before a start.",
    ),
    "connect": ("plumtree_quic.cli.connect:connect", "One handshake with a node, step by step."),
    "policy": ("plumtree_quic.cli.policy:policy", "Explain what a policy file allows."),
    "node": ("plumtree_quic.cli.node:node", "Run one node."),
    "publish": ("plumtree_quic.cli.control:publish", "Broadcast through a running node."),
    "subscribe": ("plumtree_quic.cli.control:subscribe", "Print what a running node delivers."),
    "request": ("plumtree_quic.cli.request:request", "Ask a handler through a running node."),
    "status": ("plumtree_quic.cli.status:status", "Health, members and links of a running node."),
    "top": ("plumtree_quic.cli.top:top", "The same, rates and latencies, live."),
    "members": ("plumtree_quic.cli.status:members", "Whom a running node knows; the update order."),
    "peers": ("plumtree_quic.cli.status:peers", "A running node's links."),
    "tree": ("plumtree_quic.cli.status:tree", "How broadcasts travel through a running node."),
    "describe": (
        "plumtree_quic.cli.control:describe",
        "What a running node tells others about itself.",
    ),
    "wait": ("plumtree_quic.cli.control:wait", "Until a node is healthy, converged, has N peers."),
    "reload": ("plumtree_quic.cli.control:reload", "Let a running node read its certificate now."),
    "drain": ("plumtree_quic.cli.control:drain", "Let a running node flush and take no more."),
    "leave": ("plumtree_quic.cli.control:leave", "Let a running node leave and end."),
    "cluster": ("plumtree_quic.cli.bench.cluster:cluster", "The encrypted benchmark cluster."),
    "cluster-member": (
        "plumtree_quic.cli.bench.member:member",
        "One node of a benchmark cluster on several machines.",
    ),
    "sim": ("plumtree_quic.cli.sim:sim", "Thousands of nodes in virtual time."),
}
"""For each command its ``module:attribute`` and its line in ``--help``, which then imports no
command."""

SECTIONS = {
    "Run": ("node", "publish", "subscribe", "request"),
    "Look": ("status", "top", "members", "peers", "tree", "wait", "config", "connect"),
    "Change": ("describe", "reload", "drain", "leave"),
    "Security": ("certs", "policy"),
    "Measure": ("cluster", "cluster-member", "sim"),
}
"""The commands in the order of ``--help``."""

_EXAMPLES = """\
Examples:

\b
  plumtree-quic certs a b
  plumtree-quic node --print --listen 127.0.0.1:7946 --state-dir state \\
    --cert certs/dev/a.crt --key certs/dev/a.key --ca certs/dev/ca.crt
  plumtree-quic status --state-dir state

\b
Let bash complete commands and options:
  eval "$(_PLUMTREE_QUIC_COMPLETE=bash_source plumtree-quic)"
"""


class _LazyGroup(click.Group):
    """A group that imports its commands when they are called."""

    def list_commands(self, ctx: click.Context) -> list[str]:  # noqa: ARG002  (click's signature)
        return [
            name for name, (target, _) in COMMANDS.items() if _module_exists(target.split(":")[0])
        ]

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in self.list_commands(ctx):
            return None
        module, _, attribute = COMMANDS[cmd_name][0].partition(":")
        command = getattr(importlib.import_module(module), attribute)
        assert isinstance(command, click.Command), cmd_name
        if "Examples:" not in (command.epilog or ""):
            add_examples(command, cmd_name)
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        known = self.list_commands(ctx)
        with formatter.section("Commands"):
            for section, names in SECTIONS.items():
                if rows := [(name, COMMANDS[name][1]) for name in names if name in known]:
                    formatter.write(f"\n {section}\n")
                    formatter.write_dl(rows)


def _module_exists(module: str) -> bool:
    return importlib.util.find_spec(module) is not None


@click.group(
    cls=_LazyGroup,
    name="plumtree-quic",
    epilog=_EXAMPLES,
    context_settings={"help_option_names": ["-h", "--help"]},
)
@click.version_option(plumtree_quic.__version__, prog_name="plumtree-quic")
def group() -> None:
    """Secure messaging inside a cluster: Plumtree over QUIC, mutual TLS everywhere."""


def run(arguments: Sequence[str]) -> int:
    """Run one command and return its exit code.

    0: done. 1: failed. 2: called wrongly (a bad flag, name or setting). 3: another process runs
    with this node's certificate. 130: interrupted. An error is one line on standard error that
    begins with ``error:``.
    """
    if isinstance(sys.stdout, io.TextIOWrapper):
        # Escape letters that the terminal's encoding lacks, instead of failing.
        sys.stdout.reconfigure(errors="backslashreplace")
    try:
        result = group.main(list(arguments), prog_name="plumtree-quic", standalone_mode=False)
        sys.stdout.flush()
    except click.exceptions.NoArgsIsHelpError as error:
        error.show()
        return 2
    except click.ClickException as error:
        # A stray argument may be part of a secret: --header authorization=Bearer TOKEN.
        message = re.sub(r"(?s)(unexpected extra arguments?) \(.*", r"\1", error.format_message())
        _tell(message.rstrip(".") + _hint(error))
        return error.exit_code
    except click.Abort:
        return 130
    except KeyboardInterrupt:
        return 130
    except OSError as error:
        if not isinstance(error, BrokenPipeError):  # the reader went away (`| head`): tell nobody
            place = f"{error.filename}: " if error.filename else ""
            _tell(f"{place}{error.strerror or error}")
        # The rest of the buffer must not raise again at exit (Python's "Note on SIGPIPE").
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 1
    except PlumtreeError as error:
        _tell(str(error))
        if isinstance(error, IdentityConflict):
            # A restart would stop the other process, which would be restarted, too, and so on.
            return 3
        usage = isinstance(error, ConfigError) and not isinstance(error, CredentialsError)
        return 2 if usage else 1
    return result if isinstance(result, int) else 0


def _tell(text: str) -> None:
    """Print a text in one line, whatever names and values it contains."""
    safe = "".join(each if each.isprintable() else ascii(each)[1:-1] for each in redact(text))
    click.echo(f"error: {safe}", err=True)


def _hint(error: click.ClickException) -> str:
    if isinstance(error, click.UsageError) and error.ctx is not None:
        return f" (see: {error.ctx.command_path} --help)"
    return ""
