"""Every command and code block in the manual behaves as its page shows."""

import re
import shutil

import pytest

from tests.rigs.pages import PAGES, Block, PageRunner, blocks, matches, page_id, prose

# Indented code has no language, so it cannot be checked.
INDENTED = re.compile(r"(?<=\n\n)(?:    |\t)\S.*")
# These pages start processes or clusters. The README does too, but every run should check it.
SLOW_PAGES = {
    "api.md", "certificates.md", "deployment.md", "embedding.md", "quickstart.md",
    "service.md", "sizing.md", "testing.md", "upgrading.md", "workers.md", "maps.md", "clients.md",
    "securing.md", "benchmarking.md", "payloads.md", "queues.md", "wire.md",
    "authorization.md", "tracing.md",
}  # fmt: skip


def pages_to_run():
    for page in PAGES:
        if page.name == "service.md" and shutil.which("prometheus"):
            continue  # test_service_page.py runs the whole page
        if page.name in ("production.md", "publisher-queues.md"):
            continue  # their own tests give them consecutive ports
        marks = [pytest.mark.slow] if page.name in SLOW_PAGES else []
        yield pytest.param(page, marks=marks, id=page_id(page))


@pytest.mark.parametrize("page", list(pages_to_run()))
def test_page_examples_behave_as_shown(page, tmp_path, monkeypatch):
    if not shutil.which("curl") and any("curl" in b.text and not b.mark for b in blocks(page)):
        pytest.skip("curl is not installed")
    monkeypatch.chdir(tmp_path)
    with PageRunner(tmp_path) as runner:
        for block in blocks(page):
            try:
                runner.run(block)
            except Exception as error:
                error.add_note(f"{page.name}, line {block.line}:\n{block.text}")
                raise


@pytest.mark.parametrize("page", PAGES, ids=page_id)
def test_page_has_no_indented_code(page):
    assert INDENTED.findall(prose(page)) == [], "use a ``` block"


# --- the page runner ------------------------------------------------------------------------------


@pytest.fixture
def runner(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with PageRunner(tmp_path) as instance:
        yield instance


@pytest.mark.parametrize(
    ("language", "text", "mark"),
    [
        ("console", "$ echo one\ntwo\n", ""),
        ("console", "$ false\n", ""),
        ("console", "$ true\n", "fails"),
        ("console", "no command\n", ""),
        ("bash", "false\ntrue\n", ""),
        ("bash", "if\n", "needs kubernetes"),
        ("python", "assert False\n", ""),
        ("python", "if\n", "example: incomplete program"),
        ("toml", "[plumtree]\nlan = true\n", ""),
        ("toml", "[other]\nkey = 1\n", ""),
        ("yaml", "a: b: c\n", "needs kubernetes"),
        ("env", "PLUMTREE_LINGR=1\n", ""),
        ("json", "{\n", ""),
        ("text", "", "backgruond a"),
        ("", "plumtree-quic node\n", ""),
    ],
)
def test_incorrect_block_fails(runner, language, text, mark):
    with pytest.raises(Exception):  # noqa: B017, PT011  (the error depends on the language)
        runner.run(Block(language, text, mark, 1))


def test_python_blocks_share_globals_and_their_output_is_checked(runner):
    runner.run(Block("python", "import asyncio\nx = await asyncio.sleep(0, 'all')\n", "", 1))
    runner.run(Block("python", "print(x, 'well')\n", "", 1))
    runner.run(Block("text", "all ...\n", "prints", 1))
    with pytest.raises(AssertionError):
        runner.run(Block("text", "all\n", "prints", 1))


def test_early_exit_of_background_command_is_reported_with_its_output(runner):
    with pytest.raises(AssertionError, match="exited with:\nbye"):
        runner.run(Block("console", "$ echo bye\nhello\n", "background a", 1))


def test_only_an_ellipsis_is_a_wildcard():
    assert matches("a ... is here\n", "a  spiffe://dev/node/b is here")
    assert not matches("a is here\n", "a is there\n")
