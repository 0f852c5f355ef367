"""Runs the code blocks of a documentation page in order, in one directory, as a user would.

The language of a block determines how it is checked:

- ``python`` is executed, and may use top-level ``await``.
- ``toml``, ``yaml``, ``json`` and ``env`` (``NAME=VALUE`` lines) are parsed. Node settings and
  policies go through the real loaders.
- ``console`` has commands after ``$``, followed by their output; ``bash`` has only commands.
- ``text`` is ignored.
- A block whose first line is a comment with a file name (``# service.py``) is saved to that file.

In expected output, ``...`` matches anything, and all whitespace is equivalent. If a block shows no
output, any output is accepted. An HTML comment on the line above a block is a directive:

- ``<!-- background NAME -->``: keep the command running in terminal NAME until the page ends, and
  wait for the output shown.
- ``<!-- typed into NAME -->``: type the block into that terminal.
- ``<!-- shown by NAME -->``: wait until the terminal has printed the block.
- ``<!-- Ctrl-C in NAME -->``: interrupt the command, which must exit with 0 and print the block.
- ``<!-- fails -->``: the last command exits with a nonzero status.
- ``<!-- prints -->``, above ``text``: the output of the last ``python`` block.
- ``<!-- needs kubernetes -->``, ``<!-- example: REASON -->``: check only the syntax.

Lines between ``<!-- invisible-code-block: bash`` and ``-->`` are run but not rendered. Every
127.0.0.1:PORT and `--port PORT` is replaced with a free port, so that pages can run in parallel.
"""

import asyncio
import contextlib
import inspect
import io
import json
import logging
import os
import re
import signal
import subprocess
import sys
import time
import tomllib
from ast import PyCF_ALLOW_TOP_LEVEL_AWAIT
from pathlib import Path

import attrs
import yaml
from sybil import Document
from sybil.parsers.markdown.lexers import DirectiveInHTMLCommentLexer, FencedCodeBlockLexer

from plumtree_quic import Policy
from plumtree_quic.config import Settings
from plumtree_quic.ids import NodeId
from tests.rigs.relay import free_port
from tests.rigs.waiting import SPARE_HOST, WAIT_S

ROOT = Path(__file__).parents[2]
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md")), ROOT / "deploy" / "README.md"]
ADDRESS = re.compile(r"127\.0\.0\.1:([1-9]\d*)")
PORT_OPTION = re.compile(r"--port ([1-9]\d*)")
FILE = re.compile(r"# ([\w./-]+\.\w+)\n")
MARK = re.compile(r"<!-- ([^\n]+) -->\n\Z")
LANGUAGES = ("python", "console", "bash", "env", "toml", "yaml", "json", "text")
# A command normally takes seconds, but much longer on a busy machine.
COMMAND_TIMEOUT_S = 2 * WAIT_S

_LEXERS = (
    FencedCodeBlockLexer("[^\n]*", mapping={"language": "language", "source": "source"}),
    DirectiveInHTMLCommentLexer(
        "invisible-code-block", ".+", mapping={"arguments": "language", "source": "source"}
    ),
)


@attrs.frozen
class Block:
    """A code block. `mark` is the directive in the comment above it, and `line` its position."""

    language: str
    text: str
    mark: str
    line: int


def blocks(path):
    """Return the code blocks of a page, in order."""

    def parse(document):
        for lexer in _LEXERS:
            for region in lexer(document):
                previous_line = document.text.rfind("\n", 0, max(region.start - 1, 0)) + 1
                mark = MARK.search(document.text, previous_line, region.start)
                region.parsed = (
                    region.lexemes["language"].strip(),
                    str(region.lexemes["source"]),
                    mark[1] if mark else "",
                )
                region.evaluator = lambda example: None
                yield region

    document = Document.parse(str(path), parse)
    return [Block(*example.parsed, line=example.line) for example in document.examples()]


def page_id(path):
    return str(path.relative_to(ROOT))


def prose(path):
    """Return the text of a page without its code blocks."""
    return re.sub(r"^```.*?^```$", "", path.read_text(), flags=re.DOTALL | re.MULTILINE)


def anchors(path):
    """Return the anchors that GitHub generates for the headings of a page."""
    headings = re.findall(r"^#+ (.*)", prose(path), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def matches(expected, actual):
    """Compare output, ignoring differences in whitespace. `...` in `expected` is a wildcard."""
    parts = [re.escape(part.strip()) for part in " ".join(expected.split()).split("...")]
    return re.fullmatch(".*".join(parts), " ".join(actual.split())) is not None


class _Terminal:
    """A command that runs in its own pseudo-terminal, and its output so far."""

    def __init__(self, command, directory, env, number):
        self._master, slave = os.openpty()
        self._output = directory / f".terminal-{number}"
        with self._output.open("wb") as output:
            self._process = subprocess.Popen(
                ["bash", "-c", command],
                cwd=directory, env=env, stdin=slave, stdout=output, stderr=output,
                start_new_session=True,
            )  # fmt: skip
        os.close(slave)

    @property
    def text(self):
        return self._output.read_text(errors="replace")

    def wait_until(self, predicate):
        """Wait until `predicate` accepts the output. On failure, the error includes the output."""
        deadline = time.monotonic() + WAIT_S
        while not predicate(self.text):
            exited = self._process.poll() is not None
            if time.monotonic() > deadline or (exited and not predicate(self.text)):
                raise AssertionError(f"{'exited' if exited else 'timed out'} with:\n{self.text}")
            time.sleep(0.02)

    def type(self, line):
        os.write(self._master, line.encode())

    def stop(self, signum):
        """Signal the command's process group, and return its exit status."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, signum)
        return self._process.wait(WAIT_S)

    def close(self):
        try:
            if self._process.poll() is None:
                self.stop(signal.SIGTERM)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)
            os.close(self._master)


class PageRunner:
    """A context manager that runs blocks in `directory`, which must be the working directory.

    `ports` maps ports of the page to their replacements, where any free port will not do.
    """

    def __init__(self, directory, ports=()):
        self._directory = directory
        self._ports = dict(ports)
        self._terminals = {}
        self._terminal_count = 0
        self._globals = {"__name__": "__main__"}
        self._printed = ""
        self._runner = asyncio.Runner()
        self._handlers = logging.getLogger("plumtree_quic").handlers[:]
        path = [str(Path(sys.executable).parent), os.environ.get("PATH", "")]
        self._env = {
            **{
                name: value
                for name, value in os.environ.items()
                if not name.startswith(("PLUMTREE_", "PYTEST"))
            },
            "PATH": os.pathsep.join(path),
            "PYTHONPATH": str(ROOT),
            # Wide enough that tables do not wrap node IDs.
            "COLUMNS": "160",
        }
        # Pages start with `source .venv/bin/activate`.
        (directory / ".venv").symlink_to(sys.prefix)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for terminal in self._terminals.values():
            terminal.close()
        self._runner.close()
        # Do not leak a page's logging setup into the next test.
        logging.getLogger("plumtree_quic").handlers[:] = self._handlers

    def run(self, block):
        """Run a block. Raise if it does not behave as the page shows."""
        text = self._with_free_ports(block.text)
        mark, _, name = block.mark.rpartition(" ")
        if block.language not in LANGUAGES:
            raise AssertionError(f"{block.language!r} is not one of {LANGUAGES}")
        if block.mark == "needs kubernetes" or block.mark.startswith("example: "):
            self._check_syntax(block.language, text)
        elif block.mark == "prints":
            assert matches(text, self._printed), f"printed:\n{self._printed}"
        elif mark == "background":
            self.start(name, *self._commands(text))
        elif mark in ("typed into", "shown by", "Ctrl-C in"):
            self._use_terminal(self._terminals[name], mark, text)
        elif block.mark not in ("", "fails"):
            raise AssertionError(f"unknown directive <!-- {block.mark} -->")
        elif saved := FILE.match(text):
            path = self._directory / saved[1]
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
            self._check_syntax(block.language, text)
        else:
            getattr(self, f"_run_{block.language}")(text, fails=block.mark == "fails")

    def shell(self, script):
        """Run commands that are not on the page, and return their output."""
        return self._run_script(self._with_free_ports(script), fails=False)

    def start(self, name, command, expected=""):
        """Start a command in the terminal `name`, and wait for its first output."""
        if name in self._terminals:
            self._terminals.pop(name).close()
        self._terminal_count += 1
        terminal = _Terminal(command, self._directory, self._env, self._terminal_count)
        self._terminals[name] = terminal
        terminal.wait_until(lambda output: matches(expected + "...", output))

    def _use_terminal(self, terminal, mark, text):
        if mark == "typed into":
            terminal.type(text)
            return
        if mark == "Ctrl-C in":
            status = terminal.stop(signal.SIGINT)
            assert status == 0, f"exited with {status}:\n{terminal.text}"
        terminal.wait_until(lambda output: matches(f"...{text}...", output))

    def _with_free_ports(self, text):
        for port in (*ADDRESS.findall(text), *PORT_OPTION.findall(text)):
            if port not in self._ports:
                self._ports[port] = free_port(SPARE_HOST)
        text = PORT_OPTION.sub(
            lambda match: f"--host {SPARE_HOST} --port {self._ports[match[1]]}", text
        )
        return ADDRESS.sub(lambda match: f"{SPARE_HOST}:{self._ports[match[1]]}", text)

    @staticmethod
    def _commands(text):
        """Split a console block into a script and its expected output."""
        script, expected, is_continued = "", "", False
        for line in text.splitlines(keepends=True):
            if is_continued or line.startswith("$ "):
                script += line if is_continued else line[2:]
                is_continued = line.endswith("\\\n")
            else:
                expected += line
        assert script, "no line starts with '$ '"
        return script, expected

    def _check_syntax(self, language, text):
        if language == "python":
            compile(text, "page", "exec", flags=PyCF_ALLOW_TOP_LEVEL_AWAIT)
        elif language in ("console", "bash"):
            script = self._commands(text)[0] if language == "console" else text
            subprocess.run(["bash", "-n", "-c", script], check=True)
        elif language != "text":
            getattr(self, f"_run_{language}")(text)

    def _run_text(self, text, fails=False):
        pass

    def _run_python(self, text, fails=False):
        code = compile(text, "page", "exec", flags=PyCF_ALLOW_TOP_LEVEL_AWAIT)
        printed = io.StringIO()
        with contextlib.redirect_stdout(printed):
            if code.co_flags & inspect.CO_COROUTINE:
                # With top-level await, eval() returns a coroutine.
                self._runner.run(eval(code, self._globals))
            else:
                exec(code, self._globals)
        self._printed = printed.getvalue()

    def _run_console(self, text, fails=False):
        script, expected = self._commands(text)
        output = self._run_script(script, fails)
        assert not expected or matches(expected, output), f"printed:\n{output}"

    def _run_bash(self, text, fails=False):
        self._run_script(text, fails)

    def _run_script(self, script, fails):
        result = subprocess.run(
            ["bash", "-e", "-c", script],
            cwd=self._directory, env=self._env, stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=COMMAND_TIMEOUT_S,
            check=False,
        )  # fmt: skip
        assert (result.returncode != 0) == fails, f"exit {result.returncode}:\n{result.stdout}"
        return result.stdout

    def _run_env(self, text, fails=False):
        lines = [line for line in text.splitlines() if line and line[0] != "#"]
        Settings.read(dict(line.split("=", 1) for line in lines))

    def _run_toml(self, text, fails=False):
        tables = tomllib.loads(text)
        path = self._directory / ".read.toml"
        path.write_text(text)
        if "plumtree" in tables or "node" in tables:
            Settings.read({"PLUMTREE_CONFIG": str(path)})
        elif "allow" in tables:
            Policy.from_toml(text, "page", NodeId("spiffe://dev/node/a"))
        else:
            raise AssertionError("expected a [plumtree] table, a [node] table or a policy")

    def _run_yaml(self, text, fails=False):
        assert all(yaml.safe_load_all(text))

    def _run_json(self, text, fails=False):
        for line in text.splitlines():
            json.loads(line)
